//! The information that a listener passes to the session task of a new connection.

use std::fmt;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use sluice_delivery::Socket;
use sluice_security::Lineage;
use sluice_telemetry::ListenerId;
use tokio::time::Instant;

/// Information about the peer from the TLS handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsPeer {
    /// The verified certificate chain in DER, beginning with the peer's own certificate. Empty if
    /// the peer sent none.
    pub chain: Vec<Vec<u8>>,
    pub lineage: Lineage,
    /// The host name that the peer has requested (SNI), in lower case.
    pub server_name: Option<Box<str>>,
}

/// The client side of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerInfo {
    pub listener: ListenerId,
    /// The listener's port. `None` for a UNIX socket.
    pub local_port: Option<u16>,
    /// The client's own address, even behind a load balancer that forwards it. `None` for a UNIX
    /// socket.
    pub address: Option<SocketAddr>,
    /// Set if the client may be remote even though `address` is local: a web page from another site
    /// has opened the connection in a local browser, an HTTP proxy has forwarded it, or its PROXY
    /// header came from another machine.
    pub may_be_remote: bool,
    /// The client is a web page from another machine, which `allowed_origins` does not list.
    pub is_foreign_page: bool,
    /// `None` if the connection is not encrypted.
    pub tls: Option<Arc<TlsPeer>>,
}

impl fmt::Display for PeerInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address {
            Some(address) => write!(f, "{}:{address}", self.listener),
            None => f.write_str(self.listener.name()),
        }
    }
}

/// A connection whose transport is established: TLS and WebSocket handshakes are complete.
pub struct IncomingConnection {
    pub peer: PeerInfo,
    /// The largest packet that the client may send. CONNACK announces it to v5 clients.
    pub max_packet_bytes: u32,
    /// The deadline for a complete CONNECT.
    pub connect_by: Instant,
    /// The underlying socket, if it can be written to directly. Then a writer task is only needed
    /// while the socket is full.
    pub socket: Option<Arc<dyn Socket>>,
    /// Resolves when the listener evicts this connection to make space for a new one, because
    /// `listener.max_handshakes` is reached. Dropping this future releases the handshake permit.
    pub evicted: Evicted,
}

pub(crate) type Evicted = Pin<Box<dyn Future<Output = ()> + Send>>;

impl IncomingConnection {
    /// Creates a connection for tests. Its `evicted` future never resolves.
    pub fn new(peer: PeerInfo, max_packet_bytes: u32, connect_by: Instant) -> Box<Self> {
        let evicted = Box::pin(std::future::pending());
        Box::new(Self { peer, max_packet_bytes, connect_by, socket: None, evicted })
    }
}
