//! Processes the copies in the log that are addressed to one queue (see `addressed_append`).
//! The module `decisions` explains the terms *decision*, *move* and *return*.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use futures_util::future::try_join_all;
use sluice_delivery::{GroupCopy, HandleId, Outgoing, SendLimits, SessionHandle, SessionSnapshot};
use sluice_limits::quota::TokenReservation;
use sluice_storage::{
    AddressedCopy, Batch, CopyOrigin, DecisionKey, LogBatch, LogItem, MessageRef, MovedFrom,
    Position, QueueAppend, QueueEntry, QueueKey, SourceId, SourceQueue, StorageError,
};
use sluice_telemetry::{Direction, DropReason};

use super::addressed_append::{AddressedAppend, Destination};
use super::decisions::{Decisions, is_refusals_key};
use super::deliver::QueueWrite;
use super::dispatcher::Dispatcher;
use super::queue_fences::Fence;
use super::subscriptions::SubscriptionEntry;
use super::{Group, Subscriber};

/// A flag in [`MovedFrom::seq`]: the copy returns to its shared group without ever having been in
/// the member's queue, so there is no entry to remove. Real sequence numbers never have this bit
/// set.
pub(super) const NOT_DELIVERED: u64 = 1 << 63;
/// Like [`NOT_DELIVERED`], but also tells the other nodes that the member is not allowed to receive
/// the topic.
const NOT_AUTHORIZED: u64 = NOT_DELIVERED | 1 << 62;

/// A flag in the [`Destination::incarnation`] of a moved copy: the receiving group member has no
/// durable queue. The flag is never set in a cluster.
pub(super) const NO_QUEUE: u64 = 1 << 63;

/// Redis blocks all other commands while it removes entries, so each request must be small.
const MAX_REMOVALS_PER_REQUEST: usize = 1024;

/// For each queue that copies were moved from, the sequence numbers of the entries to remove.
pub(super) type Removals = Vec<Removal>;
/// A queue, and the sequence numbers of its entries to remove.
pub(super) type Removal = (Arc<SourceQueue>, Vec<u64>);

/// The work that results from processing addressed copies.
#[derive(Default)]
pub(super) struct AddressedWork {
    /// Copies to store in queues.
    pub(super) writes: Vec<QueueWrite>,
    /// Copies that go back to their shared groups, because the recipient could not take them.
    pub(super) returned: Vec<AddressedAppend>,
}

