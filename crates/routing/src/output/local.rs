//! Delivers the copies of a batch: to queues, to connections, and through the log to members of
//! shared groups. A *copy* is one message for one recipient. A *batch* is a [`LogBatch`], which
//! contains consecutive records of the log.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

use sluice_delivery::{SendLimits, SessionHandle, SessionSnapshot};
use sluice_limits::quota::TokenReservation;
use sluice_limits::{BATCH_BYTES, BATCH_MESSAGES};
use sluice_storage::{
    AddressedCopy, Appended, CopyOrigin, DecisionKey, LogBatch, MessageRef, QueueAppend,
    QueueEntry, QueueKey, QueuePointer, SourceId, StorageError, is_integration,
};
use sluice_telemetry::{Direction, DropReason, Throttle, fail_point, metrics};
use tokio::time::Instant;

use super::addressed_append::{AddressedAppend, Destination, append_all};
use super::addressed_copies::{AddressedWork, NOT_DELIVERED, Removals};
use super::decisions::Decisions;
use super::dispatcher::{
    Dispatcher, RETRY_DELAY, count_dropped, outgoing, publishes_at, source_of,
};
use super::matched_copies::{BackloggedMessage, MatchedCopies, MessageCopy};
use super::parallel;

static QUEUES_UNAVAILABLE: Throttle = Throttle::per_minute();
static QUEUES_LOST: Throttle = Throttle::per_minute();

/// Copies to store in one queue, and to offer to its session.
pub(super) struct QueueWrite {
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
    /// Whether `next`, a later write for the same queue, can be merged into this one.
    pub(super) fn can_merge(&self, next: &Self) -> bool {
        let key = |write: &Self| (write.append.incarnation, write.live, write.handle.is_some());
        key(self) == key(next)
    }
}

/// Log records that say which member or backlog gets each message of a shared group. The picks take
/// effect when the dispatcher reads these records.
#[derive(Default)]
pub(super) struct Picks {
    appends: Vec<AddressedAppend>,
    /// The backlogs that some of the records are addressed to.
    backlogs: Vec<QueueKey>,
    /// Copies that go back to their backlogs, because the picked member could not take them.
    returned: Vec<AddressedAppend>,
}

impl Picks {
    pub(super) fn is_empty(&self) -> bool {
        self.appends.is_empty() && self.returned.is_empty()
    }
}

/// A recipient whose copies are delivered by a parallel job. It has no shared-group copies.
struct ParallelRecipient {
    /// Its index in the matched copies.
    index: usize,
    handle: Arc<SessionHandle>,
    session: SessionSnapshot,
    /// Whether the job must also store the copies for the session's queue.
    must_store: bool,
}

