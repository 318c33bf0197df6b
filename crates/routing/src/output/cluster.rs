//! The output of a cluster node. It serves only the sessions that this node owns, and keeps the
//! copies for the others in case their nodes fail. The queue writer stores copies in the
//! background, so commits lag behind the dispatcher.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_storage::{
    AddressedKind, AddressedRecord, Batch, DecisionKey, Incarnation, LogBatch, LogConsumer,
    LogItem, LogOffset, Position, QueueAppend,
};
use sluice_telemetry::{Direction, DropReason, metrics};
use tokio::time::Instant;

use super::addressed::{AcceptedCopies, AddressedWork, Unqueued};
use super::direct::ParallelRecipient;
use super::failover::commits::PendingCommits;
use super::failover::takeover::{ClusterRouting, TakenOver};
use super::picks::Picks;
use super::queue_write::{QueueWrite, all_are_queued, queue_append};
use super::queue_writer::QueueWriter;
use super::stages::Stages;
use crate::addressed::decisions::Decisions;
use crate::matching::copies::{MatchedCopies, MessageCopy, source_of};
use crate::moves::state::MoveState;
use crate::ownership::{Ownership, handle_of};
use crate::progress::Progress;
use crate::replay::Replay;

pub(crate) struct ClusterOutput {
    stages: Stages,
    session_handles: Arc<SessionHandles>,
    moves: Arc<MoveState>,
    progress: Arc<Progress>,
    replay: Replay,
    cluster: Arc<ClusterRouting>,
    queue_writer: Arc<QueueWriter>,
    commits: PendingCommits,
    /// Copies that this node has refused, with their topics. A copy counts as dropped only when its
    /// refusal is read from the log (see [`Self::process_refusals`]). Bounded by the lag of the
    /// dispatcher.
    refused: HashMap<DecisionKey, Box<str>>,
}

impl ClusterOutput {
    pub(crate) fn new(
        stages: Stages,
        session_handles: Arc<SessionHandles>,
        moves: Arc<MoveState>,
        progress: Arc<Progress>,
        replay: Replay,
        cluster: Arc<ClusterRouting>,
        queue_writer: Arc<QueueWriter>,
    ) -> Self {
        Self {
            stages,
            session_handles,
            moves,
            progress,
            replay,
            cluster,
            queue_writer,
            commits: PendingCommits::default(),
            refused: HashMap::new(),
        }
    }

    /// Applies the membership changes and claims of the batch, and stores the copies for sessions
    /// that this node has taken over.
    pub(super) async fn take_over(
        &self,
        batch: &LogBatch,
        decisions: &mut Decisions,
    ) -> Vec<(DecisionKey, Arc<Batch>)> {
        let TakenOver { mut writes, picks, decided_below } =
            self.cluster.apply_changes(batch, &self.session_handles, decisions);
        decisions.prune_seen_below(decided_below);
        for write in &mut writes {
            write.handle = handle_of(&self.session_handles, &write.append.queue);
        }
        self.queue_writer.push(writes).await;
        picks
    }

    /// Copies for a durable queue go to the queue writer, and all others through `offer_unqueued`.
    ///
    /// Shared-group copies at QoS 1 and 2 go through the log, even if the member has no durable
    /// queue, so that a node that takes over the group knows which member was picked. Those at
    /// QoS 0 go through the log only if the member is on another node.
    pub(super) async fn deliver(
        &mut self,
        batch: &Arc<LogBatch>,
        range: Range<usize>,
        matches: &Arc<MatchedCopies>,
        decisions: &mut Decisions,
        picks: &mut Picks,
    ) {
        let started = Instant::now();
        let mut admission = self.stages.limits.admit_to_queues(batch, &range, matches).await;
        let mut tokens = self.stages.limits.reserve_tokens(matches).await;
        let AddressedWork { mut writes, returned } = self.addressed_copies(batch, range, decisions);
        picks.add_backlogged(batch, &matches.backlogged);
        let Stages { limits, sender, pick_log, .. } = &self.stages;
        // Shared-group copies that their recipient cannot take. They go to the backlogs.
        let mut undelivered = Vec::new();
        let in_parallel = limits.allows_parallel(matches);
        let mut job_recipients = Vec::new();
        for (index, recipient) in matches.iter().enumerate() {
            let copies = recipient.copies.as_slice();
            // If the session has ended, its other copies are not counted as dropped, because its
            // own node may already have delivered them.
            let to_redeliver = copies.iter().filter(|copy| copy.must_redeliver());
            let Some(handle) = self.session_handles.by_id(recipient.handle_id) else {
                undelivered.extend(to_redeliver);
                continue;
            };
            let session = handle.snapshot_as_of(matches.last_session_number);
            if recipient.has_group_copies && session.incarnation == Incarnation::NONE {
                undelivered.extend(to_redeliver);
                continue;
            }
            if self.cluster.is_remote(&handle) {
                picks.add_member(batch, &handle, &session, copies.iter());
                if let Some(append) = queue_append(batch, &handle, &session, copies) {
                    writes.extend(self.cluster.keep(append));
                }
                continue;
            }
            let remember = |copy: &MessageCopy, decision| {
                let topic = source_of(batch, copy).1.view(copy.index as usize).topic;
                self.refused.insert(decision, topic.into());
            };
            let admitted = admission.filter(batch, &handle, &session, copies, decisions, remember);
            let queueable = admitted.iter().filter(|copy| copy.is_queueable());
            picks.add_member(batch, &handle, &session, queueable);
            let append = queue_append(batch, &handle, &session, &admitted);
            writes.extend(append.map(|append| QueueWrite::matched(append, &handle)));
            if all_are_queued(&session, copies) {
                continue;
            }
            if in_parallel && !recipient.has_group_copies && session.outbox.is_some() {
                job_recipients.push(ParallelRecipient { index, handle, session });
                continue;
            }
            let direct = copies.iter().filter(|copy| !copy.must_redeliver());
            undelivered.extend(sender.offer_unqueued(batch, &handle, session, direct, &mut tokens));
        }
        limits.release_tokens(tokens);
        sender.offer_in_parallel(batch, matches, job_recipients).await;
        limits.append_refusals(&admission, batch, decisions).await;
        metrics::BATCH_DELIVERY_TIME.observe(started.elapsed());
        self.queue_writer.push(writes).await;
        picks.add_returned(returned);
        picks.add_backlogged(batch, &pick_log.to_backlogs(batch, undelivered));
    }

