//! A buffered reader for TLS connections. rustls reads only 4 KiB at a time, so buffering saves
//! system calls. Buffers come from a thread-local pool, so that idle connections hold none.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use sluice_session::{return_to_pool, take_from_pool};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

#[derive(Debug)]
pub(super) struct PooledReader<S> {
    io: S,
    /// `buffer[start..end]` contains bytes that were read from `io`, but not yet returned to the
    /// caller.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    /// A copy of the bytes that were returned to the caller.
    recording: Option<Vec<u8>>,
}

impl<S> PooledReader<S> {
    /// Keeps a copy of all input until [`Self::finish_recording`].
    pub(super) fn recording(io: S) -> Self {
        Self { io, buffer: Vec::new(), start: 0, end: 0, recording: Some(Vec::new()) }
    }

    pub(super) fn finish_recording(&mut self) -> Vec<u8> {
        self.recording.take().unwrap_or_default()
    }

    /// Whether the next read returns bytes without a system call.
    pub(super) fn has_buffered(&self) -> bool {
        self.start < self.end
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for PooledReader<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.has_buffered() {
            let mut buffer = take_from_pool();
            let mut read_buf = ReadBuf::new(&mut buffer);
            let polled = Pin::new(&mut this.io).poll_read(cx, &mut read_buf);
            let read = read_buf.filled().len();
            if read == 0 || polled.is_pending() {
                return_to_pool(buffer);
                return polled;
            }
            ready!(polled)?;
            (this.buffer, this.start, this.end) = (buffer, 0, read);
        }
        let taken = buf.remaining().min(this.end - this.start);
        let bytes = &this.buffer[this.start..this.start + taken];
        buf.put_slice(bytes);
        if let Some(recording) = &mut this.recording {
            recording.extend_from_slice(bytes);
        }
        this.start += taken;
        if !this.has_buffered() {
            return_to_pool(std::mem::take(&mut this.buffer));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PooledReader<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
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