impl Dispatcher {
    /// Delivers a range of the batch: the copies for matching subscriptions, and the addressed
    /// copies, whose log records already name their queues. A copy is stored in the session's queue
    /// before it is sent (DEV-1).
    ///
    /// Copies for a durable queue go through `queue_writes` and `enqueue`, and all others through
    /// `offer_unqueued`. For a large fan-out, `deliver_in_parallel` does both. The rest of this
    /// function is for rate limits and shared groups. The caller must pass `picks` to
    /// [`Self::append_picks`] before it advances its `Progress` or commits.
    pub(super) async fn deliver(
        &self,
        batch: &Arc<LogBatch>,
        range: Range<usize>,
        matches: &Arc<MatchedCopies>,
        decisions: &mut Decisions,
        picks: &mut Picks,
    ) {
        let started = Instant::now();
        let mut admission = self.admit_to_queues(batch, &range, matches).await;
        let mut tokens = self.reserve_tokens(matches).await;
        let AddressedWork { mut writes, mut returned } =
            self.addressed_copies(batch, range, decisions);
        self.add_backlog_picks(batch, &matches.backlogged, picks);
        // Shared-group copies that their recipient cannot take. They go to the backlogs.
        let mut undelivered = Vec::new();
        // Throughput tokens cannot be shared between threads, so a quota rules out parallel
        // sending.
        let in_parallel = self.limits.throughput.is_none()
            && parallel::is_large_fan_out(matches.iter().len(), matches.copies());
        // Parallel jobs must not store copies in two cases. In a cluster, the queue writer stores
        // them. And if a rate limit may refuse copies, the refusals must reach the log first.
        let jobs_may_store = self.cluster.is_none() && admission.admits_all(decisions);
        let mut job_recipients = Vec::new();
        for (index, recipient) in matches.iter().enumerate() {
            let Some(handle) = self.session_handles.by_id(recipient.handle_id) else {
                undelivered.extend(self.session_ended_after_matching(batch, &recipient.copies));
                continue;
            };
            let mut copies = Cow::Borrowed(recipient.copies.as_slice());
            let session = handle.snapshot_as_of(matches.last_session_number);
            let has_ended = session.incarnation == 0;
            if recipient.has_group_copies && has_ended && self.cluster.is_some() {
                undelivered.extend(recipient.copies.iter().filter(|copy| copy.must_redeliver()));
                continue;
            }
            if self.try_append_pointers(batch, &handle, &session, &copies) {
                continue;
            }
            let goes_to_job = in_parallel && !recipient.has_group_copies;
            if goes_to_job && jobs_may_store {
                job_recipients.push(ParallelRecipient { index, handle, session, must_store: true });
                continue;
            }
            if session.persistent && !session.application && !self.is_remote(&handle) {
                copies = admission.filter(batch, &handle, &recipient.copies, decisions);
            }
            picks.appends.extend(self.member_appends(batch, &handle, &session, &copies));
            writes.extend(self.queue_writes(batch, &handle, &session, &copies));
            if recipient.has_group_copies
                && !session.persistent
                && self.cluster.is_none()
                && let Some(outbox) = &session.outbox
            {
                self.group_state
                    .unacknowledged_without_queue
                    .add_member(session.incarnation, outbox);
            }
            if all_are_queued(&session, &recipient.copies) {
                continue;
            }
            if goes_to_job && session.outbox.is_some() {
                job_recipients.push(ParallelRecipient {
                    index,
                    handle,
                    session,
                    must_store: false,
                });
                continue;
            }
            undelivered.extend(self.offer_unqueued(
                batch,
                &handle,
                session,
                &recipient.copies,
                &mut tokens,
            ));
        }
        self.release_tokens(tokens);
        if !job_recipients.is_empty() {
            self.deliver_in_parallel(batch, matches, job_recipients).await;
        }
        let refusals = admission.refusals(batch, self);
        if !refusals.is_empty() {
            admission.remember_refusals(batch, decisions);
            fail_point::hit("copies.refused");
            append_all(&*self.log, &refusals, Some(decisions)).await;
        }
        metrics::BATCH_DELIVERY_TIME.observe(started.elapsed());
        if !writes.is_empty() {
            returned.extend(self.enqueue(writes).await);
        }
        picks.returned.extend(returned);
        self.add_backlog_picks(batch, &self.to_backlogs(batch, undelivered), picks);
    }

    /// Appends the picks to the log, and waits until they are stored. This takes a disk sync or a
    /// round trip to Kafka, so the dispatcher collects as many picks as it can first.
    pub(super) async fn append_picks(&self, picks: Picks, decisions: &mut Decisions) {
        // Returned messages are older, so they go first.
        self.return_to_groups(&picks.returned).await;
        let last = append_all(&*self.log, &picks.appends, Some(decisions)).await;
        for backlog in &picks.backlogs {
            self.group_state.backlogs.append_finished(backlog.name(), last.offset + 1);
        }
    }

    /// Returns the write that stores the QoS 1 and 2 copies in the session's queue, except for
    /// shared-group copies (see [`Self::member_appends`]). Copies for a session of another node go
    /// to [`Self::keep_for_other_node`] instead, which usually returns no writes.
    fn queue_writes(
        &self,
        batch: &LogBatch,
        handle: &Arc<SessionHandle>,
        session: &SessionSnapshot,
        copies: &[MessageCopy],
    ) -> Vec<QueueWrite> {
        let entries =
            if session.persistent { self.queue_entries(batch, copies) } else { Vec::new() };
        if entries.is_empty() {
            return Vec::new();
        }
        let queue = queue_of(handle, session);
        let incarnation = session.incarnation;
        let append = QueueAppend { queue, incarnation, entries };
        if self.is_remote(handle) {
            return self.keep_for_other_node(append);
        }
        let handle = Some(Arc::clone(handle));
        vec![QueueWrite { append, handle, live: true, removals: Removals::new() }]
    }