impl Dispatcher {
    /// Processes the addressed copies in a range of the batch. The copy of a retained message is
    /// skipped if the message has since been replaced: the subscriber has already received the
    /// newer one through normal routing (OUT-2).
    pub(super) fn addressed_copies(
        &self,
        batch: &LogBatch,
        range: Range<usize>,
        decisions: &mut Decisions,
    ) -> AddressedWork {
        let mut work = AddressedWork::default();
        for (position, log_item) in &batch.items[range] {
            let LogItem::Addressed { to, incarnation, batch: messages, copies } = log_item else {
                continue;
            };
            if is_refusals_key(to) {
                self.process_refusals(messages, copies, *position, decisions);
                continue;
            }
            // A record without copies is a fence for a client's queue (see `queue_fences`), or
            // deletes a group's backlog.
            if copies.is_empty() {
                if to.client().is_some() {
                    let fence = Fence::decode(messages);
                    self.group_state.fences.lock().add(*incarnation, fence, *position);
                } else {
                    self.remove_backlog(to, *incarnation);
                }
                continue;
            }
            let mut entries = Vec::with_capacity(messages.len());
            // Stays `false` if all copies are retained messages for a new subscription.
            let mut live = false;
            let mut removals = Removals::new();
            for (index, copy) in copies.iter().enumerate() {
                let message = MessageRef::new(Arc::clone(messages), index);
                let is_valid = match &copy.origin {
                    CopyOrigin::RetainedOrImported => self.is_newest_retained(&message),
                    CopyOrigin::Decided(decision) => decisions.is_first(decision, *position),
                    CopyOrigin::Moved(moved_from) => {
                        self.may_move_from(&moved_from.from, *position)
                            && match moved_from.returned_source() {
                                Some(source) => decisions.is_first_return(&source, *position),
                                None => {
                                    decisions.is_first_move(moved_from, messages.received_at_ms())
                                }
                            }
                    }
                };
                if !is_valid {
                    continue;
                }
                if let CopyOrigin::Moved(moved_from) = &copy.origin {
                    self.record_return(&message, moved_from);
                    add_removal(&mut removals, moved_from);
                }
                live |= copy.origin != CopyOrigin::RetainedOrImported;
                entries.push(QueueEntry {
                    source: SourceId {
                        incarnation: batch.incarnation,
                        position: *position,
                        index: index as u32,
                    },
                    expires_at_ms: message.expires_at_ms(),
                    message,
                    delivery: copy.delivery,
                    subscription_ids: Arc::clone(&copy.subscription_ids),
                    group: copy.group(),
                });
            }
            if entries.is_empty() {
                continue;
            }
            if let Some(cluster) = self.cluster.as_ref().filter(|_| !removals.is_empty()) {
                cluster.entries_moved(&removals, *position);
            }
            // If the record is from before the restart and the member had no durable queue, its
            // session no longer exists.
            let session_has_ended = *incarnation & NO_QUEUE != 0 && self.is_replay(*position);
            if session_has_ended {
                // Skip the copies that the member already returned before the restart. Those
                // returns come later in the log.
                entries.retain(|entry| {
                    group_source(entry).is_none_or(|source| !decisions.is_decided(&source))
                });
            }
            let (queue, incarnation) = match to.group_filter() {
                Some(filter) => self.group_state.backlogs.add_record(filter, to, *position),
                None => (to.clone(), *incarnation & !NO_QUEUE),
            };
            // Take the snapshot before calling `is_replaced`. In the opposite order, a new
            // connection could replace the member between the two calls: `is_replaced` would return
            // `false`, but the snapshot would show the new session.
            let handle = self.handle_of(to);
            let session = handle.as_ref().map(|handle| handle.snapshot()).unwrap_or_default();
            // Every node returns the copies for a closed queue, because its session may have no
            // owner any more. Only the return that reaches the log first takes effect.
            let is_gone = || self.is_closed(incarnation) || self.is_replaced(incarnation);
            // Ask `is_gone` only about a client's queue: a backlog can have the same incarnation as
            // a session, and would be mistaken for it.
            if session_has_ended || live && queue.client().is_some() && is_gone() {
                let returned = self.build_returns(&queue, incarnation, &entries, NOT_DELIVERED);
                work.returned.extend(returned);
                let append = QueueAppend { queue, incarnation, entries: Vec::new() };
                work.writes.push(QueueWrite { append, handle: None, live, removals });
                continue;
            }
            let append = QueueAppend { queue, incarnation, entries };
            match handle {
                Some(handle) if live || self.cluster.is_some() => {
                    self.deliver_addressed(append, handle, session, live, removals, &mut work);
                }
                handle => work.writes.push(QueueWrite { append, handle, live, removals }),
            }
        }
        work
    }

    /// Processes copies that the rate limit of DEVICE queues has refused.
    fn process_refusals(
        &self,
        messages: &Batch,
        copies: &[AddressedCopy],
        position: Position,
        decisions: &mut Decisions,
    ) {
        for (index, copy) in copies.iter().enumerate() {
            let Some(decision) = copy.decision() else { continue };
            // Only marks the decision as seen; `copy_refused` tolerates duplicates.
            decisions.is_first(&decision, position);
            // These records contain the client ID in place of the topic.
            let client_id = messages.view(index).topic;
            self.copy_refused(client_id, &decision, decisions);
        }
    }

    /// Deletes a group's backlog after its last member has left.
    fn remove_backlog(&self, to: &QueueKey, incarnation: u64) {
        if let Some(filter) = to.group_filter()
            && let Some(queue) = self.group_state.backlogs.remove(filter, incarnation)
        {
            self.queues.remove(&queue, incarnation);
        }
    }

