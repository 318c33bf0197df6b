//! Decides when the longest queues give way, because the index is short of memory.
//!
//! Every owner computes the same limit, a quarter below the largest queue that uses this memory. So
//! a partition of small queues drops nothing. The limit falls step by step until memory suffices.
//! If tenants store messages, each tenant has such a limit, and only the largest tenants get one.

use sluice_storage::StorageError;
use sluice_storage::give_way::{OUTSIDE, QueueSizeLimits, queue_limits};
use sluice_telemetry::Throttle;

use super::shared::Owner;
use super::tenants::{Unit, cut};
use crate::effects::Size;
use crate::index_sizes::ClusterIndex;
use crate::partition::Upkeep;
use crate::tenant_sizes::TenantTotals;

/// Between two steps, the owners report their queues.
const STEP_TICKS: u32 = 4;
/// Unless tenants store messages, a queue of this length never gives way.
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
    pub(super) fn tick(
        &mut self,
        owner: &Owner,
        index: &ClusterIndex,
        largest: Size,
    ) -> Result<(), StorageError> {
        let Some(messages) = self.message_limit(owner, index) else { return Ok(()) };
        if let Some(limits) = tenant_limits(owner, index)? {
            // The common limit must not fall while it has no effect.
            (self.cluster_index.largest, self.node_index.largest) = (0, 0);
            let highest = limits.values().copied().max().unwrap_or(0);
            cut(owner, &limits, Unit::Messages, |_| warn(highest));
        } else if largest.messages > messages {
            owner.decide(&Upkeep::Trim(Size { messages, bytes: u64::MAX }));
            warn(messages);
        }
        Ok(())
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

/// Lowers the largest tenants by a quarter of the largest one, in the cluster or else on this node.
/// `None` if the common limit applies.
fn tenant_limits(
    owner: &Owner,
    index: &ClusterIndex,
) -> Result<Option<QueueSizeLimits>, StorageError> {
    if !owner.node.requests.tenants().has_tenants() {
        return Ok(None);
    }
    let (node, longest) = if index.is_full() {
        (None, Some(index.longest_queue()))
    } else {
        let longest = owner.node.memory_use.lock().values().map(|used| used.longest_queue).max();
        (Some(owner.control().address()), longest)
    };
    let totals = TenantTotals::read(owner.control(), index, node)?;
    let mut holdings = totals.sizes.messages;
    // Only the common limit reaches messages that wait for an application log or a group's member.
    let largest = holdings.values().map(|it| it.largest).max().unwrap_or(0);
    let is_cuttable = longest.unwrap_or(0) <= 2 * largest;
    let has_tenant = holdings.keys().any(|tenant| tenant != OUTSIDE);
    // A large tenant may be unable to free anything, because sent messages and the last one of a
    // group stay. The tenants below an equal share must not give way in its place.
    let equal_share =
        holdings.values().map(|it| it.total).sum::<u64>() / holdings.len().max(1) as u64;
    holdings.retain(|_, holding| holding.largest > 1 && holding.total >= equal_share);
    let totals_of = holdings.values().map(|it| it.total);
    let room = totals_of.clone().sum::<u64>() - totals_of.max().unwrap_or(0).div_ceil(4);
    Ok((totals.is_plausible && is_cuttable && has_tenant).then(|| queue_limits(&holdings, room)))
}

fn warn(max_messages: u64) {
    if TRIM_LOG.ready().is_some() {
        tracing::warn!(
            memory = "index",
            max_messages,
            "memory is nearly full; the largest queues are dropping their oldest messages"
        );
    }
}
