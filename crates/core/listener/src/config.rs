//! Settings of the listeners.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use sluice_telemetry::ListenerId;

use crate::networks::Networks;
use crate::rate::ConnectionRateConfig;

/// The settings under `listener`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerConfig {
    /// The enabled listeners on TCP ports.
    pub tcp: Vec<TcpListenerConfig>,
    pub unix: Vec<UnixListenerConfig>,
    /// SO_RCVBUF, set before `listen` (IN-3). `None` keeps the default of the operating system.
    pub so_receive_buffer_bytes: Option<usize>,
    /// SO_SNDBUF (OUT-1). `None` keeps the default of the operating system.
    pub so_send_buffer_bytes: Option<usize>,
    /// Maximum number of connections to all listeners. Further clients wait in the listen backlog.
    /// `None` means no limit. At startup, the broker caps this value to fit the open file limit.
    pub max_connections: Option<usize>,
    /// Maximum number of connections from one IPv4 address or IPv6 /64 network to all listeners.
    /// Further ones are closed.
    pub max_connections_per_address: Option<usize>,
    /// Maximum rate of new connections to all listeners. Further ones are closed. Clients without
    /// an IP address, which use the UNIX socket, are exempt.
    pub connection_rate: ConnectionRateConfig,
    /// Maximum number of connections that have not sent a complete CONNECT, across all listeners.
    /// At the limit, a new connection evicts the oldest such connection. If none is older than
    /// `HANDSHAKE_GRACE_MS`, the new connection waits. The limit is capped at half of
    /// `max_connections`.
    pub max_handshakes: usize,
    /// Maximum time from accept to a complete CONNECT (KAL-4).
    pub connect_timeout: Duration,
    /// Networks of proxies that are trusted to send the addresses of their clients.
    pub trusted: Networks,
    /// How often certificate files are checked for changes.
    pub reload_period: Duration,
}

impl ListenerConfig {
    /// The enabled listeners.
    pub fn ids(&self) -> impl Iterator<Item = &ListenerId> {
        self.tcp.iter().map(|tcp| &tcp.id).chain(self.unix.iter().map(|unix| &unix.id))
    }
}

/// A listener on a TCP port, with or without TLS and WebSocket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TcpListenerConfig {
    pub id: ListenerId,
    /// With port 0, the operating system chooses a free port.
    pub bind: SocketAddr,
    /// Whether the address `::` excludes IPv4.
    pub ipv6_only: bool,
    /// Maximum size of a packet from a client, announced to MQTT 5 clients (QTA-2).
    pub max_packet_bytes: usize,
    /// Maximum number of connections to this listener. If `None`, only the total limit applies.
    pub max_connections: Option<usize>,
    pub so_keep_alive: bool,
    /// Whether each connection starts with a PROXY header.
    pub proxy: bool,
    pub tls: Option<TlsConfig>,
    pub ws: Option<WsConfig>,
}

/// A listener on a UNIX socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnixListenerConfig {
    pub id: ListenerId,
    pub path: PathBuf,
    /// File permissions of the socket.
    pub mode: u32,
    pub max_packet_bytes: usize,
    pub max_connections: Option<usize>,
    pub proxy: bool,
}

/// An entry of [`WsConfig::allowed_origins`] that matches every origin.
pub const ANY_ORIGIN: &str = "*";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WsConfig {
    /// Supported subprotocols, in order of preference.
    pub sub_protocols: Vec<String>,
    /// Whether to use the headers X-Forwarded-For and X-Real-IP from trusted networks.
    pub forwarded: bool,
    /// Origins of web pages that may connect, for example `https://example.com`. An empty list
    /// allows all origins, but only with credentials unless the page is from the client's machine.
    pub allowed_origins: Vec<String>,
    /// Accept upgrade requests for every path, not only for `/mqtt`.
    pub any_path: bool,
}

/// The minimum TLS version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TlsVersion {
    V12,
    V13,
}

/// Whether clients have to present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    Off,
    Requested,
    Required,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsConfig {
    pub min_version: TlsVersion,
    /// Names of cipher suites. An empty list enables all secure suites.
    pub cipher_suites: Vec<String>,
    /// The server's certificates, of which there is at least one. A client that requests no host
    /// name or an unknown one gets the first certificate whose key type it supports.
    pub identities: Vec<TlsIdentity>,
    pub client_auth: ClientAuth,
    pub ca_file: Option<PathBuf>,
    pub crl_file: Option<PathBuf>,
}

/// A certificate chain and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsIdentity {
    pub cert_file: PathBuf,
    pub key_file: PathBuf,
    pub key_password: Option<Secret>,
}

/// A string that `Debug` does not print.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Default for ListenerConfig {
        /// All listeners are disabled.
        fn default() -> Self {
            Self {
                tcp: Vec::new(),
                unix: Vec::new(),
                so_receive_buffer_bytes: None,
                so_send_buffer_bytes: None,
                max_connections: None,
                max_connections_per_address: None,
                connection_rate: ConnectionRateConfig::default(),
                max_handshakes: 100,
                connect_timeout: Duration::from_secs(10),
                trusted: Networks::default(),
                reload_period: Duration::from_secs(10),
            }
        }
    }
}
