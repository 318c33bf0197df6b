//! The contract tests of all storage traits on a real Kafka and a real Redis. To simulate a crash,
//! they drop the Kafka and Redis clients without a clean shutdown.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::Offset;
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    AppendOutcome, BatchBuilder, BoxFuture, Epoch, LogIncarnation, LogOffset, MessageRef, Position,
    QueueAppend, QueueEntry, QueueKey, SourceId, Stores, Window, pending_append,
};
use sluice_storage_cluster::{
    ApplicationLogs, Kafka, KafkaConfig, KafkaSettings, Redis, RedisSettings,
};
use sluice_storage_testing::contract::{Backend, FIRST, Factory, Options, SECOND, batch_of, suite};

use crate::application_nodes::{application_topics, committed_offset};
use crate::redis_helpers::{
    FIRST_EPOCH, SECOND_EPOCH, THIRD_EPOCH, copy, id_range, texts, wait_until,
};
use crate::redis_server::RedisServer;
use crate::services::services;

struct KafkaAndRedis;

struct ClusterBackend {
    kafka_settings: KafkaSettings,
    redis_settings: RedisSettings,
    open: Option<(Kafka, Redis, ApplicationLogs)>,
}

impl ClusterBackend {
    async fn reopen(&mut self, is_clean: bool) {
        if let Some((kafka, redis, applications)) = self.open.take() {
            if is_clean {
                applications.stop(Duration::from_secs(15)).await.unwrap();
                redis.stop(Duration::from_secs(15)).await.unwrap();
            } else {
                // Calls that have not reached Redis yet may be lost.
                drop(redis);
                tokio::task::spawn_blocking(move || drop(applications)).await.unwrap();
            }
            let end = move || {
                if is_clean {
                    kafka.stop().unwrap();
                }
                drop(kafka);
            };
            tokio::task::spawn_blocking(end).await.unwrap();
        }
        let settings = self.kafka_settings.clone();
        let kafka = tokio::task::spawn_blocking(move || Kafka::open(settings));
        let redis = Redis::connect(self.redis_settings.clone()).await;
        let (kafka, redis) = (kafka.await.unwrap().unwrap(), redis.unwrap());
        let (settings, delivery_states, queues) =
            (self.kafka_settings.clone(), redis.delivery_states(), redis.queues());
        let runtime = tokio::runtime::Handle::current();
        let open = move || ApplicationLogs::open(settings, delivery_states, queues, runtime);
        let applications = tokio::task::spawn_blocking(open).await.unwrap().unwrap();
        self.open = Some((kafka, redis, applications));
    }
}

impl Backend for ClusterBackend {
    fn stores(&self) -> Stores {
        let (kafka, redis, applications) = self.open.as_ref().unwrap();
        Stores {
            log: kafka.log(),
            tables: kafka.tables(),
            queues: applications.queues(),
            quota_bucket: redis.quota_bucket(),
            device_bucket: redis.device_bucket(),
            peers: None,
        }
    }

    fn crash(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.reopen(false))
    }

    fn restart(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(self.reopen(true))
    }
}

impl Factory for KafkaAndRedis {
    fn make(&self, options: Options) -> BoxFuture<'_, Box<dyn Backend>> {
        Box::pin(async move {
            let services = services().expect("the services are running");
            let prefix = services.prefix();
            let window = Window { capacity: options.tokens, period: Duration::from_secs(3600) };
            let redis_settings = RedisSettings {
                kind: services.redis(),
                prefix: prefix.as_str().into(),
                queue_limit: options.queue_limit,
                queue_ttl: Duration::from_millis(options.queue_ttl_ms),
                quota_windows: vec![window],
                ..RedisSettings::default()
            };
            let kafka_settings = KafkaSettings::new(KafkaConfig {
                servers: services.kafka().to_owned(),
                prefix,
                ..KafkaConfig::default()
            });
            let mut backend = ClusterBackend { kafka_settings, redis_settings, open: None };
            backend.reopen(true).await;
            Box::new(backend) as Box<dyn Backend>
        })
    }

    fn is_ready(&self) -> bool {
        services().is_some()
    }

    fn seeds(&self) -> u64 {
        1
    }
}

suite!(KafkaAndRedis);

