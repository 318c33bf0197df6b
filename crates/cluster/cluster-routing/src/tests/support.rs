//! Nodes without sessions or queue owners.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use parking_lot::Mutex;
use sluice_cluster_control::{Channel, Control, Settings, accept_all};
use sluice_cluster_queues::application::MemoryTopics;
use sluice_cluster_queues::{Queues, Source};
use sluice_cluster_services::memory::{Connection, Servers};
use sluice_cluster_services::{Layout, Topic};
use sluice_mqtt::{ClientId, PacketId, QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::{ClusterRouting, Config, Routing, SessionRoute, SubscriptionRow};
use sluice_storage::{
    AppendOutcome, Batch, BatchBuilder, Durability, Epoch, Incarnation, MessageKind, MessageView,
    PendingAppend, Publisher, Row, RunId, StorageError, Table, decode_row, encode_row,
    pending_append,
};
use sluice_telemetry::clock;
use tokio::time::Instant;

use crate::Router;
use crate::notice::{Item, Notice};
use crate::sources::HighestSources;

pub(super) const FIRST: Incarnation = Incarnation::new(1);
/// All sessions are connected to this node, which only records its downlink.
const OBSERVER: &str = "node-0";

pub(super) fn message(payload: &str) -> MessageView<'_> {
    MessageView {
        kind: MessageKind::Publish,
        qos: QoS::AtLeastOnce,
        retain: false,
        packet_id: Some(PacketId::MIN),
        expiry_s: None,
        topic: "t",
        properties: &[],
        payload: payload.as_bytes(),
    }
}

pub(super) fn batch(
    client: &str,
    epoch: u64,
    now_ms: u64,
    message: &MessageView<'_>,
) -> Arc<Batch> {
    let (client_id, epoch) = (ClientId::new(client), Epoch::new(epoch));
    let mut batch =
        BatchBuilder::new(Arc::new(Publisher { client_id, incarnation: FIRST, epoch }), now_ms);
    batch.push(message);
    batch.finish()
}

/// A row is an epoch, and the payload of the Will that it makes due.
fn decode_session(client: &ClientId, value: &[u8]) -> Result<SessionRoute, StorageError> {
    let (epoch, will): (u64, Option<&str>) = decode_row(value, "session")?;
    let will = will.map(|will| MessageView { kind: MessageKind::Will, ..message(will) });
    Ok(SessionRoute {
        incarnation: FIRST,
        epoch: Epoch::new(epoch),
        node: OBSERVER.into(),
        is_connected: true,
        has_queue: client.as_str() == "queued",
        is_application: false,
        due_wills: will.iter().map(|will| batch(client.as_str(), epoch - 1, 0, will)).collect(),
    })
}

async fn open(connection: &Connection, number: u64) -> Control {
    let (run, layout) = (RunId::new(number + 1), Layout { publish: 2, queue: 1 });
    let settings = Settings::new(&format!("node-{number}"), run, layout, accept_all);
    Control::open(connection.services(), settings).await.unwrap()
}

pub(super) struct TestNode {
    pub(super) connection: Connection,
    pub(super) control: Control,
    pub(super) queues: Queues,
    pub(super) router: Router,
    pub(super) routing: Routing,
    started: (Instant, u64),
}

impl TestNode {
    pub(super) async fn start(servers: &Servers, number: u64) -> Self {
        let connection = servers.connect();
        let control = open(&connection, number).await;
        let topics = Arc::new(MemoryTopics::default());
        let queues =
            Queues::new(&control, Default::default(), |_, _| Err(StorageError::Fenced), topics);
        let routing = Routing::for_cluster(&Config::for_test(), Arc::default(), 100);
        let period = Duration::from_secs(1);
        let router = Router::new(&control, &queues, &routing, decode_session, period).unwrap();
        control.join().await.unwrap();
        try_join(control.start(), router.start()).await.unwrap();
        Self {
            connection,
            control,
            queues,
            router,
            routing,
            started: (Instant::now(), clock::wall_ms()),
        }
    }

    /// A wall clock that follows paused time.
    pub(super) fn now_ms(&self) -> u64 {
        self.started.1 + self.started.0.elapsed().as_millis() as u64
    }

