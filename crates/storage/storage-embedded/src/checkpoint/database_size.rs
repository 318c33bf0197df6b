//! Keeps the state database small. On its own, the database frees the space of old data in steps
//! that are larger than a small disk.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_storage::{StorageError, Table};
use sluice_storage_io::{Database, Space};
use tokio::time::Instant;

use crate::settings::{EmbeddedSettings, MAX_COMPACTION_BYTES};
use crate::wal::Wal;

/// While the disk is full, a space that has changed is compacted at this interval.
const FULL_DISK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct DatabaseSize {
    compacted: BTreeMap<Space, CompactedSize>,
}

/// The result of the last compaction of a space.
#[derive(Debug, Default)]
struct CompactedSize {
    bytes: u64,
    /// The part of `bytes` that may still be needed.
    live_bytes: u64,
    at: Option<Instant>,
}

fn spaces() -> impl Iterator<Item = Space> {
    let others = [Space::Meta, Space::Queues, Space::Entries, Space::Relocated];
    others.into_iter().chain(Table::ALL.map(Space::Table))
}

impl DatabaseSize {
    /// Frees the space of old data, and tells the log how much room the next compaction may need.
    /// `relocated_bytes` is an upper bound for the relocated messages that are still needed, and
    /// `has_deletions` says that a sweep has deleted others. Returns whether those are compacted.
    pub(super) fn shrink(
        &mut self,
        database: &dyn Database,
        wal: &Wal,
        settings: &EmbeddedSettings,
        relocated_bytes: Option<u64>,
        has_deletions: bool,
    ) -> Result<bool, StorageError> {
        let reserve = wal.reserve();
        let max_journal_bytes = if reserve.is_reached() { 0 } else { settings.max_journal_bytes };
        database.trim_journal(max_journal_bytes)?;
        let (mut largest, mut has_compacted) = (0, false);
        for space in spaces() {
            let mut bytes = database.bytes(space);
            // Deleted messages add nothing to the size, so only a sweep can tell how much is left.
            let swept = relocated_bytes.filter(|_| space == Space::Relocated);
            let max_live_bytes = swept.map_or(bytes, |swept| swept.min(bytes));
            let compacted = self.compacted.entry(space).or_default();
            compacted.live_bytes = max_live_bytes.min(compacted.live_bytes);
            // Waiting until the size has doubled limits how often a row is rewritten.
            let has_doubled = settings
                .max_garbage_bytes
                .is_some_and(|max| bytes > 2 * compacted.live_bytes + max);
            // On a full disk the size cannot double, and any change may be a large deletion.
            let may_free_disk = reserve.is_reached()
                && bytes != compacted.bytes
                && compacted.at.is_none_or(|at| at.elapsed() >= FULL_DISK_INTERVAL);
            // On a small disk, no room is reserved for rewriting the relocated messages. A sweep has
            // just found that room, so use it before the log can take it.
            let is_reserved = space != Space::Relocated || !settings.is_disk_small();
            let is_due = match is_reserved {
                true => has_doubled || may_free_disk,
                false => has_deletions && swept.is_some(),
            };
            if is_due && max_live_bytes <= MAX_COMPACTION_BYTES && reserve.has_free(max_live_bytes)
            {
                database.compact(space)?;
                bytes = database.bytes(space);
                *compacted = CompactedSize { bytes, live_bytes: bytes, at: Some(Instant::now()) };
                has_compacted |= space == Space::Relocated;
            }
            if is_reserved {
                largest = largest.max(bytes);
            }
        }
        reserve.set_compaction_bytes(largest.min(MAX_COMPACTION_BYTES));
        Ok(has_compacted)
    }
}
