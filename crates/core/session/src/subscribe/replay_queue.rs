//! Adds the retained messages of a replay to the session's queue, as far as it has space.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use sluice_delivery::HandleId;
use sluice_limits::BATCH_BYTES;
use sluice_mqtt::{Delivery, TopicFilter};
use sluice_routing::{LocalRouting, RetainedReplay, RetainedTable, Router, Subscriptions};
use sluice_storage::{
    AddressedCopy, AddressedRecord, AppendOutcome, Batch, BatchBuilder, BoxFuture, CopyOrigin,
    MessageRef, PendingAppend, PublishLog, QueueInspector, QueueKey, pending_append,
};
use sluice_telemetry::{Direction, DropReason, clock, record_dropped};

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
/// In a cluster, each check is a record in the queue log, so the interval grows further.
const MAX_CLUSTER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Pause before copies that could not be stored are appended again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) type RetainedCopy = (MessageRef, Delivery);

/// The state that the [`QueueFiller`] of every replay shares.
pub(super) struct QueueTarget {
    router: Router,
    log: Arc<dyn PublishLog>,
    retained: Arc<RetainedTable>,
    subscriptions: Arc<Subscriptions>,
    queues: Arc<dyn QueueInspector>,
    refill_limit: u64,
}

impl QueueTarget {
    pub(super) fn new(dependencies: &Dependencies) -> Arc<Self> {
        Arc::new(Self {
            router: dependencies.router.clone(),
            log: Arc::clone(&dependencies.log),
            retained: Arc::clone(&dependencies.retained),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            queues: Arc::clone(&dependencies.queues.inspect),
            refill_limit: dependencies.refill_limit,
        })
    }
}

/// A log record with at least one copy, whose outcome is not known yet.
struct ReplayAppend {
    filter: TopicFilter,
    record: Arc<RetainedReplay>,
    is_stored: BoxFuture<'static, bool>,
}

/// Fills the queue of one connection.
pub(super) struct QueueFiller {
    shared: Arc<QueueTarget>,
    conn: Arc<Conn>,
    handle_id: HandleId,
    /// How much may be appended before the length of the queue has to be checked again.
    free_copies: usize,
    free_bytes: usize,
    appends: Vec<ReplayAppend>,
}

impl QueueFiller {
    pub(super) fn new(shared: &Arc<QueueTarget>, conn: &Arc<Conn>, handle_id: HandleId) -> Self {
        let (shared, conn) = (Arc::clone(shared), Arc::clone(conn));
        Self { shared, conn, handle_id, free_copies: 0, free_bytes: 0, appends: Vec::new() }
    }

    fn queue(&self) -> QueueKey {
        QueueKey::of(&self.conn.client_id, self.conn.application.is_some())
    }

    fn has_space(&self) -> bool {
        self.free_copies > 0 && self.free_bytes > 0
    }

