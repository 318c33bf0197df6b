//! MQTT over WebSocket. The payloads of all binary frames from the client form one byte stream. In
//! the other direction, the broker sends its byte stream as binary frames.
//!
//! A read half and a write half share each [`Ws`], under the lock of `tokio::io::split`. Control
//! frames can be sent only between two data frames. The read half sends them if the write half is
//! idle; otherwise, the write half does. Payloads are not buffered here.

mod frame;
mod upgrade;

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use sluice_limits::KB;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use self::frame::{CloseCause, Decoder, code};
use self::upgrade::Upgraded;
use crate::WsConfig;
use crate::networks::Networks;

/// A WebSocket frame from a client gets close code 1009 if it exceeds both this size and the
/// maximum packet size. Frames are not buffered, so this is not a memory limit.
const WS_FRAME_BYTES: usize = 1024 * KB;
/// Payload of a WebSocket frame that the broker sends. More data is split into several frames.
const WS_FRAME_OUT_BYTES: usize = 64 * KB;

/// Maximum number of slices in one write: one for the frame header, and 32 for the payload, which
/// is the most that an outbox writes at once.
const MAX_SLICES: usize = 33;

/// A data frame that is being sent.
#[derive(Debug, Default)]
struct OutgoingFrame {
    head: [u8; 10],
    /// `head[head_at..head_end]` has not been written yet.
    head_at: usize,
    head_end: usize,
    /// Payload bytes that have not been written yet.
    payload_left: usize,
}

impl OutgoingFrame {
    fn is_complete(&self) -> bool {
        self.head_at == self.head_end && self.payload_left == 0
    }
}

/// A WebSocket connection that is read and written as a byte stream.
#[derive(Debug)]
pub(crate) struct Ws<S> {
    io: S,
    decoder: Decoder,
    /// Bytes that arrived together with the upgrade request.
    early: Vec<u8>,
    close_cause: Option<CloseCause>,
    frame: OutgoingFrame,
    /// Control frames to send. The first `control_at` bytes have already been written.
    control: Vec<u8>,
    control_at: usize,
    close_is_queued: bool,
    /// The write half waits for the socket. If the read half wrote now, it would replace the write
    /// half's waker.
    writer_waits: bool,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Ws<S> {
    /// Answers the upgrade request. Returns the stream, and what the request says about the client.
    pub(crate) async fn accept(
        mut io: S,
        config: &WsConfig,
        trusted: &Networks,
        socket_address: Option<SocketAddr>,
        max_packet_bytes: usize,
    ) -> io::Result<(Self, Upgraded)> {
        let (upgraded, early) = upgrade::upgrade(&mut io, config, trusted, socket_address).await?;
        let max_payload_bytes = WS_FRAME_BYTES.max(max_packet_bytes) as u64;
        let ws = Self {
            io,
            decoder: Decoder::new(max_payload_bytes),
            early,
            close_cause: None,
            frame: OutgoingFrame::default(),
            control: Vec::new(),
            control_at: 0,
            close_is_queued: false,
            writer_waits: false,
        };
        Ok((ws, upgraded))
    }

    /// Reads undecoded bytes: first from `early`, then from the socket.
    fn poll_raw(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.early.is_empty() {
            return Pin::new(&mut self.io).poll_read(cx, buf);
        }
        let taken = self.early.len().min(buf.remaining());
        buf.put_slice(&self.early[..taken]);
        self.early.drain(..taken);
        Poll::Ready(Ok(()))
    }

    /// Queues a pong, replacing any unsent one. If an earlier pong is partly sent, this ping goes
    /// unanswered, and the client can send another.
    fn queue_pong(&mut self, ping: &[u8]) {
        if self.control_at == 0 && !self.close_is_queued {
            self.control = frame::pong(ping);
        }
    }

    /// Sends control frames. Call it only between two data frames.
    fn poll_send_control(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.control_at < self.control.len() {
            let rest = &self.control[self.control_at..];
            match ready!(Pin::new(&mut self.io).poll_write(cx, rest))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.control_at += written,
            }
        }
        if self.control_at > 0 {
            (self.control, self.control_at) = (Vec::new(), 0);
        }
        Poll::Ready(Ok(()))
    }

    /// Sends control frames if the write half is idle. Otherwise, the write half sends them after
    /// its current data frame. Ignores socket errors, because the next write reports them.
    fn try_send_control(&mut self, cx: &mut Context<'_>) {
        let leaves_to_writer =
            self.writer_waits || self.close_is_queued || !self.frame.is_complete();
        if !self.control.is_empty() && !leaves_to_writer && self.poll_send_control(cx).is_ready() {
            drop(Pin::new(&mut self.io).poll_flush(cx));
        }
    }

    /// Flushes the socket, after sending any pong that had to wait for the end of a data frame.
    fn poll_flush_frames(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.frame.is_complete() {
            ready!(self.poll_send_control(cx))?;
        }
        Pin::new(&mut self.io).poll_flush(cx)
    }

