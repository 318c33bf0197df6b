//! Connects the parts of routing on one node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_cluster_control::{Assignment, Channel, Control};
use sluice_cluster_queues::{Queues, Recipient, SessionCopy, Source};
use sluice_cluster_services::{LogId, RecordNumber};
use sluice_mqtt::ClientId;
use sluice_routing::{ClusterRouting, DecodeSession, LiveMessages, RetainedReplay, Routing};
use sluice_storage::facts::Journal;
use sluice_storage::{
    AppendCallback, AppendOutcome, BoxFuture, LogOffset, MessageView, Position, PublishLog, Row,
    StorageError, Table, retained_row,
};
use sluice_telemetry::clock;

use crate::dispatcher::{self, Context};
use crate::live_feed;
use crate::outboxes::Outboxes;
use crate::publish::{Checks, ClusterLog, Requests, Tickets};
use crate::receiver::Receiver;
use crate::record::Content;
use crate::replay_order::ReplayOrder;
use crate::retained::{RetainedLog, RetainedReader};
use crate::shortage::Shortage;
use crate::split::split;
use crate::tables::Tables;

/// After this time without a receipt, a node checks whether Kafka has lost the record.
const OVERDUE: Duration = Duration::from_secs(5);
/// How long a SUBACK waits for its replay to be ready, which then normally precedes later messages.
const REPLAY_HEAD_START: Duration = Duration::from_millis(200);
/// The most that a replayed copy adds to its topic and its client ID.
const REPLAY_OVERHEAD_BYTES: usize = 32;

/// The routing of one cluster node.
#[derive(Clone)]
pub struct Router(Arc<Parts>);

struct Parts {
    node: Context,
    log: Arc<ClusterLog>,
    tickets: Arc<Tickets>,
    checks: Arc<Checks>,
    receiver: Arc<Receiver>,
    outboxes: Arc<Outboxes>,
    replay_order: ReplayOrder,
    live_messages: Arc<LiveMessages>,
    /// `None` once its task runs.
    retained_reader: Mutex<Option<RetainedReader>>,
    retained_expiry_period: Duration,
}

impl Router {
    /// Call this before the node joins the cluster.
    pub fn new(
        control: &Control,
        queues: &Queues,
        routing: &Routing,
        decode_session: DecodeSession,
        retained_expiry_period: Duration,
    ) -> Result<Self, StorageError> {
        let live_messages = Arc::clone(&routing.live_messages);
        let (tickets, checks) = (Arc::default(), Arc::default());
        let node = Context {
            control: control.clone(),
            queues: queues.clone(),
            tables: Arc::new(Tables::new(
                control.layout(),
                decode_session,
                Arc::clone(&live_messages),
            )),
            retained: Arc::new(RetainedLog::new(control, &routing.retained)),
            milestones: Arc::default(),
            shortage: Shortage::new(control.layout()),
            requests: Requests::new(control, &tickets),
            limits: Arc::clone(&routing.limits),
            subscriptions: Arc::clone(&routing.subscriptions),
        };
        let outboxes = Arc::new(Outboxes::new(routing, &node.tables));
        let receiver = Arc::new(Receiver::new(control, &outboxes, &tickets, &node.milestones));
        control.set_feed(Arc::<Tables>::clone(&node.tables));
        let weak = Arc::downgrade(&receiver);
        control.downlink().set_handler(Channel::Routing, move |from, body: Bytes| {
            weak.upgrade().map_or(Ok(()), |receiver| receiver.receive(from, &body))
        });
        Ok(Self(Arc::new(Parts {
            log: Arc::new(ClusterLog::new(control, &tickets, &checks)),
            retained_reader: Mutex::new(Some(RetainedReader::new(
                control,
                &node.retained,
                &checks,
            )?)),
            node,
            tickets,
            checks,
            receiver,
            outboxes,
            replay_order: ReplayOrder::default(),
            live_messages,
            retained_expiry_period,
        })))
    }

