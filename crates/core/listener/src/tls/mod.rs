//! TLS for listeners: loads certificates and keys, reloads them when their files change, and
//! performs handshakes.
//!
//! The MQTT listeners limit how many TLS handshakes use a CPU at the same time, so that many new
//! connections do not slow down the clients that are already connected.

mod certificate_info;
mod files;
mod handshake;
mod https;
mod identity;
mod pooled_reader;
mod reload;
mod server_config;
mod ticket_keys;

use std::future::{Future, poll_fn};
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};

use rustls::HandshakeKind;
use sluice_session::TlsPeer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::server::TlsStream;

use pooled_reader::PooledReader;
use server_config::load;

pub use certificate_info::CertificateInfo;
pub use files::TlsConfigError;
pub(crate) use handshake::{failure_cause, reject_reason};
pub use https::{TlsServer, connect_to_own_server};
pub use reload::Certificates;
pub(crate) use reload::{ReloadableTls, reload_periodically};
pub(crate) use server_config::LoadedTls;

/// An established TLS connection.
#[derive(Debug)]
pub(crate) struct Tls(TlsStream<PooledReader<TcpStream>>);

pub(crate) struct CompletedHandshake {
    pub(crate) stream: Tls,
    pub(crate) peer: TlsPeer,
    /// Whether the client has resumed an earlier TLS session.
    pub(crate) resumed: bool,
}

/// Checks the TLS settings of a listener and the files that they name. Returns the warnings, or all
/// errors. An expired certificate is only a warning, so that the other listeners can still start.
pub fn check_tls(config: &super::TlsConfig) -> Result<Vec<TlsConfigError>, Vec<TlsConfigError>> {
    Ok(load(config)?.defects(config).into_iter().flatten().collect())
}

/// Performs the handshake. Holds one of `permits` while it computes, but not while it waits for
/// I/O. Calls `on_hello` when a valid ClientHello has arrived.
pub(crate) async fn accept(
    stream: TcpStream,
    tls: LoadedTls,
    permits: &Semaphore,
    on_hello: impl FnOnce(),
) -> io::Result<CompletedHandshake> {
    let handshake = pin!(async {
        let stream = handshake::perform(stream, tls.config.clone(), on_hello).await?;
        let session = stream.get_ref().1;
        let sent = session.peer_certificates().unwrap_or_default();
        let resumed = session.handshake_kind() == Some(HandshakeKind::Resumed);
        // This verifies signatures, so it needs the permit too.
        let verified = tls.verified_chain(sent, resumed);
        Ok::<_, io::Error>((stream, resumed, verified))
    });
    let (stream, resumed, verified) = poll_with_permit(handshake, permits).await?;
    match verified {
        Ok((chain, lineage)) => {
            let server_name = stream.get_ref().1.server_name().map(Box::from);
            Ok(CompletedHandshake {
                stream: Tls(stream),
                peer: TlsPeer { chain, lineage, server_name },
                resumed,
            })
        }
        Err(error) => {
            if resumed {
                // The handshake has given the client a new ticket for the rejected certificate, so
                // the client would keep resuming and never present a renewed one. Invalidate all
                // tickets, because there is no way to invalidate only this one.
                tls.ticket_keys.replace();
            }
            Err(io::Error::new(io::ErrorKind::InvalidData, error))
        }
    }
}

impl AsyncRead for Tls {
    /// Decrypts all buffered TLS records that fit into `buf`, because one system call can read
    /// several records.
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = &mut self.get_mut().0;
        let start = buf.filled().len();
        loop {
            let before = buf.filled().len();
            let polled = Pin::new(&mut *stream).poll_read(cx, buf);
            let has_new_data = buf.filled().len() > before;
            if !has_new_data && before > start {
                // Return the data read so far. The next read will report any error or EOF again.
                return Poll::Ready(Ok(()));
            }
            if !has_new_data || buf.remaining() == 0 || !stream.get_ref().0.has_buffered() {
                return polled;
            }
        }
    }
}

impl AsyncWrite for Tls {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Polls `future` only while holding a permit, and releases the permit while it waits for I/O.
async fn poll_with_permit<F: Future + Unpin>(mut future: F, permits: &Semaphore) -> F::Output {
    loop {
        let permit = permits.acquire().await;
        let polled = poll_fn(|cx| Poll::Ready(Pin::new(&mut future).poll(cx))).await;
        drop(permit);
        if let Poll::Ready(output) = polled {
            return output;
        }
        // `future` has registered the waker of this task. Wait until it is called.
        let mut is_woken = false;
        poll_fn(|_| {
            if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

#[cfg(test)]
mod tests;