    pub(super) async fn append_picks(&self, picks: Picks, decisions: &mut Decisions) {
        self.stages.pick_log.append(picks, decisions).await;
    }

    pub(super) fn mark_routed(&self, offset: LogOffset) {
        self.queue_writer.mark_routed(offset);
        self.progress.set_pending_pick_bytes(self.cluster.pending_pick_bytes());
    }

    /// Commits the newest position whose copies Redis can no longer lose.
    pub(super) fn commit(
        &mut self,
        consumer: &mut dyn LogConsumer,
        end: Option<Position>,
        encode_state: impl FnOnce() -> Vec<u8>,
    ) {
        // A commit says that this node has picked members for all groups that it coordinates. Until
        // it has joined the cluster, it only collects their messages.
        if let Some(end) = end.filter(|_| self.cluster.has_joined()) {
            self.commits.routed(end, encode_state);
        }
        let durable_before = self.stages.store.durable_before();
        if let Some((position, state)) =
            self.commits.take_safe(self.progress.stored_offset(), durable_before)
        {
            consumer.commit(position, &mut || state.clone());
        }
    }

    /// Processes the addressed records in a range of the batch.
    fn addressed_copies(
        &mut self,
        batch: &LogBatch,
        range: Range<usize>,
        decisions: &mut Decisions,
    ) -> AddressedWork {
        let mut work = AddressedWork::default();
        for (position, item) in &batch.items[range] {
            let LogItem::Addressed(record) = item else { continue };
            if matches!(record.kind(), AddressedKind::Refusals) {
                self.process_refusals(record);
            }
            let (reader, fences) = (&self.stages.addressed, &self.moves.fences);
            let read = reader.read(batch, *position, record, fences, decisions, &mut work.returned);
            let Some(copies) = read else { continue };
            if !copies.write.removals.is_empty() {
                self.cluster.entries_moved(&copies.write.removals, *position);
            }
            self.deliver_addressed(copies, &mut work);
        }
        work
    }

    /// Delivers the copies of one record. A QoS 1 or 2 copy for a shared group goes back to the
    /// group if the member belongs to this node, has no durable queue, and cannot take it now.
    fn deliver_addressed(&self, copies: AcceptedCopies, work: &mut AddressedWork) {
        let Stages { addressed, sender, returns, .. } = &self.stages;
        let AcceptedCopies { mut write, session } = copies;
        let Some(handle) = &write.handle else { return work.writes.push(write) };
        let is_remote = self.cluster.is_remote(handle);
        let append = &mut write.append;
        match addressed.take_unqueued(append, session, &mut work.returned) {
            Unqueued::Connected(outbox, entries) => {
                let from_backlog = !write.removals.is_empty();
                let refused = sender.offer_addressed(handle, &outbox, &entries, from_backlog);
                work.returned.extend(returns.undelivered(append, &refused));
            }
            Unqueued::Disconnected(entries)
                if !is_remote && !self.replay.contains_entries(&entries) =>
            {
                work.returned.extend(returns.undelivered(append, &entries));
            }
            Unqueued::Disconnected(_) | Unqueued::None => {}
        }
        if is_remote {
            // The node that owns the session stores the copies. This node may still have to remove
            // moved entries from their old queues.
            let entries = std::mem::take(&mut append.entries);
            if !entries.is_empty() {
                work.writes.extend(self.cluster.keep(QueueAppend { entries, ..append.clone() }));
            }
            write.handle = None;
        }
        if !write.is_empty() {
            work.writes.push(write);
        }
    }

    /// Processes copies that the rate limit of DEVICE queues has refused. A refusal has no effect
    /// if the session moved to another node first, because the new owner has then stored the copy
    /// in the queue.
    fn process_refusals(&mut self, record: &AddressedRecord) {
        for (index, copy) in record.copies().iter().enumerate() {
            let Some(decision) = copy.decision() else { continue };
            // These records contain the client ID in place of the topic.
            let client_id = record.batch().view(index).topic;
            self.cluster.copy_refused(client_id, &decision);
            let Some(topic) = self.refused.remove(&decision) else { continue };
            if self.session_handles.by_client(client_id).is_none_or(|handle| !handle.is_remote()) {
                metrics::LIMITED_DEVICE.inc();
                let reason = DropReason::RateLimits;
                sluice_telemetry::record_dropped(reason, Direction::Outbound, client_id, &topic, 1);
            }
        }
    }
}
