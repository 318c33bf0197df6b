//! Decides when the longest queues give way, because the index is short of memory.
//!
//! Every owner computes the same limit, a quarter below the largest queue that uses this memory. So
//! a partition of small queues drops nothing. The limit falls step by step until memory suffices.

use sluice_telemetry::Throttle;

use super::shared::Owner;
use crate::effects::Size;
use crate::index_sizes::ClusterIndex;
use crate::partition::Upkeep;

/// Between two steps, the owners report their queues.
const STEP_TICKS: u32 = 4;
/// A queue of this length never gives way.
const MIN_MESSAGES: u64 = 16;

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
    cluster_index: Shortage,
    node_index: Shortage,
}

impl Pressure {
    /// `largest` describes the owner's own partition.
    pub(super) fn tick(&mut self, owner: &Owner, index: &ClusterIndex, largest: Size) {
        let limit = self.message_limit(owner, index);
        let Some(messages) = limit.filter(|limit| largest.messages > *limit) else { return };
        owner.decide(&Upkeep::Trim(Size { messages, bytes: u64::MAX }));
        if TRIM_LOG.ready().is_some() {
            tracing::warn!(
                memory = "index",
                max_messages = messages,
                "memory is nearly full; the largest queues are dropping their oldest messages"
            );
        }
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
