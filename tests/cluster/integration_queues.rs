//! The queues of integrations, which store many messages in each Kafka record (docs/decisions/032).

use std::assert_matches;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use sluice_cluster_queues::application::{DeliveryStates, ReaderId, TopicReaders, TopicState};
use sluice_harness::services::services;
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS};
use sluice_storage::{
    AppendOutcome, BatchBuilder, BoxFuture, Epoch, Incarnation, IntegrationProgress,
    LogIncarnation, LogOffset, MessageRef, PacketIdRange, Position, QueueEntry, QueueKey,
    RetentionLimits, SourceId, StorageError, pending_append,
};
use sluice_storage_cluster::{ApplicationLogs, Kafka, KafkaConfig, KafkaSettings};
use sluice_storage_testing::contract::{FIRST, batch_of, text};
use tokio::time::Instant;

use crate::application_nodes::{await_application_topics, committed_offset};

const KEEP_EVERYTHING: RetentionLimits =
    RetentionLimits { max_bytes: 1 << 40, max_age: Duration::from_hours(100 * 365 * 24) };

fn queue() -> QueueKey {
    QueueKey::Application(ClientId::new("$integration/1"))
}

fn numbers(range: Range<u64>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

fn entry(offset: u64, payload: &str) -> QueueEntry {
    let position = Position { partition: 3, offset: LogOffset::new(offset) };
    QueueEntry {
        source: SourceId { incarnation: LogIncarnation::new(5), position, index: 0 },
        message: MessageRef::new(batch_of("publisher", &[payload], None), 0),
        delivery: Delivery { qos: QoS::ExactlyOnce, retain: false },
        subscription_ids: Arc::from([]),
        expires_at_ms: None,
        group: None,
    }
}

/// The delivery state of a test's only queue, in place of the queue log.
#[derive(Default)]
struct SavedState(Mutex<Vec<u8>>);

impl DeliveryStates for SavedState {
    fn claim(&self, reader: &ReaderId) -> BoxFuture<'static, Result<TopicState, StorageError>> {
        let (queue, delivery) = (reader.queue.clone(), self.0.lock().clone());
        Box::pin(ready(Ok(TopicState { queue, incarnation: FIRST, delivery, end: 1 })))
    }

    fn save(
        &self,
        _reader: &ReaderId,
        delivery: Vec<u8>,
        _end: u64,
    ) -> BoxFuture<'static, Result<(), StorageError>> {
        *self.0.lock() = delivery;
        Box::pin(ready(Ok(())))
    }

    fn remove(&self, _queue: &QueueKey, _incarnation: Incarnation) {
        self.0.lock().clear();
    }
}

struct Cluster {
    settings: KafkaSettings,
    state: Arc<SavedState>,
    /// Creates the topic of the control log, from which new topics take their replica count.
    _kafka: Kafka,
}

struct Node {
    queues: Arc<dyn TopicReaders>,
    logs: ApplicationLogs,
}

impl Cluster {
    async fn start() -> Self {
        let services = services();
        let (servers, prefix) = (services.kafka().to_owned(), services.prefix());
        let settings = KafkaSettings::new(KafkaConfig { servers, prefix, ..Default::default() });
        let for_kafka = settings.clone();
        let kafka = tokio::task::spawn_blocking(move || Kafka::open(for_kafka));
        Self { settings, state: Arc::default(), _kafka: kafka.await.unwrap().unwrap() }
    }

    fn node(&self) -> Node {
        let runtime = tokio::runtime::Handle::current();
        let logs = ApplicationLogs::open(self.settings.clone(), runtime).unwrap();
        Node { queues: logs.topics().readers(Arc::clone(&self.state) as _), logs }
    }

    /// Starts a node that takes over the integration.
    async fn owner(&self, epoch: u64) -> Node {
        let node = self.node();
        node.open(epoch).await;
        node.progress().await;
        node
    }

    fn topic(&self) -> String {
        let KafkaConfig { servers, prefix, .. } = &self.settings.config;
        await_application_topics(servers, prefix, 1).remove(0)
    }

    fn client(&self) -> ClientConfig {
        ClientConfig::new().set("bootstrap.servers", &self.settings.config.servers).clone()
    }

    /// Deletes the records below this offset, as retention does.
    async fn delete_below(&self, offset: i64) {
        let admin: AdminClient<DefaultClientContext> = self.client().create().unwrap();
        let mut list = TopicPartitionList::new();
        list.add_partition_offset(&self.topic(), 0, Offset::Offset(offset)).unwrap();
        let deleted = admin.delete_records(&list, &AdminOptions::new()).await.unwrap();
        deleted.elements()[0].error().unwrap();
    }

