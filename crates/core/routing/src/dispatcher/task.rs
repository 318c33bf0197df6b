//! The dispatcher: a task that reads the log, passes each batch to the matcher and its copies to
//! the output, and commits its position.
//!
//! A *copy* is one message for one recipient. The dispatcher reads the log in batches of
//! consecutive records ([`LogBatch`]). Each record is an *item*, and contains a [`Batch`] of
//! messages from one publisher. A *pick* assigns a message of a shared group to one of the
//! group's members or to its backlog.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::facts::Journal;
use sluice_storage::{
    Batch, DecisionKey, LocalLog, LogBatch, LogConsumer, LogItem, LogOffset, Position,
};
use sluice_telemetry::{fail_point, metrics, task};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::stored_state::DurableState;
use crate::addressed::decisions::Decisions;
use crate::matching::copies::MatchedCopies;
use crate::matching::group_picker::LatePick;
use crate::matching::matcher::Matcher;
use crate::matching::parallel::ParallelMatching;
use crate::output::local::Output;
use crate::output::picks::Picks;
use crate::subscriptions::table::Subscriptions;

/// Delay before a failed read of the log is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long the dispatcher waits for the next record if it has other work to do.
///
/// The committed state lists the messages that group members without a queue have not acknowledged
/// yet. While there are any, an idle dispatcher commits at this interval. A commit becomes durable
/// with the next checkpoint; after a crash, messages acknowledged since the last checkpoint are
/// redelivered to other members.
///
/// If the log is idle for this long, held messages (see `held_messages`) go to their backlogs.
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
/// How long the dispatcher may collect the [`Picks`] of several batches for one append to the log.
const PICK_COLLECTION_TIME: Duration = Duration::from_millis(5);

/// Routes all messages in log order. Its task owns it, and nothing else refers to it.
pub struct Dispatcher {
    matcher: Arc<Matcher>,
    output: Output,
    subscriptions: Arc<Subscriptions>,
    log: Arc<dyn LocalLog>,
    journal: Journal,
    state: DurableState,
    decisions: Decisions,
    matching: ParallelMatching,
    /// Other threads share this only while `deliver` runs, so `make_mut` never has to copy it.
    matches: Arc<MatchedCopies>,
    /// Picks that are not in the log yet.
    picks: Picks,
    /// The number of copies of each record that is not marked as routed yet.
    copies: Vec<(LogOffset, u64)>,
}

impl Dispatcher {
    pub(crate) fn new(
        matcher: Arc<Matcher>,
        output: Output,
        subscriptions: Arc<Subscriptions>,
        log: Arc<dyn LocalLog>,
        state: DurableState,
        decisions: Decisions,
    ) -> Self {
        Self {
            matcher,
            output,
            subscriptions,
            journal: log.journal(),
            log,
            state,
            decisions,
            matching: ParallelMatching::default(),
            matches: Arc::default(),
            picks: Picks::default(),
            copies: Vec::new(),
        }
    }

    /// Starts a task that routes the batches of `consumer` until it is aborted. It never waits for
    /// an outbox (INV-4).
    ///
    /// `decided` lists the decisions that an earlier run has stored in the log for messages that
    /// are about to be replayed, such as which member of a shared group gets a message.
    pub fn start(
        self,
        consumer: Box<dyn LogConsumer>,
        decided: Vec<(Position, DecisionKey)>,
    ) -> JoinHandle<()> {
        task::spawn_essential("dispatcher", self.run(consumer, decided))
    }

