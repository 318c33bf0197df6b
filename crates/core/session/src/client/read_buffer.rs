//! Buffers bytes of one socket that are not decoded yet. A connection takes a large buffer from a
//! thread-local pool to read. While it waits for the socket, it keeps that buffer only if more than
//! [`SMALL_PACKET_BYTES`] are undecoded, so an idle connection holds no memory.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};

/// Bytes in one read from a socket.
pub(crate) const READ_CHUNK_BYTES: usize = 64 << 10;

// One read fits into the read-ahead, and into one batch.
const _: () = assert!(READ_CHUNK_BYTES <= sluice_limits::DEFAULT_READ_AHEAD_BYTES);
const _: () = assert!(READ_CHUNK_BYTES <= sluice_limits::BATCH_BYTES);

/// Number of unused buffers that a thread keeps. The TLS reader uses the same pool.
const MAX_POOLED: usize = 4;
/// A partial packet up to this size is moved to an exactly sized buffer while the connection waits.
const SMALL_PACKET_BYTES: usize = 2048;

thread_local! {
    static POOL: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// Returns a buffer for one read from this thread's pool, or a new one.
#[inline]
pub fn take_from_pool() -> Vec<u8> {
    let pooled = POOL.with_borrow_mut(Vec::pop);
    pooled.unwrap_or_else(|| vec![0; READ_CHUNK_BYTES])
}

#[inline]
pub fn return_to_pool(buffer: Vec<u8>) {
    if buffer.len() == READ_CHUNK_BYTES {
        POOL.with_borrow_mut(|pool| {
            if pool.len() < MAX_POOLED {
                pool.push(buffer);
            }
        });
    }
}

/// The undecoded bytes are `bytes[start..end]`. The buffer grows beyond [`READ_CHUNK_BYTES`] only
/// up to the size of the current packet, which the caller has already checked against the maximum
/// packet size, or up to the read-ahead in a take-over.
#[derive(Debug, Default)]
pub(crate) struct ReadBuffer {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
    /// A trace has seen this many of the undecoded bytes.
    traced: usize,
}

impl ReadBuffer {
    /// Returns the bytes to decode.
    #[inline]
    pub(crate) fn unread(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    /// Marks `len` bytes as decoded.
    #[inline]
    pub(crate) fn consume(&mut self, len: usize) {
        self.start += len;
        self.traced = self.traced.saturating_sub(len);
        debug_assert!(self.start <= self.end, "consumed more bytes than were read");
    }

    /// Passes the bytes that no trace has seen to `record`, which returns how many it has taken.
    /// They begin with a packet.
    pub(crate) fn trace(&mut self, record: impl FnOnce(&[u8]) -> usize) {
        self.traced += record(&self.unread()[self.traced..]);
    }

    /// Reads once, and returns 0 at the end of the stream. `packet_len` is the length of the
    /// current packet, or 0 if it is not known yet. Cancel safe: yes.
    pub(crate) async fn fill(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        packet_len: usize,
    ) -> io::Result<usize> {
        poll_fn(|cx| self.poll_fill(cx, io, packet_len)).await
    }

    pub(crate) fn poll_fill(
        &mut self,
        cx: &mut Context<'_>,
        io: &mut (impl AsyncRead + Unpin),
        packet_len: usize,
    ) -> Poll<io::Result<usize>> {
        self.reserve_for_packet(packet_len);
        let mut buf = ReadBuf::new(&mut self.bytes[self.end..]);
        match Pin::new(io).poll_read(cx, &mut buf) {
            Poll::Ready(result) => {
                let read = buf.filled().len();
                self.end += read;
                Poll::Ready(result.map(|()| read))
            }
            Poll::Pending => {
                self.shrink();
                Poll::Pending
            }
        }
    }

    /// Adds bytes that the caller has read from the socket. The buffer must contain no undecoded
    /// bytes, and `received` must not exceed [`READ_CHUNK_BYTES`].
    pub(crate) fn append(&mut self, received: &[u8]) {
        self.reserve_for_packet(0);
        self.bytes[self.end..][..received.len()].copy_from_slice(received);
        self.end += received.len();
    }

    /// Makes space for the next read, and moves the unread bytes to the start of the buffer.
    fn reserve_for_packet(&mut self, packet_len: usize) {
        let unread_len = self.end - self.start;
        // Grow towards the size of the packet by doubling, so that a client cannot reserve memory
        // just by announcing a length.
        let size = packet_len.min((unread_len * 2).max(READ_CHUNK_BYTES)).max(READ_CHUNK_BYTES);
        let is_oversized = self.bytes.len() > READ_CHUNK_BYTES && size == READ_CHUNK_BYTES;
        // Growing copies all unread bytes, so a large buffer grows only when it is full.
        let must_grow = self.bytes.len() < READ_CHUNK_BYTES
            || (unread_len == self.bytes.len() && unread_len < size);
        if must_grow || is_oversized {
            let mut resized =
                if size == READ_CHUNK_BYTES { take_from_pool() } else { vec![0; size] };
            resized[..unread_len].copy_from_slice(&self.bytes[self.start..self.end]);
            return_to_pool(std::mem::replace(&mut self.bytes, resized));
            (self.start, self.end) = (0, unread_len);
        } else if self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, unread_len);
        }
    }

    /// Returns the large buffer to the pool if it contains little or nothing.
    pub(crate) fn shrink(&mut self) {
        let unread_len = self.end - self.start;
        if unread_len > SMALL_PACKET_BYTES || self.bytes.is_empty() {
            return;
        }
        let small = self.bytes[self.start..self.end].to_vec();
        return_to_pool(std::mem::replace(&mut self.bytes, small));
        (self.start, self.end) = (0, unread_len);
    }
}

