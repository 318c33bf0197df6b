//! Adds the retained messages of a replay to the session's queue, as far as it has space.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::HandleId;
use sluice_limits::BATCH_BYTES;
use sluice_mqtt::{Delivery, TopicFilter};
use sluice_routing::{RetainedReplay, Subscriptions};
use sluice_storage::{BoxFuture, MessageRef, PublishLog, QueueKey, TenantStorage};
use sluice_telemetry::{Direction, DropReason, record_dropped};
use tokio::time::Instant;

use super::replay_store::{MAX_POLL_INTERVAL, ReplayStore, replay_store};
use crate::client::conn::Conn;
use crate::client::replays::ReplayRequest;
use crate::dependencies::Dependencies;
use crate::publish::flow::FlowControl;
use crate::publish::gate::{Admission, Load, Ticket};

/// How many bytes a replay may append to the log before it waits for them to reach the session's
/// queue. The last batch may exceed this limit.
const MAX_IN_FLIGHT_BYTES: usize = 1 << 20;
/// How often a replay checks whether the session's queue has space. The interval doubles after each
/// check, up to [`ReplayStore::max_poll_interval`].
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Pause before copies that could not be stored are appended again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) type RetainedCopy = (MessageRef, Delivery);

pub(super) fn size((message, _): &RetainedCopy) -> usize {
    message.batch().message_bytes(message.index())
}

/// The state that the [`QueueFiller`] of every replay shares.
pub(super) struct QueueTarget {
    store: Box<dyn ReplayStore>,
    log: Arc<dyn PublishLog>,
    subscriptions: Arc<Subscriptions>,
    refill_limit: u64,
    flow: Arc<FlowControl>,
    storage: Arc<TenantStorage>,
}

impl QueueTarget {
    pub(super) fn new(
        dependencies: &Dependencies,
        flow: &Arc<FlowControl>,
        storage: &Arc<TenantStorage>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: replay_store(dependencies),
            log: Arc::clone(&dependencies.log),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            refill_limit: dependencies.refill_limit,
            flow: Arc::clone(flow),
            storage: Arc::clone(storage),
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
    failed: Vec<(TopicFilter, Arc<RetainedReplay>)>,
    /// `None` until the first copy, because most subscriptions match no retained message.
    admission: Option<Arc<Admission>>,
}

impl QueueFiller {
    pub(super) fn new(shared: &Arc<QueueTarget>, conn: &Arc<Conn>, handle_id: HandleId) -> Self {
        let (shared, conn) = (Arc::clone(shared), Arc::clone(conn));
        let (free_copies, free_bytes, appends, failed, admission) = Default::default();
        Self { shared, conn, handle_id, free_copies, free_bytes, appends, failed, admission }
    }

    fn queue(&self) -> QueueKey {
        QueueKey::of(&self.conn.client_id, self.conn.application.is_some())
    }

    fn has_space(&self) -> bool {
        self.free_copies > 0 && self.free_bytes > 0
    }

    /// Waits until the queue has space for the first of these copies, and the gate admits them.
    /// Returns how many that are.
    pub(super) async fn admit(&mut self, copies: &[RetainedCopy]) -> (usize, Ticket) {
        self.wait_for_space().await;
        let new = || self.shared.flow.admission(&self.conn.client_id);
        let admission = self.admission.get_or_insert_with(new);
        let (mut load, mut count, mut bytes) = (Load::default(), 0, 0);
        for copy in copies.iter().take(self.free_copies) {
            load.add_copies(1, size(copy));
            (count, bytes) = (count + 1, bytes + size(copy));
            if bytes >= self.free_bytes || admission.is_full(load) {
                break;
            }
        }
        (count, admission.admit(load, pending()).await)
    }

    /// Keeps the ticket until its copies are in the queue, or have failed once.
    pub(super) async fn return_when_queued(&mut self, ticket: Ticket) {
        if ticket.has_permit() {
            self.await_outcomes().await;
            self.shared.store.wait_until_queued().await;
            ticket.routed(None, Instant::now());
        }
    }

    async fn wait_for_space(&mut self) {
        if self.has_space() {
            return;
        }
        self.store_all().await;
        let store = &self.shared.store;
        store.wait_until_queued().await;
        let queue = self.queue();
        let limit = self.conn.outbox.refill_limit(&queue, self.shared.refill_limit);
        let mut pause = POLL_INTERVAL;
        loop {
            let depth = store.depth(&queue, self.conn.incarnation).await.unwrap_or(u64::MAX);
            // Prefer to wait until at most half of `limit` is used, so that many messages fit at
            // once. The queue of a busy client may never get that short, so accept any free space
            // once the poll interval has reached `MAX_POLL_INTERVAL`.
            let is_short = depth <= limit / 2 || (depth < limit && pause >= MAX_POLL_INTERVAL);
            if is_short && self.shared.storage.closed_for(queue.name(), Some(true)).is_none() {
                self.free_copies = (limit - depth) as usize;
                self.free_bytes = MAX_IN_FLIGHT_BYTES;
                return;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(store.max_poll_interval());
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
        let max_bytes = BATCH_BYTES.min(self.shared.log.max_message_bytes());
        let mut bytes = 0;
        let fits = |(message, _): &&RetainedCopy| {
            bytes += message.batch().message_bytes(message.index());
            bytes <= max_bytes && self.shared.store.can_share_record(first, message)
        };
        copies.iter().take(self.free_copies).take_while(fits).count().max(1)
    }

    fn append_record(&mut self, filter: TopicFilter, record: Arc<RetainedReplay>) {
        let is_stored = self.shared.store.append(&record);
        self.appends.push(ReplayAppend { filter, record, is_stored });
    }

    /// Waits until all appends are in the log. Repeats a failed append as long as its subscription
    /// exists. If an append was in doubt, the client may get its messages twice.
    pub(super) async fn store_all(&mut self) {
        loop {
            self.await_outcomes().await;
            if self.failed.is_empty() {
                return;
            }
            tokio::time::sleep(RETRY_DELAY).await;
            for (filter, record) in std::mem::take(&mut self.failed) {
                if self.shared.subscriptions.get(self.handle_id, &filter).is_some() {
                    self.append_record(filter, record);
                }
            }
        }
    }

    async fn await_outcomes(&mut self) {
        for ReplayAppend { filter, record, is_stored } in std::mem::take(&mut self.appends) {
            if !is_stored.await && !self.drop_if_too_large(&record.copies[0].0) {
                self.failed.push((filter, record));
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
