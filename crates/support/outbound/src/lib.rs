//! Connections to external services: name resolution, TLS, and HTTP requests.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | HTTP client connection | 1 per outgoing HTTP connection | sends requests and receives responses; closes expired connections |
//! | kafka sockets | 1 thread, once Kafka is used | closes dead connections |
//! | kafka brokers | 1 thread, once Kafka is used | tells the clients about failed brokers |

mod connect;
mod http;
#[cfg(feature = "kafka")]
pub mod kafka;
mod kafka_trust;
mod tls;

pub use connect::{ConnectError, Connection, Endpoint, IDLE_TIMEOUT};
pub use http::{
    HttpClient, HttpClientConfig, HttpResponse, Redirects, RequestError, percent_encode, split_url,
};
pub use kafka_trust::kafka_trust_default;
pub use sluice_tls::Pem;
pub use tls::{OutboundTlsConfig, Verification};

/// A setting of an outbound connection is invalid. Each variant contains the reason.
#[derive(Debug, thiserror::Error)]
pub enum InvalidSetting {
    #[error("{0}")]
    Url(String),
    #[error("{0}")]
    Header(String),
    /// The certificates to trust.
    #[error("{0}")]
    CaCertificates(String),
    /// The client certificate or its key.
    #[error("{0}")]
    ClientCertificate(String),
}
