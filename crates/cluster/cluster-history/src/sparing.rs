//! Keeps each tenant's share of the history, before the size limit deletes the records
//! (docs/decisions/036).

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use sluice_cluster_control::Control;
use sluice_cluster_services::{RecordNumber, Topic};
use sluice_storage::give_way::OUTSIDE;
use sluice_storage::{
    Batch, HistoryError, HistoryPolicy, MessageRef, StorageError, TenantStorage, encode_row,
};
use tokio::time::timeout;

use crate::blob::Blob;
use crate::bookmark::{Bookmark, Bookmarks};
use crate::frontier::Frontier;
use crate::index::Index;
use crate::pages::{Pages, Routed};
use crate::scan::Scans;
use crate::selection::Selection;
use crate::snapshot::{Snapshot, SnapshotLink};

/// A snapshot takes an eighth of the size limit, up to this much, because it is built in memory.
const MAX_SNAPSHOT_BYTES: u64 = 64 << 20;
/// A new snapshot is due once it lets half of the size limit be deleted, or this much. More
/// frequent snapshots would displace the history themselves.
const MAX_UNSPARED_BYTES: u64 = 1 << 30;
/// Nothing is deleted meanwhile, so Kafka's disk limits the time and the number of attempts.
const PATIENCE: Duration = Duration::from_mins(5);
const MAX_RETRIES: u32 = 2;

pub(crate) struct Sparing {
    control: Control,
    tenants: Arc<TenantStorage>,
    scans: Arc<Scans>,
    index: Arc<Index>,
    frontier: Arc<Frontier>,
    pages: Arc<Pages>,
    failures: AtomicU32,
}

impl Sparing {
    pub(crate) fn new(
        control: &Control,
        tenants: &Arc<TenantStorage>,
        scans: &Arc<Scans>,
        index: &Arc<Index>,
        frontier: &Arc<Frontier>,
        pages: &Arc<Pages>,
    ) -> Self {
        Self {
            control: control.clone(),
            tenants: Arc::clone(tenants),
            scans: Arc::clone(scans),
            index: Arc::clone(index),
            frontier: Arc::clone(frontier),
            pages: Arc::clone(pages),
            failures: AtomicU32::new(0),
        }
    }

    /// The bookmarks whose records must not be deleted yet. Writes a snapshot if one is due.
    pub(crate) async fn stored(&self, all: &Bookmarks, policy: &HistoryPolicy) -> Bookmarks {
        let now_ms = policy.with_margin().now_ms();
        let stored = all.stored(policy, now_ms);
        if !policy.enabled || !self.tenants.has_tenants() {
            return stored;
        }
        let recent = all.stored(&HistoryPolicy { max_bytes: u64::MAX, ..policy.clone() }, now_ms);
        let newest = recent.snapshots().next();
        let unspared = newest.map_or(recent.clone(), |(_, link)| recent.since(link.ends_at));
        if unspared.bytes() >= stored.bytes() + (policy.max_bytes / 2).min(MAX_UNSPARED_BYTES) {
            let spare = self.spare(newest.map(|(_, link)| link), &unspared, &stored, policy);
            let timed_out = |_| StorageError::Unavailable("reading it takes too long".into());
            let result =
                timeout(PATIENCE, spare).await.unwrap_or_else(|it| Err(timed_out(it).into()));
            match result {
                Ok(()) => self.failures.store(0, Ordering::Relaxed),
                Err(error) if self.failures.fetch_add(1, Ordering::Relaxed) >= MAX_RETRIES => {
                    tracing::warn!(%error, "discarding the older message history of tenants");
                    self.failures.store(0, Ordering::Relaxed);
                    return stored;
                }
                Err(error) => {
                    tracing::info!(%error, "cannot spare the tenants' history; will retry")
                }
            }
        }
        // The readers of a snapshot get the usual head start before its successor replaces it. The
        // successor itself takes up to half of this size.
        let max_age_ms = policy.with_margin().max_age_ms - policy.max_age_ms;
        let margin =
            HistoryPolicy { max_age_ms, max_bytes: policy.max_bytes / 4, ..policy.clone() };
        let settled_below = all.kept(&margin, margin.now_ms()).first_number();
        let settled = recent.snapshots().find(|(number, _)| *number <= settled_below);
        let first = settled.map_or(recent.first_number(), |(_, link)| link.ends_at);
        all.since(first.min(stored.first_number()))
    }

