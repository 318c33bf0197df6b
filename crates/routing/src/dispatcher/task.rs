//! The dispatcher: a task that reads the log, matches each message against the subscriptions,
//! delivers the copies, and commits its position.
//!
//! A *copy* is one message for one recipient. The dispatcher reads the log in batches of
//! consecutive records ([`LogBatch`]). Each record is an *item*, and contains a [`Batch`] of
//! messages from one publisher. A *pick* assigns a message of a shared group to one of the
//! group's members or to its backlog.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::{GroupCopy, Outgoing, SessionHandle, SessionHandles};
use sluice_mqtt::QoS;
use sluice_storage::{
    Batch, DecisionKey, DurableQueues, LogBatch, LogConsumer, LogItem, MessageKind, Position,
    PublishLog, Publisher,
};
use sluice_telemetry::{Direction, DropReason, fail_point, metrics, task};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use super::Eligible;
use super::cluster::ClusterRouting;
use super::commits::PendingCommits;
use super::decisions::Decisions;
use super::dedup::Deduplicator;
use super::deliver::Picks;
use super::group_state::GroupState;
use super::live_messages::LiveMessages;
use super::matched_copies::{MatchedCopies, MessageCopy};
use super::matching::LatePick;
use super::parallel_matching::MatchingState;
use super::progress::Progress;
use super::queue_writer::QueueWriter;
use super::rate_limits::RateLimits;
use super::retained_table::RetainedTable;
use super::stored_state::encode_dispatcher_state;
use super::subscriptions::Subscriptions;

/// Delay before a failed operation is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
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

/// What the dispatcher's task carries from one batch to the next.
#[derive(Default)]
struct RoutingState {
    /// Other threads share this only while `deliver` runs, so `make_mut` never has to copy it.
    matches: Arc<MatchedCopies>,
    matching: MatchingState,
    decisions: Decisions,
    /// Picks that are not in the log yet.
    picks: Picks,
}

/// The components that routing uses. Clones share the same state.
#[derive(Clone)]
pub struct Dispatcher {
    pub session_handles: Arc<SessionHandles>,
    pub subscriptions: Arc<Subscriptions>,
    pub retained: Arc<RetainedTable>,
    pub dedup: Arc<Deduplicator>,
    pub log: Arc<dyn PublishLog>,
    pub queues: Arc<dyn DurableQueues>,
    pub progress: Arc<Progress>,
    /// In a cluster, stores the copies in their queues.
    pub queue_writer: Arc<QueueWriter>,
    pub group_state: Arc<GroupState>,
    pub limits: Arc<RateLimits>,
    /// Lets administrators watch messages as they are routed.
    pub live_messages: Arc<LiveMessages>,
    /// `None` if this is the only node.
    pub cluster: Option<Arc<ClusterRouting>>,
    /// Which group members can be picked, as set by `mqtt.shared-subscriptions.skip-non-writable`.
    pub eligible: Eligible,
    /// A member gets messages from the backlogs of its groups while its queue has fewer messages
    /// than this.
    pub refill_limit: u64,
    /// The end of the log when this process started. Messages below it may have been delivered
    /// before.
    pub replay_end: u64,
    /// Shared by all copies without a Subscription Identifier.
    pub no_subscription_ids: Arc<[u32]>,
}

impl Dispatcher {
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

