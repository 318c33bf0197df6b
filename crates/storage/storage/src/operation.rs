//! The future and the error that storage operations return.

use std::future::Future;
use std::pin::Pin;

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The error returned by a storage operation. The text is for logs and must not be sent to clients.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// A temporary problem, for example a full disk or an unreachable Kafka broker.
    #[error("storage is unavailable: {0}")]
    Unavailable(String),
    /// Invalid credentials, missing permissions or invalid settings. A retry does not help, so a
    /// starting node exits.
    #[error("storage rejected this node: {0}")]
    Rejected(String),
    /// Stored data is not what was written. It must not be used.
    #[error("stored data is damaged: {0}")]
    Damaged(String),
    /// A newer connection or another node has taken over (docs/decisions/019). The caller must stop
    /// working on this session.
    #[error("fenced: a newer owner has taken over")]
    Fenced,
}