    /// Appends one record for each message, as earlier builds did.
    fn append_singles(&self, numbers: Range<u8>) {
        let producer: BaseProducer =
            self.client().set("enable.idempotence", "true").create().unwrap();
        let topic = self.topic();
        for number in numbers {
            let batch = batch_of("publisher", &[&number.to_string()], None);
            // The format version, the same `SourceId` as in `entry` (four bytes),
            // QoS 1, no retain flag, no subscription IDs, no expiry, and the length of the batch.
            let fields = [1, 5, 3, number, 0, 1, 0, 0, 0, batch.body().len() as u8];
            let payload = [&fields[..], batch.body()].concat();
            assert!(producer.send(BaseRecord::<(), [u8]>::to(&topic).payload(&payload)).is_ok());
        }
        producer.flush(Duration::from_secs(30)).unwrap();
    }
}

impl Node {
    async fn open(&self, epoch: u64) {
        self.queues.open_with_epoch(&queue(), FIRST, Epoch::new(epoch)).await.unwrap();
    }

    async fn append(&self, numbers: Range<u64>) {
        self.store(&Vec::from_iter(numbers.map(|n| entry(n, &n.to_string())))).await;
    }

    async fn store(&self, entries: &[QueueEntry]) {
        self.logs.append_unrouted(&queue(), FIRST, entries).await.unwrap();
    }

    /// The sequence numbers and payloads of all unsent messages.
    async fn all(&self) -> Vec<(u64, String)> {
        let (mut after, mut found) = (0, Vec::new());
        loop {
            let page = self.queues.read(&queue(), FIRST, after, 50, 1 << 20).await.unwrap();
            let Some(last) = page.messages.last() else { return found };
            after = last.seq;
            found.extend(page.messages.iter().map(|read| (read.seq, text(&read.message))));
        }
    }

    async fn texts(&self) -> Vec<String> {
        self.all().await.into_iter().map(|(_, text)| text).collect()
    }

    async fn progress(&self) -> IntegrationProgress {
        self.queues.apply_retention(&queue(), FIRST, KEEP_EVERYTHING).await.unwrap()
    }

    async fn lag_and_lost(&self) -> (u64, u64) {
        let progress = self.progress().await;
        self.queues.flush_position(&queue(), FIRST).await.unwrap();
        (self.queues.count_from(&queue(), FIRST, progress.position).unwrap(), progress.lost)
    }

    async fn move_to(&self, position: u64) {
        self.queues.set_position(&queue(), FIRST, position);
        self.queues.flush_position(&queue(), FIRST).await.unwrap();
    }
}

/// INT-1: the new owner appends some messages again, and packs them differently.
#[tokio::test]
async fn another_node_resumes_inside_a_pack_with_the_same_sequence_numbers() {
    let cluster = Cluster::start().await;
    let old = cluster.owner(1).await;
    old.append(0..3000).await;
    let before = old.all().await;
    old.move_to(before[2600].0).await;

    let new = cluster.owner(2).await;
    assert_eq!(new.lag_and_lost().await, (400, 0));
    new.append(2000..3100).await;
    assert_eq!(new.texts().await, numbers(2600..3100));
    let after = new.all().await;
    assert_eq!(after[..400], before[2600..]);
    new.move_to(after[499].0 + 1).await;
    assert_eq!(new.lag_and_lost().await, (0, 0));

    new.move_to(new.queues.find_by_time(&queue(), FIRST, 0).await.unwrap()).await;
    let rewound = cluster.owner(3).await;
    assert_eq!(rewound.all().await, [&before[..2600], &after].concat());
}

/// INT-4: the nodes take turns, so each writes its pack without knowing of the previous pack.
#[tokio::test]
async fn lag_and_drops_are_exact_if_several_nodes_append() {
    let cluster = Cluster::start().await;
    let nodes = [cluster.owner(1).await, cluster.node(), cluster.node()];
    for (pack, node) in (0..12).zip(nodes.iter().cycle()) {
        node.append(10 * pack..10 * pack + 10).await;
    }
    assert_eq!(nodes[0].lag_and_lost().await, (120, 0));
    nodes[0].move_to(nodes[0].all().await[13].0).await;

    cluster.delete_below(5).await;
    let owner = cluster.owner(2).await;
    assert_eq!(owner.lag_and_lost().await, (70, 37));
    assert_eq!(owner.texts().await, numbers(50..120));

    cluster.delete_below(12).await;
    let owner = cluster.owner(3).await;
    assert_eq!(owner.lag_and_lost().await, (0, 70));
    owner.append(120..125).await;
    assert_eq!(owner.lag_and_lost().await, (5, 70));
    assert_eq!(owner.texts().await, numbers(120..125));
}

