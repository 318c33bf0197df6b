//! The common type of all connections except plain TCP.

use tokio::io::{AsyncRead, AsyncWrite};

/// The byte stream of a TLS, WebSocket or UNIX connection. Plain TCP has its own code path, so that
/// its idle connections need less memory.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}