/// INT-2: a rewind makes an integration resend its messages from a given time. It uses the time at
/// which a message was received, not appended. So if a failover has appended a message twice, the
/// rewind begins at the first copy.
#[tokio::test]
async fn a_rewind_finds_messages_by_receive_time() {
    if !KafkaAndRedis.is_ready() {
        return;
    }
    let backend = KafkaAndRedis.make(Options::default()).await;
    let queues = backend.stores().queues;
    let queue = QueueKey::Application(ClientId::new("$integration/1"));
    queues.session.open(&queue, FIRST).await.unwrap();
    let start_ms = sluice_telemetry::clock::wall_ms() - 60_000;
    let example = batch_of("publisher", &["text"], None);
    let entry = |offset| {
        let mut batch = BatchBuilder::new(Arc::clone(example.publisher()), start_ms + offset);
        batch.push(&example.view(0));
        let position = Position { partition: 0, offset: LogOffset::new(offset) };
        QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(1), position, index: 0 },
            message: MessageRef::new(batch.finish(), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        }
    };
    let entries = [10, 20, 10, 20, 30].map(entry).into();
    let append = QueueAppend { queue: queue.clone(), incarnation: FIRST, entries };
    queues.append.append(vec![append]).await.unwrap();
    let page = queues.session.read(&queue, FIRST, 0, 10, 1 << 20).await.unwrap();
    let (first, end) = (page.messages[0].seq, page.next_seq);
    for (since_ms, seq) in
        [(0, first), (start_ms + 20, first + 1), (start_ms + 21, first + 4), (start_ms + 31, end)]
    {
        assert_eq!(queues.integration.find_by_time(&queue, FIRST, since_ms).await.unwrap(), seq);
    }
}

/// SHR-5: the dispatcher moves a message to another queue, and removes it from the old one. Once
/// `remove_entries` has returned, the dispatcher may commit, and a restarted node does not repeat
/// the removal. So the removal must be durable by then.
#[tokio::test]
async fn a_removal_from_an_application_log_returns_only_after_it_is_saved() {
    let Some(services) = services() else { return };
    let server = RedisServer::start();
    let kafka_settings = KafkaSettings::new(KafkaConfig {
        servers: services.kafka().to_owned(),
        prefix: services.prefix(),
        ..KafkaConfig::default()
    });
    let redis_settings = server.settings();
    let mut backend = ClusterBackend { kafka_settings, redis_settings, open: None };
    backend.reopen(true).await;
    let queues = backend.stores().queues;
    let queue = QueueKey::Application(ClientId::new("a"));
    queues.session.open(&queue, FIRST).await.unwrap();
    queues.append.append((0..3).map(|n| copy(&queue, n, &n.to_string())).collect()).await.unwrap();
    server.command(&["ACL", "SETUSER", "default", "-evalsha"]);
    let mut removal = queues.append.remove_entries(&queue, FIRST, &[2]);
    let is_refused = async || server.command(&["INFO", "errorstats"]).contains("NOPERM");
    tokio::select! {
        biased;
        result = &mut removal => panic!("the removal has returned too early: {result:?}"),
        () = wait_until("a refused script", is_refused) => {}
    }
    server.command(&["ACL", "SETUSER", "default", "+evalsha"]);
    removal.await.unwrap();
    drop(queues);
    backend.crash().await;
    let queues = backend.stores().queues;
    queues.session.open(&queue, FIRST).await.unwrap();
    assert_eq!(texts(&*queues.session, &queue).await, ["0", "2"]);
}

/// APP-1: with Clean Start, the new session can open its log before the old log is removed.
#[tokio::test]
async fn the_topic_of_a_replaced_session_is_deleted() {
    let Some(services) = services() else { return };
    let server = RedisServer::start();
    let prefix = services.prefix();
    let kafka_settings = KafkaSettings::new(KafkaConfig {
        servers: services.kafka().to_owned(),
        prefix: prefix.clone(),
        ..KafkaConfig::default()
    });
    let redis_settings = server.settings();
    let mut backend = ClusterBackend { kafka_settings, redis_settings, open: None };
    backend.reopen(true).await;
    let queues = backend.stores().queues;
    let queue = QueueKey::Application(ClientId::new("a"));
    queues.session.open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    queues.session.open_with_epoch(&queue, SECOND, SECOND_EPOCH).await.unwrap();
    let topics = || application_topics(services.kafka(), &prefix);
    wait_until("both topics", async || topics().len() == 2).await;

    queues.session.remove(&queue, FIRST);
    let new_topic = [format!("{prefix}tbmq.msg.app.a.2")];
    wait_until("the deletion of the old topic", async || topics() == new_topic).await;
    assert!(queues.inspect.summary(&queue, SECOND).await.is_ok(), "the new log is still in use");
}

/// APP-2: a connection that uses packet IDs reserved by the previous connection saves nothing when
/// it sends messages. If its node crashes, these messages must still be resent with DUP, so the
/// final send position (`sent_below`) that the previous connection saved must no longer apply.
#[tokio::test]
async fn the_final_send_position_of_an_application_log_is_used_only_once() {
    if !KafkaAndRedis.is_ready() {
        return;
    }
    let mut backend = KafkaAndRedis.make(Options::default()).await;
    let queues = backend.stores().queues;
    let queue = QueueKey::Application(ClientId::new("a"));
    queues.session.open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    queues.append.append((0..10).map(|n| copy(&queue, n, &n.to_string())).collect()).await.unwrap();
    let (callback, mut reserved) = pending_append();
    queues.session.reserve_ids(&queue, FIRST, id_range(1, 1, 1024), callback, 0);
    assert!(matches!(reserved.outcome().await, AppendOutcome::Stored(_)));
    // The connection has sent the messages below 4.
    queues.session.close(&queue, FIRST, 4);

    assert_eq!(
        queues.session.open_with_epoch(&queue, FIRST, SECOND_EPOCH).await.unwrap().sent_below,
        4
    );
    // Assume that the second connection now sends the messages from 4 to 10.
    drop(queues);
    backend.crash().await;

    let queues = backend.stores().queues;
    let state = queues.session.open_with_epoch(&queue, FIRST, THIRD_EPOCH).await.unwrap();
    assert_eq!(state.sent_below, 11, "all messages may have been sent");
}

