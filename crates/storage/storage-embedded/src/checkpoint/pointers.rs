//! Finds the messages in the log that stored queues need.

use std::ops::{ControlFlow, Range};

use ahash::AHashSet;
use sluice_storage::{LogOffset, QueueKey, StorageError};
use sluice_storage_io::Database;

use crate::chunks::cold_read::visit_stored_chunks;
use crate::chunks::entry::{ChunkEntry, MessageLocation};
use crate::damage::Damage;
use crate::links::Links;
use crate::queue::Queue;
use crate::queue::records::stored_queue;
use crate::queues::pointer_index::chunks_pointing_into;
use crate::queues::{QueueShard, Queues};
use crate::wal::Wal;

pub(crate) struct Pointers<'a> {
    pub(super) wal: &'a Wal,
    pub(super) database: &'a dyn Database,
    pub(super) queues: &'a Queues,
    pub(super) links: &'a Links,
    pub(super) damage: &'a Damage,
}

impl Pointers<'_> {
    pub(crate) fn may_point_into(&self, range: &Range<LogOffset>) -> bool {
        self.visit_candidates(range, |_, _, _| ControlFlow::Break(())).is_break()
            || !self.links.pinned(range).is_empty()
    }

    /// Reports segments that were found damaged at startup, if queues need them.
    pub(crate) fn report_damaged_segments(&self) {
        let needed = self.wal.damage().iter().filter(|part| self.may_point_into(&part.offsets));
        needed.for_each(|part| self.damage.report(&part.problem));
    }

    /// Visits the queues that may point into this part of the log, with the keys of those chunks.
    fn visit_candidates(
        &self,
        range: &Range<LogOffset>,
        mut visit: impl FnMut(&QueueKey, &Queue, (u64, u64)) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let mut check = |key: &QueueKey, queue: &Queue| match chunks_pointing_into(queue, range) {
            Some(chunks) => visit(key, queue, chunks),
            None => ControlFlow::Continue(()),
        };
        let is_indexed = range.start >= self.wal.first();
        self.queues.shards().try_for_each(|shard| {
            let shard = shard.lock();
            if !is_indexed {
                return shard.queues.iter().try_for_each(|(key, queue)| check(key, queue));
            }
            let listed = shard.pointers.below(range.end);
            let mut queues =
                listed.filter_map(|(key, number)| Some((key, shard.get(key, number)?)));
            queues.try_for_each(|(key, queue)| check(key, queue))
        })
    }

    /// Raises the queues in the index that are listed below the start of the log. All entries that
    /// the index knows must be in the database.
    pub(super) fn update_pointer_index(&self) -> Result<(), StorageError> {
        let rest = self.wal.first()..LogOffset::MAX;
        for shard in self.queues.shards() {
            loop {
                let locked = shard.lock();
                let Some((key, number)) = locked.pointers.below(rest.start).next() else { break };
                let (key, queue) = (key.clone(), locked.get(key, number));
                let chunks = queue.and_then(|queue| chunks_pointing_into(queue, &rest));
                let original = queue.and_then(|queue| queue.chunks().next_original(rest.start));
                drop(locked);
                let pointer = chunks.map(|chunks| self.next_pointer(number, chunks, rest.start));
                let next = pointer.transpose()?.flatten().into_iter().chain(original).min();
                // Only checkpoints change the index.
                let QueueShard { queues, pointers, .. } = &mut *shard.lock();
                let queue = queues.get_mut(&key).filter(|queue| queue.meta().number == number);
                pointers.raise_first(queue.map(Box::as_mut), next);
            }
        }
        Ok(())
    }

    /// The first pointer in these stored chunks that is at least `from`.
    fn next_pointer(
        &self,
        number: u64,
        chunks: (u64, u64),
        from: LogOffset,
    ) -> Result<Option<LogOffset>, StorageError> {
        let (mut next, mut damage) = (None, Vec::new());
        let mut visit = |_, entry: ChunkEntry| {
            if let MessageLocation::Pointer { offset, .. } = entry.location {
                next = Some(offset).filter(|offset| *offset >= from);
            }
            Ok(next.is_none())
        };
        visit_stored_chunks(self.database, number, chunks, &mut damage, &mut visit)?;
        Ok(if damage.is_empty() { next } else { Some(from) })
    }

    /// The messages in this part of the log that queues point to, as log offset and index in the
    /// batch, in ascending order. This includes entries acknowledged since the last checkpoint,
    /// because a crash would restore them, and the messages that links have pinned.
    pub(super) fn needed_messages(
        &self,
        range: &Range<LogOffset>,
    ) -> Result<Vec<(LogOffset, u32)>, StorageError> {
        let mut pointers = AHashSet::new();
        self.visit_needed(range, |pointer| _ = pointers.insert(pointer))?;
        let mut pointers: Vec<_> = pointers.into_iter().collect();
        pointers.sort_unstable();
        Ok(pointers)
    }

    /// Visits the same messages as [`Self::needed_messages`], in any order, and some repeatedly.
    pub(super) fn visit_needed(
        &self,
        range: &Range<LogOffset>,
        mut visit: impl FnMut((LogOffset, u32)),
    ) -> Result<(), StorageError> {
        let mut queues = Vec::new();
        _ = self.visit_candidates(range, |key, queue, chunks| {
            let (floor, has_gaps) = (queue.stored_floor(), queue.has_gaps());
            queues.push((key.clone(), queue.meta().number, chunks, floor, has_gaps));
            ControlFlow::Continue(())
        });
        let mut damage = Vec::new();
        for (key, number, chunks, floor, has_gaps) in queues {
            // One unacknowledged entry must not keep the messages of all others in its chunk.
            let stored =
                has_gaps.then(|| stored_queue(self.database, &key, number)).transpose()?.flatten();
            visit_stored_chunks(self.database, number, chunks, &mut damage, &mut |seq, entry| {
                if let Some((offset, index)) = entry.stored_at()
                    && range.contains(&offset)
                    && stored.as_ref().map_or(seq >= floor, |stored| stored.unacked.contains(seq))
                {
                    visit((offset, index));
                }
                Ok(true)
            })?;
        }
        // Only report the damaged chunks. A queue counts their entries as dropped when it tries to
        // read them.
        damage.iter().for_each(|description| self.damage.report(description));
        self.links.pinned(range).into_iter().for_each(visit);
        Ok(())
    }
}
