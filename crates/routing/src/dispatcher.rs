//! The dispatcher: a task that reads the log, matches each message against the subscriptions,
//! delivers the copies, and commits its position.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::{GroupCopy, Outgoing, SessionHandle, SessionHandles};
use sluice_mqtt::QoS;
use sluice_storage::{
    Batch, DurableQueues, GroupDecision, Kind, LogBatch, LogConsumer, LogItem, Position, PublishLog,
};
use sluice_telemetry::{Direction, DropReason, fail_point, metrics, task};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::Eligible;
use super::cluster::ClusterRouting;
use super::commits::PendingCommits;
use super::decisions::Decisions;
use super::dedup::Deduplicator;
use super::deliver::Picks;
use super::group_backlogs::GroupBacklogs;
use super::live_messages::LiveMessages;
use super::matched_copies::{MatchedCopies, MessageCopy};
use super::parallel_matching::MatchingState;
use super::progress::Progress;
use super::queue_writer::QueueWriter;
use super::rate_limits::RateLimits;
use super::retained_table::RetainedTable;
use super::subscriptions::Subscriptions;

/// Delay before a failed operation is retried.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// An idle dispatcher commits at this interval while shared group members without a queue have
/// unacknowledged messages, because these messages are part of the committed state. A commit
/// becomes durable with the next checkpoint; after a crash, messages acknowledged since the last
/// checkpoint are redelivered to other members.
const IDLE_COMMIT_INTERVAL: Duration = Duration::from_millis(100);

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
    pub backlogs: Arc<GroupBacklogs>,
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
        decided: Vec<(Position, GroupDecision)>,
    ) -> JoinHandle<()> {
        task::spawn_essential("dispatcher", self.run(consumer, decided))
    }

    async fn run(
        self,
        mut consumer: Box<dyn LogConsumer>,
        decided: Vec<(Position, GroupDecision)>,
    ) {
        // Other threads share this only while `deliver` runs, so `make_mut` never has to copy it.
        let mut matches = Arc::new(MatchedCopies::default());
        let mut matching = MatchingState::default();
        let mut decisions = Decisions::recovered(decided, self.cluster.is_some());
        decisions.restore(std::mem::take(&mut *self.backlogs.stored_decisions.lock()));
        let mut commits = self.cluster.as_ref().map(|_| PendingCommits::default());
        // The end of the last batch that was routed.
        let mut routed_end = None;
        loop {
            let next = consumer.next();
            let is_idle =
                routed_end.is_some_and(|end: Position| end >= self.log.end(end.partition));
            let needs_commit = is_idle && self.backlogs.unacknowledged_without_queue.needs_commit();
            let next = match routed_end.filter(|_| needs_commit) {
                None => next.await,
                Some(end) => match timeout(IDLE_COMMIT_INTERVAL, next).await {
                    Ok(next) => next,
                    Err(_) => {
                        consumer.commit(end, &mut || self.backlogs.encode(&self.dedup, &decisions));
                        continue;
                    }
                },
            };
            let batch = match next {
                Ok(batch) => Arc::new(batch),
                Err(error) => {
                    tracing::error!(%error, "cannot read the publish log; will retry");
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            let started = Instant::now();
            let mut messages = 0;
            let mut picks = Picks::default();
            // In a cluster, this node may have taken over sessions from other nodes, or messages
            // for which a shared group member has yet to be picked.
            if let Some(cluster) = &self.cluster {
                let taken_over = cluster.apply_changes(&batch, &self.session_handles, &decisions);
                decisions.prune_seen_below(taken_over.decided_below);
                self.store_taken_over(taken_over.writes).await;
                if !taken_over.picks.is_empty() {
                    let incarnation = batch.incarnation;
                    let found = Arc::make_mut(&mut matches);
                    let picked =
                        self.take_over_picks(taken_over.picks, incarnation, found, &decisions);
                    let all = 0..picked.items.len();
                    self.deliver(&Arc::new(picked), all, &matches, &mut decisions, &mut picks)
                        .await;
                }
            }
            for range in ranges_by_kind(&batch) {
                let match_started = Instant::now();
                let items = range.clone();
                let found = Arc::make_mut(&mut matches);
                messages += self.match_batch(&batch, items, found, &decisions, &mut matching).await;
                metrics::SUBSCRIPTION_LOOKUP.observe(match_started.elapsed());
                self.deliver(&batch, range, &matches, &mut decisions, &mut picks).await;
            }
            self.append_picks(picks, &mut decisions).await;
            fail_point::hit("batch.dispatched");
            routed_end = Some(batch.end);
            consumer.routed(batch.end);
            decisions.routed_below(batch.end);
            self.subscriptions.advance(batch.end.offset);
            self.queue_writer.mark_routed(&self.progress, batch.end.offset);
            if let Some(cluster) = &self.cluster {
                self.progress.set_pending_pick_bytes(cluster.pending_pick_bytes());
            }
            let mut encode_state = || self.backlogs.encode(&self.dedup, &decisions);
            if let Some(commits) = &mut commits {
                commits.routed(batch.end, encode_state);
                let durable_before = self.queues.durable_before();
                if let Some((position, state)) =
                    commits.take_safe(self.progress.stored_offset(), durable_before)
                {
                    consumer.commit(position, &mut || state.clone());
                }
            } else if !decisions.expects_duplicate() {
                consumer.commit(batch.end, &mut encode_state);
            }
            metrics::CONSUMED_TOTAL.add(messages);
            metrics::CONSUMED_SUCCESSFUL.add(messages);
            metrics::CONSUMED_BATCH_TIME.observe(started.elapsed());
        }
    }

    /// Finds the recipients of all messages in a range of the batch. Returns the number of
    /// messages.
    pub(super) fn match_messages(
        &self,
        batch: &LogBatch,
        range: Range<usize>,
        matches: &mut MatchedCopies,
        decisions: &Decisions,
    ) -> u64 {
        matches.clear(self.session_handles.id_end());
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
                self.subscriptions.advance(position.offset);
                subscriptions = self.subscriptions.read();
            }
            for index in 0..publishes.len() {
                messages += 1;
                if self.is_new_message(publishes, index) {
                    for observer in observers.iter().flat_map(|observers| observers.iter()) {
                        observer.offer(publishes, index);
                    }
                    let at = (item, index);
                    self.route(&subscriptions, matches, publishes, *position, at, decisions);
                }
            }
        }
        messages
    }

    /// Whether this record is a message to deliver: neither a PUBREL nor a duplicate. This also
    /// updates the deduplicator, so call it at most once per record, in log order.
    pub(super) fn is_new_message(&self, batch: &Batch, index: usize) -> bool {
        let view = batch.view(index);
        let publisher = batch.publisher();
        // In a cluster, a record from an earlier connection may follow those from a later one.
        let handle = || {
            self.cluster.as_ref()?;
            self.session_handles.by_client(publisher.client_id.as_str())
        };
        match (view.kind, view.packet_id) {
            (Kind::Publish, Some(id)) if view.qos == QoS::ExactlyOnce => {
                // A late PUBLISH is ignored, because a later connection may have repeated and
                // finished this exchange. If it has not, the client will repeat the PUBLISH,
                // because it never got a PUBREC.
                let is_late =
                    handle().is_some_and(|handle| handle.finished_epoch() > publisher.epoch);
                !is_late && self.dedup.admit_publish(publisher, id)
            }
            (Kind::Publish, _) => true,
            (Kind::Will, _) => self.dedup.admit_will(publisher),
            (Kind::Release, id) => {
                if let Some(id) = id {
                    self.dedup.release(publisher, id);
                }
                if let Some(handle) = handle() {
                    handle.set_finished_epoch(publisher.epoch);
                }
                false
            }
        }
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
    let source = |group| GroupDecision { position, index: copy.index, group };
    Outgoing {
        batch: publishes,
        index: copy.index as usize,
        delivery: copy.delivery,
        subscription_ids: copy.subscription_ids(),
        // The throughput quota was charged for shared groups when the message was published
        // (`fan_out`).
        charged: copy.group.is_some(),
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
            backlogs: Arc::default(),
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
