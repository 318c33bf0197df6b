//! The transport of the admin HTTP server: an optional PROXY header, and optionally TLS.

use std::io::{self, Cursor, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use sluice_storage::BoxFuture;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::proxy;
use crate::tls::TlsServer;
use crate::transport::Transport;

/// Returns the stream of HTTP bytes. Its first read or write performs the handshakes, so they do
/// not block the accept loop, and the HTTP server's timeouts apply to them.
///
/// Anybody may send a PROXY header, because some load balancers add one to their health checks. Its
/// address is put into `proxied`, and the caller decides whether to trust it.
pub fn http_stream(
    stream: TcpStream,
    tls: Option<TlsServer>,
    proxied: Arc<OnceLock<IpAddr>>,
) -> Box<dyn Transport> {
    Box::new(LazyStream::Opening(Box::pin(async move {
        let (mut read, write) = stream.into_split();
        let (address, start) = proxy::read_optional(&mut read).await?;
        if let Some(address) = address {
            proxied.get_or_init(|| address.ip().to_canonical());
        }
        let start = Cursor::new(start);
        let stream: Box<dyn Transport> = Box::new(tokio::io::join(start.chain(read), write));
        match tls {
            Some(tls) => tls.accept(stream).await,
            None => Ok(stream),
        }
    })))
}

enum LazyStream {
    Opening(BoxFuture<'static, io::Result<Box<dyn Transport>>>),
    Open(Box<dyn Transport>),
    Failed,
}

impl LazyStream {
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Transport>>> {
        if let Self::Opening(opening) = self {
            let opened = ready!(opening.as_mut().poll(cx));
            *self = Self::Open(opened.inspect_err(|_| *self = Self::Failed)?);
        }
        Poll::Ready(self.if_open().ok_or(io::ErrorKind::NotConnected.into()))
    }

    fn if_open(&mut self) -> Option<Pin<&mut dyn Transport>> {
        match self {
            Self::Open(stream) => Some(Pin::new(&mut **stream)),
            Self::Opening(_) | Self::Failed => None,
        }
    }
}

impl AsyncRead for LazyStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_open(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for LazyStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_open(cx))?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.if_open().map_or(Poll::Ready(Ok(())), |stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.if_open().map_or(Poll::Ready(Ok(())), |stream| stream.poll_shutdown(cx))
    }
}
