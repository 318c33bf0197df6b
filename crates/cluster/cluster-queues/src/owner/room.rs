//! Reports what the queues store and how full the index is, so that the largest can be closed
//! (docs/decisions/054). Every node reads the same reports, and so closes the same queues.

use sluice_storage::give_way::scale;
use sluice_storage::{SharedRoom, StorageError};

use super::census;
use super::shared::{Owner, Owners};
use crate::index_sizes::ClusterIndex;
use crate::partition::Partition;
use crate::payloads::{INDEX_BYTES_PER_COPY, PayloadId};
use crate::usage::{Report, Usage};

/// A fill counts in thousandths of a limit of the index.
const FULL: u64 = 1000;
/// Below this fill, no queue is near its limit.
const CROWDED: u64 = FULL / 2;
/// A tenant can use 8/9 of the room. With this room, that is the limit.
const ROOM: u64 = FULL / 8 * 9;
/// Nodes can hold twice the limit, so the guarantee for small tenants can be large.
const GUARANTEED_DIVISOR: u64 = 2;
/// A small change is reported when it has lasted for this many ticks, or else after the second
/// number. Messages that only pass through thus cause few rows.
const SETTLED_TICKS: u32 = 3;
const MAX_OUTDATED_TICKS: u32 = 60;
/// The pause between two rows grows by one tick for this many tenants.
const TENANTS_PER_TICK: usize = 200;

fn cluster_fill(index: &ClusterIndex) -> u64 {
    let (used, limit) = index.usage();
    scale(used, FULL, limit)
}

impl Owners {
    /// Each node calls this regularly, even if it owns no partition.
    pub(crate) fn close_queues(&self) -> Result<(), StorageError> {
        let Usage { messages, bytes, node_fill } = Usage::of_cluster(self.requests.control())?;
        let fill = cluster_fill(&self.cluster_index()?).max(node_fill);
        let used: u64 = messages.holdings.values().map(|holding| holding.total).sum();
        let free = scale(used, ROOM.saturating_sub(fill), fill);
        let room = SharedRoom { free, guaranteed_divisor: GUARANTEED_DIVISOR, drops: false };
        let index = messages.as_usage();
        let shared = (fill >= CROWDED && !self.settings.is_command).then_some((&index, room));
        self.requests.tenants().report(&bytes.as_usage(), shared);
        Ok(())
    }

    /// A node that holds the partitions of others has a limit of its own.
    fn node_fill(&self) -> u64 {
        let bytes = self.memory_use.lock().values().map(|used| used.index_bytes).sum();
        scale(bytes, FULL, self.settings.max_index_bytes())
    }
}

/// Keeps the partition's [`Report`] up to date.
#[derive(Default)]
pub(super) struct UsageReporter {
    /// `None` until the partition is loaded and counted.
    usage: Option<Usage>,
    /// The newest payload at the last count.
    counted: Option<PayloadId>,
    unchanged_ticks: u32,
    ticks_since_row: u32,
}

impl UsageReporter {
    /// Without tenants, nothing is counted while the index has room.
    pub(super) fn count(&mut self, node: &Owners, index: &ClusterIndex, state: &Partition) {
        let node_fill = Some(node.node_fill()).filter(|fill| *fill >= CROWDED).unwrap_or(0);
        let is_crowded = cluster_fill(index).max(node_fill) >= CROWDED;
        let (tenants, newest) = (node.requests.tenants(), state.payloads().ids().next_back());
        // A new owner must not open the backlogs that its predecessor has reported.
        let counted = if self.usage.is_some() { self.counted } else { newest };
        self.counted = newest;
        let usage = Some(match is_crowded || tenants.has_tenants() {
            true => Usage { node_fill, ..census::take(state, tenants, counted) },
            false => Usage::default(),
        });
        if self.usage != usage {
            (self.usage, self.unchanged_ticks) = (usage, 0);
        }
    }

    pub(super) fn tick(&mut self, owner: &Owner, index: &ClusterIndex) -> Result<(), StorageError> {
        let Some(usage) = &self.usage else { return Ok(()) };
        self.unchanged_ticks = self.unchanged_ticks.saturating_add(1);
        self.ticks_since_row = self.ticks_since_row.saturating_add(1);
        let (control, partition) = (owner.control(), owner.log.partition);
        let (old, address) = (Report::read(control, partition)?, Some(control.address()));
        let is_urgent = old.usage.differs_much(usage, index.precision() / INDEX_BYTES_PER_COPY);
        let is_late =
            self.unchanged_ticks >= SETTLED_TICKS || self.ticks_since_row >= MAX_OUTDATED_TICKS;
        let is_due = old.usage != *usage && (is_urgent || is_late)
            || old.owner != address && usage.node_fill > 0;
        if is_due
            && self.ticks_since_row as usize > usage.messages.holdings.len() / TENANTS_PER_TICK
        {
            Report { owner: address, usage: usage.clone() }.write(control, partition);
            self.ticks_since_row = 0;
        }
        Ok(())
    }
}
