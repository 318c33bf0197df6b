//! The memory budget for the messages in `delayed`.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// A memory budget for delayed messages, shared by all connections of a node. A connection's
/// buffered and delayed bytes are added up, and only the excess over the high-water mark counts.
#[derive(Clone, Debug)]
pub struct DelayedMemory {
    max: usize,
    /// The part of `max` that stalled connections must leave to the others.
    headroom: usize,
    used: Arc<AtomicUsize>,
}

impl DelayedMemory {
    pub fn new(max: usize) -> Self {
        Self::with_headroom(max, 0)
    }

    pub fn with_headroom(max: usize, headroom: usize) -> Self {
        Self { max, headroom, used: Arc::default() }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(Ordering::Acquire)
    }

    pub(super) fn headroom_is_used(&self) -> bool {
        self.headroom > 0 && self.used() + self.headroom > self.max
    }

    /// Returns `None` if the memory is used up, unless `bytes` is 0. The last reservation may
    /// exceed the maximum.
    pub(super) fn reserve(&self, bytes: usize) -> Option<ReservedMemory> {
        if bytes > 0 {
            let add = |used| (used < self.max).then_some(used + bytes);
            self.used.try_update(Ordering::AcqRel, Ordering::Acquire, add).ok()?;
        }
        Some(ReservedMemory { bytes, used: Arc::clone(&self.used) })
    }

    /// The part of the budget that stalled connections may use too.
    pub(super) fn without_headroom(&self) -> usize {
        self.max - self.headroom
    }
}

/// Lets `DeliveryConfig` derive `PartialEq`. Compares only the configured sizes.
impl PartialEq for DelayedMemory {
    fn eq(&self, other: &Self) -> bool {
        (self.max, self.headroom) == (other.max, other.headroom)
    }
}

impl Eq for DelayedMemory {}

/// Releases its bytes when it is dropped.
#[derive(Debug)]
pub(super) struct ReservedMemory {
    pub(super) bytes: usize,
    pub(super) used: Arc<AtomicUsize>,
}

impl Drop for ReservedMemory {
    fn drop(&mut self) {
        self.used.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// RM-2: at most one reservation exceeds the budget, and dropping the reservations frees it.
    #[test]
    fn the_memory_budget_is_bounded_and_released() {
        let memory = DelayedMemory::new(100);
        let reserved: Vec<_> = std::iter::from_fn(|| memory.reserve(30)).collect();
        assert_eq!(reserved.len(), 4);
        assert!(
            memory.reserve(0).is_some(),
            "a message below the high-water mark does not use the budget"
        );
        drop(reserved);
        assert_eq!(memory.used.load(Ordering::Relaxed), 0);
    }
}