/// Only the coordinator reads the backlog of a group. Other nodes remove the same entries, but
/// cannot see that the records between them are duplicates. They must not track these gaps forever.
#[tokio::test]
async fn a_node_that_does_not_read_a_backlog_follows_the_position_of_the_coordinator() {
    let Some(services) = services() else { return };
    let server = RedisServer::start();
    let kafka_settings = KafkaSettings::new(KafkaConfig {
        servers: services.kafka().to_owned(),
        prefix: services.prefix(),
        ..KafkaConfig::default()
    });
    // This creates the topic of the publish log, from which new topics take their replica count.
    let settings = kafka_settings.clone();
    let _kafka = tokio::task::spawn_blocking(move || Kafka::open(settings)).await.unwrap().unwrap();
    let redis = Redis::connect(server.settings()).await.unwrap();
    let runtime = tokio::runtime::Handle::current();
    let start_node = || {
        let (states, devices) = (redis.delivery_states(), redis.queues());
        ApplicationLogs::open(kafka_settings.clone(), states, devices, runtime.clone()).unwrap()
    };
    let nodes = [start_node(), start_node()];
    let (coordinator, other) = (nodes[0].queues(), nodes[1].queues());
    let queue = QueueKey::ApplicationGroup("$share/g/t".into());
    let epoch = Epoch::new(1);
    coordinator.session.open_with_epoch(&queue, FIRST, epoch).await.unwrap();
    // Each message is followed by its duplicate.
    let entries = (0..400_u64).flat_map(|n| copy(&queue, n / 2, &(n / 2).to_string()).entries);
    let append =
        QueueAppend { queue: queue.clone(), incarnation: FIRST, entries: entries.collect() };
    coordinator.append.append(vec![append]).await.unwrap();
    other.session.open_with_epoch(&queue, FIRST, epoch).await.unwrap();
    assert_eq!(texts(&*coordinator.session, &queue).await.len(), 200);

    let all_but_last: Vec<u64> = (1..399).step_by(2).collect();
    coordinator.append.remove_entries(&queue, FIRST, &all_but_last).await.unwrap();
    other.append.remove_entries(&queue, FIRST, &all_but_last).await.unwrap();
    assert_eq!(other.inspect.depth(&queue), 2, "the last message and its duplicate");
    assert_eq!(texts(&*other.session, &queue).await, ["199"], "after a take-over");
}

/// APP-2: any node can remove entries from an application log, but only the node that reads the log
/// knows the client's position. No other node may commit an offset to Kafka, because the client
/// resumes at that offset if Redis loses its data.
#[tokio::test]
async fn a_node_that_does_not_own_an_application_log_commits_no_position() {
    let Some(services) = services() else { return };
    let server = RedisServer::start();
    let prefix = services.prefix();
    let kafka_settings = KafkaSettings::new(KafkaConfig {
        servers: services.kafka().to_owned(),
        prefix: prefix.clone(),
        ..KafkaConfig::default()
    });
    // This creates the topic of the publish log, from which new topics take their replica count.
    let settings = kafka_settings.clone();
    let _kafka = tokio::task::spawn_blocking(move || Kafka::open(settings)).await.unwrap().unwrap();
    let redis = Redis::connect(server.settings()).await.unwrap();
    let runtime = tokio::runtime::Handle::current();
    let start_node = || {
        let (states, devices) = (redis.delivery_states(), redis.queues());
        ApplicationLogs::open(kafka_settings.clone(), states, devices, runtime.clone()).unwrap()
    };
    let (old_node, new_node) = (start_node(), start_node());
    let (old, new) = (old_node.queues(), new_node.queues());
    let queue = QueueKey::Application(ClientId::new("a"));
    old.session.open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    old.append.append((0..3).map(|n| copy(&queue, n, &n.to_string())).collect()).await.unwrap();
    new.session.open_with_epoch(&queue, FIRST, SECOND_EPOCH).await.unwrap();
    assert_eq!(texts(&*new.session, &queue).await, ["0", "1", "2"]);
    new.session.ack(&queue, FIRST, &[1, 2, 3], 4);
    new.session.close(&queue, FIRST, 4);
    let is_listed = async || !application_topics(services.kafka(), &prefix).is_empty();
    wait_until("the topic", is_listed).await;
    let topic = application_topics(services.kafka(), &prefix).remove(0);
    let committed = || committed_offset(services.kafka(), &prefix, &topic);
    wait_until("the commit", async || committed() == Some(Offset::Offset(3))).await;

    old.append.remove_entries(&queue, FIRST, &[2]).await.unwrap();
    // A commit is asynchronous, so give it time to arrive.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(committed(), Some(Offset::Offset(3)));
}
