//! Discards the rest of an input that was refused as too large.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// Reads until the peer closes the stream. The caller must set a time limit.
///
/// Closing a socket with unread data resets the connection. A peer that is still sending would get
/// "broken pipe" instead of the reason for the refusal.
pub fn poll_drain(
    stream: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
) -> Poll<io::Result<()>> {
    let mut bytes = [0; 16 << 10];
    let mut buf = ReadBuf::new(&mut bytes);
    ready!(Pin::new(stream).poll_read(cx, &mut buf))?;
    if buf.filled().is_empty() {
        return Poll::Ready(Ok(()));
    }
    // Return after each read, so that a fast sender cannot keep the caller from checking its timer.
    cx.waker().wake_by_ref();
    Poll::Pending
}