    /// Whether entries may be moved out of this queue. In a cluster, a move out of a session's
    /// queue is ignored if a newer owner has already fenced the queue.
    fn may_move_from(&self, from: &SourceQueue, position: Position) -> bool {
        let Some(epoch) = from.epoch.filter(|_| self.cluster.is_some()) else { return true };
        self.group_state.fences.lock().admit_move(from.incarnation, epoch, position)
    }

    /// Whether this session no longer accepts shared-group messages. Always `false` on a single
    /// node.
    fn is_closed(&self, incarnation: u64) -> bool {
        self.cluster.is_some()
            && self.group_state.fences.lock().get(incarnation).is_some_and(|fence| fence.is_closed)
    }

    /// Whether this session was a group member without a durable queue, and has been replaced by a
    /// new connection with the same client ID.
    fn is_replaced(&self, incarnation: u64) -> bool {
        self.group_state.replaced_members.lock().contains(incarnation)
    }

    /// Delivers addressed copies to a session. A QoS 1 or 2 copy for a shared group goes back to
    /// the group if the member is not allowed to receive it, or has no durable queue and cannot
    /// take it now.
    fn deliver_addressed(
        &self,
        append: QueueAppend,
        handle: Arc<SessionHandle>,
        session: SessionSnapshot,
        live: bool,
        removals: Removals,
        work: &mut AddressedWork,
    ) {
        let is_remote = self.is_remote(&handle);
        let QueueAppend { queue, incarnation, entries } = append;
        let is_current = session.incarnation == incarnation;
        let outbox = session.outbox.filter(|_| is_current);
        // Another node may have picked this member without knowing the member's permissions.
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
        work.returned.extend(self.build_returns(&queue, incarnation, &denied, NOT_AUTHORIZED));
        // Only persistent sessions queue copies, and only at QoS 1 and 2. If the copies are for an
        // incarnation other than the one in the snapshot, assume that they are for a persistent
        // session.
        let (queued, unqueued): (Vec<_>, Vec<_>) = entries.into_iter().partition(|entry| {
            (session.persistent || !is_current) && entry.delivery.qos.is_acknowledged()
        });
        if let Some(outbox) = outbox.filter(|_| !unqueued.is_empty()) {
            if self.cluster.is_none() {
                self.group_state.unacknowledged_without_queue.add_member(incarnation, &outbox);
            }
            let from_backlog = !removals.is_empty();
            let outgoing = unqueued.iter().map(|entry| Outgoing {
                batch: entry.message.batch(),
                index: entry.message.index(),
                delivery: entry.delivery,
                subscription_ids: &entry.subscription_ids,
                quota_charged: true,
                group: group_source(entry).map(|source| GroupCopy { source, from_backlog }),
            });
            let mut tokens = TokenReservation::UNLIMITED;
            let mut limits =
                SendLimits { subscriber: self.subscriber_limit(&handle), tokens: &mut tokens };
            let refused = outbox.offer(outgoing, &mut limits);
            let refused: Vec<_> =
                refused.into_iter().map(|index| unqueued[index].clone()).collect();
            work.returned.extend(self.build_returns(&queue, incarnation, &refused, NOT_DELIVERED));
        } else if !is_remote && !self.are_replayed(&unqueued) {
            work.returned.extend(self.build_returns(&queue, incarnation, &unqueued, NOT_DELIVERED));
        }
        let append = QueueAppend { queue, incarnation, entries: queued };
        if is_remote {
            // The node that owns the session stores the copies. This node may still have to remove
            // moved entries from their old queues.
            let empty = QueueAppend { entries: Vec::new(), ..append.clone() };
            work.writes.extend(self.keep_for_other_node(append));
            if !removals.is_empty() {
                work.writes.push(QueueWrite { append: empty, handle: None, live, removals });
            }
        } else if !append.entries.is_empty() || !removals.is_empty() {
            work.writes.push(QueueWrite { append, handle: Some(handle), live, removals });
        }
    }

    /// Whether these entries were in the log when this process started. See [`Self::is_replay`].
    pub(super) fn are_replayed(&self, entries: &[QueueEntry]) -> bool {
        entries.first().is_some_and(|entry| self.is_replay(entry.source.position))
    }