    /// Waits until the queue has space for more messages.
    pub(super) async fn wait_for_space(&mut self) {
        if self.has_space() {
            return;
        }
        self.store_all().await;
        if let Some(local) = self.shared.router.local() {
            local.progress.wait_stored(local.log.end(0).offset).await;
        }
        let (queue, limit) = (self.queue(), self.shared.refill_limit);
        let mut pause = POLL_INTERVAL;
        loop {
            let (depth, max_pause) = match self.shared.router {
                Router::Local(_) => (self.shared.queues.depth(&queue), MAX_POLL_INTERVAL),
                Router::Cluster(_) => {
                    let summary = self.shared.queues.summary(&queue, self.conn.incarnation).await;
                    (
                        summary.map_or(u64::MAX, |summary| summary.messages),
                        MAX_CLUSTER_POLL_INTERVAL,
                    )
                }
            };
            // Prefer to wait until at most half of `limit` is used, so that many messages fit at
            // once. The queue of a busy client may never get that short, so accept any free space
            // once the poll interval has reached `MAX_POLL_INTERVAL`.
            if depth <= limit / 2 || (depth < limit && pause >= MAX_POLL_INTERVAL) {
                self.free_copies = (limit - depth) as usize;
                self.free_bytes = MAX_IN_FLIGHT_BYTES;
                return;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(max_pause);
        }
    }

    /// Appends messages for the session's queue to the log (docs/decisions/017) while there is
    /// space. Skips a message if a newer one on its topic has been sent live. Returns the number of
    /// appended and skipped messages.
    pub(super) fn append(
        &mut self,
        request: &ReplayRequest,
        copies: &[RetainedCopy],
        subscription_ids: &Arc<[u32]>,
    ) -> usize {
        let mut rest = copies;
        while !rest.is_empty() && self.has_space() {
            let (chunk, later) = rest.split_at(self.record_len(rest));
            rest = later;
            let is_current =
                |(message, _): &&RetainedCopy| !request.sender.was_sent_live(message.view().topic);
            let chunk: Vec<RetainedCopy> = chunk.iter().filter(is_current).cloned().collect();
            if chunk.is_empty() {
                continue;
            }
            self.free_copies -= chunk.len();
            let bytes = chunk.iter().map(|(message, _)| message.batch().body().len()).sum();
            self.free_bytes = self.free_bytes.saturating_sub(bytes);
            let record = RetainedReplay {
                queue: self.queue(),
                incarnation: self.conn.incarnation,
                since: request.since,
                copies: chunk,
                subscription_ids: Arc::clone(subscription_ids),
            };
            self.append_record(request.filter.clone(), Arc::new(record));
        }
        copies.len() - rest.len()
    }

    /// How many of the first `copies` fit into one record. A message that is too large gets a
    /// record of its own, so that no other message is dropped with it.
    fn record_len(&self, copies: &[RetainedCopy]) -> usize {
        let (first, _) = &copies[0];
        // A single node stores a batch, which has one publisher and one time of receipt.
        let is_batch = self.shared.router.local().is_some();
        let is_like_first = |message: &MessageRef| {
            message.batch().publisher() == first.batch().publisher()
                && original_time(message) == original_time(first)
        };
        let max_bytes = BATCH_BYTES.min(self.shared.log.max_message_bytes());
        let mut bytes = 0;
        let fits = |(message, _): &&RetainedCopy| {
            bytes += message.batch().message_bytes(message.index());
            bytes <= max_bytes && (!is_batch || is_like_first(message))
        };
        copies.iter().take(self.free_copies).take_while(fits).count().max(1)
    }

    fn append_record(&mut self, filter: TopicFilter, record: Arc<RetainedReplay>) {
        let is_stored: BoxFuture<'static, bool> = match &self.shared.router {
            Router::Local(local) => {
                let mut pending = self.append_locally(local, &record);
                Box::pin(async move { matches!(pending.outcome().await, AppendOutcome::Stored(_)) })
            }
            Router::Cluster(cluster) => {
                let (cluster, record) = (Arc::clone(cluster), Arc::clone(&record));
                let mut replay = Box::pin(async move { cluster.replay(&record).await.is_ok() });
                // Start it now, so that the records share their round trips to Kafka.
                match replay.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
                    Poll::Ready(is_stored) => Box::pin(std::future::ready(is_stored)),
                    Poll::Pending => replay,
                }
            }
        };
        self.appends.push(ReplayAppend { filter, record, is_stored });
    }

    fn append_locally(&self, local: &LocalRouting, record: &RetainedReplay) -> PendingAppend {
        let addressed = |(_, delivery): &RetainedCopy| AddressedCopy {
            delivery: *delivery,
            subscription_ids: Arc::clone(&record.subscription_ids),
            origin: CopyOrigin::RetainedOrImported,
        };
        let (batch, copies) = (batch_of(&record.copies), record.copies.iter().map(addressed));
        let addressed =
            AddressedRecord::new(self.queue(), record.incarnation, batch, copies.collect());
        let (callback, pending) = pending_append();
        // When the dispatcher reaches the copy in the log, it checks that the original is still the
        // topic's retained message. The copy must therefore not be written between a newer retained
        // PUBLISH and the table row that stores it.
        self.shared.retained.with_exclusive_order_lock(|| {
            local.log.append_addressed(addressed, callback, 0);
        });
        pending
    }

    /// Waits until all appends are in the log. Repeats a failed append as long as its subscription
    /// exists. If an append was in doubt, the client may get its messages twice.
    pub(super) async fn store_all(&mut self) {
        while !self.appends.is_empty() {
            let mut failed = Vec::new();
            for ReplayAppend { filter, record, is_stored } in std::mem::take(&mut self.appends) {
                if !is_stored.await && !self.drop_if_too_large(&record.copies[0].0) {
                    failed.push((filter, record));
                }
            }
            if !failed.is_empty() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            for (filter, record) in failed {
                if self.shared.subscriptions.get(self.handle_id, &filter).is_some() {
                    self.append_record(filter, record);
                }
            }
        }
    }

    /// Counts a message as dropped, and returns `true`, if it is too large for the log. This
    /// happens if the packet size limit has been lowered since the message was published.
    fn drop_if_too_large(&self, message: &MessageRef) -> bool {
        let bytes = message.batch().message_bytes(message.index());
        let is_too_large = bytes > self.shared.log.max_message_bytes();
        if is_too_large {
            let (client, topic) = (self.conn.client_id.as_str(), message.view().topic);
            record_dropped(DropReason::PacketTooLarge, Direction::Outbound, client, topic, 1);
        }
        is_too_large
    }
}

/// If the message has a Message Expiry Interval, returns the time from which it counts. Other
/// copies get the current time: the retained message may be older than the queue's time to live,
/// and a copy with the original time would then expire at once.
fn original_time(message: &MessageRef) -> Option<u64> {
    message.expires_at_ms().map(|_| message.batch().received_at_ms())
}

/// Builds a batch with the publisher of the first copy.
fn batch_of(copies: &[RetainedCopy]) -> Arc<Batch> {
    let (first, _) = &copies[0];
    let received_at_ms = original_time(first).unwrap_or_else(clock::wall_ms);
    let publisher = Arc::clone(first.batch().publisher());
    let mut builder = BatchBuilder::new(publisher, received_at_ms);
    for (message, _) in copies {
        builder.push(&message.view());
    }
    builder.finish()
}
