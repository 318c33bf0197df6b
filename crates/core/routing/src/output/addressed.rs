//! Processes the copies in the log that are addressed to one queue (see `addressed::append`).
//! The module `addressed::decisions` explains the terms *decision*, *move* and *return*.

use std::sync::Arc;

use sluice_delivery::{Outbox, SessionHandles, SessionSnapshot};
use sluice_storage::{
    AddressedCopy, AddressedKind, AddressedRecord, CopyOrigin, Incarnation, LogBatch, MessageRef,
    Position, QueueAppend, QueueEntry, SourceId,
};

use super::direct::group_source;
use super::queue_write::QueueWrite;
use crate::addressed::append::AddressedAppend;
use crate::addressed::decisions::Decisions;
use crate::groups::backlog_queues::BacklogQueues;
use crate::groups::backlogs::GroupBacklogs;
use crate::moves::removals::{Removals, add_removal};
use crate::moves::returns::{NO_QUEUE, NOT_AUTHORIZED, NOT_DELIVERED, Returns};
use crate::replay::Replay;
use crate::retained::RetainedTable;

/// The work that results from processing addressed copies.
#[derive(Default)]
pub(super) struct AddressedWork {
    /// Copies to store in queues.
    pub(super) writes: Vec<QueueWrite>,
    /// Copies that go back to their shared groups, because the recipient could not take them.
    pub(super) returned: Vec<AddressedAppend>,
}

/// The copies of one record that take effect.
pub(crate) struct AcceptedCopies {
    /// Has no handle if the copies are for a backlog, or their session has ended.
    pub(super) write: QueueWrite,
    pub(super) session: SessionSnapshot,
}

/// Addressed copies that bypass the durable queue of their session.
pub(super) enum Unqueued {
    None,
    Connected(Arc<Outbox>, Vec<QueueEntry>),
    /// The session has no connection.
    Disconnected(Vec<QueueEntry>),
}

/// Applies addressed records in log order, and skips late and repeated copies.
pub(crate) struct AddressedReader {
    session_handles: Arc<SessionHandles>,
    retained: Arc<RetainedTable>,
    backlogs: Arc<GroupBacklogs>,
    backlog_queues: Arc<BacklogQueues>,
    returns: Arc<Returns>,
    replay: Replay,
}

impl AddressedReader {
    pub(crate) fn new(
        session_handles: Arc<SessionHandles>,
        retained: Arc<RetainedTable>,
        backlogs: Arc<GroupBacklogs>,
        backlog_queues: Arc<BacklogQueues>,
        returns: Arc<Returns>,
        replay: Replay,
    ) -> Self {
        Self { session_handles, retained, backlogs, backlog_queues, returns, replay }
    }

    /// Applies the record at `position` of the batch, and returns its copies if any take effect.
    /// Copies for a member that is gone are added to `returned` instead.
    pub(crate) fn read(
        &self,
        batch: &LogBatch,
        position: Position,
        record: &AddressedRecord,
        decisions: &mut Decisions,
        returned: &mut Vec<AddressedAppend>,
    ) -> Option<AcceptedCopies> {
        match record.kind() {
            AddressedKind::Copies => {
                let write = self.valid_copies(batch, position, record, decisions)?;
                return Some(self.find_recipient(write, position, decisions, returned));
            }
            AddressedKind::Refusals => {
                for decision in record.copies().iter().filter_map(AddressedCopy::decision) {
                    // Only marks the decision as seen. A repeated refusal does no harm.
                    decisions.is_first(&decision, position);
                }
            }
            // The log of a single node has no such records.
            AddressedKind::Fence(_) => {}
            AddressedKind::BacklogDeletion => {
                self.backlog_queues.remove(record.to(), record.incarnation());
            }
        }
        None
    }

