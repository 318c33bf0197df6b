//! The errors of a request. They never contain the path of a URL or a body.

use std::time::Duration;

use crate::ConnectError;

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The connection failed before a response arrived.
    #[error("connection failed: {}", root_cause(.0))]
    NoResponse(#[from] hyper::Error),
    #[error("invalid response: {0}")]
    InvalidResponse(Box<dyn std::error::Error + Send + Sync>),
    #[error("the URL has an invalid path")]
    InvalidPath,
    #[error("cannot follow the service's redirect: {0}")]
    Redirect(String),
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
}

/// hyper's own message often says only "connection error".
pub(super) fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