    /// Runs two dispatchers for each log, as after a move.
    pub(super) async fn dispatch(&self) {
        let router = self.router.clone();
        let working = self.control.work(move |assignment| {
            if assignment.log().topic == Topic::Queue {
                return Box::pin(std::future::pending());
            }
            let both = try_join(router.work(assignment.clone()), router.work(assignment));
            Box::pin(async { both.await.map(drop) })
        });
        working.await.unwrap();
    }

    pub(super) async fn connect(&self, client: &str, epoch: u64, due_will: Option<&str>) {
        self.put(Table::Sessions, client.to_owned().into(), encode_row(&(epoch, due_will))).await;
    }

    pub(super) async fn subscribe(&self, client: &str) {
        self.connect(client, 1, None).await;
        let options = SubscriptionOptions::v3(QoS::ExactlyOnce);
        let row = SubscriptionRow { options, incarnation: FIRST, since: None };
        let key = SubscriptionRow::key(&ClientId::new(client), &TopicFilter::new("t").unwrap());
        self.put(Table::Subscriptions, key, row.encode()).await;
        self.router.mark_all().await.unwrap();
    }

    pub(super) fn append(
        &self,
        client: &str,
        epoch: u64,
        message: MessageView<'_>,
    ) -> PendingAppend {
        let (callback, pending) = pending_append();
        let retained: &[u32] = if message.retain { &[0] } else { &[] };
        let batch = batch(client, epoch, self.now_ms(), &message);
        self.router.log().retaining().unwrap().append_and_retain(batch, retained, callback, 0);
        pending
    }

    /// Publishes for the client `p`, and returns whether the message may be acknowledged.
    pub(super) async fn publish(&self, epoch: u64, message: MessageView<'_>) -> bool {
        matches!(self.append("p", epoch, message).outcome().await, AppendOutcome::Stored(_))
    }

    pub(super) fn retained(&self) -> Option<String> {
        let value = self.routing.retained.get_including_expired("t")?;
        Some(value.view().payload.escape_ascii().to_string())
    }

    /// Stores the row with which a queue owner reports whether it waits for memory.
    pub(super) async fn set_waiting_for_memory(&self, is_waiting: bool) {
        let value = vec![1, 0, 0, 0, 0, is_waiting.into()];
        self.put(Table::Settings, "queue-index/0".into(), value.into()).await;
    }

    async fn put(&self, table: Table, key: Bytes, value: Bytes) {
        let (callback, mut pending) = pending_append();
        let row = Row { table, key, value: Some(value) };
        self.control.tables().put(vec![row], Durability::Durable, callback, 0);
        assert_matches!(pending.outcome().await, AppendOutcome::Stored(_));
    }
}

pub(super) struct Observer(Arc<Mutex<Vec<(Source, Item)>>>);

impl Observer {
    pub(super) async fn start(servers: &Servers) -> Self {
        let control = open(&servers.connect(), 0).await;
        let observer = Self(Arc::default());
        let seen = Arc::clone(&observer.0);
        control.downlink().set_handler(Channel::Routing, move |_, body| {
            if let Notice::Output { items, .. } = Notice::decode(&body)? {
                seen.lock().extend(items);
            }
            Ok(())
        });
        control.join().await.unwrap();
        control.start().await.unwrap();
        observer
    }

    /// The payloads for each client, after some time. Checks that every repeat equals its original.
    pub(super) async fn received(&self) -> BTreeMap<String, Vec<String>> {
        tokio::time::sleep(Duration::from_secs(1)).await;
        let mut received = BTreeMap::<String, Vec<String>>::new();
        let (mut highest, mut originals) = (HighestSources::default(), BTreeMap::new());
        for (source, item) in self.0.lock().iter() {
            if !highest.advance(*source) {
                assert_eq!(originals.get(source), Some(&encode_row(item)), "{source:?}");
                continue;
            }
            originals.insert(*source, encode_row(item));
            let Item::Copies(copies) = item else { panic!("{item:?}") };
            for to in &copies.recipients {
                let payload = copies.message.0.view().payload.escape_ascii().to_string();
                received.entry(to.client_id.as_str().into()).or_default().push(payload);
            }
        }
        received
    }
}
