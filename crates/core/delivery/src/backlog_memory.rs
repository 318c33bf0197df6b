//! A node-wide budget for the memory that the limits of each connection allow: its write buffer,
//! its delayed messages up to the high-water mark, and its unacknowledged messages of shared
//! groups. Without it, memory use would grow by more than a MiB for each client that stops reading.
//!
//! While the budget is exhausted, a connection that is behind may hold only [`UNIT_BYTES`].
//! Connections that keep up may exceed the budget by half, so that they can still take a burst.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Memory is counted in whole units of this size, so that most connections never touch the shared
/// counter.
pub(super) const UNIT_BYTES: usize = 64 << 10;

/// Clones refer to the same budget.
#[derive(Clone, Debug)]
pub struct BacklogMemory(Arc<Units>);

#[derive(Debug)]
struct Units {
    max: usize,
    used: AtomicUsize,
}

impl BacklogMemory {
    pub fn new(max_bytes: usize) -> Self {
        Self(Arc::new(Units { max: max_bytes / UNIT_BYTES, used: AtomicUsize::new(0) }))
    }
}

/// Lets `DeliveryConfig` derive `PartialEq`. Compares only the maximum.
impl PartialEq for BacklogMemory {
    fn eq(&self, other: &Self) -> bool {
        self.0.max == other.0.max
    }
}

impl Eq for BacklogMemory {}

/// The part of the budget that one connection uses. It is released on drop.
#[derive(Debug)]
pub(super) struct BacklogShare {
    all: Arc<Units>,
    units: usize,
}

impl BacklogShare {
    pub(super) fn new(memory: &BacklogMemory) -> Self {
        Self { all: Arc::clone(&memory.0), units: 0 }
    }

    pub(super) fn set(&mut self, bytes: usize) {
        let units = bytes / UNIT_BYTES;
        if units != self.units {
            // The addition wraps, so it also subtracts.
            self.all.used.fetch_add(units.wrapping_sub(self.units), Ordering::Relaxed);
            self.units = units;
        }
    }

    pub(super) fn budget_is_exhausted(&self) -> bool {
        self.all.used.load(Ordering::Relaxed) > self.all.max
    }

    pub(super) fn half_is_used(&self) -> bool {
        self.all.used.load(Ordering::Relaxed) > self.all.max / 2
    }

    /// Whether connections that keep up may still exceed the budget.
    pub(super) fn has_room_for_bursts(&self) -> bool {
        self.all.used.load(Ordering::Relaxed) <= self.all.max + self.all.max / 2
    }

    /// Whether a backlog of this size must not grow.
    pub(super) fn is_too_large(&self, bytes: usize) -> bool {
        bytes >= UNIT_BYTES && self.budget_is_exhausted()
    }
}

impl Drop for BacklogShare {
    fn drop(&mut self) {
        self.set(0);
    }
}
