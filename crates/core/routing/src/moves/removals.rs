//! Removes moved messages from their old queues.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::{TryJoinAll, try_join_all};
use sluice_storage::{
    BoxFuture, Incarnation, MovedFrom, QueueAppender, QueueKey, SourceQueue, StorageError,
};

use super::returns::NOT_DELIVERED;

/// A queue is locked while entries are removed, so each request must be small.
const MAX_REMOVALS_PER_REQUEST: usize = 1024;

/// For each queue that copies were moved from, the sequence numbers of the entries to remove.
pub(crate) type Removals = Vec<Removal>;

/// A queue, and the sequence numbers of its entries to remove.
pub(crate) type Removal = (Arc<SourceQueue>, Vec<u64>);

/// Adds the queue entry that a copy was moved from to `removals`, unless the copy was never queued.
pub(crate) fn add_removal(removals: &mut Removals, moved_from: &MovedFrom) {
    let MovedFrom { from, seq, .. } = moved_from;
    if seq & NOT_DELIVERED != 0 {
        return;
    }
    match removals.iter_mut().find(|(source, _)| source == from) {
        Some((_, seqs)) => seqs.push(*seq),
        None => removals.push((Arc::clone(from), vec![*seq])),
    }
}

/// Removes moved entries from their old queues. The copies must be stored in the new queues
/// first.
pub(crate) fn remove_moved<'a>(
    queues: &'a dyn QueueAppender,
    removals: impl Iterator<Item = &'a Removal>,
) -> TryJoinAll<BoxFuture<'a, Result<(), StorageError>>> {
    // A log record often moves only one message, so combine the removals from each queue.
    let mut by_queue = BTreeMap::<(&QueueKey, Incarnation), Vec<u64>>::new();
    for (from, seqs) in removals {
        by_queue.entry((&from.queue, from.incarnation)).or_default().extend(seqs);
    }
    let mut requests = Vec::new();
    for ((queue, incarnation), seqs) in by_queue {
        for seqs in seqs.chunks(MAX_REMOVALS_PER_REQUEST) {
            requests.push(queues.remove_entries(queue, incarnation, seqs));
        }
    }
    try_join_all(requests)
}
