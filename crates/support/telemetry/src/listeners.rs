//! Connection counters for each kind of listener.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use super::named_values::named_values;

named_values! {
    /// The kinds of listeners, named after their settings: `listener.tcp`, `listener.ssl` and so
    /// on.
    #[derive(Default)]
    pub enum ListenerKind {
        #[default]
        Tcp = "tcp",
        Ssl = "ssl",
        Ws = "ws",
        Wss = "wss",
        Unix = "unix",
    }
}

named_values! {
    /// Why a connection was closed before its CONNECT was complete. The strings are values of the
    /// metric label `cause`.
    pub enum RejectReason {
        /// The client closed the connection, or the socket failed.
        Closed = "closed",
        /// The CONNECT was not complete in time.
        Timeout = "timeout",
        /// Too many connections were waiting for their CONNECT, and this was the oldest.
        Evicted = "crowded",
        /// Too many connections from one address.
        AddressLimit = "address",
        /// Too many new connections per second.
        RateLimit = "rate",
        /// The PROXY header is missing or invalid, or its sender is not trusted.
        Proxy = "proxy",
        /// The TLS handshake failed.
        Tls = "tls",
        /// The client's certificate is missing or invalid, for example expired or revoked.
        Certificate = "certificate",
        /// The WebSocket upgrade failed.
        WebSocket = "websocket",
        /// The first packet is not a valid CONNECT.
        InvalidConnect = "connect",
    }
}

const KINDS: usize = ListenerKind::ALL.len();
static ACCEPTED: [AtomicU64; KINDS] = [const { AtomicU64::new(0) }; KINDS];
static OPEN: [AtomicI64; KINDS] = [const { AtomicI64::new(0) }; KINDS];
/// For each kind of listener: full handshakes at index 0, and resumed ones at index 1.
static TLS_HANDSHAKES: [[AtomicU64; 2]; KINDS] =
    [const { [const { AtomicU64::new(0) }; 2] }; KINDS];
static REJECTED: [[AtomicU64; RejectReason::ALL.len()]; KINDS] =
    [const { [const { AtomicU64::new(0) }; RejectReason::ALL.len()] }; KINDS];

impl ListenerKind {
    /// Counts an accepted connection. Call [`Self::connection_closed`] when it ends.
    pub fn connection_accepted(self) {
        ACCEPTED[self as usize].fetch_add(1, Ordering::Relaxed);
        OPEN[self as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub fn connection_closed(self) {
        OPEN[self as usize].fetch_sub(1, Ordering::Relaxed);
    }

    /// Counts a successful TLS handshake.
    pub fn tls_handshake_completed(self, resumed: bool) {
        TLS_HANDSHAKES[self as usize][usize::from(resumed)].fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a connection that was closed before its CONNECT was complete.
    pub fn connection_rejected(self, reason: RejectReason) {
        REJECTED[self as usize][reason as usize].fetch_add(1, Ordering::Relaxed);
    }

    pub fn accepted_so_far(self) -> u64 {
        ACCEPTED[self as usize].load(Ordering::Relaxed)
    }

    pub fn open_connections(self) -> i64 {
        OPEN[self as usize].load(Ordering::Relaxed)
    }

    pub fn tls_handshakes_so_far(self, resumed: bool) -> u64 {
        TLS_HANDSHAKES[self as usize][usize::from(resumed)].load(Ordering::Relaxed)
    }

    pub fn rejected_so_far(self, reason: RejectReason) -> u64 {
        REJECTED[self as usize][reason as usize].load(Ordering::Relaxed)
    }
}
