//! Lets idle TCP connections *hibernate*: wait without a session task (docs/decisions/029).
//!
//! One task watches the sockets of all hibernating connections. A connection gets a new session
//! task when its client sends something, or when another task closes the connection or takes over
//! its session. Writing to the client does not need the session task.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Events, Token};
use parking_lot::Mutex;
use sluice_telemetry::task;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::Handle;

use super::limits::{AddressPermit, ConnectionPermit};
use super::tcp_socket::TcpHalf;
use crate::session::AcceptedClient;

/// How many connections are resumed before other tasks get a turn.
const EVENTS_PER_POLL: usize = 256;

/// A plain TCP connection after its CONNACK.
pub(super) struct TcpConnection {
    pub(super) client: AcceptedClient<TcpHalf>,
    /// Released when the connection has closed.
    pub(super) permits: (Option<Box<AddressPermit>>, ConnectionPermit),
}

/// The hibernating connections of one listener.
pub(super) struct Hibernation {
    /// Indexed by file descriptor.
    connections: Mutex<Vec<Option<Box<TcpConnection>>>>,
    /// The sockets of `connections`. The token of a socket is its file descriptor.
    sockets: mio::Registry,
    /// Needed to spawn session tasks, because a thread outside the runtime can resume a connection.
    runtime: Handle,
}

impl Hibernation {
    /// Starts the task that watches the sockets. It runs as long as the runtime, because
    /// connections outlive their listener during a shutdown.
    pub(super) fn start() -> io::Result<Arc<Self>> {
        let poller = mio::Poll::new()?;
        // SAFETY: the `AsyncFd` owns the poller, which keeps its descriptor until it is dropped.
        #[expect(unsafe_code, reason = "Tokio has no safe way to register a descriptor")]
        let poller = unsafe { AsyncFd::register_with_interest(poller, Interest::READABLE) }?;
        let hibernation = Arc::new(Self {
            connections: Mutex::default(),
            sockets: poller.get_ref().registry().try_clone()?,
            runtime: Handle::current(),
        });
        task::spawn_essential("hibernation", Arc::clone(&hibernation).watch_sockets(poller));
        Ok(hibernation)
    }

    async fn watch_sockets(self: Arc<Self>, mut poller: AsyncFd<mio::Poll>) {
        let mut events = Events::with_capacity(EVENTS_PER_POLL);
        while let Ok(mut readiness) = poller.readable_mut().await {
            // `poll` fails only if a signal interrupts it. The next iteration then tries again.
            let polled = readiness.get_inner_mut().poll(&mut events, Some(Duration::ZERO));
            if polled.is_ok() && events.iter().count() < EVENTS_PER_POLL {
                readiness.clear_ready();
            }
            for event in &events {
                self.resume(event.token().0 as RawFd);
            }
            tokio::task::yield_now().await;
        }
    }

    /// Hibernates the connection if it is idle, and starts a session task for it otherwise.
    pub(super) fn hibernate_or_serve(self: &Arc<Self>, mut connection: Box<TcpConnection>) {
        let client = &mut connection.client;
        client.read.deregister();
        let fd = client.read.as_raw_fd();
        let index = fd as usize;
        let waker = Waker::from(Arc::new(ResumeWaker { hibernation: Arc::clone(self), fd }));
        // The lock makes `resume` wait until the connection is in the list.
        let mut connections = self.connections.lock();
        if client.prepare_hibernation(&waker) {
            match self.sockets.register(&mut SourceFd(&fd), Token(index), mio::Interest::READABLE) {
                Ok(()) => {
                    if connections.len() <= index {
                        connections.resize_with(index + 1, || None);
                    }
                    connections[index] = Some(connection);
                    return;
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot hibernate a connection");
                    client.postpone_hibernation();
                }
            }
        }
        drop(connections);
        self.start_session_task(connection);
    }

    /// Starts a session task for the connection, if it is hibernating.
    fn resume(self: &Arc<Self>, fd: RawFd) {
        let connection = self.connections.lock().get_mut(fd as usize).and_then(Option::take);
        if let Some(connection) = connection {
            // This cannot fail, because the socket is open and registered.
            drop(self.sockets.deregister(&mut SourceFd(&fd)));
            self.start_session_task(connection);
        }
    }

    fn start_session_task(self: &Arc<Self>, mut connection: Box<TcpConnection>) {
        let hibernation = Arc::clone(self);
        task::spawn_on(&self.runtime, "session", async move {
            match connection.client.serve_until_idle().await {
                Ok(()) => hibernation.hibernate_or_serve(connection),
                Err(end) => Box::pin(connection.client.finish(end, connection.permits)).await,
            }
        });
    }
}

/// A waker that resumes one connection.
struct ResumeWaker {
    hibernation: Arc<Hibernation>,
    fd: RawFd,
}

impl Wake for ResumeWaker {
    fn wake(self: Arc<Self>) {
        self.hibernation.resume(self.fd);
    }
}
