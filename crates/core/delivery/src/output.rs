//! The bytes that wait for a connection's socket, and whether more may be added.

use std::io::{self, IoSlice};
use std::sync::Arc;

use bytes::Bytes;
use sluice_telemetry::{CountGuard, metrics};

use super::DeliveryConfig;
use super::backlog_memory::BacklogShare;
use super::out_buffer::{OutBuffer, Released};
use super::watermark::{Crossing, Watermark};

/// Sees each packet that an outbox adds to its buffer. It runs under the outbox's lock.
pub trait OutputTap: Send + Sync {
    /// `packets` are whole, except that a single PUBLISH can continue in `payload`.
    fn sent(&self, packets: &[u8], payload: &[u8]);
}

pub(super) struct Output {
    /// `None` while there is nothing to write.
    buffer: Option<Box<OutBuffer>>,
    watermark: Watermark,
    backlog: BacklogShare,
    /// The socket did not accept the last write.
    socket_is_full: bool,
    /// While this guard exists, the metrics count the connection as non-writable.
    non_writable: Option<CountGuard>,
    tap: Option<Arc<dyn OutputTap>>,
}

impl Output {
    pub(super) fn new(config: &DeliveryConfig) -> Self {
        Self {
            buffer: None,
            watermark: Watermark::new(
                config.write_buffer_high_bytes,
                config.write_buffer_low_bytes,
            ),
            backlog: BacklogShare::new(&config.backlog_memory),
            socket_is_full: false,
            non_writable: None,
            tap: None,
        }
    }

    pub(super) fn is_writable(&self) -> bool {
        self.watermark.is_writable()
    }

    /// The memory of the unwritten bytes, including those that the writer task has taken.
    pub(super) fn buffered(&self) -> usize {
        self.watermark.buffered()
    }

    pub(super) fn backlog(&self) -> &BacklogShare {
        &self.backlog
    }

    /// Counts the buffered bytes, and `other_bytes`, towards the node's budget.
    pub(super) fn update_backlog(&mut self, other_bytes: usize) {
        self.backlog.set(self.buffered() + other_bytes);
    }

    pub(super) fn socket_is_full(&self) -> bool {
        self.socket_is_full
    }

    pub(super) fn set_socket_full(&mut self) {
        self.socket_is_full = true;
    }

    pub(super) fn set_tap(&mut self, tap: Arc<dyn OutputTap>) {
        self.tap = Some(tap);
    }

    /// Adds the packets that `encode` writes. If they are one PUBLISH without its `payload`, the
    /// caller must [add that](Self::push_shared) next.
    #[inline]
    pub(super) fn push<T>(&mut self, encode: impl FnOnce(&mut Vec<u8>) -> T, payload: &[u8]) -> T {
        let buffer = self.buffer.get_or_insert_with(OutBuffer::begin);
        let (bytes, result) = buffer.push_with(encode);
        if let Some(tap) = &self.tap {
            tap.sent(buffer.newest(bytes), payload);
        }
        self.count(bytes);
        result
    }

    /// See [`OutBuffer::push_shared`].
    pub(super) fn push_shared(&mut self, payload: Bytes, memory: usize) {
        let held = self.buffer.get_or_insert_with(OutBuffer::begin).push_shared(payload, memory);
        self.count(held);
    }

    pub(super) fn count(&mut self, bytes: usize) {
        let mut crossing = self.watermark.add(bytes);
        if crossing == Crossing::None
            && self.socket_is_full
            && self.backlog.is_too_large(self.buffered())
        {
            crossing = self.watermark.stop_early();
        }
        if crossing == Crossing::High {
            self.non_writable = Some(CountGuard::new(&metrics::NON_WRITABLE_CLIENTS));
        }
    }

    /// Subtracts written bytes. Returns `true` if the connection has become writable again.
    pub(super) fn release(&mut self, bytes: usize) -> bool {
        let writable_again = self.watermark.remove(bytes) == Crossing::Low;
        self.socket_is_full = false;
        if writable_again {
            self.non_writable = None;
        }
        writable_again
    }

    pub(super) fn has_bytes(&self) -> bool {
        self.buffer.as_ref().is_some_and(|out| !out.is_empty())
    }

    /// Hands the bytes to the writer task. They count until they are [released](Self::release).
    pub(super) fn take(&mut self) -> Option<Box<OutBuffer>> {
        self.buffer.take().filter(|out| !out.is_empty())
    }

    /// Makes one call of `write`, if there are bytes. The caller must [release](Self::release) the
    /// result.
    pub(super) fn write_with(
        &mut self,
        write: impl FnOnce(&[IoSlice<'_>]) -> io::Result<usize>,
    ) -> Option<Released> {
        let out = self.buffer.as_deref_mut().filter(|out| !out.is_empty())?;
        let written = if let Some(slice) = out.only_slice() {
            write(&[IoSlice::new(slice)])
        } else {
            let (slices, count) = out.slices();
            write(&slices[..count])
        };
        let Ok(written @ 1..) = written else {
            self.socket_is_full = true;
            return None;
        };
        Some(out.advance(written))
    }

    /// Recycles the buffer if it has been written in full.
    pub(super) fn recycle(&mut self) {
        if let Some(out) = self.buffer.take_if(|out| out.is_empty()) {
            out.observe(&metrics::DELIVERY);
            out.recycle();
        }
    }

    /// Stops counting the connection as non-writable in the metrics.
    pub(super) fn close(&mut self) {
        self.non_writable = None;
    }
}