/// INT-4: the integration has read only small messages, but its backlog consists of large ones.
#[tokio::test]
async fn the_size_of_a_backlog_includes_messages_that_were_never_read() {
    let cluster = Cluster::start().await;
    let nodes = [cluster.owner(1).await, cluster.node()];
    nodes[0].append(0..10).await;
    nodes[0].move_to(nodes[0].all().await[9].0 + 1).await;
    assert_eq!(nodes[0].progress().await.unsent_bytes, 0);
    let append_100_kb = async |node: &Node, number| {
        node.store(&[entry(number, &"x".repeat(100_000))]).await;
    };
    // Rounded down to 10 kB, because the size includes headers.
    let unsent_kb = async |node: &Node| node.progress().await.unsent_bytes / 10_000 * 10;
    for (number, node) in (10..14).zip(nodes.iter().cycle()) {
        append_100_kb(node, number).await;
    }
    assert_eq!(unsent_kb(&nodes[0]).await, 400);

    let owner = cluster.owner(2).await;
    append_100_kb(&owner, 14).await;
    assert_eq!(unsent_kb(&owner).await, 500);
    cluster.delete_below(3).await;
    assert_eq!(unsent_kb(&owner).await, 300);
}

/// INT-1: a restart can reuse the Kafka consumer that has prefetched later records.
#[tokio::test]
async fn a_restarted_integration_reads_from_its_position() {
    let cluster = Cluster::start().await;
    let node = cluster.owner(1).await;
    node.append(0..20_000).await;
    for _ in 0..20 {
        node.open(1).await;
        let page = node.queues.read(&queue(), FIRST, 0, 1, 1).await.unwrap();
        assert_eq!(page.messages[0].message.view().payload, b"0");
    }
}

/// INT-4: the log is far larger than what the reader has prefetched.
#[tokio::test]
async fn packs_that_are_removed_ahead_of_the_reader_are_counted_in_messages() {
    let cluster = Cluster::start().await;
    let node = cluster.owner(1).await;
    node.append(0..100_000).await;
    cluster.delete_below(35).await;
    let read = node.all().await.len() as u64;
    assert!(read < 100_000);
    // The reader may still have got some of the removed messages.
    let (lag, lost) = node.lag_and_lost().await;
    assert!(lag <= read, "{lag} wait, but only {read} were read");
    assert_eq!(lag + lost, 100_000);
}

/// INT-4: a worker whose target is down has stopped reading.
#[tokio::test]
async fn drops_are_counted_without_a_read() {
    let cluster = Cluster::start().await;
    let node = cluster.owner(1).await;
    for pack in 0..9 {
        node.append(10 * pack..10 * pack + 10).await;
    }
    node.move_to(node.all().await[4].0).await;
    for deleted in [3, 6] {
        cluster.delete_below(deleted as i64).await;
        assert_eq!(node.lag_and_lost().await, (90 - 10 * deleted, 10 * deleted - 4));
    }
}

/// INT-4: a paused integration regularly reads its oldest message, to show the age of the backlog.
#[tokio::test]
async fn the_drops_of_a_paused_integration_are_counted_once() {
    let cluster = Cluster::start().await;
    let node = cluster.owner(1).await;
    for pack in 0..9 {
        node.append(10 * pack..10 * pack + 10).await;
    }
    for deleted in [0, 3, 6] {
        cluster.delete_below(deleted as i64).await;
        node.queues.read(&queue(), FIRST, node.progress().await.position - 1, 1, 1).await.unwrap();
        assert_eq!(node.lag_and_lost().await, (90 - 10 * deleted, 10 * deleted));
    }
    node.open(2).await;
    assert_eq!(node.lag_and_lost().await, (30, 60));
}

/// INT-1: the search for probes reads far ahead of the worker, and the two take turns.
#[tokio::test]
async fn a_read_that_jumps_ahead_discards_nothing() {
    let cluster = Cluster::start().await;
    let node = cluster.owner(1).await;
    for pack in [0, 1, 2, 3, 2, 4, 5] {
        node.append(10 * pack..10 * pack + 10).await;
    }
    let messages = node.all().await;
    for reads in [[2, 55], [39, 2], [2, 15]] {
        // The second read begins before the first has replaced the stream.
        let begin =
            |index: usize| (index, node.queues.read(&queue(), FIRST, messages[index].0, 1, 1));
        for (index, read) in reads.map(begin) {
            let page = read.await.unwrap();
            assert_eq!(page.messages[0].seq, messages[index + 1].0, "{index} of {reads:?}");
        }
        assert_eq!(node.texts().await, numbers(0..60), "{reads:?}");
        // The next jumps pass messages that the reader has not seen.
        node.open(1).await;
    }
    assert_eq!(node.lag_and_lost().await.1, 0);
    assert_eq!(cluster.owner(2).await.all().await, messages);
}