    /// Starts the tasks, and waits until the retained table is up to date. Call this after the node
    /// has joined, and before it accepts clients.
    pub async fn start(&self) -> Result<(), StorageError> {
        let bounds = self.0.node.retained.bounds_when_available().await?;
        let reader = self.0.retained_reader.lock().take();
        if let Some(reader) = reader {
            self.0.receiver.start();
            self.spawn("retained reader", |parts| async move {
                let control = &parts.node.control;
                match reader.run(bounds).await {
                    Ok(()) => control.rejoin(
                        "the retained log no longer contains the next record that this node must read",
                    ),
                    Err(error) => control.fence(&format!("cannot read the retained log: {error}")),
                }
            });
            self.spawn("retained expiry", |parts| async move {
                parts.node.retained.expire(parts.retained_expiry_period).await;
            });
            self.spawn("ownership checks", |parts| async move {
                parts.checks.run(&parts.node.control, &parts.node.tables).await;
            });
            self.spawn("live messages", |parts| async move {
                live_feed::run(&parts.node.control, &parts.live_messages).await;
            });
            self.spawn("queue memory", |parts| async move {
                parts.node.shortage.watch(&parts.node.control, &parts.node.queues).await;
            });
            self.spawn("outbound quota", |parts| async move { parts.outboxes.run().await });
            self.spawn("overdue receipts", |parts| Self(parts).give_up_lost_records());
        }
        tokio::select! {
            biased;
            () = self.0.node.retained.wait_for(bounds) => Ok(()),
            reason = self.0.node.control.peers().fenced() => Err(StorageError::Unavailable(reason)),
        }
    }

    /// The dispatcher of a publish partition, or of the retained log.
    pub fn work(&self, assignment: Assignment) -> BoxFuture<'static, Result<(), StorageError>> {
        let parts = Arc::clone(&self.0);
        Box::pin(async move { dispatcher::work(&parts.node, &assignment).await })
    }

    pub fn log(&self) -> Arc<dyn PublishLog> {
        Arc::<ClusterLog>::clone(&self.0.log)
    }

    /// Waits until every message that any node had acknowledged before the call has reached the
    /// queue logs and this node's retained table. The caller limits the wait. Cancel safe: yes.
    pub async fn wait_until_routed(&self) -> Result<(), StorageError> {
        self.0.node.requests.route_all().await?;
        self.0.node.retained.catch_up().await
    }

    /// Appends a marker to a log, and returns its number once the output for it and for all earlier
    /// records is stored. The caller limits the wait. Cancel safe: yes.
    pub async fn route_marker(&self, log: LogId) -> Result<RecordNumber, StorageError> {
        self.0.node.requests.route(log, Content::Marker).await
    }

    pub fn journal(&self) -> &Journal {
        self.0.outboxes.journal()
    }

    /// For each log, the source up to which this node's outboxes were offered their copies.
    pub fn offered(&self) -> Vec<Source> {
        self.0.outboxes.reached()
    }

    /// Stores rows of [`Table::Retained`] without publishing them. Concurrent calls have no order.
    pub fn put_retained(&self, rows: Vec<Row>, callback: Arc<dyn AppendCallback>, append_id: u64) {
        self.spawn("retained rows", |parts| async move {
            let position = Position { partition: 0, offset: parts.node.control.position() };
            let stored = parts.node.retained.put(rows).await;
            let outcome =
                stored.map_or(AppendOutcome::InDoubt, |()| AppendOutcome::Stored(position));
            callback.on_complete(append_id, outcome);
        });
    }

    /// Visits the key and the value of each retained message that has not expired.
    pub fn load_retained(&self, visit: &mut dyn FnMut(Position, &[u8], &[u8])) {
        let mut cursor = None;
        loop {
            let (page, next) = self.0.node.retained.table().page(None, cursor.as_ref());
            for row in page.iter().map(retained_row) {
                visit(Position::default(), &row.key, &row.value.unwrap_or_default());
            }
            let Some(next) = next else { return };
            cursor = Some(next);
        }
    }

    /// A record that Kafka has lost gets no receipt, and would count as lag forever. It is lost if
    /// a later record gets its receipt first.
    async fn give_up_lost_records(self) {
        let Parts { tickets, checks, .. } = &*self.0;
        loop {
            tokio::time::sleep(OVERDUE).await;
            let overdue = tickets.older_than(OVERDUE);
            if overdue.is_empty() {
                continue;
            }
            let passed: Vec<_> =
                overdue.iter().copied().filter(|it| checks.has_passed(*it)).collect();
            if let Ok(Ok(())) = tokio::time::timeout(OVERDUE, self.wait_until_routed()).await {
                overdue.into_iter().for_each(|ticket| tickets.close(ticket, None));
                passed
                    .into_iter()
                    .for_each(|ticket| checks.complete(ticket, AppendOutcome::InDoubt));
            }
        }
    }

    fn spawn<F>(&self, name: &'static str, task: impl FnOnce(Arc<Parts>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.0.node.control.spawn(name, task(Arc::clone(&self.0)));
    }
}