    /// Tries to store only the messages' log positions in the queue, and returns whether it did.
    /// This happens only on a single node, for an integration that lags behind. It saves memory,
    /// because no connection needs the messages now.
    fn try_append_pointers(
        &self,
        batch: &LogBatch,
        handle: &SessionHandle,
        session: &SessionSnapshot,
        copies: &[MessageCopy],
    ) -> bool {
        if self.cluster.is_some() || !is_integration(handle.client_id().as_str()) {
            return false;
        }
        let pointer = |&MessageCopy { item, index, delivery, .. }: &MessageCopy| QueuePointer {
            item,
            index,
            delivery,
        };
        let pointers: Vec<_> = copies.iter().map(pointer).collect();
        self.queues.try_append_pointers(
            &queue_of(handle, session),
            session.incarnation,
            batch,
            &pointers,
        )
    }

    /// Sends the copies that bypass the durable queue to the connection. Returns the shared-group
    /// copies that another member must get, because this client cannot take them.
    pub(super) fn offer_unqueued<'a>(
        &self,
        batch: &LogBatch,
        handle: &SessionHandle,
        session: SessionSnapshot,
        copies: &'a [MessageCopy],
        tokens: &mut TokenReservation,
    ) -> Vec<&'a MessageCopy> {
        if self.is_remote(handle) {
            return Vec::new();
        }
        let in_cluster = self.cluster.is_some();
        let unqueued = copies.iter().filter(|copy| {
            // In a cluster, shared-group copies at QoS 1 and 2 go through the log, even if the
            // member has no durable queue.
            let is_stored = session.persistent || in_cluster && copy.group.is_some();
            !copy.is_queueable() || !is_stored
        });
        let Some(outbox) = session.outbox else {
            if session.persistent {
                // QoS 0 messages are not kept for offline clients.
                return Vec::new();
            }
            let (undelivered, dropped): (Vec<&MessageCopy>, Vec<&MessageCopy>) =
                unqueued.partition(|copy| copy.must_redeliver());
            for copy in dropped {
                if !self.is_replay(source_of(batch, copy).0) {
                    count_dropped(DropReason::SessionEnded, handle, batch, copy);
                }
            }
            return undelivered;
        };
        let mut limits = SendLimits { subscriber: self.subscriber_limit(handle), tokens };
        let returned_indices =
            outbox.offer(unqueued.clone().map(|copy| outgoing(batch, copy)), &mut limits);
        returned_indices.into_iter().filter_map(|index| unqueued.clone().nth(index)).collect()
    }

    /// Delivers the copies of many recipients, on all free worker threads. None of the copies
    /// belongs to a shared group, so none has to be returned, or removed from another queue.
    async fn deliver_in_parallel(
        &self,
        batch: &Arc<LogBatch>,
        matches: &Arc<MatchedCopies>,
        recipients: Vec<ParallelRecipient>,
    ) {
        let job = |recipients: Vec<ParallelRecipient>| {
            let dispatcher = self.clone();
            let batch = Arc::clone(batch);
            let matches = Arc::clone(matches);
            async move {
                let mut tokens = TokenReservation::UNLIMITED;
                let mut writes = Vec::new();
                for ParallelRecipient { index, handle, session, must_store } in recipients {
                    let copies = &matches.recipient(index).copies;
                    if must_store {
                        writes.extend(dispatcher.queue_writes(&batch, &handle, &session, copies));
                    }
                    if !all_are_queued(&session, copies) {
                        dispatcher.offer_unqueued(&batch, &handle, session, copies, &mut tokens);
                    }
                }
                if !writes.is_empty() {
                    let appended = dispatcher.append_with_retry(&writes).await;
                    dispatcher.offer_stored_in_order(writes.into_iter().zip(appended).collect());
                }
            }
        };
        let copies =
            |recipient: &ParallelRecipient| matches.recipient(recipient.index).copies.len();
        let jobs = parallel::split_recipients(recipients, copies).into_iter().map(job).collect();
        parallel::run_all(jobs).await;
    }

    /// Returns the copies that another member of a shared group must get, and drops the others.
    fn session_ended_after_matching<'a>(
        &self,
        batch: &LogBatch,
        copies: &'a [MessageCopy],
    ) -> Vec<&'a MessageCopy> {
        let (undelivered, dropped): (Vec<_>, Vec<_>) =
            copies.iter().partition(|copy| copy.must_redeliver());
        // In a cluster, the session's own node may already have delivered the copies.
        if self.cluster.is_none() {
            dropped.into_iter().for_each(|copy| self.count_without_recipient(batch, copy));
        }
        undelivered
    }

    /// Counts a copy as dropped. The recipient is gone, so the drop is attributed to the publisher.
    fn count_without_recipient(&self, batch: &LogBatch, copy: &MessageCopy) {
        let (position, publishes) = source_of(batch, copy);
        if !self.is_replay(position) {
            let publisher = publishes.publisher().client_id.as_str();
            let topic = publishes.view(copy.index as usize).topic;
            let reason = DropReason::SessionEnded;
            sluice_telemetry::record_dropped(reason, Direction::Outbound, publisher, topic, 1);
        }
    }

    /// Redirects copies to the backlogs of their groups. The caller appends the result to the log.
    fn to_backlogs(&self, batch: &LogBatch, copies: Vec<&MessageCopy>) -> Vec<BackloggedMessage> {
        let message = |copy: &MessageCopy| {
            let group = copy.group?;
            let Some(backlog) = self.backlog_of(group) else {
                self.count_without_recipient(batch, copy);
                return None;
            };
            self.backlog_append_started(&backlog);
            let item = copy.item as usize;
            let index = copy.index as usize;
            Some(BackloggedMessage { backlog, group, item, index })
        };
        copies.into_iter().filter_map(message).collect()
    }

    /// Keeps copies until the node that owns the session has stored them. If the kept copies need
    /// too much memory, returns all of them, and this node must store them.
    pub(super) fn keep_for_other_node(&self, append: QueueAppend) -> Vec<QueueWrite> {
        let Some(cluster) = self.cluster.as_ref().filter(|_| !append.entries.is_empty()) else {
            return Vec::new();
        };
        cluster.keep(append)
    }

    /// Stores copies for sessions that this node has taken over.
    pub(super) async fn store_taken_over(&self, mut writes: Vec<QueueWrite>) {
        if writes.is_empty() {
            return;
        }
        for write in &mut writes {
            write.handle = self.handle_of(&write.append.queue);
        }
        let returned = self.enqueue(writes).await;
        self.return_to_groups(&returned).await;
    }

    /// Returns copies to the backlogs of their shared groups, by appending them to the log.
    pub(super) async fn return_to_groups(&self, copies: &[AddressedAppend]) {
        if !copies.is_empty() {
            self.group_state.move_appends.append(&*self.log, copies).await;
        }
    }

    /// Stores copies in their queues, and offers them to connections. Returns the shared-group
    /// copies whose recipients' sessions have ended. In a cluster, this only sends the copies to
    /// the queue writer, which does the rest.
    async fn enqueue(&self, writes: Vec<QueueWrite>) -> Vec<AddressedAppend> {
        if self.cluster.is_some() {
            self.queue_writer.push(self, writes).await;
            return Vec::new();
        }
        let appended = self.append_with_retry(&writes).await;
        while let Err(error) = self.remove_moved(&writes).await {
            wait_for_retry(&error).await;
        }
        self.offer_stored(writes, appended).await
    }

    /// Repeats [`Self::append`] until it succeeds.
    async fn append_with_retry(&self, writes: &[QueueWrite]) -> Vec<Appended> {
        loop {
            match self.append(writes).await {
                Ok(appended) => return appended,
                Err(error) => wait_for_retry(&error).await,
            }
        }
    }

    /// Makes one attempt to store the writes in their queues. The results are in the same order.
    pub(super) async fn append(
        &self,
        writes: &[QueueWrite],
    ) -> Result<Vec<Appended>, StorageError> {
        let started = Instant::now();
        self.open_backlogs(writes).await?;
        let appends = writes.iter().map(|write| write.append.clone()).collect();
        fail_point::hit("queue.appending");
        let mut appended = self.queues.append(appends).await?;
        self.recreate_lost_queues(writes, &mut appended).await?;
        self.check_backlogs(writes, &appended)?;
        fail_point::hit("queue.appended");
        metrics::DEVICE_BATCH_TIME.observe(started.elapsed());
        Ok(appended)
    }

    /// Recreates the DEVICE queues that Redis has lost although their sessions still exist. Repeats
    /// the appends to these queues, and updates `results`.
    async fn recreate_lost_queues(
        &self,
        writes: &[QueueWrite],
        results: &mut [Appended],
    ) -> Result<(), StorageError> {
        if self.cluster.is_none() {
            return Ok(());
        }
        let session_exists = |append: &QueueAppend| {
            let session = self.handle_of(&append.queue).map(|handle| handle.snapshot());
            session.is_some_and(|session| {
                session.persistent && session.incarnation == append.incarnation
            })
        };
        let is_lost = |index: &usize| {
            let append = &writes[*index].append;
            results[*index] == Appended::NoQueue
                && !append.queue.is_application()
                && session_exists(append)
        };
        let lost: Vec<usize> = (0..writes.len()).filter(is_lost).collect();
        if lost.is_empty() {
            return Ok(());
        }
        if let Some(suppressed) = QUEUES_LOST.ready() {
            tracing::warn!(
                queues = lost.len(),
                suppressed,
                "Redis has lost queues; recreating them empty"
            );
        }
        // Send all requests before waiting for the first answer.
        let restore = |index: usize| {
            let QueueAppend { queue, incarnation, .. } = &writes[index].append;
            (index, self.queues.restore(queue, *incarnation))
        };
        let mut restored = Vec::new();
        let mut appends = Vec::new();
        for (index, restoring) in lost.into_iter().map(restore).collect::<Vec<_>>() {
            match restoring.await {
                Ok(()) => {
                    restored.push(index);
                    appends.push(writes[index].append.clone());
                }
                // This queue cannot be used; continue with the others.
                Err(StorageError::Damaged(_) | StorageError::Fenced) => {}
                Err(error) => return Err(error),
            }
        }
        let repeated = self.queues.append(appends).await?;
        for (index, result) in restored.into_iter().zip(repeated) {
            results[index] = result;
            let append = &writes[index].append;
            if !session_exists(append) {
                // The session has ended in the meantime, so delete the recreated queue.
                self.queues.remove(&append.queue, append.incarnation);
            }
        }
        Ok(())
    }

    /// Returns an error if Redis has lost the backlog of a group, so that the append is retried.
    /// Marks all lost backlogs as not open, so that a single retry recreates them.
    fn check_backlogs(
        &self,
        writes: &[QueueWrite],
        results: &[Appended],
    ) -> Result<(), StorageError> {
        let mut any_lost = false;
        for (QueueWrite { append, .. }, result) in writes.iter().zip(results) {
            if let Some(filter) = append.queue.group_filter()
                && *result == Appended::NoQueue
                && self.group_state.backlogs.is_open(filter, append.incarnation)
            {
                self.group_state.backlogs.set_open(filter, append.incarnation, false);
                any_lost = true;
            }
        }
        if any_lost {
            let reason = "the backlog of a shared group does not exist";
            return Err(StorageError::Unavailable(reason.into()));
        }
        Ok(())
    }

    /// Offers copies that were stored in their queues to the connections. Returns the shared-group
    /// copies whose recipients' sessions have ended.
    pub(super) async fn offer_stored(
        &self,
        writes: Vec<QueueWrite>,
        results: Vec<Appended>,
    ) -> Vec<AddressedAppend> {
        let copies = |write: &QueueWrite| write.append.entries.len();
        let in_parallel = parallel::is_large_fan_out(writes.len(), writes.iter().map(copies).sum())
            && has_distinct_sessions(&writes);
        let stored = writes.into_iter().zip(results).collect();
        if !in_parallel {
            return self.offer_stored_in_order(stored);
        }
        let job = |stored| {
            let dispatcher = self.clone();
            async move { dispatcher.offer_stored_in_order(stored) }
        };
        let lists = parallel::split_recipients(stored, |(write, _)| copies(write));
        let jobs = lists.into_iter().map(job).collect();
        parallel::run_all(jobs).await.into_iter().flatten().collect()
    }

    fn offer_stored_in_order(&self, stored: Vec<(QueueWrite, Appended)>) -> Vec<AddressedAppend> {
        let mut returned = Vec::new();
        for (write, result) in stored {
            let append = &write.append;
            let Appended::Added { first_seq, skipped } = result else {
                returned.extend(self.session_ended_before_append(append));
                continue;
            };
            let added = (append.entries.len() - skipped) as u64;
            tracing::trace!(step = 9, queue = %append.queue, first_seq, copies = added, "queued");
            if !append.queue.is_application() {
                metrics::DEVICE_TOTAL.add(added);
                metrics::DEVICE_SUCCESSFUL.add(added);
            }
            // Look up the outbox only after the append. A connection that is not attached yet will
            // then find these copies in the queue.
            if let Some(outbox) = write.handle.as_ref().and_then(|handle| handle.snapshot().outbox)
            {
                let new = &append.entries[skipped..];
                if new.is_empty() {
                    // The queue already contains all these copies, for example because another node
                    // has stored them.
                    outbox.queue_extended(append.incarnation, first_seq);
                    continue;
                }
                outbox.offer_queued(append.incarnation, first_seq, new, write.live);
            }
        }
        returned
    }

    /// Handles copies whose session ended before they could be stored. Returns the log records that
    /// send shared-group copies back to their groups; the caller must append them. All other copies
    /// are counted as dropped, unless they are replayed after a restart.
    fn session_ended_before_append(&self, append: &QueueAppend) -> Vec<AddressedAppend> {
        if !append.queue.is_application() {
            let failed = append.entries.len() as u64;
            metrics::DEVICE_TOTAL.add(failed);
            metrics::DEVICE_FAILED.add(failed);
        }
        let returns_group_copies = self.returns_group_copies(append);
        let dropped = append.entries.iter().filter(|entry| {
            let is_returned = returns_group_copies && entry.group.is_some();
            !is_returned && !self.is_replay(entry.source.position)
        });
        for entry in dropped {
            let reason = DropReason::SessionEnded;
            let topic = entry.message.view().topic;
            let client = append.queue.name();
            sluice_telemetry::record_dropped(reason, Direction::Outbound, client, topic, 1);
        }
        if !returns_group_copies {
            return Vec::new();
        }
        self.build_returns(&append.queue, append.incarnation, &append.entries, NOT_DELIVERED)
    }

    /// Whether the caller must return an ended session's shared subscription messages to their
    /// groups. In a cluster, the session itself or [`Self::addressed_copies`] does that.
    fn returns_group_copies(&self, append: &QueueAppend) -> bool {
        append.queue.client().is_some()
            && self.cluster.is_none()
            && !self.are_replayed(&append.entries)
    }

    fn queue_entries(&self, batch: &LogBatch, copies: &[MessageCopy]) -> Vec<QueueEntry> {
        let queued = copies.iter().filter(|copy| copy.is_queueable() && copy.group.is_none());
        let mut entries = Vec::with_capacity(copies.len());
        entries.extend(queued.map(|copy| {
            let (position, publishes) = source_of(batch, copy);
            let index = copy.index as usize;
            QueueEntry {
                source: SourceId { incarnation: batch.incarnation, position, index: copy.index },
                message: MessageRef::new(Arc::clone(publishes), index),
                delivery: copy.delivery,
                subscription_ids: copy.subscription_ids_arc(&self.no_subscription_ids),
                expires_at_ms: publishes.expires_at_ms(index),
                group: None,
            }
        }));
        entries
    }

    /// Creates the log records that add these messages to their groups' backlogs, one for each
    /// group and item of the batch.
    fn add_backlog_picks(
        &self,
        batch: &LogBatch,
        messages: &[BackloggedMessage],
        picks: &mut Picks,
    ) {
        let mut messages: Vec<&BackloggedMessage> = messages.iter().collect();
        messages.sort_by_key(|message| (message.group, message.item));
        for messages in messages.chunk_by(|a, b| (a.group, a.item) == (b.group, b.item)) {
            let (position, publishes) = publishes_at(batch, messages[0].item);
            let indices: Vec<usize> = messages.iter().map(|message| message.index).collect();
            let copies = messages.iter().map(|message| {
                let source = MessageRef::new(Arc::clone(publishes), message.index);
                let group = message.group;
                let index = message.index as u32;
                let decision = DecisionKey { position, index, group };
                self.backlog_copy(&source, CopyOrigin::Decided(decision))
            });
            let backlog = &messages[0].backlog;
            let to = Destination::backlog(backlog.clone());
            picks.appends.push(AddressedAppend::new(to, publishes, indices, copies.collect()));
            picks.backlogs.push(backlog.clone());
        }
    }

    /// Creates appends for the copies that this recipient gets as a member of shared groups. In a
    /// cluster, all QoS 1 and 2 copies go through the log, so that a node that takes over the group
    /// knows which member was picked. QoS 0 copies go through the log only if the member is on
    /// another node. On a single node, only copies for durable queues go through the log.
    fn member_appends(
        &self,
        batch: &LogBatch,
        handle: &SessionHandle,
        session: &SessionSnapshot,
        copies: &[MessageCopy],
    ) -> Vec<AddressedAppend> {
        if !session.persistent && self.cluster.is_none() {
            return Vec::new();
        }
        let is_remote = self.is_remote(handle);
        let needs_log = |copy: &&MessageCopy| is_remote || copy.is_queueable();
        let copies: Vec<&MessageCopy> =
            copies.iter().filter(|copy| copy.group.is_some()).filter(needs_log).collect();
        // A member of several groups gets a copy for each, so the copies can outgrow the original
        // log record. Split them like a publisher's batches, or Kafka may reject them as too large.
        let (mut bytes, mut count) = (0, 0);
        let by_record = copies.chunk_by(move |a, b| {
            bytes += source_of(batch, a).1.message_bytes(a.index as usize);
            count += 1;
            let fits = a.item == b.item && bytes < BATCH_BYTES && count < BATCH_MESSAGES;
            if !fits {
                (bytes, count) = (0, 0);
            }
            fits
        });
        by_record
            .map(|copies| {
                let (position, publishes) = source_of(batch, copies[0]);
                let indices: Vec<usize> = copies.iter().map(|copy| copy.index as usize).collect();
                let addressed = copies.iter().filter_map(|copy| {
                    let decision = DecisionKey { position, index: copy.index, group: copy.group? };
                    Some(AddressedCopy {
                        delivery: copy.delivery,
                        subscription_ids: copy.subscription_ids_arc(&self.no_subscription_ids),
                        origin: CopyOrigin::Decided(decision),
                    })
                });
                let to = Destination {
                    queue: queue_of(handle, session),
                    incarnation: session.incarnation,
                };
                AddressedAppend::new(to, publishes, indices, addressed.collect())
            })
            .collect()
    }
}

/// Whether each write is for a different session. Two writes for the same session must be offered
/// in order, so they cannot run in parallel.
fn has_distinct_sessions(writes: &[QueueWrite]) -> bool {
    let mut seen = ahash::AHashSet::with_capacity(writes.len());
    writes.iter().flat_map(|write| &write.handle).all(|handle| seen.insert(handle.id()))
}

/// Whether all these copies reach the client through its durable queue.
fn all_are_queued(session: &SessionSnapshot, copies: &[MessageCopy]) -> bool {
    session.persistent && copies.iter().all(MessageCopy::is_queueable)
}

fn queue_of(handle: &SessionHandle, session: &SessionSnapshot) -> QueueKey {
    QueueKey::of(handle.client_id(), session.application)
}

async fn wait_for_retry(error: &StorageError) {
    if let Some(suppressed) = QUEUES_UNAVAILABLE.ready() {
        tracing::warn!(%error, suppressed, "queues are unavailable; will retry");
    }
    tokio::time::sleep(RETRY_DELAY).await;
}