    /// Creates appends that return copies to the backlogs of their groups, because the member could
    /// not take them. `reason` is [`NOT_DELIVERED`] or [`NOT_AUTHORIZED`].
    pub(super) fn build_returns(
        &self,
        queue: &QueueKey,
        incarnation: u64,
        entries: &[QueueEntry],
        reason: u64,
    ) -> Vec<AddressedAppend> {
        let from = Arc::new(SourceQueue { queue: queue.clone(), incarnation, epoch: None });
        let mut returned = Vec::new();
        for entry in entries {
            let Some(group) = entry.group.filter(|_| entry.delivery.qos.is_acknowledged()) else {
                continue;
            };
            let Some(backlog) = self.backlog_of(group) else {
                // The group has no members any more.
                let reason = DropReason::SessionEnded;
                let topic = entry.message.view().topic;
                let client = queue.name();
                sluice_telemetry::record_dropped(reason, Direction::Outbound, client, topic, 1);
                continue;
            };
            let seq = return_seq(reason, entry.source);
            let moved_from = MovedFrom { from: Arc::clone(&from), seq, group };
            let copy = self.backlog_copy(&entry.message, CopyOrigin::Moved(moved_from));
            let copies = std::iter::once((entry.message.clone(), copy));
            returned.extend(AddressedAppend::moved(Destination::backlog(backlog), copies));
        }
        returned
    }

    /// If this move returns a message that a member could not take, records why. A busy member is
    /// then skipped for a while, and an unauthorized member is skipped for this topic.
    fn record_return(&self, message: &MessageRef, MovedFrom { from, seq, .. }: &MovedFrom) {
        let Some(client_id) = from.queue.client() else { return };
        match seq & NOT_AUTHORIZED {
            NOT_AUTHORIZED => {
                self.group_state.denied_topics.insert(client_id.as_str(), message.view().topic);
            }
            NOT_DELIVERED => self.group_state.member_pacing.message_returned(from.incarnation),
            _ => {}
        }
    }

    /// Creates the copy of a message for the backlog of a group.
    pub(super) fn backlog_copy(&self, message: &MessageRef, origin: CopyOrigin) -> AddressedCopy {
        let view = message.view();
        AddressedCopy {
            delivery: sluice_mqtt::Delivery { qos: view.qos, retain: view.retain },
            subscription_ids: Arc::clone(&self.no_subscription_ids),
            origin,
        }
    }

    /// The key of a group's backlog. If the group has APPLICATION members, a new backlog is stored
    /// like the queue of an APPLICATION client.
    pub(super) fn backlog(&self, group: &Group<HandleId, SubscriptionEntry>) -> QueueKey {
        let is_application = |member: &Subscriber<HandleId, SubscriptionEntry>| {
            self.session_handles
                .by_id(member.key)
                .is_some_and(|handle| handle.snapshot().application)
        };
        let filter = group.filter().to_arc_str();
        self.group_state.backlogs.queue(&filter, || group.members().any(is_application))
    }

    /// Like [`Self::backlog`], for the group whose filter has this hash. Returns `None` if the
    /// group has no members.
    pub(super) fn backlog_of(&self, group: u64) -> Option<QueueKey> {
        let subscriptions = self.subscriptions.read();
        subscriptions.index.groups().by_filter_hash(group).map(|group| self.backlog(group))
    }

    /// Records that a message for this backlog is about to be appended to the log.
    pub(super) fn backlog_append_started(&self, backlog: &QueueKey) {
        if let Some(filter) = backlog.group_filter() {
            self.group_state.backlogs.append_started(filter);
        }
    }

