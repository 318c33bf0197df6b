//! Bytes to be written to one socket, as a list of *chunks*. A chunk holds either encoded packets,
//! or one large payload, which is not copied but *shared* with the batch that it belongs to.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes};
use sluice_telemetry::metrics::Timer;
use tokio::time::Instant;

/// Once a chunk has reached this size, the next packet begins a new one. A chunk that kept growing
/// would be reallocated and copied again and again.
const CHUNK_BYTES: usize = 64 * 1024;
/// Larger payloads are shared instead of copied. In benchmarks, copying is faster up to about
/// 1 KiB.
pub(super) const MAX_COPIED_PAYLOAD_BYTES: usize = 1024;
/// Memory overhead of a shared payload: the packet's header, and two [`OutputChunk`] values (one
/// for the header, one for the payload).
const SHARED_OVERHEAD_BYTES: usize = 128;
/// The maximum number of empty buffers that a thread keeps for reuse.
const MAX_SPARE_BUFFERS: usize = 8;

/// A metric records how long bytes wait in a buffer. Only one in this many buffers is timed,
/// because reading the clock twice costs as much as encoding a small packet.
const SAMPLE_INTERVAL: u32 = 8;

thread_local! {
    /// How often this thread has called [`OutBuffer::begin`].
    static STARTED_BUFFERS: Cell<u32> = const { Cell::new(0) };
    #[allow(clippy::vec_box, reason = "connections take a buffer together with its box")]
    static SPARE_BUFFERS: RefCell<Vec<Box<OutBuffer>>> = const { RefCell::new(Vec::new()) };
}

/// The maximum number of slices in one vectored write.
const MAX_SLICES: usize = 32;

#[derive(Debug)]
enum OutputChunk {
    /// Encoded packets. The first `sent` bytes have been written to the socket.
    Copied { bytes: Vec<u8>, sent: usize },
    /// The unsent part of a payload. `overhead` is the memory that it uses beyond its length.
    Shared { bytes: Bytes, overhead: u32 },
}

/// Bytes released from the buffer by a write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Released {
    pub(super) sent: usize,
    /// The bytes sent, plus the overhead of shared payloads.
    pub(super) memory: usize,
}

impl OutputChunk {
    fn unsent(&self) -> &[u8] {
        match self {
            OutputChunk::Copied { bytes, sent } => &bytes[*sent..],
            OutputChunk::Shared { bytes, .. } => bytes,
        }
    }
}

/// A connection's write buffer. It has no limit of its own: above the high-water mark, the outbox
/// adds only control packets.
#[derive(Debug, Default)]
pub(super) struct OutBuffer {
    chunks: VecDeque<OutputChunk>,
    len: usize,
    /// When the first byte was added, if this buffer is timed.
    since: Option<Instant>,
}

