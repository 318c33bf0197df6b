//! The queue of an integration. It keeps entries after they were sent, so that the integration can
//! rewind. `meta.sent_below` is the integration's position.

use sluice_storage::IntegrationProgress;

use super::Queue;
use super::losses::Cause;
use super::meta::{CounterDelta, LogRange};

/// If an integration is more than this many messages behind, new ones are evicted from memory at
/// once. They would be evicted anyway before the integration reads them, and evicting many of them
/// together would delay the dispatcher.
const MAX_INTEGRATION_LAG_IN_MEMORY: u64 = 20_000;

impl Queue {
    /// Marks the queue as belonging to an integration. Until [`Self::set_retention_bytes`] sets the
    /// real size limit, the limit is `u64::MAX`, and nothing is removed.
    pub(crate) fn for_integration(mut self) -> Self {
        self.retention.set_max_bytes(u64::MAX);
        self
    }

    pub(super) fn is_lagging_integration(&self) -> bool {
        self.retention.max_bytes().is_some()
            && self.meta.next_seq.saturating_sub(self.meta.sent_below)
                > MAX_INTEGRATION_LAG_IN_MEMORY
    }

    pub(crate) fn progress(&self) -> IntegrationProgress {
        let first_seq = self.meta.floor();
        let next_seq = self.meta.next_seq;
        let position = self.meta.sent_below.clamp(first_seq, next_seq);
        let unsent_bytes = self.meta.extents.bytes_from(position, first_seq);
        IntegrationProgress {
            first_seq,
            position,
            next_seq,
            unsent_bytes,
            lost: self.retention.lost(),
        }
    }

    /// Sets the size limit of an integration's queue, and removes the oldest entries if the queue
    /// exceeds it.
    pub(crate) fn set_retention_bytes(&mut self, max_bytes: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        self.retention.set_max_bytes(max_bytes);
        self.enforce_retention_bytes(max_bytes, &mut delta);
        self.prune_metadata(&mut delta);
        delta
    }

    /// Removes the oldest entries, sent or not, until the queue is within its size limit.
    pub(super) fn enforce_retention_bytes(&mut self, max_bytes: u64, delta: &mut CounterDelta) {
        loop {
            let floor = self.meta.floor();
            self.meta.extents.split_oldest(floor, max_bytes);
            let Some(end) = self.meta.extents.pop_if_over_limit(max_bytes) else { return };
            self.remove_below(end, delta);
        }
    }

    /// Removes all entries below `end`. Those that were not sent are counted as dropped.
    pub(crate) fn remove_below(&mut self, end: u64, delta: &mut CounterDelta) {
        self.meta.unacked.remove_below(end.min(self.meta.sent_below));
        self.note_loss_below(end, Cause::Limit);
        let unsent = self.meta.unacked.remove_below(end);
        delta.dropped += unsent;
        self.retention.add_lost(unsent);
        self.entries.evict_below(self.meta.floor(), delta);
        self.entries.drop_chunks_below(self.meta.floor(), delta);
        self.assert_invariants();
    }

    /// Marks everything below `position` as sent and evicts it from memory.
    pub(crate) fn set_position(&mut self, position: u64, log_range: &LogRange) -> CounterDelta {
        let mut delta = CounterDelta::default();
        self.reader.add_acked(position.saturating_sub(self.meta.sent_below));
        self.meta.sent_below = position;
        self.meta.sent_below_exact = true;
        self.entries.pack(&self.meta.unacked, log_range, &mut delta);
        self.entries.evict_below(position.min(self.meta.next_seq), &mut delta);
        self.assert_invariants();
        delta
    }
}
