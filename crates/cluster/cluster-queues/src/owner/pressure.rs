//! Decides when the largest queues give way, because the cache or the index is short of memory.
//!
//! Every owner computes the same limit, a quarter below the largest queue that uses this memory. So
//! a partition of small queues drops nothing. The limit falls step by step until memory suffices.

use sluice_cluster_services::Topic;
use sluice_telemetry::Throttle;

use super::shared::Owner;
use crate::effects::Size;
use crate::index_sizes::ClusterIndex;
use crate::partition::Upkeep;

const TRIM_PERCENT: u64 = 85;
/// Between two steps, the owners delete payloads, measure the cache, and report their queues.
const STEP_TICKS: u32 = 4;
/// A queue of this length never gives way, nor does one below this fraction of the cache.
const MIN_MESSAGES: u64 = 16;
const MIN_FRACTION: u64 = 1024;

static TRIM_LOG: Throttle = Throttle::per_minute();

/// The shortage of one kind of memory.
#[derive(Default)]
struct Shortage {
    ticks: u32,
    /// The largest queue that was reported since the last step, and at least that step's limit. An
    /// owner that is moving reports nothing, which must not cost the smaller queues their messages.
    largest: u64,
}

impl Shortage {
    /// Takes the largest queue if memory is short. Returns a limit if a step is due.
    fn tick(&mut self, largest: Option<u64>) -> Option<u64> {
        let Some(largest) = largest else {
            *self = Self::default();
            return None;
        };
        self.largest = self.largest.max(largest);
        self.ticks = (self.ticks + 1) % STEP_TICKS;
        (self.ticks == 0).then(|| {
            self.largest -= self.largest / 4;
            self.largest
        })
    }
}

#[derive(Default)]
pub(super) struct Pressure {
    cache: Shortage,
    cluster_index: Shortage,
    node_index: Shortage,
}

impl Pressure {
    /// `largest` describes the owner's own partition.
    pub(super) fn tick(&mut self, owner: &Owner, index: &ClusterIndex, largest: Size) {
        let (bytes, messages) = (self.byte_limit(owner), self.message_limit(owner, index));
        let limit =
            Size { bytes: bytes.unwrap_or(u64::MAX), messages: messages.unwrap_or(u64::MAX) };
        if !largest.exceeds(limit) {
            return;
        }
        owner.decide(&Upkeep::Trim(limit));
        if TRIM_LOG.ready().is_some() {
            tracing::warn!(
                memory = if largest.bytes > limit.bytes { "Redis" } else { "index" },
                max_bytes = bytes,
                max_messages = messages,
                "memory is nearly full; the largest queues are dropping their oldest messages"
            );
        }
    }

    fn byte_limit(&mut self, owner: &Owner) -> Option<u64> {
        let Some(max_bytes) = owner.core.borrow().cache.limit_if_above(TRIM_PERCENT) else {
            return self.cache.tick(None);
        };
        let (control, mut stored, mut largest) = (owner.control(), 0, 0);
        for progress in control.layout().logs(Topic::Queue).map(|log| control.progress(log)) {
            stored += progress.stored_bytes;
            largest = progress.largest_queue_bytes.max(largest);
        }
        // If other data fills the cache, dropping messages does not help.
        let limit = self.cache.tick((stored >= max_bytes / 8).then_some(largest))?;
        Some(limit.clamp(max_bytes / MIN_FRACTION, max_bytes / 2))
    }

    fn message_limit(&mut self, owner: &Owner, index: &ClusterIndex) -> Option<u64> {
        if owner.node.settings.is_command {
            return None;
        }
        let partitions = owner.node.memory_use.lock();
        let bytes: u64 = partitions.values().map(|used| used.index_bytes).sum();
        let longest = partitions.values().map(|used| used.longest_queue).max();
        let is_node_full = bytes > owner.node.settings.max_index_bytes();
        let limits = [
            self.cluster_index.tick(index.is_full().then(|| index.longest_queue())),
            self.node_index.tick(longest.filter(|_| is_node_full)),
        ];
        Some(limits.into_iter().flatten().min()?.max(MIN_MESSAGES))
    }
}
