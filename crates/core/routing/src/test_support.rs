//! Set-up that the tests of several modules share.

use std::io;
use std::io::IoSlice;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_delivery::{
    BacklogMemory, DelayedMemory, DeliveryConfig, Outbox, OutboxOwner, OutboxSettings,
    SessionSnapshot, Socket,
};
use sluice_mqtt::{ClientId, ProtocolVersion, QoS, SubscriptionOptions, TopicFilter};
use sluice_storage::{
    AppendCallback, AppendOutcome, Batch, BatchBuilder, Committed, Durability, Epoch, Incarnation,
    LocalLog, LogBatch, LogIncarnation, LogItem, LogOffset, MessageKind, MessageView, Position,
    Publisher, Row, Stores, Table, TableObserver,
};

use crate::assembly::Assembly;
use crate::config::Config;
use crate::subscriptions::row::SubscriptionRow;
use crate::subscriptions::table::Subscriptions;

/// The incarnation of most sessions and queues in tests.
pub(crate) const FIRST: Incarnation = Incarnation::new(1);

pub(crate) fn at(offset: u64) -> Position {
    Position { partition: 0, offset: LogOffset::new(offset) }
}

pub(crate) trait LocalStores {
    fn local(&self) -> &Arc<dyn LocalLog>;
}

impl LocalStores for Stores {
    fn local(&self) -> &Arc<dyn LocalLog> {
        self.local_log.as_ref().expect("a single node")
    }
}

/// The arguments of [`Assembly::new`]. The default is a single node at its first start.
pub(crate) struct Setup {
    pub(crate) config: Config,
    pub(crate) committed: Committed,
    pub(crate) log_end: LogOffset,
    pub(crate) refill_limit: u64,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            config: Config::for_test(),
            committed: Committed::default(),
            log_end: LogOffset::ZERO,
            refill_limit: 100,
        }
    }
}

impl Setup {
    /// A single node that resumes at this commit.
    pub(crate) fn restarted(stores: &Stores, committed: &Committed) -> Self {
        Self {
            committed: committed.clone(),
            log_end: stores.local().end(0).offset,
            ..Self::default()
        }
    }

    /// A single node whose groups pick only available members.
    pub(crate) fn skipping_slow_members() -> Self {
        let config = Config { shared_skip_non_writable: true, ..Config::for_test() };
        Self { config, ..Self::default() }
    }

    pub(crate) fn build(self, stores: &Stores) -> Assembly {
        let Self { config, committed, log_end, refill_limit } = self;
        Assembly::new(
            &config,
            stores.local(),
            &stores.queues,
            &committed,
            log_end,
            Arc::default(),
            refill_limit,
        )
        .expect("the state decodes")
    }
}

/// Routing without sessions and subscriptions.
pub(crate) fn single_node(stores: &Stores) -> Assembly {
    Setup::default().build(stores)
}

pub(crate) struct IgnoreOutcome;

impl AppendCallback for IgnoreOutcome {
    fn on_complete(&self, _append_id: u64, _outcome: AppendOutcome) {}
}

pub(crate) fn batch(payload: &str) -> Arc<Batch> {
    let client_id = ClientId::new("publisher");
    let publisher = Publisher { client_id, incarnation: FIRST, epoch: Epoch::new(1) };
    let mut builder = BatchBuilder::new(Arc::new(publisher), 1000);
    builder.push(&MessageView {
        kind: MessageKind::Publish,
        qos: QoS::AtLeastOnce,
        retain: false,
        packet_id: None,
        expiry_s: None,
        topic: "t",
        properties: &[],
        payload: payload.as_bytes(),
    });
    builder.finish()
}

pub(crate) fn log_batch(payload: &str) -> LogBatch {
    let items = vec![(at(10), LogItem::Publishes(batch(payload)))];
    LogBatch { incarnation: LogIncarnation::new(1), items, end: at(11) }
}

pub(crate) fn append(stores: &Stores, payload: &str) {
    stores.log.append(batch(payload), Durability::Durable, Arc::new(IgnoreOutcome), 0);
}

pub(crate) fn subscribe(
    subscriptions: &Subscriptions,
    client_id: &ClientId,
    filter: &str,
    qos: QoS,
) {
    let filter = TopicFilter::new(filter).expect("a valid filter");
    let options = SubscriptionOptions::v3(qos);
    let row = SubscriptionRow { options, incarnation: FIRST, since: Some(LogOffset::new(0)) };
    let key = SubscriptionRow::key(client_id, &filter);
    let row = Row { table: Table::Subscriptions, key, value: Some(row.encode()) };
    subscriptions.apply(Position::default(), &row);
}

pub(crate) fn outbox_settings(client_id: &ClientId) -> OutboxSettings {
    OutboxSettings {
        client_id: client_id.clone(),
        version: ProtocolVersion::V311,
        receive_maximum: 10,
        maximum_packet_size: None,
        topic_alias_maximum: 0,
        problem_information: true,
        permissions: None,
        mount: sluice_mqtt::mount::Mount::default(),
    }
}

pub(crate) fn delivery_config() -> DeliveryConfig {
    DeliveryConfig {
        write_buffer_high_bytes: 64 << 10,
        write_buffer_low_bytes: 32 << 10,
        v3_receive_maximum: 10,
        delayed_messages: 0,
        delayed_bytes: 1 << 20,
        delayed_memory: DelayedMemory::new(1 << 20),
        backlog_memory: BacklogMemory::new(usize::MAX),
        delayed_ttl: Duration::ZERO,
        topic_alias_max: 0,
        topic_alias_min_bytes: 0,
        outgoing_rate: None,
        erasures: Default::default(),
    }
}

/// A socket that accepts everything, and counts the bytes.
pub(crate) struct CountingSocket(pub(crate) AtomicU64);

impl Socket for CountingSocket {
    fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        self.0.fetch_add(bytes as u64, Ordering::Relaxed);
        Ok(bytes)
    }

    fn start_writer(self: Arc<Self>, _: Arc<Outbox>, _: Weak<dyn OutboxOwner>) {
        unreachable!("everything is written at once");
    }
}

impl OutboxOwner for CountingSocket {
    fn write_side_ended(&self) {}
}

/// Connects a client without a persistent session.
pub(crate) fn connect(routing: &Assembly, client_id: &ClientId, socket: &Arc<CountingSocket>) {
    let (config, queues) = (Arc::new(delivery_config()), Arc::clone(&routing.queues.session));
    let outbox = Outbox::new(outbox_settings(client_id), config, queues);
    outbox.attach_socket(Arc::clone(socket) as _, Weak::<CountingSocket>::new());
    let session = SessionSnapshot {
        incarnation: FIRST,
        persistent: false,
        outbox: Some(outbox),
        ..SessionSnapshot::default()
    };
    routing.session_handles.ensure(client_id).set(session);
}

/// Like `connect`, for tests that do not look at the bytes sent to the client.
pub(crate) fn connect_and_discard_output(routing: &Assembly, client_id: &ClientId) {
    connect(routing, client_id, &Arc::new(CountingSocket(AtomicU64::new(0))));
}