impl ClusterRouting for Router {
    fn publish_partition(&self, client: &ClientId) -> u32 {
        self.0.node.control.layout().publish_log(client.as_str()).partition
    }

    fn throttled_until(&self) -> Option<tokio::time::Instant> {
        self.0.node.control.services().logs.throttled_until()
    }

    fn shortage_cost(&self, publisher: &ClientId, message: &MessageView<'_>) -> u64 {
        self.0.node.shortage.cost(&self.0.node.control, &self.0.node.tables, publisher, message)
    }

    fn admit_in_shortage(&self, cost: u64) -> BoxFuture<'_, ()> {
        Box::pin(self.0.node.shortage.admit(cost))
    }

    fn route_all(&self) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.0.node.requests.route_all())
    }

    fn mark_all(&self) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(async move {
            let Parts { node, replay_order, .. } = &*self.0;
            let position = node.control.position();
            node.requests.mark_all().await?;
            if replay_order.may_be_ahead(node) {
                tokio::time::timeout(REPLAY_HEAD_START, self.wait_for_retained(position))
                    .await
                    .ok();
            }
            Ok(())
        })
    }

    fn wait_for_retained(&self, since: LogOffset) -> BoxFuture<'_, ()> {
        Box::pin(self.0.replay_order.wait(&self.0.node, &self.0.outboxes, since))
    }

    fn sync_retained(&self) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.0.node.retained.catch_up())
    }

    fn replay<'a>(&'a self, replay: &'a RetainedReplay) -> BoxFuture<'a, Result<(), StorageError>> {
        Box::pin(async move {
            for content in replay_records(replay) {
                self.0.node.requests.route(LogId::RETAINED, content).await?;
            }
            Ok(())
        })
    }

    fn delete_retained<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<(), StorageError>> {
        let row = Row { table: Table::Retained, key: topic.to_owned().into(), value: None };
        Box::pin(self.0.node.retained.put(vec![row]))
    }
}

/// Every node reads the retained log, so a replay names only the topics.
fn replay_records(replay: &RetainedReplay) -> Vec<Content> {
    let client_id = ClientId::new(replay.queue.name());
    let kind =
        if replay.queue.is_application() { Recipient::Application } else { Recipient::Device };
    let copies = replay.copies.iter().map(|(message, delivery)| {
        let copy = SessionCopy {
            client_id: client_id.clone(),
            incarnation: replay.incarnation,
            delivery: *delivery,
            subscription_ids: replay.subscription_ids.to_vec(),
        };
        (message.view().topic.to_owned(), kind(copy))
    });
    let overhead = REPLAY_OVERHEAD_BYTES + client_id.as_str().len();
    split(copies.collect(), |(topic, _): &(String, _)| overhead + topic.len())
        .map(|copies| Content::Replay { since: replay.since, now_ms: clock::wall_ms(), copies })
        .collect()
}