    /// Skips the copies that are late or repeated. The copy of a retained message is skipped if the
    /// message has since been replaced: the subscriber has already received the newer one through
    /// normal routing (OUT-2).
    fn valid_copies(
        &self,
        batch: &LogBatch,
        position: Position,
        record: &AddressedRecord,
        decisions: &mut Decisions,
    ) -> Option<QueueWrite> {
        let messages = record.batch();
        let mut entries = Vec::with_capacity(messages.len());
        // Stays `false` if all copies are retained messages for a new subscription.
        let mut live = false;
        let mut removals = Removals::new();
        for (index, copy) in record.copies().iter().enumerate() {
            let message = MessageRef::new(Arc::clone(messages), index);
            let is_valid = match &copy.origin {
                CopyOrigin::RetainedOrImported => self.is_newest_retained(&message),
                CopyOrigin::Decided(decision) => decisions.is_first(decision, position),
                CopyOrigin::Moved(moved_from) => match moved_from.returned_source() {
                    Some(source) => decisions.is_first_return(&source, position),
                    None => decisions.is_first_move(moved_from, messages.received_at_ms()),
                },
            };
            if !is_valid {
                continue;
            }
            if let CopyOrigin::Moved(moved_from) = &copy.origin {
                add_removal(&mut removals, moved_from);
            }
            live |= copy.origin != CopyOrigin::RetainedOrImported;
            entries.push(QueueEntry {
                source: SourceId { incarnation: batch.incarnation, position, index: index as u32 },
                expires_at_ms: message.expires_at_ms(),
                message,
                delivery: copy.delivery,
                subscription_ids: Arc::clone(&copy.subscription_ids),
                group: copy.group(),
            });
        }
        if entries.is_empty() {
            return None;
        }
        let append =
            QueueAppend { queue: record.to().clone(), incarnation: record.incarnation(), entries };
        Some(QueueWrite { append, handle: None, live, removals })
    }

    /// Looks up the backlog or the session that the record at `position` names.
    fn find_recipient(
        &self,
        mut write: QueueWrite,
        position: Position,
        decisions: &Decisions,
        returned: &mut Vec<AddressedAppend>,
    ) -> AcceptedCopies {
        let QueueAppend { queue, incarnation, entries } = &mut write.append;
        // If the record is from before the restart and the member had no durable queue, its
        // session no longer exists.
        let session_has_ended = incarnation.get() & NO_QUEUE != 0 && self.replay.contains(position);
        if session_has_ended {
            // Skip the copies that the member already returned before the restart. Those
            // returns come later in the log.
            entries.retain(|entry| {
                group_source(entry).is_none_or(|source| !decisions.is_decided(&source))
            });
        }
        match queue.group_filter() {
            Some(filter) => {
                (*queue, *incarnation) = self.backlogs.add_record(filter, queue, position);
            }
            None => *incarnation = Incarnation::new(incarnation.get() & !NO_QUEUE),
        }
        let handle = self.session_handles.by_queue(queue);
        let session = handle.as_ref().map(|handle| handle.snapshot()).unwrap_or_default();
        if session_has_ended {
            let entries = std::mem::take(entries);
            returned.extend(self.returns.build(queue, *incarnation, &entries, NOT_DELIVERED));
        } else {
            write.handle = handle;
        }
        AcceptedCopies { write, session }
    }

    /// Leaves only the copies for the session's durable queue in `append`. A QoS 1 or 2 copy for a
    /// shared group is added to `returned` if the member is not allowed to receive it.
    pub(super) fn take_unqueued(
        &self,
        append: &mut QueueAppend,
        session: SessionSnapshot,
        returned: &mut Vec<AddressedAppend>,
    ) -> Unqueued {
        let entries = std::mem::take(&mut append.entries);
        let is_current = session.incarnation == append.incarnation;
        let outbox = session.outbox.filter(|_| is_current);
        // The member's permissions may have changed since it was picked.
        let is_denied = |entry: &QueueEntry| {
            let topic = entry.message.view().topic;
            entry.delivery.qos.is_acknowledged()
                && entry.group.is_some()
                && outbox.as_ref().is_some_and(|outbox| !outbox.may_receive(topic))
        };
        let (denied, entries) = match entries.iter().any(is_denied) {
            true => entries.into_iter().partition(is_denied),
            false => (Vec::new(), entries),
        };
        returned.extend(self.returns.build(
            &append.queue,
            append.incarnation,
            &denied,
            NOT_AUTHORIZED,
        ));
        // Only persistent sessions queue copies, and only at QoS 1 and 2. If the copies are for an
        // incarnation other than the one in the snapshot, assume that they are for a persistent
        // session.
        let (queued, unqueued): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| {
            (session.persistent || !is_current) && entry.delivery.qos.is_acknowledged()
        });
        append.entries = queued;
        match outbox {
            _ if unqueued.is_empty() => Unqueued::None,
            Some(outbox) => Unqueued::Connected(outbox, unqueued),
            None => Unqueued::Disconnected(unqueued),
        }
    }

    /// Whether `copy` is still the retained message of its topic. This ignores `received_at_ms`,
    /// which can be later for a copy than for its original.
    ///
    /// The result must not depend on the clock, because a replay has to give the queue the same
    /// entries as the first run. An expired copy is dropped when it is read from the queue.
    fn is_newest_retained(&self, copy: &MessageRef) -> bool {
        let view = copy.view();
        self.retained.get_including_expired(view.topic).is_some_and(|newest| {
            newest.batch().publisher() == copy.batch().publisher()
                && newest.expires_at_ms() == copy.expires_at_ms()
                && newest.view() == view
        })
    }
}
