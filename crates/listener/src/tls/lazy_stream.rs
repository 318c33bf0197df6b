//! TLS for the admin HTTP server. The first read or write performs the handshake. The handshake
//! therefore does not block the accept loop, and the HTTP server's read timeouts apply to it.

use std::future::Future;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, TlsAcceptor};

use super::{Certificates, ReloadableTls, join_errors};
use crate::{TlsConfig, Transport};

/// Accepts TLS connections, always with the current certificates.
#[derive(Clone, Debug)]
pub struct TlsServer(Arc<ReloadableTls>);

impl TlsServer {
    /// Reads the files configured under `section`, and adds them to `certificates`, so that they
    /// are reloaded when they change. Performs blocking I/O.
    pub fn load(
        section: &'static str,
        config: &TlsConfig,
        certificates: &Certificates,
    ) -> Result<Self, String> {
        let tls = ReloadableTls::load(section, config).map_err(|errors| join_errors(&errors))?;
        let tls = Arc::new(tls);
        certificates.add(&tls);
        Ok(Self(tls))
    }

    pub fn accept(&self, stream: TcpStream) -> impl Transport + use<> {
        let accept = TlsAcceptor::from(self.0.current().config).accept(stream);
        LazyTlsStream(StreamState::Handshake(Box::new(accept)))
    }
}

/// A TLS connection whose handshake may not have finished.
struct LazyTlsStream(StreamState);

enum StreamState {
    Handshake(Box<Accept<TcpStream>>),
    Open(Box<TlsStream<TcpStream>>),
    Failed,
}

impl LazyTlsStream {
    fn poll_handshake(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Pin<&mut TlsStream<TcpStream>>>> {
        if let StreamState::Handshake(accept) = &mut self.0 {
            self.0 = match ready!(Pin::new(&mut **accept).poll(cx)) {
                Ok(stream) => StreamState::Open(Box::new(stream)),
                Err(error) => {
                    self.0 = StreamState::Failed;
                    return Poll::Ready(Err(error));
                }
            };
        }
        Poll::Ready(match &mut self.0 {
            StreamState::Open(stream) => Ok(Pin::new(&mut **stream)),
            StreamState::Handshake(_) | StreamState::Failed => {
                Err(io::ErrorKind::NotConnected.into())
            }
        })
    }
}

impl AsyncRead for LazyTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_handshake(cx))?.poll_read(cx, buf)
    }
}

impl AsyncWrite for LazyTlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake(cx))?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_handshake(cx))?.poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_handshake(cx))?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.0 {
            StreamState::Open(stream) => Pin::new(&mut **stream).poll_shutdown(cx),
            StreamState::Handshake(_) | StreamState::Failed => Poll::Ready(Ok(())),
        }
    }
}
