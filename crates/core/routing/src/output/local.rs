//! The output of a single node. It serves every session, and has stored all copies of a batch
//! before the dispatcher continues.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::SessionHandles;
use sluice_limits::quota::TokenReservation;
use sluice_storage::{Appended, LogBatch, LogItem, LogOffset, QueueAppend, StorageError};
use sluice_telemetry::{DropReason, Throttle, metrics};
use tokio::time::Instant;

use super::addressed::{AcceptedCopies, AddressedWork, Unqueued};
use super::direct::{ParallelRecipient, split_into_jobs};
use super::drops::{count_dropped, count_unstored, count_without_recipient};
use super::picks::Picks;
use super::queue_write::{QueueWrite, all_are_queued, queue_append};
use super::stages::Stages;
use super::store::{QueueStore, offer_stored, offer_stored_in_order};
use crate::addressed::append::AddressedAppend;
use crate::addressed::decisions::Decisions;
use crate::matching::copies::{MatchedCopies, MessageCopy};
use crate::moves::state::MoveState;
use crate::parallel;
use crate::progress::Progress;
use crate::replay::Replay;

/// Delay before a failed change of the queues is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

static QUEUES_UNAVAILABLE: Throttle = Throttle::per_minute();

pub(crate) struct Output {
    stages: Stages,
    session_handles: Arc<SessionHandles>,
    moves: Arc<MoveState>,
    progress: Arc<Progress>,
    replay: Replay,
}

impl Output {
    pub(crate) fn new(
        stages: Stages,
        session_handles: Arc<SessionHandles>,
        moves: Arc<MoveState>,
        progress: Arc<Progress>,
        replay: Replay,
    ) -> Self {
        Self { stages, session_handles, moves, progress, replay }
    }

    /// Delivers a range of the batch: the copies for matching subscriptions, and the addressed
    /// copies, whose log records already name their queues. The caller must pass `picks` to
    /// [`Self::append_picks`] before it calls [`Self::mark_routed`] or commits.
    ///
    /// Copies for a durable queue go through `enqueue`, and all others through `offer_unqueued`.
    /// For a large fan-out, `deliver_in_parallel` does both. Shared-group copies go through the log
    /// only if they are for a durable queue.
    pub(crate) async fn deliver(
        &self,
        batch: &Arc<LogBatch>,
        range: Range<usize>,
        matches: &Arc<MatchedCopies>,
        decisions: &mut Decisions,
        picks: &mut Picks,
    ) {
        let started = Instant::now();
        let mut admission = self.stages.limits.admit_to_queues(batch, &range, matches).await;
        let mut tokens = self.stages.limits.reserve_tokens(matches).await;
        let AddressedWork { mut writes, mut returned } =
            self.addressed_copies(batch, range, decisions);
        picks.add_backlogged(batch, &matches.backlogged);
        let Stages { limits, sender, store, pick_log, .. } = &self.stages;
        // Shared-group copies that their recipient cannot take. They go to the backlogs.
        let mut undelivered = Vec::new();
        let in_parallel = limits.allows_parallel(matches);
        // If a rate limit may refuse copies, the refusals must reach the log first.
        let jobs_may_store = admission.admits_all(decisions);
        let mut job_recipients = Vec::new();
        for (index, recipient) in matches.iter().enumerate() {
            let copies = recipient.copies.as_slice();
            let Some(handle) = self.session_handles.by_id(recipient.handle_id) else {
                undelivered.extend(self.session_ended_after_matching(batch, copies));
                continue;
            };
            let session = handle.snapshot_as_of(matches.last_session_number);
            if store.try_append_pointers(batch, &handle, &session, copies) {
                continue;
            }
            let goes_to_job = in_parallel && !recipient.has_group_copies;
            if goes_to_job && jobs_may_store {
                job_recipients.push(ParallelRecipient { index, handle, session });
                continue;
            }
            if session.persistent {
                let admitted =
                    admission.filter(batch, &handle, &session, copies, decisions, |copy| {
                        metrics::LIMITED_DEVICE.inc();
                        count_dropped(DropReason::RateLimits, &handle, batch, copy);
                    });
                let queueable = admitted.iter().filter(|copy| copy.is_queueable());
                picks.add_member(batch, &handle, &session, queueable);
                let append = queue_append(batch, &handle, &session, &admitted);
                writes.extend(append.map(|append| QueueWrite::matched(append, &handle)));
            } else if recipient.has_group_copies
                && let Some(outbox) = &session.outbox
            {
                self.moves.unacknowledged_without_queue.add_member(session.incarnation, outbox);
            }
            if all_are_queued(&session, copies) {
                continue;
            }
            if goes_to_job && session.outbox.is_some() {
                job_recipients.push(ParallelRecipient { index, handle, session });
                continue;
            }
            let copies = copies.iter();
            undelivered.extend(sender.offer_unqueued(batch, &handle, session, copies, &mut tokens));
        }
        limits.release_tokens(tokens);
        match jobs_may_store {
            true => self.deliver_in_parallel(batch, matches, job_recipients).await,
            false => sender.offer_in_parallel(batch, matches, job_recipients).await,
        }
        limits.append_refusals(&admission, batch, decisions).await;
        metrics::BATCH_DELIVERY_TIME.observe(started.elapsed());
        if !writes.is_empty() {
            returned.extend(self.enqueue(writes).await);
        }
        picks.add_returned(returned);
        picks.add_backlogged(batch, &pick_log.to_backlogs(batch, undelivered));
    }

    pub(crate) async fn append_picks(&self, picks: Picks, decisions: &mut Decisions) {
        self.stages.pick_log.append(picks, decisions).await;
    }

