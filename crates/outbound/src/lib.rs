//! Connections to external services: name resolution, TLS, and HTTP requests.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | HTTP client connection | 1 per outgoing HTTP connection, and 1 more while a response body arrives | sends requests and receives responses; returns the connection to the pool |

mod connect;
mod http;
mod tls;

pub use connect::{ConnectError, Connection, Endpoint};
pub use http::{
    HttpClient, HttpClientConfig, HttpResponse, RequestError, percent_encode, split_url,
};
pub use tls::{OutboundTlsConfig, Pem};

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
