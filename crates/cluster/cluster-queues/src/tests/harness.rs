//! Nodes without sessions and dispatchers. The tests play both.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_cluster_control::{Assignment, Control, Watched, accept_all};
use sluice_cluster_services::memory::{Connection, LinkFaults, Servers, Traffic};
use sluice_cluster_services::{Layout, LogId, Topic, write};
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    Durability, Epoch, Incarnation, LogOffset, MessageRef, Page, QueueEntry, QueueHandles, Row,
    RunId, StorageError, Table, pending_append,
};
use sluice_storage_testing::contract::{FIRST, batch_of, device_queue, text};

use crate::application::MemoryTopics;
use crate::{
    AppendRecord, Copies, Limits, QueueSink, Queues, Recipient, SessionCopy, SessionState,
    Settings, Source, StoredMessage, describe_record,
};

pub(super) const QUEUE_LOG: LogId = Topic::Queue.partition(0);
pub(super) const PAYLOAD_LOG: LogId = Topic::Payload.partition(0);
/// Every session with a row is connected, with this epoch.
pub(super) const EPOCH: Epoch = Epoch::new(1);
/// The test messages were received long ago, and must not expire.
pub(super) const LIMITS: Limits = Limits { messages: 10_000, bytes: 1 << 30, ttl_ms: u64::MAX };

pub(super) async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Returns a function that gives a random number below its argument.
pub(super) fn random(seed: u64) -> impl FnMut(u64) -> u64 {
    let mut calls = 0_u64;
    move |bound| {
        calls += 1;
        xxhash_rust::xxh3::xxh3_64_with_seed(&calls.to_le_bytes(), seed) % bound
    }
}

pub(super) fn device(client: &str, incarnation: Incarnation) -> Recipient {
    let delivery = Delivery { qos: QoS::AtLeastOnce, retain: false };
    let client_id = ClientId::new(client);
    Recipient::Device(SessionCopy { client_id, incarnation, delivery, subscription_ids: vec![] })
}

pub(super) fn copies(number: u64, text: &str, recipients: Vec<Recipient>) -> Copies {
    let (log, position) = (Topic::Publish.partition(0), LogOffset::new(number));
    let message = StoredMessage(MessageRef::new(batch_of("publisher", &[text], None), 0));
    Copies {
        source: Source { log, position, index: 0, part: 0 },
        message,
        is_live: true,
        recipients,
    }
}

/// What a client's connection has heard.
#[derive(Clone, Copy, Default)]
pub(super) struct Heard {
    pub end: u64,
    pub offered: usize,
}

#[derive(Default)]
pub(super) struct Sink(pub Watched<BTreeMap<ClientId, Heard>>);

impl QueueSink for Sink {
    fn offer(&self, id: &ClientId, of: Incarnation, first: u64, entries: &[QueueEntry], _: bool) {
        self.0.borrow().entry(id.clone()).or_default().offered += entries.len();
        self.extended(id, of, first + entries.len() as u64);
    }

    fn extended(&self, client_id: &ClientId, _: Incarnation, end: u64) {
        self.0.change(|all| {
            let heard = all.entry(client_id.clone()).or_default();
            heard.end = heard.end.max(end);
        });
    }
}

/// Dropping it is a crash.
pub(super) struct Node {
    pub connection: Connection,
    pub control: Control,
    pub queues: Queues,
    pub handles: QueueHandles,
    pub sink: Arc<Sink>,
}

impl Node {
    pub(super) fn block(&self, blocked: &'static [Traffic]) {
        self.connection.set_faults(LinkFaults { blocked, ..LinkFaults::default() });
    }

    /// The session of a row without content cannot be decoded, so the sweep leaves it alone.
    pub(super) async fn put_session(&self, client: &str, value: Option<&'static str>) {
        let (key, value) = (client.to_owned().into(), value.map(Into::into));
        let (callback, mut stored) = pending_append();
        let rows = vec![Row { table: Table::Sessions, key, value }];
        self.control.tables().put(rows, Durability::Durable, callback, 0);
        stored.outcome().await;
    }

    pub(super) async fn open(&self, client: &str) {
        self.handles.session.open_with_epoch(&device_queue(client), FIRST, EPOCH).await.unwrap();
    }

    pub(super) async fn page(&self, client: &str, after: u64, max: usize) -> Page {
        self.handles.session.read(&device_queue(client), FIRST, after, max, 1 << 20).await.unwrap()
    }

    pub(super) fn ack(&self, client: &str, seq: u64) {
        self.handles.session.ack(&device_queue(client), FIRST, &[seq], seq + 1);
    }

    pub(super) async fn depth(&self, client: &str) -> Option<u64> {
        Some(self.handles.inspect.summary(&device_queue(client), FIRST).await.ok()?.messages)
    }

    /// Whether this node refuses messages for the client, even while that is connected.
    pub(super) fn is_closed(&self, client: &str) -> bool {
        self.queues.tenants().closed_for(client, Some(true)).is_some()
    }