    /// `copies` has the number for each record since the last call.
    pub(crate) fn mark_routed(&self, offset: LogOffset, copies: &[(LogOffset, u64)]) {
        self.progress.report(copies, offset);
        self.progress.set_routed(offset);
        self.progress.set_stored(offset);
    }

    /// Processes the addressed records in a range of the batch.
    fn addressed_copies(
        &self,
        batch: &LogBatch,
        range: Range<usize>,
        decisions: &mut Decisions,
    ) -> AddressedWork {
        let mut work = AddressedWork::default();
        for (position, item) in &batch.items[range] {
            let LogItem::Addressed(record) = item else { continue };
            let (reader, returned) = (&self.stages.addressed, &mut work.returned);
            if let Some(copies) = reader.read(batch, *position, record, decisions, returned) {
                self.deliver_addressed(copies, &mut work);
            }
        }
        work
    }

    /// Delivers the copies of one record. A QoS 1 or 2 copy for a shared group goes back to the
    /// group if the member has no durable queue and cannot take it now.
    fn deliver_addressed(&self, copies: AcceptedCopies, work: &mut AddressedWork) {
        let Stages { addressed, sender, returns, .. } = &self.stages;
        let AcceptedCopies { mut write, session } = copies;
        let Some(handle) = write.handle.as_ref().filter(|_| write.live) else {
            return work.writes.push(write);
        };
        let append = &mut write.append;
        match addressed.take_unqueued(append, session, &mut work.returned) {
            Unqueued::Connected(outbox, entries) => {
                self.moves.unacknowledged_without_queue.add_member(append.incarnation, &outbox);
                let from_backlog = !write.removals.is_empty();
                let refused = sender.offer_addressed(handle, &outbox, &entries, from_backlog);
                work.returned.extend(returns.undelivered(append, &refused));
            }
            Unqueued::Disconnected(entries) if !self.replay.contains_entries(&entries) => {
                work.returned.extend(returns.undelivered(append, &entries));
            }
            Unqueued::Disconnected(_) | Unqueued::None => {}
        }
        if !write.is_empty() {
            work.writes.push(write);
        }
    }

    /// Delivers the copies of many recipients, on all free worker threads. None of the copies
    /// belongs to a shared group, so none has to be returned, or removed from another queue.
    async fn deliver_in_parallel(
        &self,
        batch: &Arc<LogBatch>,
        matches: &Arc<MatchedCopies>,
        recipients: Vec<ParallelRecipient>,
    ) {
        if recipients.is_empty() {
            return;
        }
        let job = |recipients: Vec<ParallelRecipient>| {
            let sender = Arc::clone(&self.stages.sender);
            let store = Arc::clone(&self.stages.store);
            let replay = self.replay;
            let batch = Arc::clone(batch);
            let matches = Arc::clone(matches);
            async move {
                let mut tokens = TokenReservation::UNLIMITED;
                let mut writes = Vec::new();
                for ParallelRecipient { index, handle, session } in recipients {
                    let copies = &matches.recipient(index).copies;
                    let append = queue_append(&batch, &handle, &session, copies);
                    writes.extend(append.map(|append| QueueWrite::matched(append, &handle)));
                    if !all_are_queued(&session, copies) {
                        sender.offer_unqueued(&batch, &handle, session, copies.iter(), &mut tokens);
                    }
                }
                if !writes.is_empty() {
                    let appended = append_with_retry(&store, &writes).await;
                    let stored = writes.into_iter().zip(appended).collect();
                    for append in offer_stored_in_order(stored) {
                        count_unstored(replay, &append.queue, &append.entries);
                    }
                }
            }
        };
        let jobs = split_into_jobs(matches, recipients).into_iter().map(job).collect();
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
        dropped.into_iter().for_each(|copy| count_without_recipient(self.replay, batch, copy));
        undelivered
    }

    /// Stores copies in their queues, and offers them to connections. Returns the shared-group
    /// copies whose recipients' sessions have ended.
    async fn enqueue(&self, writes: Vec<QueueWrite>) -> Vec<AddressedAppend> {
        let store = &self.stages.store;
        let appended = append_with_retry(store, &writes).await;
        while let Err(error) = store.remove_moved(&writes).await {
            wait_for_retry(&error).await;
        }
        let unstored = offer_stored(writes, appended).await;
        unstored.iter().flat_map(|append| self.session_ended_before_append(append)).collect()
    }

    /// Handles copies whose session ended before they could be stored. Returns the log records that
    /// send shared-group copies back to their groups; the caller must append them. All other copies
    /// are counted as dropped, unless they are replayed after a restart.
    fn session_ended_before_append(&self, append: &QueueAppend) -> Vec<AddressedAppend> {
        let QueueAppend { queue, entries, .. } = append;
        if queue.client().is_none() || self.replay.contains_entries(entries) {
            count_unstored(self.replay, queue, entries);
            return Vec::new();
        }
        count_unstored(self.replay, queue, entries.iter().filter(|entry| entry.group.is_none()));
        self.stages.returns.undelivered(append, entries)
    }
}

/// Repeats [`QueueStore::append`] until it succeeds.
async fn append_with_retry(store: &QueueStore, writes: &[QueueWrite]) -> Vec<Appended> {
    loop {
        match store.append(writes).await {
            Ok(appended) => return appended,
            Err(error) => wait_for_retry(&error).await,
        }
    }
}

async fn wait_for_retry(error: &StorageError) {
    if let Some(suppressed) = QUEUES_UNAVAILABLE.ready() {
        tracing::warn!(%error, suppressed, "queues are unavailable; will retry");
    }
    tokio::time::sleep(RETRY_DELAY).await;
}
