//! Keeps a node from loading more partitions than it can hold, and reports their sizes.

use std::sync::Arc;

use sluice_cluster_control::{Assignment, Progress};
use sluice_storage::StorageError;
use sluice_telemetry::Throttle;
use tokio::time::sleep;

use super::shared::{MemoryUse, Owner, Owners, TICK};
use crate::index_sizes::{ClusterIndex, IndexSize};
use crate::payloads::INDEX_BYTES_PER_COPY;

/// Partitions that have moved away free their memory within this time.
const HANDOVER_TICKS: u32 = 6;
/// Nodes that are away count as removed once the others have managed easily for ten minutes.
const FORGET_TICKS: u32 = 1200;
const NO_ROOM: &str = "queues are waiting for memory: start the cluster's other nodes, or give \
                       the nodes more memory";

static WAIT_LOG: Throttle = Throttle::per_minute();

impl Owners {
    /// How many more copies a node can index after it has loaded all the partitions that fit.
    pub(crate) fn spare_copies(&self) -> u64 {
        (self.settings.max_index_bytes() - self.settings.max_loaded_bytes()) / INDEX_BYTES_PER_COPY
    }
}

/// A partition's part of the node's memory.
pub(super) struct Reservation {
    node: Arc<Owners>,
    partition: u32,
    bytes: u64,
}

impl Reservation {
    /// Waits until the partition fits. If no node is away, waiting does not help, so the partition
    /// is loaded, and its largest queues are closed. Cancel safe: yes.
    pub(super) async fn acquire(
        node: &Arc<Owners>,
        assignment: &Assignment,
    ) -> Result<Self, StorageError> {
        let (partition, mut ticks_with_all_nodes) = (assignment.log().partition, 0);
        loop {
            let index = node.cluster_index()?;
            let size = index.of(partition);
            let is_forced = node.settings.is_command || ticks_with_all_nodes >= HANDOVER_TICKS;
            let limit = if is_forced { u64::MAX } else { node.settings.max_loaded_bytes() };
            if node.try_reserve(partition, size.peak_bytes, limit) {
                return Ok(Self { node: Arc::clone(node), partition, bytes: size.peak_bytes });
            }
            if !size.is_waiting {
                IndexSize { is_waiting: true, ..size }.write(node.requests.control(), partition);
            }
            if WAIT_LOG.ready().is_some() {
                tracing::warn!(partition, bytes = size.peak_bytes, "{NO_ROOM}");
            }
            // The lag of the previous owner could otherwise keep all publishers paused.
            assignment.report(Progress::default());
            ticks_with_all_nodes =
                if index.are_nodes_away() { 0 } else { ticks_with_all_nodes + 1 };
            sleep(TICK).await;
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.node.report_memory(self.partition, MemoryUse::default());
        self.node.nearly_full.lock().remove(&self.partition);
    }
}

/// Keeps the partition's [`IndexSize`] up to date.
#[derive(Default)]
pub(super) struct SizeReporter {
    easy_ticks: u32,
}

impl SizeReporter {
    pub(super) fn tick(&mut self, owner: &Owner, index: &ClusterIndex, longest_queue: u64) {
        let is_easy = index.are_nodes_away() && index.fits_easily();
        self.easy_ticks = if is_easy { self.easy_ticks.saturating_add(1) } else { 0 };
        let old = index.of(owner.log.partition);
        let remembered = if self.easy_ticks < FORGET_TICKS { old.cluster_bytes } else { 0 };
        let is_command = owner.node.settings.is_command;
        let current = if is_command { index.needed_bytes() } else { index.present_bytes() };
        let new = {
            let core = owner.core.borrow();
            IndexSize {
                bytes: core.state.payloads().index_bytes(),
                peak_bytes: core.peak_index_bytes,
                longest_queue,
                cluster_bytes: remembered.max(current),
                is_waiting: false,
            }
        };
        let change = new.bytes.abs_diff(old.bytes).max(new.peak_bytes.abs_diff(old.peak_bytes));
        let is_due = change > index.precision()
            || old.is_waiting
            || old.cluster_bytes > 0 && new.cluster_bytes != old.cluster_bytes
            || index.is_full() && new != old;
        if is_due {
            new.write(owner.control(), owner.log.partition);
        }
    }
}