    async fn run(self, mut consumer: Box<dyn LogConsumer>, decided: Vec<(Position, DecisionKey)>) {
        let mut decisions = Decisions::recovered(decided, self.cluster.is_some());
        decisions.restore(std::mem::take(&mut *self.group_state.stored_decisions.lock()));
        let mut state = RoutingState { decisions, ..RoutingState::default() };
        let mut commits = self.cluster.as_ref().map(|_| PendingCommits::default());
        // The end of the last batch that was routed.
        let mut end = Position::default();
        loop {
            let next = match self.has_work_while_idle(end) {
                true => timeout(IDLE_INTERVAL, consumer.next()).await.ok(),
                false => Some(consumer.next().await),
            };
            match next {
                Some(Ok(batch)) => {
                    end = self.route_batches(batch, &mut *consumer, &mut state).await
                }
                Some(Err(error)) => {
                    tracing::error!(%error, "cannot read the publish log; will retry");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                None => self.abandon_hold(&mut state).await,
            }
            state.decisions.routed_below(end);
            self.subscriptions.apply_changes_before(end.offset);
            self.queue_writer.mark_routed(&self.progress, end.offset);
            if let Some(cluster) = &self.cluster {
                self.progress.set_pending_pick_bytes(cluster.pending_pick_bytes());
            }
            self.commit(&mut *consumer, end, &state.decisions, commits.as_mut());
            self.group_state.held.lock().begin_next_hold();
        }
    }

    /// Whether the log ends at `routed_end`, and the dispatcher has work that must not wait for the
    /// next record.
    fn has_work_while_idle(&self, routed_end: Position) -> bool {
        routed_end != Position::default()
            && routed_end >= self.log.end(routed_end.partition)
            && (self.group_state.unacknowledged_without_queue.needs_commit()
                || self.group_state.held.lock().has_messages())
    }

    /// Routes a batch, and appends its picks to the log. Batches can be tiny, because a batch ends
    /// at a table row, and each retained message writes a row. So this function also routes further
    /// batches that are already in the log, and appends all their picks together. Returns the end
    /// of the last batch.
    async fn route_batches(
        &self,
        mut batch: LogBatch,
        consumer: &mut dyn LogConsumer,
        state: &mut RoutingState,
    ) -> Position {
        let started = Instant::now();
        let deadline = started + PICK_COLLECTION_TIME;
        let end = loop {
            let end = batch.end;
            self.route_batch(&Arc::new(batch), state).await;
            consumer.routed(end);
            let is_caught_up = || end >= self.log.end(end.partition);
            if state.picks.is_empty() || is_caught_up() || Instant::now() >= deadline {
                break end;
            }
            match timeout_at(deadline, consumer.next()).await {
                Ok(Ok(next)) => batch = next,
                // If the log cannot be read, the next call of `next` reports that again.
                Ok(Err(_)) | Err(_) => break end,
            }
        };
        self.append_picks(std::mem::take(&mut state.picks), &mut state.decisions).await;
        fail_point::hit("batch.dispatched");
        metrics::CONSUMED_BATCH_TIME.observe(started.elapsed());
        end
    }

    /// Matches the messages of a batch, and delivers their copies.
    async fn route_batch(&self, batch: &Arc<LogBatch>, state: &mut RoutingState) {
        // In a cluster, this node may have taken over sessions from other nodes, or messages for
        // which a shared group member has yet to be picked.
        if let Some(cluster) = &self.cluster {
            let taken_over = cluster.apply_changes(batch, &self.session_handles, &state.decisions);
            state.decisions.prune_seen_below(taken_over.decided_below);
            self.store_taken_over(taken_over.writes).await;
            self.route_late(taken_over.picks, LatePick::TakenOver, state).await;
        }
        let mut messages = 0;
        for range in ranges_by_kind(batch) {
            let RoutingState { matches, matching, decisions, picks } = state;
            let match_started = Instant::now();
            let found = Arc::make_mut(matches);
            messages += self.match_batch(batch, range.clone(), found, decisions, matching).await;
            metrics::SUBSCRIPTION_LOOKUP.observe(match_started.elapsed());
            self.deliver(batch, range, matches, decisions, picks).await;
        }
        // A group's held messages (see `held_messages`) wait until its backlog is empty. Only the
        // group's coordinator (see `cluster`) finds out when that happens, so the other nodes must
        // not wait.
        let must_wait = |filter: &str| {
            self.group_state.backlogs.may_have_messages(filter) && self.coordinates(filter)
        };
        let released = self.group_state.held.lock().release(must_wait);
        self.route_late(released, LatePick::Released, state).await;
        metrics::CONSUMED_TOTAL.add(messages);
        metrics::CONSUMED_SUCCESSFUL.add(messages);
    }

    /// Sends all held messages to their backlogs, because the log is idle. They must not go to
    /// members now: `Progress` already reports the whole log as routed, so a member's session could
    /// end without waiting for these messages to reach its queue.
    async fn abandon_hold(&self, state: &mut RoutingState) {
        let held = self.group_state.held.lock().release(|_| false);
        self.route_late(held, LatePick::Abandoned, state).await;
        self.append_picks(std::mem::take(&mut state.picks), &mut state.decisions).await;
    }

    /// Picks recipients for group messages that were read from the log earlier.
    async fn route_late(
        &self,
        messages: Vec<(DecisionKey, Arc<Batch>)>,
        reason: LatePick,
        RoutingState { matches, decisions, picks, .. }: &mut RoutingState,
    ) {
        if messages.is_empty() {
            return;
        }
        let picked = self.pick_late(messages, reason, Arc::make_mut(matches), decisions);
        let range = 0..picked.items.len();
        self.deliver(&Arc::new(picked), range, matches, decisions, picks).await;
    }

    /// Commits as much as is safe, given that everything below `end` is routed. `pending` is `None`
    /// on a single node.
    fn commit(
        &self,
        consumer: &mut dyn LogConsumer,
        end: Position,
        decisions: &Decisions,
        pending: Option<&mut PendingCommits>,
    ) {
        let mut encode_state =
            || encode_dispatcher_state(&self.dedup, &self.group_state, decisions);
        // After a crash, only a replay of the log can bring back held messages.
        let is_holding = self.group_state.held.lock().has_messages();
        // A commit says that this node has picked members for all groups that it coordinates. Until
        // it has joined the cluster, it only collects their messages.
        let has_joined = self.cluster.as_ref().is_none_or(|cluster| cluster.has_joined());
        let may_commit_end = has_joined && !is_holding && !decisions.expects_duplicate();
        let Some(pending) = pending else {
            if may_commit_end {
                consumer.commit(end, &mut encode_state);
            }
            return;
        };
        if may_commit_end {
            pending.routed(end, encode_state);
        }
        let durable_before = self.queues.durable_before();
        if let Some((position, state)) =
            pending.take_safe(self.progress.stored_offset(), durable_before)
        {
            consumer.commit(position, &mut || state.clone());
        }
    }

    /// Finds the recipients of all messages in a range of the batch. Returns the number of
    /// messages, not counting PUBRELs.
    pub(super) fn match_messages(
        &self,
        batch: &LogBatch,
        range: Range<usize>,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
    ) -> u64 {
        matches.clear(self.session_handles.id_upper_bound());
        self.add_matches(batch, range, matches, decisions)
    }

    /// Like [`Self::match_messages`], but keeps the copies of earlier messages.
    pub(super) fn add_matches(
        &self,
        batch: &LogBatch,
        range: Range<usize>,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
    ) -> u64 {
        let mut messages = 0;
        let observers = self.live_messages.observers();
        let mut subscriptions = self.subscriptions.read();
        for item in range {
            let (position, log_item) = &batch.items[item];
            let LogItem::Publishes(publishes) = log_item else { continue };
            if subscriptions.is_behind(position.offset) {
                drop(subscriptions);
                self.subscriptions.apply_changes_before(position.offset);
                subscriptions = self.subscriptions.read();
            }
            for index in 0..publishes.len() {
                messages += u64::from(publishes.kind(index) != MessageKind::Release);
                if self.is_new_message(publishes, index) {
                    for observer in observers.iter().flat_map(|observers| observers.iter()) {
                        observer.offer(publishes, index);
                    }
                    let message_index = (item, index);
                    self.route(
                        &subscriptions,
                        matches,
                        publishes,
                        *position,
                        message_index,
                        decisions,
                    );
                }
            }
        }
        messages
    }

    /// Whether `batch.view(index)` is a message to deliver: neither a PUBREL nor a duplicate. This
    /// also updates the deduplicator, so call it at most once per batch and index, in log order.
    pub(super) fn is_new_message(&self, batch: &Batch, index: usize) -> bool {
        let view = batch.view(index);
        let publisher = batch.publisher();
        match (view.kind, view.packet_id) {
            (MessageKind::Publish, Some(id)) if view.qos == QoS::ExactlyOnce => {
                // Ignore a PUBLISH from a superseded connection: a later connection may already
                // have repeated and finished this exchange. If it has not, nothing is lost: the
                // client never got a PUBREC, so it will repeat the PUBLISH.
                !self.is_superseded(publisher) && self.dedup.admit_publish(publisher, id)
            }
            (MessageKind::Publish, _) => true,
            (MessageKind::Will, _) => self.dedup.admit_will(publisher),
            (MessageKind::Release, id) => {
                if let Some(id) = id {
                    self.dedup.release(publisher, id);
                }
                self.supersede_earlier_connections(publisher);
                false
            }
        }
    }

    /// Whether a later connection of this client has already finished a QoS 2 exchange. Only in a
    /// cluster can a record from an earlier connection follow those from a later one.
    fn is_superseded(&self, publisher: &Publisher) -> bool {
        if self.cluster.is_none() {
            return false;
        }
        let handle = self.session_handles.by_client(publisher.client_id.as_str());
        // The handle covers exchanges that finished after this node started. The deduplicator also
        // covers those from before a restart.
        handle.is_some_and(|handle| handle.finished_epoch() > publisher.epoch)
            || self.dedup.has_later_connection(publisher)
    }

    /// Records that this connection has finished a QoS 2 exchange. See [`Self::is_superseded`].
    fn supersede_earlier_connections(&self, publisher: &Publisher) {
        if self.cluster.is_none() {
            return;
        }
        if let Some(handle) = self.session_handles.by_client(publisher.client_id.as_str()) {
            handle.set_finished_epoch(publisher.epoch);
        }
        self.dedup.record_finished_exchange(publisher);
    }

    /// Whether another node delivers messages to this session.
    pub(super) fn is_remote(&self, handle: &SessionHandle) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.is_remote(handle))
    }

    /// Whether the record was in the log when this process started. Such a message may have been
    /// delivered before the restart, so it is not counted as dropped if it has no recipient now.
    pub(super) fn is_replay(&self, position: Position) -> bool {
        position.offset < self.replay_end
    }
}