/// STO-14.
#[tokio::test]
async fn single_messages_of_earlier_builds_keep_their_sequence_numbers() {
    let cluster = Cluster::start().await;
    let old = cluster.owner(1).await;
    cluster.append_singles(0..5);
    old.move_to(2).await;
    cluster.delete_below(2).await;

    let node = cluster.owner(2).await;
    assert_eq!(node.texts().await, numbers(2..5));
    node.append(5..10).await;
    cluster.append_singles(10..12);
    assert_eq!(node.lag_and_lost().await, (10, 1));
    assert_eq!(node.texts().await, numbers(2..12));
    let messages = node.all().await;
    assert_eq!((messages[0].0, messages[2].0), (3, 5));
    assert_eq!(node.queues.find_by_time(&queue(), FIRST, 0).await.unwrap(), 3);
}

#[tokio::test]
async fn an_integration_whose_position_redis_has_lost_is_converted_at_its_first_unfinished_pack() {
    let cluster = Cluster::start().await;
    let old = cluster.owner(1).await;
    for pack in 0..3 {
        old.append(10 * pack..10 * pack + 10).await;
    }
    let messages = old.all().await;
    let KafkaConfig { servers, prefix, .. } = &cluster.settings.config;
    for (last_sent, offset) in [(9, 1), (28, 2)] {
        let deadline = Instant::now() + Duration::from_mins(1);
        while committed_offset(servers, prefix, &cluster.topic()) != Some(Offset::Offset(offset)) {
            assert!(Instant::now() < deadline, "offset {offset} was not committed");
            old.move_to(messages[last_sent].0 + 1).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    let mut topic = TopicState { queue: queue(), incarnation: FIRST, delivery: Vec::new(), end: 4 };
    old.logs.resume_at_commit(&mut topic).await.unwrap();
    *cluster.state.0.lock() = topic.delivery;
    let new = cluster.owner(2).await;
    assert_eq!(new.lag_and_lost().await, (10, 0));
    assert_eq!(new.all().await, messages[20..]);
}

/// INT-2: a rewind makes an integration resend its messages from a given time. It uses the time at
/// which a message was received, not appended. So if a failover has appended a message twice, the
/// rewind begins at the first copy.
#[tokio::test]
async fn a_rewind_finds_messages_by_receive_time() {
    let cluster = Cluster::start().await;
    let node = cluster.owner(1).await;
    let start_ms = sluice_telemetry::clock::wall_ms() - 60_000;
    let example = batch_of("publisher", &["text"], None);
    let received = |offset| {
        let mut batch = BatchBuilder::new(Arc::clone(example.publisher()), start_ms + offset);
        batch.push(&example.view(0));
        QueueEntry { message: MessageRef::new(batch.finish(), 0), ..entry(offset, "") }
    };
    node.store(&[10, 20, 10, 20, 30].map(received)).await;
    let page = node.queues.read(&queue(), FIRST, 0, 10, 1 << 20).await.unwrap();
    let (first, end) = (page.messages[0].seq, page.next_seq);
    for (since_ms, seq) in
        [(0, first), (start_ms + 20, first + 1), (start_ms + 21, first + 4), (start_ms + 31, end)]
    {
        assert_eq!(node.queues.find_by_time(&queue(), FIRST, since_ms).await.unwrap(), seq);
    }
}

/// APP-2: a connection that uses packet IDs reserved by the previous connection saves nothing when
/// it sends messages. If its node crashes, these messages must still be resent with DUP, so the
/// final send position (`sent_below`) that the previous connection saved must no longer apply.
#[tokio::test]
async fn the_final_send_position_of_an_application_log_is_used_only_once() {
    let cluster = Cluster::start().await;
    let queue = QueueKey::Application(ClientId::new("a"));
    let sent_below = async |node: &Node, epoch| {
        node.queues.open_with_epoch(&queue, FIRST, Epoch::new(epoch)).await.unwrap().sent_below
    };
    let node = cluster.node();
    sent_below(&node, 1).await;
    let entries = Vec::from_iter((0..10).map(|number| entry(number, "")));
    node.logs.append_unrouted(&queue, FIRST, &entries).await.unwrap();
    let (callback, mut reserved) = pending_append();
    let range = PacketIdRange { first_seq: 1, first_id: PacketId::MIN, count: 1024 };
    node.queues.reserve_ids(&queue, FIRST, range, callback, 0);
    assert_matches!(reserved.outcome().await, AppendOutcome::Stored(_));
    node.queues.close(&queue, FIRST, 4);
    assert_eq!(sent_below(&node, 2).await, 4);
    // Assume that the second connection sends the messages from 4 to 10, and its node crashes.
    assert_eq!(sent_below(&cluster.node(), 3).await, 11, "all messages may have been sent");
}
