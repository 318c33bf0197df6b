//! Keeps the state database small. On its own, the database frees the space of old data in steps
//! that are larger than a small disk.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_storage::{StorageError, Table};
use sluice_storage_io::Space;
use tokio::time::Instant;

use super::Checkpointer;
use super::retention::RetentionProgress;
use crate::settings::MAX_COMPACTION_BYTES;

/// While the disk is full, a space that has changed is compacted at this interval.
const FULL_DISK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) type CompactedSizes = BTreeMap<Space, CompactedSize>;

/// The result of the last compaction of a space.
#[derive(Debug, Default)]
pub(crate) struct CompactedSize {
    bytes: u64,
    /// The part of `bytes` that may still be needed.
    live_bytes: u64,
    at: Option<Instant>,
}

fn spaces() -> impl Iterator<Item = Space> {
    let others = [Space::Meta, Space::Queues, Space::Entries, Space::Relocated];
    others.into_iter().chain(Table::ALL.map(Space::Table))
}

impl Checkpointer {
    /// Frees the space of old data, and tells the log how much room the next compaction may need.
    pub(crate) fn shrink_database(
        &self,
        retention: &mut RetentionProgress,
    ) -> Result<(), StorageError> {
        let (settings, reserve) = (self.settings(), self.wal.reserve());
        let max_journal_bytes = if reserve.is_reached() { 0 } else { settings.max_journal_bytes };
        self.database.trim_journal(max_journal_bytes)?;
        let mut largest = 0;
        for space in spaces() {
            let mut bytes = self.database.bytes(space);
            // Deleted messages add nothing to the size, so only a sweep can tell how much is left.
            let swept = retention.relocated_bytes().filter(|_| space == Space::Relocated);
            let max_live_bytes = swept.map_or(bytes, |swept| swept.min(bytes));
            let compacted = retention.compacted.entry(space).or_default();
            compacted.live_bytes = max_live_bytes.min(compacted.live_bytes);
            // Waiting until the size has doubled limits how often a row is rewritten.
            let has_doubled = settings
                .max_garbage_bytes
                .is_some_and(|max| bytes > 2 * compacted.live_bytes + max);
            // On a full disk the size cannot double, and any change may be a large deletion.
            let may_free_disk = reserve.is_reached()
                && bytes != compacted.bytes
                && compacted.at.is_none_or(|at| at.elapsed() >= FULL_DISK_INTERVAL);
            // Near their limit, the relocated messages have no room to double.
            let limit = settings.max_relocated_bytes;
            let is_crowded = bytes != compacted.bytes
                && swept.is_some_and(|live| bytes > limit.max(live + limit / 4));
            let is_due = has_doubled || is_crowded || may_free_disk;
            if is_due && max_live_bytes <= MAX_COMPACTION_BYTES && reserve.has_free(max_live_bytes)
            {
                self.database.compact(space)?;
                bytes = self.database.bytes(space);
                *compacted = CompactedSize { bytes, live_bytes: bytes, at: Some(Instant::now()) };
            }
            largest = largest.max(bytes);
        }
        reserve.set_compaction_bytes(largest.min(MAX_COMPACTION_BYTES));
        Ok(())
    }
}