/// Splits a batch into ranges that contain either published messages or addressed copies. The
/// ranges are delivered one after another, so that each queue gets its entries in log order. An
/// entry that came out of order would be ignored as a duplicate.
pub(super) fn ranges_by_kind(batch: &LogBatch) -> impl Iterator<Item = Range<usize>> {
    let is_addressed = |item: &(Position, LogItem)| matches!(item.1, LogItem::Addressed { .. });
    let mut start = 0;
    batch.items.chunk_by(move |a, b| is_addressed(a) == is_addressed(b)).map(move |items| {
        start += items.len();
        start - items.len()..start
    })
}

/// The log position and the batch of publishes that a copy belongs to.
pub(super) fn source_of<'a>(batch: &'a LogBatch, copy: &MessageCopy) -> (Position, &'a Arc<Batch>) {
    publishes_at(batch, copy.item as usize)
}

pub(super) fn publishes_at(batch: &LogBatch, item: usize) -> (Position, &Arc<Batch>) {
    let (position, item) = &batch.items[item];
    match item {
        LogItem::Publishes(publishes) | LogItem::Addressed { batch: publishes, .. } => {
            (*position, publishes)
        }
    }
}

pub(super) fn count_dropped(
    reason: DropReason,
    handle: &SessionHandle,
    batch: &LogBatch,
    copy: &MessageCopy,
) {
    let (_, publishes) = source_of(batch, copy);
    let topic = publishes.view(copy.index as usize).topic;
    sluice_telemetry::record_dropped(
        reason,
        Direction::Outbound,
        handle.client_id().as_str(),
        topic,
        1,
    );
}