    /// Writes a snapshot that ends where `stored` begins.
    async fn spare(
        &self,
        previous: Option<&SnapshotLink>,
        unspared: &Bookmarks,
        stored: &Bookmarks,
        policy: &HistoryPolicy,
    ) -> Result<(), HistoryError> {
        let room = (policy.max_bytes / 8).min(MAX_SNAPSHOT_BYTES) as usize;
        let first = unspared.oldest()?;
        let (selection, from) = match previous {
            Some(link) => {
                let snapshot = link.load(&self.scans).await?;
                let pages = snapshot.pages.read(&self.scans, 0..snapshot.pages.len).await?;
                (Selection::after(room, snapshot, &pages)?, snapshot.end.clone())
            }
            None => (Selection::new(room, first.start()), first.start()),
        };
        let mut end = stored.oldest()?.start();
        end.advance(&from);

        let selection = Mutex::new(selection);
        let reads = (0..self.control.layout().publish).map(|partition| {
            let numbers = from.place(partition).0..end.place(partition).0;
            self.offer(&selection, first, partition, numbers)
        });
        try_join_all(reads).await?;

        let limits = policy.with_margin();
        let oldest_ms = limits.oldest_ms(limits.now_ms());
        let (start, parts, pages) = selection.into_inner().finish(oldest_ms);
        let logs = &*self.control.services().logs;
        let snapshot = Snapshot { start, end, parts, pages: Blob::write(logs, &pages).await? };
        let written = Blob::write(logs, &encode_row(&snapshot)).await?;
        let snapshot = Some(Arc::new(SnapshotLink::new(stored.first_number(), written)));
        // After a loss, the numbers in the snapshot would belong to other records.
        self.index.add(Bookmark { snapshot, era: first.era, ..self.index.ends().await? }).await
    }

    /// Adds the messages of these records, which follow `bookmark`.
    async fn offer(
        &self,
        selection: &Mutex<Selection>,
        bookmark: &Bookmark,
        partition: u32,
        mut numbers: Range<RecordNumber>,
    ) -> Result<(), HistoryError> {
        let (log, mut time_ms) = (Topic::Publish.partition(partition), bookmark.at_ms);
        while !numbers.is_empty() {
            if !self.frontier.reach(log, numbers.end).await? {
                return Err(HistoryError::Gone);
            }
            let mut ruled = numbers.clone();
            let mut rulings = self.pages.rulings(bookmark, partition, &mut ruled, |_| true).await?;
            numbers.start = ruled.end;
            let mut scan = self.scans.open(log, ruled).await;
            while let Some(record) = scan.next().await? {
                for routed in Routed::with(log, &record, &mut rulings)? {
                    time_ms = time_ms.max(routed.batch.received_at_ms());
                    self.add_runs(&mut selection.lock(), &routed, partition, time_ms);
                }
            }
        }
        Ok(())
    }

    fn add_runs(&self, selection: &mut Selection, routed: &Routed, partition: u32, time_ms: u64) {
        let tenant_of = |index| self.tenants.tenant_of_topics(routed.batch.view(index).topic);
        let messages = Vec::from_iter(routed.accepted().map(|it| (tenant_of(it.index), it)));
        for run in messages.chunk_by(|a, b| a.0 == b.0 && a.1.index + 1 == b.1.index) {
            let messages: Vec<MessageRef> = run.iter().map(|(_, it)| it.message()).collect();
            let ((tenant, first), batch) = (run[0], Batch::of_messages(&messages));
            let batch = batch.expect("a run is never empty");
            selection.add(tenant.unwrap_or(OUTSIDE), (time_ms, partition, first.place), batch);
        }
    }
}