impl OutBuffer {
    /// Returns an empty buffer, if possible one that this thread has used before.
    pub(super) fn begin() -> Box<Self> {
        let mut buffer = SPARE_BUFFERS.with_borrow_mut(Vec::pop).unwrap_or_default();
        let number = STARTED_BUFFERS.get();
        STARTED_BUFFERS.set(number.wrapping_add(1));
        buffer.since = number.is_multiple_of(SAMPLE_INTERVAL).then(Instant::now);
        buffer
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Records how long the bytes have waited in the buffer. Call it when everything is written.
    /// Each sample counts [`SAMPLE_INTERVAL`] times, to account for the buffers that are not timed.
    pub(super) fn observe(&self, timer: &Timer) {
        if let Some(since) = self.since {
            timer.observe_n(since.elapsed(), SAMPLE_INTERVAL.into());
        }
    }

    /// Puts the buffer into this thread's pool for reuse. An idle connection thus holds no buffer,
    /// and a busy one does not have to allocate one. The buffer is freed instead if the pool is
    /// full, or if its last chunk is a shared payload or has grown too large.
    pub(super) fn recycle(mut self: Box<Self>) {
        debug_assert!(self.is_empty(), "everything was written");
        self.chunks.truncate(1);
        let Some(OutputChunk::Copied { bytes, sent }) = self.chunks.front_mut() else { return };
        if bytes.capacity() > 2 * CHUNK_BYTES {
            return;
        }
        bytes.clear();
        *sent = 0;
        SPARE_BUFFERS.with_borrow_mut(|spare| {
            if spare.len() < MAX_SPARE_BUFFERS {
                spare.push(self);
            }
        });
    }

    /// Appends the bytes that `encode` writes. Returns their number, and the result of `encode`.
    pub(super) fn push_with<T>(&mut self, encode: impl FnOnce(&mut Vec<u8>) -> T) -> (usize, T) {
        let has_space = match self.chunks.back() {
            Some(OutputChunk::Copied { bytes, .. }) => bytes.len() < CHUNK_BYTES,
            Some(OutputChunk::Shared { .. }) | None => false,
        };
        if !has_space {
            self.chunks.push_back(OutputChunk::Copied { bytes: Vec::new(), sent: 0 });
        }
        let Some(OutputChunk::Copied { bytes, .. }) = self.chunks.back_mut() else {
            unreachable!("the last chunk is a copied one");
        };
        let before = bytes.len();
        let result = encode(bytes);
        let added = bytes.len() - before;
        self.len += added;
        (added, result)
    }

    /// The `len` bytes that the last call of [`Self::push_with`] has added.
    pub(super) fn newest(&self, len: usize) -> &[u8] {
        let chunk = self.chunks.back().map(OutputChunk::unsent).unwrap_or_default();
        &chunk[chunk.len().saturating_sub(len)..]
    }

    /// Appends bytes without copying them. `memory` is the size of the allocation that they keep
    /// alive. Returns how many bytes count towards the high-water mark.
    pub(super) fn push_shared(&mut self, bytes: Bytes, memory: usize) -> usize {
        let len = bytes.len();
        let overhead = SHARED_OVERHEAD_BYTES + memory.saturating_sub(len);
        self.len += len;
        self.chunks.push_back(OutputChunk::Shared { bytes, overhead: overhead as u32 });
        len + overhead
    }

    /// The unsent bytes, if they are in one chunk. This is the usual case, and needs no list of
    /// slices.
    pub(super) fn only_slice(&self) -> Option<&[u8]> {
        let slice = self.chunks.front().filter(|_| self.chunks.len() == 1);
        slice.map(OutputChunk::unsent)
    }

    /// The slices for the next vectored write, and their number.
    pub(super) fn slices(&self) -> ([IoSlice<'_>; MAX_SLICES], usize) {
        let mut slices = [IoSlice::new(&[]); MAX_SLICES];
        let mut count = 0;
        for (slice, chunk) in slices.iter_mut().zip(&self.chunks) {
            *slice = IoSlice::new(chunk.unsent());
            count += 1;
        }
        (slices, count)
    }

    /// Removes bytes that were written. Keeps the last chunk for `recycle`.
    pub(super) fn advance(&mut self, mut written: usize) -> Released {
        self.len -= written;
        let mut released = Released { sent: written, memory: written };
        let mut chunks_left = self.chunks.len();
        while let Some(chunk) = self.chunks.front_mut() {
            let unsent = chunk.unsent().len();
            chunks_left -= 1;
            if unsent <= written
                && let OutputChunk::Shared { overhead, .. } = chunk
            {
                released.memory += std::mem::take(overhead) as usize;
            }
            if unsent <= written && chunks_left > 0 {
                written -= unsent;
                self.chunks.pop_front();
                continue;
            }
            match chunk {
                OutputChunk::Copied { sent, .. } => *sent += written,
                OutputChunk::Shared { bytes, .. } => bytes.advance(written),
            }
            break;
        }
        released
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn drain(buffer: &mut OutBuffer, step: usize) -> (Vec<u8>, Released) {
        let (mut out, mut released) = (Vec::new(), Released::default());
        while !buffer.is_empty() {
            let (slices, count) = buffer.slices();
            let bytes: Vec<u8> = slices[..count].iter().flat_map(|s| s.iter().copied()).collect();
            let taken = bytes.len().min(step);
            out.extend_from_slice(&bytes[..taken]);
            let Released { sent, memory } = buffer.advance(taken);
            released.sent += sent;
            released.memory += memory;
        }
        (out, released)
    }

    proptest! {
        /// Bytes are written in the order in which they were added, however small each write is,
        /// and all of their memory is released (OUT-4).
        #[test]
        fn bytes_keep_their_order(
            parts in prop::collection::vec((any::<bool>(), 0usize..3000), 0..80),
            step in 1usize..100_000,
        ) {
            let (mut buffer, mut expected) = (OutBuffer::default(), Vec::new());
            let mut memory = 0;
            for (n, (shared, len)) in parts.into_iter().enumerate() {
                let part = vec![n as u8; len];
                expected.extend_from_slice(&part);
                if shared {
                    memory += buffer.push_shared(Bytes::from(part), len + len / 5);
                } else {
                    memory += buffer.push_with(|out| out.extend_from_slice(&part)).0;
                }
            }
            prop_assert_eq!(buffer.len, expected.len());
            let (out, released) = drain(&mut buffer, step);
            // If all parts are empty, nothing is written, so no overhead is released.
            if !expected.is_empty() {
                prop_assert_eq!(released, Released { sent: expected.len(), memory });
            }
            prop_assert_eq!(out, expected);
        }
    }
}
