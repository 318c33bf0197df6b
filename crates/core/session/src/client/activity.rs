//! What a client has sent on one connection.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// Only the reader of the connection changes these numbers, so it needs no atomic additions.
#[derive(Debug, Default)]
pub(crate) struct Activity {
    messages: AtomicU64,
    bytes: AtomicU64,
    /// The minute of the last subscription event in the high 24 bits, and the number of events in
    /// that minute in the low 8.
    subscription_events: AtomicU32,
    /// Counts the beginnings and ends of batches, so it is odd while a batch is not appended yet.
    batches: AtomicU32,
}

impl Activity {
    /// Call this before reading the message rules. A change of the rules then either applies to
    /// the message, or finds its batch open.
    #[inline]
    pub(crate) fn begin_batch(&self) {
        let count = self.batches.load(Ordering::Relaxed);
        if count & 1 == 0 {
            self.batches.store(count + 1, Ordering::SeqCst);
        }
    }

    #[inline]
    pub(crate) fn end_batch(&self) {
        let count = self.batches.load(Ordering::Relaxed);
        self.batches.store(count.wrapping_add(count & 1), Ordering::Release);
    }

    /// Identifies the batch that is not appended yet, if there is one.
    pub(crate) fn open_batch(&self) -> Option<u32> {
        Some(self.batches.load(Ordering::SeqCst)).filter(|count| count & 1 == 1)
    }

    #[inline]
    pub(crate) fn count_packet(&self, is_publish: bool, bytes: usize) {
        self.messages.store(self.messages() + u64::from(is_publish), Ordering::Relaxed);
        self.bytes.store(self.bytes() + bytes as u64, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn messages(&self) -> u64 {
        self.messages.load(Ordering::Relaxed)
    }

    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of earlier events in this minute of the connection, up to 255.
    pub(crate) fn count_subscription_event(&self, minute: u32) -> u8 {
        let last = self.subscription_events.load(Ordering::Relaxed);
        let earlier = if last >> 8 == minute { last as u8 } else { 0 };
        let next = minute << 8 | u32::from(earlier.saturating_add(1));
        self.subscription_events.store(next, Ordering::Relaxed);
        earlier
    }
}
