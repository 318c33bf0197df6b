//! The copies for one durable queue, on their way to storage.

use std::sync::Arc;

use sluice_delivery::{SessionHandle, SessionSnapshot};
use sluice_storage::{LogBatch, MessageRef, QueueAppend, QueueEntry, QueueKey, SourceId};

use crate::matching::copies::{MessageCopy, source_of};
use crate::moves::removals::Removals;

/// Copies to store in one queue, and to offer to its session.
pub(crate) struct QueueWrite {
    pub(super) append: QueueAppend,
    /// The session that reads the queue, if the copies should be offered to it.
    pub(super) handle: Option<Arc<SessionHandle>>,
    /// `false` for retained messages that are sent because of a new subscription.
    pub(super) live: bool,
    /// Entries being moved from other queues. They are removed from those queues once these copies
    /// are stored.
    pub(super) removals: Removals,
}

impl QueueWrite {
    /// A write of copies for the subscriptions of this session.
    pub(super) fn matched(append: QueueAppend, handle: &Arc<SessionHandle>) -> Self {
        Self { append, handle: Some(Arc::clone(handle)), live: true, removals: Removals::new() }
    }

    /// Whether there is nothing to store or remove.
    pub(super) fn is_empty(&self) -> bool {
        self.append.entries.is_empty() && self.removals.is_empty()
    }
}

/// Returns the append that stores the QoS 1 and 2 copies in the session's queue, if it has one.
/// Shared-group copies are left out, because they go through the log first (see `picks`).
pub(super) fn queue_append(
    batch: &LogBatch,
    handle: &SessionHandle,
    session: &SessionSnapshot,
    copies: &[MessageCopy],
) -> Option<QueueAppend> {
    let entries = if session.persistent { queue_entries(batch, copies) } else { Vec::new() };
    if entries.is_empty() {
        return None;
    }
    Some(QueueAppend {
        queue: queue_of(handle, session),
        incarnation: session.incarnation,
        entries,
    })
}

fn queue_entries(batch: &LogBatch, copies: &[MessageCopy]) -> Vec<QueueEntry> {
    let queued = copies.iter().filter(|copy| copy.is_queueable() && copy.group.is_none());
    let mut entries = Vec::with_capacity(copies.len());
    entries.extend(queued.map(|copy| {
        let (position, publishes) = source_of(batch, copy);
        let index = copy.index as usize;
        QueueEntry {
            source: SourceId { incarnation: batch.incarnation, position, index: copy.index },
            message: MessageRef::new(Arc::clone(publishes), index),
            delivery: copy.delivery,
            subscription_ids: copy.subscription_ids_arc(),
            expires_at_ms: publishes.expires_at_ms(index),
            group: None,
        }
    }));
    entries
}

/// Whether all these copies reach the client through its durable queue.
pub(super) fn all_are_queued(session: &SessionSnapshot, copies: &[MessageCopy]) -> bool {
    session.persistent && copies.iter().all(MessageCopy::is_queueable)
}

pub(super) fn queue_of(handle: &SessionHandle, session: &SessionSnapshot) -> QueueKey {
    QueueKey::of(handle.client_id(), session.application)
}