    /// Removes moved entries from their old queues. The copies must be stored in the new queues
    /// first.
    pub(super) async fn remove_moved(&self, writes: &[QueueWrite]) -> Result<(), StorageError> {
        // A log record often moves only one message, so combine the removals from each queue.
        let mut by_queue = BTreeMap::<(&QueueKey, u64), Vec<u64>>::new();
        for (from, seqs) in writes.iter().flat_map(|write| &write.removals) {
            by_queue.entry((&from.queue, from.incarnation)).or_default().extend(seqs);
        }
        let mut requests = Vec::new();
        for ((queue, incarnation), seqs) in by_queue {
            for seqs in seqs.chunks(MAX_REMOVALS_PER_REQUEST) {
                requests.push(self.queues.remove_entries(queue, incarnation, seqs));
            }
        }
        try_join_all(requests).await.map(drop)
    }

    /// Opens the backlogs in which these copies will be stored.
    pub(super) async fn open_backlogs(&self, writes: &[QueueWrite]) -> Result<(), StorageError> {
        for QueueWrite { append: QueueAppend { queue, incarnation, .. }, .. } in writes {
            if queue.group_filter().is_some() {
                self.open_backlog(queue, *incarnation).await?;
            }
        }
        Ok(())
    }

    /// Opens a backlog, unless it has been removed: opening would create its queue again, and
    /// nothing would delete it. Writes that were still waiting then count as dropped.
    pub(super) async fn open_backlog(
        &self,
        queue: &QueueKey,
        incarnation: u64,
    ) -> Result<(), StorageError> {
        let Some(filter) = queue.group_filter() else { return Ok(()) };
        let backlogs = &self.group_state.backlogs;
        if backlogs.is_open(filter, incarnation) || !backlogs.exists(filter, incarnation) {
            return Ok(());
        }
        // The incarnation also serves as the epoch, so that a lagging node cannot open an earlier
        // incarnation.
        let opened = self.queues.open_with_epoch(queue, incarnation, incarnation).await;
        if !backlogs.exists(filter, incarnation) {
            // The backlog was removed meanwhile, and even a failed open may have recreated its
            // queue. Storage ignores this call if the queue has another incarnation.
            self.queues.remove(queue, incarnation);
            return Ok(());
        }
        match opened {
            Ok(_) => backlogs.set_open(filter, incarnation, true),
            Err(StorageError::Fenced) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    pub(super) fn handle_of(&self, queue: &QueueKey) -> Option<Arc<SessionHandle>> {
        self.session_handles.by_client(queue.client()?.as_str())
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

/// If the entry belongs to a shared group, returns its [`GroupCopy::source`]: the message's
/// location in the log, and the group.
fn group_source(entry: &QueueEntry) -> Option<DecisionKey> {
    let SourceId { position, index, .. } = entry.source;
    Some(DecisionKey { position, index, group: entry.group? })
}

/// The [`MovedFrom::seq`] of a returned copy that was never queued, and so has no sequence number.
/// Its position in the log identifies it instead, so that a repeated return is recognized.
fn return_seq(reason: u64, SourceId { position, index, .. }: SourceId) -> u64 {
    // An index in a batch fits into 16 bits. The flags overwrite the highest bits of the offset.
    // This is harmless, because duplicates are detected only among recent returns.
    let log_position = position.offset << 16 | u64::from(index);
    reason | (log_position & !NOT_AUTHORIZED)
}

/// Adds the queue entry that a copy was moved from to `removals`, unless the copy was never queued.
fn add_removal(removals: &mut Removals, moved_from: &MovedFrom) {
    let MovedFrom { from, seq, .. } = moved_from;
    if seq & NOT_DELIVERED != 0 {
        return;
    }
    match removals.iter_mut().find(|(source, _)| source == from) {
        Some((_, seqs)) => seqs.push(*seq),
        None => removals.push((Arc::clone(from), vec![*seq])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Offsets of the embedded log count bytes, so they reach 2^46 after 64 TiB.
    #[test]
    fn a_high_log_offset_does_not_change_the_reason_of_a_return() {
        for reason in [NOT_DELIVERED, NOT_AUTHORIZED] {
            for offset in [5, (1 << 46) + 5, (1 << 47) + 5] {
                let position = Position { partition: 0, offset };
                let seq = return_seq(reason, SourceId { incarnation: 1, position, index: 3 });
                assert_eq!(seq, reason | 0x5_0003, "offset {offset}");
            }
        }
    }
}