pub(super) fn outgoing<'a>(batch: &'a LogBatch, copy: &'a MessageCopy) -> Outgoing<'a> {
    let (position, publishes) = source_of(batch, copy);
    let source = |group| DecisionKey { position, index: copy.index, group };
    Outgoing {
        batch: publishes,
        index: copy.index as usize,
        delivery: copy.delivery,
        subscription_ids: copy.subscription_ids(),
        // A copy for a shared group was already charged to the throughput quota when the message
        // was published (see `fan_out`).
        quota_charged: copy.group.is_some(),
        group: copy.group.map(|group| GroupCopy { source: source(group), from_backlog: false }),
    }
}

#[cfg(any(test, feature = "test-util"))]
impl Dispatcher {
    /// A dispatcher without sessions and subscriptions.
    pub fn for_test(stores: &sluice_storage::Stores) -> Self {
        let session_handles = Arc::new(SessionHandles::default());
        Self {
            subscriptions: Arc::new(Subscriptions::new(Arc::clone(&session_handles))),
            session_handles,
            retained: Arc::new(RetainedTable::new(None, None)),
            dedup: Arc::default(),
            log: Arc::clone(&stores.log),
            queues: Arc::clone(&stores.queues),
            progress: Arc::default(),
            queue_writer: Arc::default(),
            group_state: Arc::default(),
            limits: Arc::default(),
            live_messages: Arc::default(),
            cluster: None,
            eligible: Eligible::Connected,
            refill_limit: 100,
            replay_end: 0,
            no_subscription_ids: Arc::from([]),
        }
    }
}
