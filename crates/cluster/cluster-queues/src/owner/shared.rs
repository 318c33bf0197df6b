//! What the loops of one owner share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_control::{Control, Watched};
use sluice_cluster_services::{Cache, CacheMemory, LogId, Logs, Topic};
use sluice_storage::{LogOffset, NearlyFull, StorageError};
use sluice_telemetry::metrics;

use super::links::Links;
use super::overflows::Overflows;
use super::store::Store;
use super::waiting::Waiting;
use crate::application::Topics;
use crate::group::GroupClient;
use crate::index_sizes::ClusterIndex;
use crate::partition::{Partition, Upkeep};
use crate::payloads::PayloadId;
use crate::requests::Requests;
use crate::sessions::Sessions;
use crate::settings::Settings;

/// The period of an owner's regular work.
pub(super) const TICK: Duration = Duration::from_millis(500);

/// What all owners on one node share.
pub(crate) struct Owners {
    pub(super) requests: Requests,
    pub(super) settings: Settings,
    pub(super) sessions: Sessions,
    pub(super) groups: GroupClient,
    pub(super) topics: Arc<dyn Topics>,
    pub(super) next_bundle: Arc<AtomicU64>,
    /// By partition.
    pub(super) memory_use: Mutex<BTreeMap<u32, MemoryUse>>,
    /// By partition.
    pub(super) nearly_full: Mutex<BTreeMap<u32, NearlyFull>>,
    /// The last claim of drops that this node has counted, by partition.
    counted: Mutex<BTreeMap<u32, LogOffset>>,
}

impl Owners {
    pub(crate) fn new(
        requests: Requests,
        settings: Settings,
        sessions: Sessions,
        groups: GroupClient,
        topics: Arc<dyn Topics>,
    ) -> Self {
        let (next_bundle, memory_use, nearly_full, counted) = Default::default();
        Self {
            requests,
            settings,
            sessions,
            groups,
            topics,
            next_bundle,
            memory_use,
            nearly_full,
            counted,
        }
    }

    pub(crate) fn nearly_full(&self) -> NearlyFull {
        self.nearly_full.lock().values().fold(NearlyFull::default(), NearlyFull::plus)
    }

    pub(crate) fn cluster_index(&self) -> Result<ClusterIndex, StorageError> {
        ClusterIndex::read(self.requests.control(), self.settings.index_bytes)
    }

    /// Reserves memory until the partition's first report, unless the total would exceed `limit`.
    pub(super) fn try_reserve(&self, partition: u32, bytes: u64, limit: u64) -> bool {
        let mut all = self.memory_use.lock();
        let taken: u64 = all.values().map(|used| used.index_bytes + used.reserved_bytes).sum();
        let fits = bytes <= limit.saturating_sub(taken);
        if fits {
            all.insert(partition, MemoryUse { reserved_bytes: bytes, ..MemoryUse::default() });
        }
        fits
    }

    pub(super) fn report_memory(&self, partition: u32, used: MemoryUse) {
        let mut all = self.memory_use.lock();
        all.insert(partition, used);
        let unsaved_bytes: u64 = all.values().map(|used| used.unsaved_bytes).sum();
        metrics::QUEUE_BACKLOG_BYTES.set(unsaved_bytes as _);
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct MemoryUse {
    /// For an index that is being loaded.
    pub reserved_bytes: u64,
    pub index_bytes: u64,
    pub unsaved_bytes: u64,
}

/// What the last calls have shown about the cache.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CacheState {
    pub is_away: bool,
    pub is_full: bool,
    pub memory: Option<CacheMemory>,
    /// The cache has lacked a payload that it should have.
    pub is_suspect: bool,
}

impl CacheState {
    /// Whether the cache uses at least this part of its memory limit.
    pub(super) fn is_above(self, percent: u64) -> bool {
        self.memory.is_some_and(|memory| memory.used_bytes >= self.part(percent))
    }

    /// This part of the cache's memory limit, in bytes.
    pub(super) fn part(self, percent: u64) -> u64 {
        self.memory.and_then(|memory| memory.max_bytes).map_or(u64::MAX, |max| max / 100 * percent)
    }

    pub(super) fn accepts_payloads(self) -> bool {
        !self.is_away && !self.is_full
    }
}

/// How far the log is applied.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Applied {
    pub position: LogOffset,
    /// Since this owner has started.
    pub records: u64,
    pub bytes: u64,
    pub drop_counts: u64,
    /// When the last record was written.
    pub written_ms: u64,
    pub lag_records: u64,
}

pub(super) struct Core {
    pub state: Partition,
    /// The largest size of the index since the last checkpoint.
    pub peak_index_bytes: u64,
    pub applied: Applied,
    /// The owner is applying records that were stored before it started, and sends no notices.
    pub is_replaying: bool,
    pub store: Store,
    pub cache: CacheState,
    pub links: Links,
    pub waiting: Waiting,
    pub overflows: Overflows,
}

impl Core {
    /// Whether no owner will ever need this payload, even one that is further ahead.
    pub(super) fn is_garbage(&self, id: PayloadId) -> bool {
        id.position() <= self.state.continued(self.applied.position)
            && !self.state.payloads().contains(id)
    }
}

/// All loops run in one task, so they never compete for the lock.
pub(super) struct Owner {
    pub node: Arc<Owners>,
    pub log: LogId,
    pub shelf: String,
    pub core: Watched<Core>,
}

impl Owner {
    pub(super) fn control(&self) -> &Control {
        self.node.requests.control()
    }

    pub(super) fn logs(&self) -> &dyn Logs {
        &*self.control().services().logs
    }

    pub(super) fn cache(&self) -> &dyn Cache {
        &*self.control().services().cache
    }

    pub(super) fn payload_log(&self) -> LogId {
        Topic::Payload.partition(self.log.partition)
    }

    /// Cancel safe: yes.
    pub(super) async fn until(&self, holds: impl Fn(&Core) -> bool) {
        self.core.wait_for(|core| holds(core).then_some(())).await;
    }

    /// Returns `false` if an earlier owner on this node has counted the drops at this position.
    pub(super) fn is_first_count(&self, position: LogOffset) -> bool {
        let mut counted = self.node.counted.lock();
        let last = counted.entry(self.log.partition).or_default();
        std::mem::replace(last, position.max(*last)) < position
    }

    pub(super) fn decide(&self, decision: &Upkeep) {
        self.node.requests.send(self.log.partition, decision);
    }

    /// Waits until this node's requests are applied, so that the caller does not repeat them.
    pub(super) async fn barrier(&self) {
        while self.node.requests.ask::<()>(self.log.partition, &Upkeep::Barrier).await.is_err() {
            tokio::time::sleep(TICK).await;
        }
    }
}