impl Drop for ReadBuffer {
    fn drop(&mut self) {
        return_to_pool(std::mem::take(&mut self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// PAR-5: growing copies the whole buffer, so small reads must not make it grow each time.
    #[tokio::test]
    async fn the_buffer_grows_only_when_it_is_full() {
        let packet: Vec<u8> = (0..5 * READ_CHUNK_BYTES).map(|n| (n % 251) as u8).collect();
        let mut buffer = ReadBuffer::default();
        let mut sizes = Vec::new();
        for mut segment in packet.chunks(1000) {
            while !segment.is_empty() {
                let read = buffer.fill(&mut segment, packet.len()).await;
                assert_ne!(read.expect("a slice is readable"), 0, "the buffer has space");
                sizes.push(buffer.bytes.len());
            }
        }
        sizes.dedup();
        assert_eq!(sizes, [1, 2, 4, 5].map(|chunks| chunks * READ_CHUNK_BYTES));
        assert_eq!(buffer.unread(), packet);
    }

    /// PAR-5, PRP-4: no byte is lost or changed, and an idle buffer holds no memory.
    #[tokio::test]
    async fn bytes_survive_small_and_large_reads() {
        let (mut client_end, mut broker_end) = tokio::io::duplex(300_000);
        let mut buffer = ReadBuffer::default();
        let sent: Vec<u8> = (0..200_000_u32).map(|n| n as u8).collect();
        client_end.write_all(&sent).await.expect("the pipe has space");
        let mut received = Vec::new();
        while received.len() < sent.len() {
            buffer.fill(&mut broker_end, sent.len()).await.expect("the pipe is open");
            // Leave remainders of odd sizes.
            let taken = buffer.unread().len().min(70_001);
            received.extend_from_slice(&buffer.unread()[..taken]);
            buffer.consume(taken);
        }
        assert_eq!(received, sent);
        let idle = tokio::time::timeout(
            std::time::Duration::from_millis(10),
            buffer.fill(&mut broker_end, 0),
        );
        assert!(idle.await.is_err(), "no more bytes arrive");
        assert_eq!(buffer.bytes.len(), 0);
    }
}
