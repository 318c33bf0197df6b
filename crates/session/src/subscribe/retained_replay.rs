//! Sends retained messages to new subscribers (OUT-2, docs/decisions/022).
//!
//! A connection has at most one task for this. It handles SUBSCRIBE packets in order, and sends as
//! fast as the client reads. Messages for the queue of a persistent session go through the log. A
//! replay fills the queue only up to a limit, so that it never displaces *live* (newly published)
//! messages.
//!
//! A long replay is split into short steps, and only a few such steps run at the same time, so that
//! replays do not delay other connections.

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::{HandleId, Outgoing, RetainedSender};
use sluice_events::system_topics::SystemTopics;
use sluice_limits::BATCH_BYTES;
use sluice_mqtt::{Delivery, QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::{Progress, RateLimits, RetainedTable, Subscriptions};
use sluice_storage::{
    AddressedCopy, AddressedRecord, AppendOutcome, Batch, BatchBuilder, CopyOrigin, MessageRef,
    PendingAppend, PublishLog, QueueInspector, QueueKey, pending_append,
};
use sluice_telemetry::{Direction, DropReason, clock, record_dropped, task};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::client::conn::Conn;
use crate::client::replays::ReplayRequest;
use crate::dependencies::Dependencies;

/// How many bytes a replay may append to the log before it waits for them to reach the session's
/// queue. The last batch may exceed this limit.
const MAX_IN_FLIGHT_BYTES: usize = 1 << 20;
/// How often a replay checks whether the session's queue has space. The interval doubles after each
/// check, up to [`MAX_POLL_INTERVAL`].
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(160);
/// Pause before copies that could not be stored are appended again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A replay counts as short until it has found this many messages. After that, each of its steps
/// needs a permit, which limits how many steps run at the same time.
const SHORT_REPLAY: usize = 1024;
/// Each search for a page counts as this many messages towards [`SHORT_REPLAY`], even if it finds
/// none.
const SEARCH_COST: usize = 16;

/// Starts the replay tasks, and contains the state that they share.
pub(super) struct Replayer {
    replay_permits: Semaphore,
    retained: Arc<RetainedTable>,
    system_topics: Arc<SystemTopics>,
    subscriptions: Arc<Subscriptions>,
    log: Arc<dyn PublishLog>,
    progress: Arc<Progress>,
    queues: Arc<dyn QueueInspector>,
    limits: Arc<RateLimits>,
    refill_limit: u64,
}

impl Replayer {
    pub(super) fn new(dependencies: &Dependencies) -> Arc<Self> {
        Arc::new(Self {
            replay_permits: replay_permits(),
            retained: Arc::clone(&dependencies.retained),
            system_topics: Arc::clone(&dependencies.system_topics),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            log: Arc::clone(&dependencies.log),
            progress: Arc::clone(&dependencies.progress),
            queues: Arc::clone(&dependencies.queues.inspect),
            limits: Arc::clone(&dependencies.limits),
            refill_limit: dependencies.refill_limit,
        })
    }

    /// Sends the retained messages for these filters, once the replays for earlier SUBSCRIBEs are
    /// done. `sender` was created before the subscriptions took effect, so that the outbox knows
    /// which topics the client has already received live.
    pub(super) fn replay(
        self: &Arc<Self>,
        conn: &Arc<Conn>,
        handle_id: HandleId,
        filters: Vec<TopicFilter>,
        sender: RetainedSender,
    ) {
        let log_end = self.log.end(0).offset;
        let sender = Arc::new(sender);
        let request = |filter| ReplayRequest { filter, sender: Arc::clone(&sender), log_end };
        if conn.replays.add(filters.into_iter().map(request)) {
            // A replay task is already running, and will also handle these filters.
            return;
        }
        let replay =
            ReplayTask { shared: Arc::clone(self), conn: Arc::clone(conn), handle_id, work: 0 };
        task::spawn("retained replay", replay.run());
    }
}

/// Creates a semaphore that limits how many long replays use a CPU at the same time (see
/// [`SHORT_REPLAY`]). Half of the processors stay free for everything else.
fn replay_permits() -> Semaphore {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    Semaphore::new((processors / 2).max(1))
}

/// The replay task of one connection.
struct ReplayTask {
    shared: Arc<Replayer>,
    conn: Arc<Conn>,
    handle_id: HandleId,
    /// The cost of the replay so far; see [`SHORT_REPLAY`].
    work: usize,
}

type RetainedCopy = (MessageRef, Delivery);

/// How much may be appended to the session's queue before its length has to be checked again.
#[derive(Default)]
struct QueueSpace {
    copies: usize,
    bytes: usize,
    /// Appends whose result is not known yet.
    appends: Vec<(QueueRecord, PendingAppend)>,
}

/// A log record with copies for the session's queue.
struct QueueRecord {
    filter: TopicFilter,
    batch: Arc<Batch>,
    copies: Arc<[AddressedCopy]>,
}

impl ReplayTask {
    async fn run(mut self) {
        let conn = Arc::clone(&self.conn);
        tokio::select! {
            biased;
            _ = conn.ended() => conn.replays.clear(),
            () = self.send_all() => {}
        }
    }

    async fn send_all(&mut self) {
        let mut space = QueueSpace::default();
        loop {
            if self.conn.replays.len() == 0 {
                // Finish pending appends before this task ends: the next task would not count them
                // when it checks the queue for space.
                self.store_all(&mut space).await;
            }
            let Some(request) = self.conn.replays.next() else { return };
            self.shared.progress.wait_routed(request.log_end).await;
            self.send_matching(&request, &mut space).await;
        }
    }

    async fn send_matching(&mut self, request: &ReplayRequest, space: &mut QueueSpace) {
        self.send_broker_state(request).await;
        let filter = &request.filter;
        let mut from = None;
        loop {
            let permit = self.work_permit().await;
            let (page, next) = self.shared.retained.page(Some(filter.plain()), from.as_ref());
            drop(permit);
            self.work += SEARCH_COST + page.len();
            let Some(options) = self.subscription(filter) else { return };
            if !self.send_page(request, options, page, space).await {
                return;
            }
            let Some(next) = next else { return };
            from = Some(next);
        }
    }

    /// Sends the latest message of each matching `$SYS/broker` topic. The throughput quota does not
    /// apply to these messages.
    async fn send_broker_state(&self, request: &ReplayRequest) {
        let filter = &request.filter;
        let state = self.shared.system_topics.state(filter.plain());
        let Some(options) = self.subscription(filter).filter(|_| !state.is_empty()) else { return };
        let delivery = Delivery { qos: QoS::AtMostOnce, retain: true };
        let copies: Vec<RetainedCopy> =
            state.into_iter().map(|message| (message, delivery)).collect();
        let subscription_ids: Vec<u32> = options.subscription_id.into_iter().collect();
        self.send(request, &copies, &subscription_ids).await;
    }

    /// Returns the current subscription, which the client may have replaced. Returns `None` if it
    /// was deleted, after which nothing more is sent (MQTT-3.10.4-2).
    fn subscription(&self, filter: &TopicFilter) -> Option<SubscriptionOptions> {
        self.shared.subscriptions.get(self.handle_id, filter).map(|entry| entry.options)
    }

    /// Waits for a permit for one step of work. The caller must not wait for anything else while it
    /// holds the permit. Short replays need no permit, so that clients that connect at the same
    /// time do not wait for each other.
    async fn work_permit(&self) -> Option<SemaphorePermit<'_>> {
        if self.work < SHORT_REPLAY {
            return None;
        }
        tokio::task::yield_now().await;
        // The semaphore is never closed.
        self.shared.replay_permits.acquire().await.ok()
    }

    /// Sends one page. Returns `false` if the replay of this filter has to end.
    async fn send_page(
        &self,
        request: &ReplayRequest,
        options: SubscriptionOptions,
        page: Vec<MessageRef>,
        space: &mut QueueSpace,
    ) -> bool {
        // No Local (MQTT-3.8.3-3) also applies to the client's own retained messages.
        let is_own =
            |message: &MessageRef| message.batch().publisher().client_id == self.conn.client_id;
        let copy = |message: MessageRef| {
            let qos = message.view().qos.min(options.qos);
            // RETAIN is set regardless of Retain As Published (MQTT-3.3.1-8, RET-2).
            (message, Delivery { qos, retain: true })
        };
        let mut copies: Vec<RetainedCopy> = page
            .into_iter()
            .filter(|message| !(options.no_local && is_own(message)))
            .map(copy)
            .collect();
        let allowed = self.reserve_quota(copies.len()).await;
        let is_quota_exhausted = allowed < copies.len();
        copies.truncate(allowed);
        let is_queued =
            |(_, delivery): &RetainedCopy| self.conn.persistent && delivery.qos.is_acknowledged();
        let (queued, unqueued): (Vec<RetainedCopy>, Vec<RetainedCopy>) =
            copies.into_iter().partition(is_queued);
        let subscription_ids: Arc<[u32]> = options.subscription_id.into_iter().collect();
        self.send(request, &unqueued, &subscription_ids).await
            && self.enqueue(request, &queued, &subscription_ids, space).await
            && !is_quota_exhausted
    }

    /// Returns how many of the copies the throughput quota allows. Retained messages count towards
    /// it when they are sent to a new subscription (QUO-4). If the quota is exhausted, the replay
    /// ends early, and nothing is counted as dropped (QUO-5).
    async fn reserve_quota(&self, copies: usize) -> usize {
        match &self.shared.limits.throughput {
            None => copies,
            Some(quota) => quota.reserve_up_to(copies as u64).await.available() as usize,
        }
    }

    /// Sends messages as fast as the client reads them. Returns `false` if the replay of this
    /// filter has to end.
    async fn send(
        &self,
        request: &ReplayRequest,
        mut copies: &[RetainedCopy],
        subscription_ids: &[u32],
    ) -> bool {
        while let Some((_, next)) = copies.first() {
            if !self.conn.outbox.ready(next.qos.is_acknowledged()).await {
                // The connection is about to end, which also ends this task.
                std::future::pending::<()>().await;
            }
            let _permit = self.work_permit().await;
            if self.subscription(&request.filter).is_none() {
                return false;
            }
            let outgoing = copies.iter().map(|(message, delivery)| Outgoing {
                batch: message.batch(),
                index: message.index(),
                delivery: *delivery,
                subscription_ids,
                quota_charged: true,
                group: None,
            });
            let sent = request.sender.offer(outgoing);
            copies = &copies[sent..];
        }
        true
    }

    /// Appends messages to the session's queue as space becomes available. Returns `false` if the
    /// replay of this filter has to end.
    async fn enqueue(
        &self,
        request: &ReplayRequest,
        mut copies: &[RetainedCopy],
        subscription_ids: &Arc<[u32]>,
        space: &mut QueueSpace,
    ) -> bool {
        while !copies.is_empty() {
            if space.copies == 0 || space.bytes == 0 {
                self.wait_for_space(space).await;
            }
            let _permit = self.work_permit().await;
            if self.subscription(&request.filter).is_none() {
                return false;
            }
            let appended = self.append(request, copies, subscription_ids, space);
            copies = &copies[appended..];
        }
        true
    }

    /// Waits until all previous messages are in the queue and it has space for more.
    async fn wait_for_space(&self, space: &mut QueueSpace) {
        self.store_all(space).await;
        self.shared.progress.wait_stored(self.shared.log.end(0).offset).await;
        let queue = QueueKey::of(&self.conn.client_id, self.conn.application.is_some());
        let limit = self.shared.refill_limit;
        let mut pause = POLL_INTERVAL;
        loop {
            let depth = self.shared.queues.depth(&queue);
            // Prefer to wait until at most half of `limit` is used, so that many messages fit at
            // once. The queue of a busy client may never get that short, so accept any free space
            // once the poll interval has reached its maximum.
            if depth <= limit / 2 || (depth < limit && pause == MAX_POLL_INTERVAL) {
                space.copies = (limit - depth) as usize;
                space.bytes = MAX_IN_FLIGHT_BYTES;
                return;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(MAX_POLL_INTERVAL);
        }
    }

    /// Appends messages for the session's queue to the log (docs/decisions/017) while there is
    /// space. Skips a message if a newer one on its topic has been sent live. Returns the number of
    /// appended and skipped messages.
    fn append(
        &self,
        request: &ReplayRequest,
        copies: &[RetainedCopy],
        subscription_ids: &Arc<[u32]>,
        space: &mut QueueSpace,
    ) -> usize {
        let now_ms = clock::wall_ms();
        // Kafka rejects a record that is too large. A message above `max_bytes` gets a batch of its
        // own, so that no other message is dropped with it.
        let max_bytes = BATCH_BYTES.min(self.shared.log.max_message_bytes());
        let mut rest = copies;
        while let Some((first, _)) = rest.first()
            && space.copies > 0
            && space.bytes > 0
        {
            // All messages of a batch have the same publisher and time of receipt, from which their
            // expiry is calculated.
            let received_at_ms = time_of_receipt(first, now_ms);
            let mut bytes = 0;
            let is_same_batch = |(message, _): &&RetainedCopy| {
                bytes += message.batch().message_bytes(message.index());
                bytes <= max_bytes
                    && message.batch().publisher() == first.batch().publisher()
                    && time_of_receipt(message, now_ms) == received_at_ms
            };
            let count = rest.iter().take(space.copies).take_while(is_same_batch).count();
            let (chunk, later) = rest.split_at(count.max(1));
            rest = later;
            let is_current =
                |(message, _): &&RetainedCopy| !request.sender.was_sent_live(message.view().topic);
            let chunk: Vec<&RetainedCopy> = chunk.iter().filter(is_current).collect();
            if chunk.is_empty() {
                continue;
            }
            let batch = batch_of(first, received_at_ms, &chunk);
            space.copies -= chunk.len();
            space.bytes = space.bytes.saturating_sub(batch.body().len());
            let addressed = |(_, delivery): &&RetainedCopy| AddressedCopy {
                delivery: *delivery,
                subscription_ids: Arc::clone(subscription_ids),
                origin: CopyOrigin::RetainedOrImported,
            };
            let filter = request.filter.clone();
            let record =
                QueueRecord { filter, batch, copies: chunk.iter().map(addressed).collect() };
            space.appends.push(self.append_record(record));
        }
        copies.len() - rest.len()
    }

    fn append_record(&self, record: QueueRecord) -> (QueueRecord, PendingAppend) {
        let (callback, pending) = pending_append();
        let to = QueueKey::of(&self.conn.client_id, self.conn.application.is_some());
        let (batch, copies) = (Arc::clone(&record.batch), Arc::clone(&record.copies));
        let addressed = AddressedRecord::new(to, self.conn.incarnation, batch, copies);
        // When the dispatcher reaches the copy in the log, it checks that the original is still the
        // topic's retained message. The copy must therefore not be written between a newer retained
        // PUBLISH and the table row that stores it.
        self.shared.retained.with_exclusive_order_lock(|| {
            self.shared.log.append_addressed(addressed, callback, 0);
        });
        (record, pending)
    }

    /// Waits until all appends are in the log. Repeats a failed append as long as its subscription
    /// exists. If an append was in doubt, the client may get its messages twice.
    async fn store_all(&self, space: &mut QueueSpace) {
        while !space.appends.is_empty() {
            let mut failed = Vec::new();
            for (record, mut pending) in std::mem::take(&mut space.appends) {
                let is_stored = matches!(pending.outcome().await, AppendOutcome::Stored(_));
                if !is_stored && !self.drop_if_too_large(&record.batch) {
                    failed.push(record);
                }
            }
            if !failed.is_empty() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            failed.retain(|record| self.subscription(&record.filter).is_some());
            space.appends.extend(failed.into_iter().map(|record| self.append_record(record)));
        }
    }

    /// Counts a message as dropped, and returns `true`, if it is too large for the log. This
    /// happens if the packet size limit has been lowered since the message was published. Such a
    /// message is alone in its batch.
    fn drop_if_too_large(&self, batch: &Batch) -> bool {
        let is_too_large = batch.message_bytes(0) > self.shared.log.max_message_bytes();
        if is_too_large {
            let (client, topic) = (self.conn.client_id.as_str(), batch.view(0).topic);
            record_dropped(DropReason::PacketTooLarge, Direction::Outbound, client, topic, 1);
        }
        is_too_large
    }
}

/// The time of receipt for a copy of `message`. If the message has a Message Expiry Interval, the
/// copy keeps the original time, from which the interval counts. Other copies get `now_ms`: the
/// retained message may be older than the queue's time to live, and a copy with the original time
/// would then expire at once.
fn time_of_receipt(message: &MessageRef, now_ms: u64) -> u64 {
    if message.expires_at_ms().is_some() { message.batch().received_at_ms() } else { now_ms }
}

/// Builds a batch with the publisher of `first`.
fn batch_of(first: &MessageRef, received_at_ms: u64, copies: &[&RetainedCopy]) -> Arc<Batch> {
    let publisher = Arc::clone(first.batch().publisher());
    let mut builder = BatchBuilder::new(publisher, received_at_ms);
    for (message, _) in copies {
        builder.push(&message.view());
    }
    builder.finish()
}