    /// Reads and acknowledges the whole queue.
    pub(super) async fn drain(&self, client: &str) -> Vec<String> {
        self.open(client).await;
        let (mut texts, mut after) = (Vec::new(), 0);
        while let Some(queued) = self.page(client, after, 1).await.messages.pop() {
            texts.push(text(&queued.message));
            after = queued.seq;
            self.ack(client, after);
        }
        texts
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.connection.crash();
        self.control.abort();
    }
}

pub(super) struct Cluster {
    pub servers: Servers,
    pub settings: Settings,
    pub partitions: u32,
    pub topics: MemoryTopics,
    runs: u64,
    messages: u64,
    assignment: Arc<Mutex<Option<Assignment>>>,
}

impl Cluster {
    pub(super) fn new(seed: u64) -> Self {
        let servers = Servers::with_record_limit(seed, 256 << 10);
        let settings = Settings { limits: LIMITS, ..Settings::default() };
        Self {
            servers,
            settings,
            partitions: 1,
            topics: MemoryTopics::default(),
            runs: 0,
            messages: 0,
            assignment: Arc::default(),
        }
    }

    /// Starts a node that owns no partition, and creates these sessions.
    pub(super) async fn node(&mut self, sessions: &[&str]) -> Node {
        self.runs += 1;
        let (connection, run) = (self.servers.connect(), RunId::from_random(self.runs));
        let layout = Layout { publish: 1, queue: self.partitions };
        let settings =
            sluice_cluster_control::Settings::new(&format!("n{run}"), run, layout, accept_all);
        let control = Control::open(connection.services(), settings).await.unwrap();
        let decode = |_: &ClientId, row: &[u8]| match row {
            [] => Err(StorageError::Damaged("an empty row".into())),
            _ => Ok(SessionState { incarnation: FIRST, epoch: EPOCH, is_connected: true }),
        };
        let queues = Queues::new(&control, self.settings, decode, Arc::new(self.topics.clone()));
        let sink = Arc::<Sink>::default();
        queues.set_sink(Arc::<Sink>::clone(&sink));
        control.join().await.unwrap();
        queues.start();
        control.start().await.unwrap();
        let node = Node { connection, control, handles: queues.handles(), queues, sink };
        for client in sessions {
            node.put_session(client, Some("connected")).await;
        }
        node
    }

    pub(super) async fn owner(&mut self, sessions: &[&str]) -> Node {
        let node = self.node(sessions).await;
        let (queues, newest) = (node.queues.clone(), Arc::clone(&self.assignment));
        let working = node.control.work(move |assignment| match assignment.log().topic {
            Topic::Queue => queues.work(newest.lock().insert(assignment).clone()),
            _ => Box::pin(async move {
                assignment.stopped().await;
                Ok(())
            }),
        });
        working.await.unwrap();
        node
    }

    /// Starts a node that works on the partition although another node owns it.
    pub(super) async fn second_owner(&mut self) -> Node {
        let node = self.node(&[]).await;
        let work = node.queues.work(self.assignment.lock().clone().expect("there is an owner"));
        node.control.spawn("second owner", async { drop(work.await) });
        node
    }

    pub(super) async fn publish(&mut self, node: &Node, clients: &[&str], text: &str) {
        let log = node.control.layout().queue_log(&device_queue(clients[0]));
        self.append(node, log, text, clients.iter().map(|id| device(id, FIRST)).collect()).await;
    }

    /// Publishes slowly to the clients in turn, as a node would admit it, until all their queues are
    /// closed. Returns the number of messages.
    pub(super) async fn fill(&mut self, node: &Node, clients: &[&str]) -> u64 {
        let mut count = 0;
        while clients.iter().any(|client| !node.is_closed(client)) {
            for client in clients {
                if !node.is_closed(client) {
                    self.publish(node, &[*client], "x").await;
                    count += 1;
                    pass(2).await;
                }
            }
            assert!(count < 1000, "the queues are never closed");
        }
        count
    }

    pub(super) async fn append(&mut self, node: &Node, log: LogId, text: &str, to: Vec<Recipient>) {
        self.messages += 1;
        let (mut record, control) = (AppendRecord::default(), &node.control);
        record.push(&copies(self.messages, text, to));
        let limits = Limits { ttl_ms: self.settings.limits.ttl_ms, ..node.queues.limits() };
        let record = record.finish(control.address(), control.position(), limits);
        while write(&*control.services().logs.writer(log), record.clone()).await.is_err() {}
    }

    /// How often a word occurs in the description of the queue log.
    pub(super) fn logged(&self, word: &str) -> usize {
        let records = self.servers.records(QUEUE_LOG);
        records.iter().map(|record| describe_record(&record.value).matches(word).count()).sum()
    }

    pub(super) fn saved_payloads(&self) -> usize {
        self.servers.compact(PAYLOAD_LOG);
        self.servers.records(PAYLOAD_LOG).iter().filter(|record| !record.value.is_empty()).count()
    }
}
