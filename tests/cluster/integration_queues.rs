//! The queues of integrations, which store many messages in each Kafka record (docs/decisions/032).

use std::ops::Range;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use sluice_mqtt::ClientId;
use sluice_storage::{
    Epoch, IntegrationProgress, QueueAppend, QueueHandles, QueueKey, RetentionLimits,
};
use sluice_storage_cluster::{ApplicationLogs, Kafka, KafkaConfig, KafkaSettings, Redis};
use sluice_storage_testing::contract::{FIRST, batch_of};

use crate::application_nodes::{application_topics, committed_offset};
use crate::redis_helpers::{all, copy, texts, wait_until};
use crate::redis_server::RedisServer;
use crate::services::services;

const KEEP_EVERYTHING: RetentionLimits =
    RetentionLimits { max_bytes: 1 << 40, max_age: Duration::from_secs(100 * 365 * 24 * 3600) };

fn queue() -> QueueKey {
    QueueKey::Application(ClientId::new("$integration/1"))
}

fn numbers(range: Range<u64>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

struct Cluster {
    settings: KafkaSettings,
    redis: Redis,
    server: RedisServer,
    /// Creates the topic of the publish log, from which new topics take their replica count.
    _kafka: Kafka,
}

struct Node {
    queues: QueueHandles,
    _logs: ApplicationLogs,
}

impl Cluster {
    async fn start() -> Option<Self> {
        let services = services()?;
        let (servers, prefix) = (services.kafka().to_owned(), services.prefix());
        let settings = KafkaSettings::new(KafkaConfig { servers, prefix, ..Default::default() });
        let server = RedisServer::start();
        let redis = Redis::connect(server.settings()).await.unwrap();
        let for_kafka = settings.clone();
        let kafka = tokio::task::spawn_blocking(move || Kafka::open(for_kafka));
        Some(Self { settings, redis, server, _kafka: kafka.await.unwrap().unwrap() })
    }

    fn node(&self) -> Node {
        let (states, devices) = (self.redis.delivery_states(), self.redis.queues());
        let runtime = tokio::runtime::Handle::current();
        let logs = ApplicationLogs::open(self.settings.clone(), states, devices, runtime).unwrap();
        Node { queues: logs.queues(), _logs: logs }
    }

    /// Starts a node that takes over the integration.
    async fn owner(&self, epoch: u64) -> Node {
        let node = self.node();
        node.open(epoch).await;
        node.progress().await;
        node
    }

    fn topic(&self) -> String {
        application_topics(&self.settings.config.servers, &self.settings.config.prefix).remove(0)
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
            // The format version, the same `SourceId` as in `redis_helpers::copy` (four bytes),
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
        self.queues.integration.open_with_epoch(&queue(), FIRST, Epoch::new(epoch)).await.unwrap();
    }

    async fn append(&self, numbers: Range<u64>) {
        let entries = numbers.flat_map(|n| copy(&queue(), n, &n.to_string()).entries).collect();
        let append = QueueAppend { queue: queue(), incarnation: FIRST, entries };
        self.queues.append.append(vec![append]).await.unwrap();
    }

    async fn progress(&self) -> IntegrationProgress {
        self.queues.integration.apply_retention(&queue(), FIRST, KEEP_EVERYTHING).await.unwrap()
    }

    async fn lag_and_lost(&self) -> (u64, u64) {
        let progress = self.progress().await;
        self.queues.integration.flush_position(&queue(), FIRST).await.unwrap();
        (
            self.queues.integration.count_from(&queue(), FIRST, progress.position).unwrap(),
            progress.lost,
        )
    }

    async fn move_to(&self, position: u64) {
        self.queues.integration.set_position(&queue(), FIRST, position);
        self.queues.integration.flush_position(&queue(), FIRST).await.unwrap();
    }
}

/// INT-1: the new owner appends some messages again, and packs them differently.
#[tokio::test]
async fn another_node_resumes_inside_a_pack_with_the_same_sequence_numbers() {
    let Some(cluster) = Cluster::start().await else { return };
    let old = cluster.owner(1).await;
    old.append(0..3000).await;
    let before = all(&*old.queues.integration, &queue()).await;
    old.move_to(before[2600].0).await;

    let new = cluster.owner(2).await;
    assert_eq!(new.lag_and_lost().await, (400, 0));
    new.append(2000..3100).await;
    assert_eq!(texts(&*new.queues.integration, &queue()).await, numbers(2600..3100));
    let after = all(&*new.queues.integration, &queue()).await;
    assert_eq!(after[..400], before[2600..]);
    new.move_to(after[499].0 + 1).await;
    assert_eq!(new.lag_and_lost().await, (0, 0));

    new.move_to(new.queues.integration.find_by_time(&queue(), FIRST, 0).await.unwrap()).await;
    let rewound = cluster.owner(3).await;
    assert_eq!(
        all(&*rewound.queues.integration, &queue()).await,
        [&before[..2600], &after].concat()
    );
}

/// INT-1, APP-3: duplicates count towards the size limit, so they would push out unsent messages.
#[tokio::test]
async fn a_node_skips_most_messages_that_another_node_has_stored() {
    let Some(cluster) = Cluster::start().await else { return };
    let payload = |number: u64| format!("{number:10000}");
    for queue in [queue(), QueueKey::Application(ClientId::new("backend"))] {
        let append = async |node: &Node, numbers: Range<u64>| {
            let entries = numbers.flat_map(|n| copy(&queue, n, &payload(n)).entries).collect();
            let append = QueueAppend { queue: queue.clone(), incarnation: FIRST, entries };
            node.queues.append.append(vec![append]).await.unwrap();
        };
        let (owner, other) = (cluster.node(), cluster.node());
        owner.queues.integration.open_with_epoch(&queue, FIRST, Epoch::new(1)).await.unwrap();
        append(&owner, 0..1000).await;
        // The other node overtakes the owner in small steps. Then the owner catches up in one.
        for first in (0..2000).step_by(20) {
            append(&other, first..first + 20).await;
        }
        append(&owner, 1000..2010).await;
        let stored = owner.queues.inspect.depth(&queue);
        assert!((2010..2600).contains(&stored), "{queue} has {stored} messages");
        assert!(
            texts(&*owner.queues.integration, &queue).await.into_iter().eq((0..2010).map(payload))
        );
    }
}

#[tokio::test]
async fn a_node_that_does_not_run_an_integration_appends_only_missing_messages() {
    let Some(cluster) = Cluster::start().await else { return };
    let (owner, other) = (cluster.owner(1).await, cluster.node());
    owner.append(0..10).await;
    other.append(0..5).await;
    owner.append(10..20).await;
    other.append(5..30).await;
    assert_eq!(owner.lag_and_lost().await, (30, 0));
    assert_eq!(texts(&*owner.queues.integration, &queue()).await, numbers(0..30));
}

/// INT-4: the nodes take turns, so each writes its pack without knowing of the previous pack.
#[tokio::test]
async fn lag_and_drops_are_exact_if_several_nodes_append() {
    let Some(cluster) = Cluster::start().await else { return };
    let nodes = [cluster.owner(1).await, cluster.node(), cluster.node()];
    for (pack, node) in (0..12).zip(nodes.iter().cycle()) {
        node.append(10 * pack..10 * pack + 10).await;
    }
    assert_eq!(nodes[0].lag_and_lost().await, (120, 0));
    nodes[0].move_to(all(&*nodes[0].queues.integration, &queue()).await[13].0).await;

    cluster.delete_below(5).await;
    let owner = cluster.owner(2).await;
    assert_eq!(owner.lag_and_lost().await, (70, 37));
    assert_eq!(texts(&*owner.queues.integration, &queue()).await, numbers(50..120));

    cluster.delete_below(12).await;
    let owner = cluster.owner(3).await;
    assert_eq!(owner.lag_and_lost().await, (0, 70));
    owner.append(120..125).await;
    assert_eq!(owner.lag_and_lost().await, (5, 70));
    assert_eq!(texts(&*owner.queues.integration, &queue()).await, numbers(120..125));
}

/// INT-4: the integration has read only small messages, but its backlog consists of large ones.
#[tokio::test]
async fn the_size_of_a_backlog_includes_messages_that_were_never_read() {
    let Some(cluster) = Cluster::start().await else { return };
    let nodes = [cluster.owner(1).await, cluster.node()];
    nodes[0].append(0..10).await;
    nodes[0].move_to(all(&*nodes[0].queues.integration, &queue()).await[9].0 + 1).await;
    assert_eq!(nodes[0].progress().await.unsent_bytes, 0);
    let append_100_kb = async |node: &Node, number| {
        node.queues
            .append
            .append(vec![copy(&queue(), number, &"x".repeat(100_000))])
            .await
            .unwrap();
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
    let Some(cluster) = Cluster::start().await else { return };
    let node = cluster.owner(1).await;
    node.append(0..20_000).await;
    for _ in 0..20 {
        node.open(1).await;
        let page = node.queues.integration.read(&queue(), FIRST, 0, 1, 1).await.unwrap();
        assert_eq!(page.messages[0].message.view().payload, b"0");
    }
}

/// INT-4: the log is far larger than what the reader has prefetched.
#[tokio::test]
async fn packs_that_are_removed_ahead_of_the_reader_are_counted_in_messages() {
    let Some(cluster) = Cluster::start().await else { return };
    let node = cluster.owner(1).await;
    node.append(0..100_000).await;
    cluster.delete_below(35).await;
    let read = all(&*node.queues.integration, &queue()).await.len() as u64;
    assert!(read < 100_000);
    assert_eq!(node.progress().await.lost, 100_000 - read);
}

/// INT-4: a paused integration regularly reads its oldest message, to show the age of the backlog.
#[tokio::test]
async fn the_drops_of_a_paused_integration_are_counted_once() {
    let Some(cluster) = Cluster::start().await else { return };
    let node = cluster.owner(1).await;
    for pack in 0..9 {
        node.append(10 * pack..10 * pack + 10).await;
    }
    for deleted in [0, 3, 6] {
        cluster.delete_below(deleted as i64).await;
        node.queues
            .integration
            .read(&queue(), FIRST, node.progress().await.position - 1, 1, 1)
            .await
            .unwrap();
        assert_eq!(node.lag_and_lost().await, (90 - 10 * deleted, 10 * deleted));
    }
    node.open(2).await;
    assert_eq!(node.lag_and_lost().await, (30, 60));
}

/// STO-14.
#[tokio::test]
async fn single_messages_of_earlier_builds_keep_their_sequence_numbers() {
    let Some(cluster) = Cluster::start().await else { return };
    let old = cluster.owner(1).await;
    cluster.append_singles(0..5);
    old.move_to(2).await;
    cluster.delete_below(2).await;

    let node = cluster.owner(2).await;
    assert_eq!(texts(&*node.queues.integration, &queue()).await, numbers(2..5));
    node.append(5..10).await;
    cluster.append_singles(10..12);
    assert_eq!(node.lag_and_lost().await, (10, 1));
    assert_eq!(texts(&*node.queues.integration, &queue()).await, numbers(2..12));
    let messages = all(&*node.queues.integration, &queue()).await;
    assert_eq!((messages[0].0, messages[2].0), (3, 5));
    assert_eq!(node.queues.integration.find_by_time(&queue(), FIRST, 0).await.unwrap(), 3);
}

#[tokio::test]
async fn an_integration_resumes_at_its_first_unfinished_pack_if_redis_loses_its_position() {
    let Some(cluster) = Cluster::start().await else { return };
    let old = cluster.owner(1).await;
    for pack in 0..3 {
        old.append(10 * pack..10 * pack + 10).await;
    }
    let messages = all(&*old.queues.integration, &queue()).await;
    let KafkaConfig { servers, prefix, .. } = &cluster.settings.config;
    for (last_sent, offset) in [(9, 1), (28, 2)] {
        wait_until("the commit", async || {
            old.move_to(messages[last_sent].0 + 1).await;
            committed_offset(servers, prefix, &cluster.topic()) == Some(Offset::Offset(offset))
        })
        .await;
    }
    cluster.server.command(&["FLUSHALL"]);
    let new = cluster.owner(2).await;
    assert_eq!(new.lag_and_lost().await, (10, 0));
    assert_eq!(all(&*new.queues.integration, &queue()).await, messages[20..]);
}
