//! Applies the policy: writes bookmarks, and holds back the deletion of records.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_services::{Layout, LogId, RecordNumber};
use sluice_storage::{HistoryError, HistoryPolicy, LogIncarnation};
use sluice_telemetry::clock;

use crate::bookmark::{Bookmark, Bookmarks};
use crate::index::Index;
use crate::meter::{KEPT_TOPICS, MeteredLogs};
use crate::sparing::Sparing;

/// Bookmarks divide the maximum age and the maximum size into this many steps each.
const STEPS: u64 = 128;
/// A search reads up to one step before it finds its first message.
const STEP_BYTES: RangeInclusive<u64> = (64 << 10)..=(256 << 20);
/// After this many rounds of deletion with an unreadable index, the history gives way. That is
/// half of the hour for which Kafka should have room.
const MAX_FAILURES: u32 = 25;

pub(crate) struct Retention {
    layout: Layout,
    index: Arc<Index>,
    logs: Arc<MeteredLogs>,
    /// Also the interval while the history is off. That delays no deletion, and the history is
    /// complete from the moment that it is turned on.
    min_interval_ms: u64,
    /// `None` until the node has loaded it.
    policy: Mutex<Option<Arc<HistoryPolicy>>>,
    /// The growth of the logs that no bookmark includes yet.
    unmarked_bytes: Mutex<u64>,
    /// The era and the time of the newest bookmark, as far as this node knows.
    newest: Mutex<Option<(LogIncarnation, u64)>>,
    failures: AtomicU32,
}

impl Retention {
    pub(crate) fn new(
        layout: Layout,
        index: &Arc<Index>,
        logs: Arc<MeteredLogs>,
        deletion_interval: Duration,
    ) -> Self {
        Self {
            layout,
            index: Arc::clone(index),
            logs,
            min_interval_ms: deletion_interval.as_millis() as u64 / 2,
            policy: Mutex::default(),
            unmarked_bytes: Mutex::default(),
            newest: Mutex::default(),
            failures: AtomicU32::new(0),
        }
    }

    pub(crate) fn policy(&self) -> Arc<HistoryPolicy> {
        self.policy.lock().clone().unwrap_or_default()
    }

    pub(crate) fn set_policy(&self, policy: HistoryPolicy) {
        *self.policy.lock() = Some(Arc::new(policy));
    }

    pub(crate) fn unmarked_bytes(&self) -> u64 {
        let mut bytes = self.unmarked_bytes.lock();
        *bytes += self.logs.take_bytes();
        *bytes
    }

    /// The bookmarks within the limits.
    pub(crate) async fn kept(&self) -> Result<Bookmarks, HistoryError> {
        let all = self.index.bookmarks().await?;
        let policy = self.policy();
        Ok(all.kept(&policy, policy.now_ms()))
    }

    /// Only one task may call this.
    pub(crate) async fn add_bookmark_if_due(&self) -> Result<(), HistoryError> {
        let (policy, mut bytes) = (self.policy(), self.unmarked_bytes());
        let step_bytes = (policy.max_bytes / STEPS).clamp(*STEP_BYTES.start(), *STEP_BYTES.end());
        let mut is_due = policy.enabled && bytes >= step_bytes;
        if !is_due && self.is_newest_too_old(&policy) {
            let bookmarks = self.index.bookmarks().await?;
            *self.newest.lock() = bookmarks.iter().next_back().map(|it| (it.era, it.at_ms));
            is_due = self.is_newest_too_old(&policy);
        }
        if is_due {
            let ends = self.index.ends().await?;
            bytes = self.unmarked_bytes();
            self.index.add(Bookmark { bytes, ..ends }).await?;
        }
        if is_due || !policy.enabled {
            *self.unmarked_bytes.lock() -= bytes;
        }
        Ok(())
    }

    fn is_newest_too_old(&self, policy: &HistoryPolicy) -> bool {
        let step_ms = if policy.enabled { policy.max_age_ms / STEPS } else { 0 };
        let newest = *self.newest.lock();
        newest.is_none_or(|(era, at_ms)| {
            era != self.index.era()
                || clock::wall_ms().abs_diff(at_ms) >= step_ms.max(self.min_interval_ms)
        })
    }

    /// The first record to keep of each log.
    pub(crate) async fn first_kept(&self, sparing: &Sparing) -> BTreeMap<LogId, RecordNumber> {
        if self.policy.lock().is_some() {
            match self.index.bookmarks().await {
                Ok(all) => {
                    self.failures.store(0, Ordering::Relaxed);
                    return sparing.stored(&all, &self.policy()).await.needs(self.layout);
                }
                Err(error) if self.failures.fetch_add(1, Ordering::Relaxed) >= MAX_FAILURES => {
                    tracing::warn!(%error, "deleting the message history: its index is unreadable");
                    return BTreeMap::new();
                }
                Err(error) => tracing::info!(%error, "cannot read the history's index; will retry"),
            }
        }
        let all = KEPT_TOPICS.into_iter().flat_map(|topic| self.layout.logs(topic));
        all.map(|log| (log, RecordNumber::FIRST)).collect()
    }
}
