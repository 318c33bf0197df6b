//! Frees unused segments in the middle of the log while the disk is full.
//!
//! `retention` removes segments in order, and needs room to relocate the messages of the oldest one.
//! Without that room, one small queue would keep all later segments, and deleting a large queue
//! would free nothing.

use std::time::Duration;

use sluice_storage::{LogOffset, StorageError};
use tokio::time::Instant;

use super::pointers::Pointers;
use crate::wal::EMPTIED_BYTES;

/// A search reads the entries of all queues, so it runs at most this often.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a search is also at least its duration times this factor.
const PAUSE_FACTOR: u32 = 9;

/// Empties the segments below `removable_below` that contain no needed message. The current
/// state of all queues must have been synced.
pub(super) fn empty_unused_segments(
    pointers: &Pointers<'_>,
    removable_below: LogOffset,
    next_search: &mut Option<Instant>,
) -> Result<(), StorageError> {
    let (started, segments) = (Instant::now(), pointers.wal.segments());
    let count = segments.partition_point(|segment| segment.base <= removable_below);
    let [first, .., last] = &segments[..count] else { return Ok(()) };
    if next_search.is_some_and(|due| started < due) {
        return Ok(());
    }
    pointers.links.close_below(last.base);
    let mut is_needed = vec![false; count];
    pointers.visit_needed(&(first.base..last.base), |(offset, _)| {
        is_needed[segments.partition_point(|segment| segment.base <= offset) - 1] = true;
    })?;
    *next_search = Some(Instant::now() + SEARCH_INTERVAL.max(started.elapsed() * PAUSE_FACTOR));
    for ([segment, next], is_needed) in segments[..count].array_windows().zip(is_needed) {
        if !is_needed && segment.end - segment.base > EMPTIED_BYTES {
            pointers.wal.empty(segment, next)?;
        }
    }
    Ok(())
}