    /// Writes bytes from `bufs` as the payload of a data frame. Returns how many it has written.
    fn poll_write_frame(
        &mut self,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        loop {
            if self.frame.is_complete() {
                ready!(self.poll_send_control(cx))?;
                let length = bufs.iter().map(|buf| buf.len()).sum::<usize>();
                let length = length.min(WS_FRAME_OUT_BYTES);
                if length == 0 {
                    return Poll::Ready(Ok(0));
                }
                let (head, head_end) = frame::binary_head(length);
                self.frame = OutgoingFrame { head, head_at: 0, head_end, payload_left: length };
            }
            let head_left = self.frame.head_end - self.frame.head_at;
            let mut slices = [IoSlice::new(&[]); MAX_SLICES];
            let count = frame_slices(&self.frame, bufs, &mut slices);
            let write = Pin::new(&mut self.io).poll_write_vectored(cx, &slices[..count]);
            let written = ready!(write)?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.frame.head_at += written.min(head_left);
            let payload = written.saturating_sub(head_left);
            self.frame.payload_left -= payload;
            if payload > 0 {
                return Poll::Ready(Ok(payload));
            }
        }
    }

    /// Queues a close frame, unless one was already queued.
    fn queue_close(&mut self) {
        if self.close_is_queued {
            return;
        }
        self.close_is_queued = true;
        // If the broker closes first, leave `close_cause` unset, so that the session can read until
        // the client's close frame. Closing a socket with unread data would reset the connection.
        let payload = match &self.close_cause {
            Some(CloseCause::Closed(payload)) => payload.clone(),
            Some(CloseCause::Error(code::TOO_BIG)) => {
                let limit = self.decoder.max_payload_bytes;
                let reason = format!("frame exceeds the limit of {limit} bytes");
                [&code::TOO_BIG.to_be_bytes(), reason.as_bytes()].concat()
            }
            Some(CloseCause::Error(code)) => code.to_be_bytes().to_vec(),
            None => code::NORMAL.to_be_bytes().to_vec(),
        };
        // No frame may follow a close frame. Drop a pong, unless a part of it has been sent.
        if self.control_at == 0 {
            self.control.clear();
        }
        self.control.extend(frame::close(&payload));
    }
}

/// Fills `slices` with the rest of the frame header and as much of `bufs` as fits into the frame.
/// Returns the number of slices that it has filled.
fn frame_slices<'a>(
    frame: &'a OutgoingFrame,
    bufs: &'a [IoSlice<'_>],
    slices: &mut [IoSlice<'a>; MAX_SLICES],
) -> usize {
    let mut count = 0;
    if frame.head_at < frame.head_end {
        slices[0] = IoSlice::new(&frame.head[frame.head_at..frame.head_end]);
        count = 1;
    }
    let mut left = frame.payload_left;
    for buf in bufs {
        if left == 0 || count == MAX_SLICES {
            break;
        }
        let taken = buf.len().min(left);
        slices[count] = IoSlice::new(&buf[..taken]);
        count += 1;
        left -= taken;
    }
    count
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Ws<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            match this.close_cause {
                None => {}
                Some(CloseCause::Closed(_)) => return Poll::Ready(Ok(())),
                Some(CloseCause::Error(_)) => {
                    return Poll::Ready(Err(io::ErrorKind::InvalidData.into()));
                }
            }
            this.try_send_control(cx);
            let before = buf.filled().len();
            ready!(this.poll_raw(cx, buf))?;
            let raw = &mut buf.filled_mut()[before..];
            if raw.is_empty() {
                return Poll::Ready(Ok(()));
            }
            let decoded = this.decoder.decode(raw);
            buf.set_filled(before + decoded.payload_len);
            if let Some(ping) = decoded.ping {
                this.queue_pong(&ping);
                this.try_send_control(cx);
            }
            if let Some(CloseCause::Error(code)) = decoded.close_cause {
                tracing::debug!(code, "invalid WebSocket frame");
            }
            this.close_cause = decoded.close_cause.or(this.close_cause.take());
            if decoded.payload_len > 0 {
                return Poll::Ready(Ok(()));
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Ws<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let written = this.poll_write_frame(cx, bufs);
        this.writer_waits = written.is_pending();
        written
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let flushed = this.poll_flush_frames(cx);
        this.writer_waits = flushed.is_pending();
        flushed
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        // In the middle of a data frame, the client would mistake a close frame for payload.
        if this.frame.is_complete() {
            this.queue_close();
            ready!(this.poll_send_control(cx))?;
        }
        ready!(Pin::new(&mut this.io).poll_shutdown(cx))?;
        if matches!(this.close_cause, Some(CloseCause::Error(code::TOO_BIG))) {
            return super::poll_drain(&mut this.io, cx);
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
