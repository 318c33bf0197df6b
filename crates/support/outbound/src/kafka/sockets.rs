//! Closes connections whose packets get no answer.
//!
//! A time limit for requests cannot tell a dead connection from a slow broker, but TCP can: the
//! kernel of a living host acknowledges packets however busy its Kafka is. `TCP_USER_TIMEOUT` would
//! also close a connection that Kafka does not read for a while, as it does to enforce a quota.

use std::collections::BTreeMap;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::sync::Once;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_platform::unanswered_packets;
use sluice_telemetry::Throttle;
use socket2::{Socket, TcpKeepalive};

/// How often the sockets are checked.
const TICK: Duration = Duration::from_millis(250);
/// An idle connection sends a keepalive this often.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// A connection is dead after this many retransmissions or keepalives in a row. On a local network,
/// they take 1.6 and 3 seconds.
const MAX_UNANSWERED: u8 = 3;

static SOCKETS: Mutex<BTreeMap<RawFd, Socket>> = Mutex::new(BTreeMap::new());
static CLOSED: Throttle = Throttle::per_minute();

/// While this exists, its connection is shut down if the other host falls silent.
pub struct WatchedSocket(RawFd);

impl WatchedSocket {
    pub fn new(socket: impl AsFd) -> io::Result<Self> {
        Ok(Self(watch(socket.as_fd().try_clone_to_owned()?.into())))
    }
}

impl Drop for WatchedSocket {
    fn drop(&mut self) {
        close(self.0);
    }
}

/// Keeps the socket open until [`close`].
pub(super) fn watch(socket: Socket) -> RawFd {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| repeat("kafka sockets", close_dead_connections));
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE_INTERVAL)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(u32::from(MAX_UNANSWERED) + 1);
    // Without keepalives, the time limits of the requests still apply.
    socket.set_tcp_keepalive(&keepalive).ok();
    let number = socket.as_raw_fd();
    SOCKETS.lock().insert(number, socket);
    number
}

pub(super) fn close(number: RawFd) {
    SOCKETS.lock().remove(&number);
}

fn close_dead_connections() {
    let is_dead = |socket: &&Socket| {
        unanswered_packets(socket.as_fd()).is_some_and(|(count, silence)| {
            count >= MAX_UNANSWERED && silence >= KEEPALIVE_INTERVAL
        })
    };
    let mut peers = Vec::new();
    for socket in SOCKETS.lock().values().filter(is_dead) {
        peers.extend(socket.peer_addr().ok().and_then(|address| address.as_socket()));
        // Otherwise, the kernel would deliver the unsent requests when the network returns.
        socket.set_linger(Some(Duration::ZERO)).ok();
        // The owner of the socket reads the end of the stream, closes it, and connects again.
        socket.shutdown(Shutdown::Both).ok();
    }
    if let Some(peer) = peers.first()
        && let Some(suppressed) = CLOSED.ready()
    {
        tracing::info!(%peer, suppressed, "closed a connection to Kafka that got no answer");
    }
}

/// Calls `check` on a thread of its own, until the process ends.
pub(super) fn repeat(name: &'static str, check: fn()) {
    let run = move || {
        loop {
            std::thread::sleep(TICK);
            check();
        }
    };
    if let Err(error) = std::thread::Builder::new().name(name.into()).spawn(run) {
        tracing::warn!(%error, "cannot start a thread, so Kafka's failures take longer to notice");
    }
}

#[cfg(test)]
pub(super) fn is_connected_to(port: u16) -> bool {
    let peer = |socket: &Socket| socket.peer_addr().ok()?.as_socket();
    SOCKETS.lock().values().filter_map(peer).any(|peer| peer.port() == port)
}