    async fn run(
        mut self,
        mut consumer: Box<dyn LogConsumer>,
        decided: Vec<(Position, DecisionKey)>,
    ) {
        self.decisions.recover(decided);
        // The end of the last batch that was routed.
        let mut end = Position::default();
        loop {
            let next = match self.has_work_while_idle(end) {
                true => timeout(IDLE_INTERVAL, consumer.next()).await.ok(),
                false => Some(consumer.next().await),
            };
            match next {
                Some(Ok(batch)) => end = self.route_batches(batch, &mut *consumer).await,
                Some(Err(error)) => {
                    tracing::error!(%error, "cannot read the publish log; will retry");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                None => self.abandon_hold().await,
            }
            self.decisions.routed_below(end);
            self.subscriptions.apply_changes_before(end.offset);
            self.output.mark_routed(end.offset, &self.copies);
            self.copies.clear();
            self.commit(&mut *consumer, end);
            self.state.moves.held.lock().begin_next_hold();
            if end < self.log.end(end.partition) {
                // Tokio runs the last task that this one has woken only on this thread.
                tokio::task::yield_now().await;
            }
        }
    }

    /// Whether the log ends at `routed_end`, and the dispatcher has work that must not wait for the
    /// next record.
    fn has_work_while_idle(&self, routed_end: Position) -> bool {
        routed_end != Position::default()
            && routed_end >= self.log.end(routed_end.partition)
            && (self.state.moves.unacknowledged_without_queue.needs_commit()
                || self.state.moves.held.lock().has_messages())
    }

    /// Routes a batch, and appends its picks to the log. Batches can be tiny, because a batch ends
    /// at a table row, and each retained message writes a row. So this function also routes further
    /// batches that are already in the log, and appends all their picks together. Returns the end
    /// of the last batch.
    async fn route_batches(
        &mut self,
        mut batch: LogBatch,
        consumer: &mut dyn LogConsumer,
    ) -> Position {
        let started = Instant::now();
        let deadline = started + PICK_COLLECTION_TIME;
        let end = loop {
            let end = batch.end;
            self.journal.begin_routing(end.offset);
            self.route_batch(&Arc::new(batch)).await;
            self.journal.end_routing(end.offset);
            consumer.skipped(&self.matcher.take_skipped());
            consumer.routed(end);
            let is_caught_up = || end >= self.log.end(end.partition);
            if self.picks.is_empty() || is_caught_up() || Instant::now() >= deadline {
                break end;
            }
            match timeout_at(deadline, consumer.next()).await {
                Ok(Ok(next)) => batch = next,
                // If the log cannot be read, the next call of `next` reports that again.
                Ok(Err(_)) | Err(_) => break end,
            }
        };
        self.output.append_picks(std::mem::take(&mut self.picks), &mut self.decisions).await;
        fail_point::hit("batch.dispatched");
        metrics::CONSUMED_BATCH_TIME.observe(started.elapsed());
        end
    }

    /// Matches the messages of a batch, and delivers their copies.
    async fn route_batch(&mut self, batch: &Arc<LogBatch>) {
        let (mut messages, first_item) = (0, self.copies.len());
        self.copies.extend(batch.items.iter().map(|(position, _)| (position.offset, 0)));
        for range in ranges_by_kind(batch) {
            let Self { matcher, matching, output, matches, decisions, picks, copies, .. } = self;
            let match_started = Instant::now();
            let found = Arc::make_mut(matches);
            messages += matching.match_batch(matcher, batch, range.clone(), found, decisions).await;
            metrics::SUBSCRIPTION_LOOKUP.observe(match_started.elapsed());
            matches.count_by_item(&mut copies[first_item..]);
            output.deliver(batch, range, matches, decisions, picks).await;
        }
        let released = self.matcher.release_held();
        self.route_late(released, LatePick::Released).await;
        metrics::CONSUMED_TOTAL.add(messages);
        metrics::CONSUMED_SUCCESSFUL.add(messages);
    }

    /// Sends all held messages to their backlogs, because the log is idle. They must not go to
    /// members now: `Progress` already reports the whole log as routed, so a member's session could
    /// end without waiting for these messages to reach its queue.
    async fn abandon_hold(&mut self) {
        let held = self.state.moves.held.lock().release(|_| false);
        self.route_late(held, LatePick::Abandoned).await;
        self.output.append_picks(std::mem::take(&mut self.picks), &mut self.decisions).await;
    }

    /// Picks recipients for group messages that were read from the log earlier.
    async fn route_late(&mut self, messages: Vec<(DecisionKey, Arc<Batch>)>, reason: LatePick) {
        if messages.is_empty() {
            return;
        }
        let Self { matcher, output, matches, decisions, picks, .. } = self;
        let picked = matcher.pick_late(messages, reason, Arc::make_mut(matches), decisions);
        let range = 0..picked.items.len();
        output.deliver(&Arc::new(picked), range, matches, decisions, picks).await;
    }

    /// Commits as much as is safe, given that everything below `end` is routed.
    fn commit(&mut self, consumer: &mut dyn LogConsumer, end: Position) {
        // After a crash, only a replay of the log can bring back held messages.
        let is_holding = self.state.moves.held.lock().has_messages();
        if !is_holding && !self.decisions.expects_duplicate() {
            consumer.commit(end, &mut || self.state.encode(&self.decisions));
        }
    }
}

/// Splits a batch into ranges that contain either published messages or addressed copies. The
/// ranges are delivered one after another, so that each queue gets its entries in log order. An
/// entry that came out of order would be ignored as a duplicate.
pub(crate) fn ranges_by_kind(batch: &LogBatch) -> impl Iterator<Item = Range<usize>> {
    let is_addressed = |item: &(Position, LogItem)| matches!(item.1, LogItem::Addressed(_));
    let mut start = 0;
    batch.items.chunk_by(move |a, b| is_addressed(a) == is_addressed(b)).map(move |items| {
        start += items.len();
        start - items.len()..start
    })
}
