//! Accepts connections over TCP, TLS, WebSocket, WebSocket over TLS and UNIX sockets, and starts a
//! session task for each.
//!
//! The session gets a stream of MQTT bytes and an `IncomingConnection`, which contains the client's
//! address and its verified certificates. The listener itself never reads an MQTT packet. The
//! `broker` module of the main crate binds and starts the listeners.
//!
//! This crate also provides TLS for the admin HTTP server, and checks the certificate files when
//! the configuration is validated.
//!
//! A module uses only those listed before it:
//!
//! * `networks` and `rate` match addresses, and limit the rate of new connections
//! * `config` defines the settings
//! * `limits` limits the numbers of connections and handshakes
//! * `transport` is the byte stream of a connection, and `drain` discards its unread data
//! * `proxy`, `tls` and `ws` implement the PROXY protocol, TLS and WebSocket
//! * `http_stream` combines the first two for the HTTP server
//! * `bind` opens the listening sockets
//! * `tcp_socket` and `hibernation` serve plain TCP connections, which need no task while idle
//! * `pending` performs the handshakes of a new connection, and hands it to its session
//! * `pace` limits the handshakes that wait for the scheduler
//! * `accept` binds the listeners and accepts connections
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | listener | 1 per listener | accepts connections |
//! | handshake | 1 per new connection | performs the handshakes, answers the CONNECT, and starts the session task |
//! | hibernation | 1 if plain TCP is used | starts a session task when an idle TCP client sends data (docs/decisions/029) |
//! | certificate reload | 1 if TLS is used | loads changed certificates |

mod accept;
mod bind;
mod config;
mod drain;
mod hibernation;
mod http_stream;
mod limits;
mod networks;
mod own_limits;
mod pace;
mod pending;
mod permits;
mod proxy;
mod rate;
mod tcp_socket;
mod tls;
mod transport;
mod ws;

pub use accept::{BindError, ListenerState, Listeners};
pub use config::{
    ANY_ORIGIN, ClientAuth, ListenerConfig, Secret, TcpListenerConfig, TlsConfig, TlsIdentity,
    TlsVersion, UnixListenerConfig, WsConfig,
};
pub use drain::poll_drain;
pub use http_stream::http_stream;
pub use limits::ConnectionLimits;
pub use networks::Networks;
pub use own_limits::OwnLimits;
pub use rate::ConnectionRateConfig;
pub use tls::{
    CertificateInfo, Certificates, TlsConfigError, TlsServer, check_tls, connect_to_own_server,
};
pub use transport::Transport;
