//! Tracks the [bursts](sluice_storage::burst) of DEVICE queues (DEV-5). The messages that arrive
//! after a queue has overflowed count against one budget for all queues.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use sluice_storage::burst::{self, ACK_TIMEOUT, FIRST_ACK_TIMEOUT};
use sluice_storage::{NearlyFull, QueueKey};
use tokio::time::Instant;

/// The queues that are in a burst, and their use of the budget.
#[derive(Debug)]
pub(crate) struct Bursts {
    budget: AtomicU64,
    /// Never lock a shard of the queues while holding this lock.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    by_queue_number: BTreeMap<u64, Burst>,
    total_bytes: u64,
}

#[derive(Debug)]
struct Burst {
    key: QueueKey,
    bytes: u64,
    /// When the reader counts as stalled. `None` from a restart until the first checkpoint.
    deadline: Option<Instant>,
}

impl Bursts {
    pub(crate) fn new(budget: u64) -> Self {
        Self { budget: budget.into(), state: Mutex::default() }
    }

    pub(crate) fn are_enabled(&self) -> bool {
        self.budget.load(Ordering::Relaxed) > 0
    }

    /// Returns `false` if the budget is already larger.
    pub(crate) fn raise_budget(&self, bytes: u64) -> bool {
        self.budget.fetch_max(bytes, Ordering::Relaxed) <= bytes
    }

    /// Whether the budget is far from used up.
    pub(crate) fn have_room(&self) -> bool {
        !NearlyFull::is_near(self.state.lock().total_bytes, self.budget.load(Ordering::Relaxed))
    }

    /// The bytes that a queue may use. A larger one shrinks at its next append, or at the next
    /// checkpoint.
    pub(crate) fn allowance(&self, queue_number: u64) -> u64 {
        let state = self.state.lock();
        let own = state.by_queue_number.get(&queue_number).map(|burst| burst.bytes);
        let queues = state.by_queue_number.len() + usize::from(own.is_none());
        let used_by_others = state.total_bytes - own.unwrap_or(0);
        burst::allowance(self.budget.load(Ordering::Relaxed), used_by_others, queues)
    }

    /// Starts the timeout of a new burst. `is_recovered`: the burst began before the last restart.
    pub(crate) fn begin(&self, key: &QueueKey, queue_number: u64, is_recovered: bool) {
        let deadline = (!is_recovered).then(|| Instant::now() + FIRST_ACK_TIMEOUT);
        let burst = Burst { key: key.clone(), bytes: 0, deadline };
        let mut state = self.state.lock();
        if let Some(ended) = state.by_queue_number.insert(queue_number, burst) {
            state.total_bytes -= ended.bytes;
        }
    }

    /// Records how much of the budget a burst uses. 0 ends the burst.
    pub(crate) fn set_bytes(&self, queue_number: u64, bytes: u64) {
        let mut state = self.state.lock();
        let Some(burst) = state.by_queue_number.get_mut(&queue_number) else { return };
        let before = std::mem::replace(&mut burst.bytes, bytes);
        state.total_bytes = state.total_bytes - before + bytes;
        if bytes == 0 {
            state.by_queue_number.remove(&queue_number);
        }
    }

    /// Whether the reader has stalled. `has_acked`: it has acknowledged since the last call.
    pub(crate) fn check_stalled(&self, queue_number: u64, has_acked: bool) -> bool {
        let mut state = self.state.lock();
        let Some(burst) = state.by_queue_number.get_mut(&queue_number) else { return false };
        let now = Instant::now();
        if has_acked || burst.deadline.is_none() {
            burst.deadline = Some(now + ACK_TIMEOUT);
        }
        burst.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// The queues that are in a burst, with their numbers.
    pub(crate) fn queues(&self) -> Vec<(QueueKey, u64)> {
        let state = self.state.lock();
        state.by_queue_number.iter().map(|(number, burst)| (burst.key.clone(), *number)).collect()
    }
}
