//! Finds the queues that point into a part of the log, without visiting the others.
//!
//! Each queue is listed once, under an offset: none of its stored entries points between the start
//! of the log and that offset. A checkpoint lowers the offset when it stores entries, and raises it
//! after it has removed a segment.

use std::collections::BTreeMap;
use std::ops::Range;

use sluice_storage::{LogOffset, QueueKey};

use crate::queue::Queue;

/// The keys are that offset, and the queue's number. A removed queue stays listed until the log
/// starts above its offset.
#[derive(Debug, Default)]
pub(crate) struct PointerIndex(BTreeMap<(LogOffset, u64), QueueKey>);

impl PointerIndex {
    /// Notes that the queue may point to `offset`.
    pub(crate) fn lower(&mut self, key: &QueueKey, queue: &mut Queue, offset: LogOffset) {
        let (indexed_at, number) = (queue.listing().indexed_at(), queue.meta().number);
        if offset < indexed_at {
            self.0.remove(&(indexed_at, number));
            self.0.insert((offset, number), key.clone());
            queue.listing_mut().set_indexed_at(offset);
        }
    }

    /// Moves the first queue to `offset`, or removes it if that is `None`.
    pub(crate) fn raise_first(&mut self, queue: Option<&mut Queue>, offset: Option<LogOffset>) {
        if let (Some((_, key)), Some(queue)) = (self.0.pop_first(), queue) {
            queue.listing_mut().set_indexed_at(LogOffset::MAX);
            self.lower(&key, queue, offset.unwrap_or(LogOffset::MAX));
        }
    }

    /// The queues that are listed below `end`, with their numbers.
    pub(crate) fn below(&self, end: LogOffset) -> impl Iterator<Item = (&QueueKey, u64)> {
        self.0.range(..(end, 0)).map(|((_, number), key)| (key, *number))
    }
}

/// The keys of the first and the last chunk of a queue that may point into this part of the log.
pub(crate) fn chunks_pointing_into(queue: &Queue, range: &Range<LogOffset>) -> Option<(u64, u64)> {
    // The list of chunks does not tell where the last one ends.
    let highest = queue.meta().last_sources.iter().map(|source| source.position.offset).max();
    if highest.is_some_and(|highest| highest < range.start) {
        return None;
    }
    queue.chunks().pointing_into(range.start, range.end)
}
