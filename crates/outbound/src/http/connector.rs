//! Gives hyper-util's client its connections and its tasks.
//!
//! Every connection comes from [`Endpoint::connect`], so the address filter covers both names and
//! IP literals. hyper-util's own connector does not pass literals to its resolver.

use std::error::Error;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::Uri;
use hyper::http::Extensions;
use hyper::http::uri::{Authority, Scheme};
use hyper::rt::{Executor, Read, ReadBufCursor, Write};
use hyper_util::client::legacy::{self, connect};
use hyper_util::rt::TokioIo;
use sluice_telemetry::task;
use tokio::sync::Semaphore;

use super::usage::{Counted, Usage};
use crate::{ConnectError, Connection, Endpoint};

/// The absolute URI that the client requires, or `None` if `path` is invalid. Its scheme and host
/// are only the key of the pool: they are not sent, and [`Connector`] ignores them.
pub(super) fn uri(path: &str) -> Option<Uri> {
    let mut parts = path.parse::<Uri>().ok()?.into_parts();
    parts.scheme = Some(Scheme::HTTP);
    parts.authority = Some(Authority::from_static("service"));
    Uri::from_parts(parts).ok()
}

/// Connects to one endpoint.
///
/// If another connection becomes idle first, the request takes that one, and the pool completes the
/// attempt in the background. Attempts therefore need a timeout and a limit of their own.
#[derive(Clone)]
pub(super) struct Connector {
    endpoint: Arc<Endpoint>,
    timeout: Duration,
    pool: Option<Arc<PoolLimits>>,
}

struct PoolLimits {
    attempts: Semaphore,
    usage: Usage,
}

impl Connector {
    pub(super) fn new(endpoint: Endpoint, timeout: Duration) -> Self {
        Self { endpoint: Arc::new(endpoint), timeout, pool: None }
    }

    /// While `max` attempts are in progress, further ones fail with [`ConnectorError::Busy`].
    pub(super) fn for_pool(self, max: usize, usage: Usage) -> Self {
        Self { pool: Some(Arc::new(PoolLimits { attempts: Semaphore::new(max), usage })), ..self }
    }

    async fn connect(self, opened_for: Option<RequestId>) -> Result<Stream, ConnectorError> {
        let Some(pool) = &self.pool else {
            return Ok(Stream { io: self.open().await?, opened_for, _counted: None });
        };
        // Once the request has another connection, this future runs outside of its scope.
        let is_served = || RequestId::current() != opened_for;
        pool.usage.wait_for_shortage(is_served).await;
        if is_served() {
            return Err(ConnectorError::NotNeeded);
        }
        let _permit = pool.attempts.try_acquire().map_err(|_| ConnectorError::Busy)?;
        Ok(Stream { io: self.open().await?, opened_for, _counted: Some(pool.usage.connection()) })
    }

    async fn open(&self) -> Result<TokioIo<Box<dyn Connection>>, ConnectorError> {
        match tokio::time::timeout(self.timeout, self.endpoint.connect()).await {
            Ok(Ok(connection)) => Ok(TokioIo::new(connection)),
            Ok(Err(error)) => Err(ConnectorError::Connect(Arc::new(error))),
            Err(_) => Err(ConnectorError::Timeout),
        }
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = Stream;
    type Error = ConnectorError;
    type Future = Pin<Box<dyn Future<Output = Result<Stream, ConnectorError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectorError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.clone().connect(RequestId::current()))
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectorError {
    /// Shared, because the client's error only lends its source.
    #[error(transparent)]
    Connect(Arc<ConnectError>),
    #[error("the connection attempt timed out")]
    Timeout,
    #[error("too many connection attempts are in progress")]
    Busy,
    #[error("the request has another connection")]
    NotNeeded,
}

impl ConnectorError {
    pub(super) fn of(error: &legacy::Error) -> Option<&Self> {
        error.source()?.downcast_ref()
    }
}

tokio::task_local! {
    static CURRENT_REQUEST: RequestId;
}

/// Marks a connection with the request that opened it, because the client's errors do not say
/// whether a connection was reused.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct RequestId(u64);

impl RequestId {
    pub(super) fn next() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    fn current() -> Option<Self> {
        CURRENT_REQUEST.try_with(|id| *id).ok()
    }

    /// Runs `request`, and marks the connection that it opens.
    pub(super) fn scope<F: Future>(self, request: F) -> impl Future<Output = F::Output> {
        CURRENT_REQUEST.scope(self, request)
    }

    pub(super) fn failed_on_reused_connection(self, error: &legacy::Error) -> bool {
        let Some(connection) = error.connect_info() else { return false };
        let mut extras = Extensions::new();
        connection.get_extras(&mut extras);
        extras.get::<Self>() != Some(&self)
    }
}

pub(super) struct Stream {
    io: TokioIo<Box<dyn Connection>>,
    opened_for: Option<RequestId>,
    _counted: Option<Counted>,
}

impl connect::Connection for Stream {
    fn connected(&self) -> connect::Connected {
        match self.opened_for {
            Some(id) => connect::Connected::new().extra(id),
            None => connect::Connected::new(),
        }
    }
}

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl Write for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

/// Runs the client's background work in tasks whose panics are reported.
#[derive(Clone)]
pub(super) struct NamedTasks;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for NamedTasks {
    fn execute(&self, future: F) {
        task::spawn("HTTP client connection", future);
    }
}
