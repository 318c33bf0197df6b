//! The contract tests of tables and DEVICE queues, on a real Kafka and a real Redis.
//!
//! The other cases describe how the dispatcher of a single node uses its storage. These cases need
//! such a log only as a source of messages, so it is in memory.

use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::{Control, Settings, accept_all};
use sluice_cluster_queues::Queues;
use sluice_cluster_queues::application::MemoryTopics;
use sluice_cluster_services::{Services, Topic};
use sluice_harness::services::services;
use sluice_storage::{
    BoxFuture, Durability, Row, RunId, StorageError, Stores, Table, pending_append,
};
use sluice_storage_cluster::{
    Kafka, KafkaConfig, KafkaSettings, Redis, RedisAddress, RedisKind, RedisSettings,
};
use sluice_storage_testing::contract::{Backend, Factory, Options, suite};
use sluice_storage_testing::{Memory, MemoryConfig};

struct KafkaAndRedis {
    /// The clients that have a session. The queues of others are removed.
    sessions: &'static [&'static str],
}

struct ClusterBackend {
    node: Node,
    messages: Option<Memory>,
    options: Options,
    kafka: Kafka,
    redis: Redis,
}

/// A node without sessions and dispatchers. Dropping it is a crash.
struct Node {
    control: Control,
    queues: Queues,
}

impl Node {
    async fn start(kafka: &Kafka, redis: &Redis, options: Options, run: u64) -> Self {
        let services =
            Services { logs: kafka.logs(), tables: kafka.tables(), cache: redis.cache() };
        let settings = Settings::new("node", RunId::new(run), kafka.layout(), accept_all);
        let control = Control::open(services, settings).await.unwrap();
        let mut settings = sluice_cluster_queues::Settings::default();
        settings.limits.messages = options.queue_limit;
        // The messages of the cases were received years ago, and must not expire.
        settings.limits.ttl_ms = u64::MAX / 2;
        // An owner leaves a queue alone if it cannot decode the session.
        let decode = |_: &_, _: &_| Err(StorageError::Damaged("not a real session".into()));
        let queues = Queues::new(&control, settings, decode, Arc::new(MemoryTopics::default()));
        control.join().await.unwrap();
        queues.start();
        control.start().await.unwrap();
        let owners = queues.clone();
        let working = control.work(move |assignment| match assignment.log().topic {
            Topic::Queue => owners.work(assignment),
            _ => Box::pin(async move {
                assignment.stopped().await;
                Ok(())
            }),
        });
        working.await.unwrap();
        Self { control, queues }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.control.abort();
    }
}

impl Backend for ClusterBackend {
    fn stores(&self) -> Stores {
        let (tables, queues) = (self.node.control.tables(), self.node.queues.handles());
        Stores { tables, queues, ..self.messages.as_ref().unwrap().stores() }
    }

    fn crash(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.node.control.abort();
            self.messages = self.messages.take().map(Memory::restart);
            let run = self.node.control.run().get() + 1;
            self.node = Node::start(&self.kafka, &self.redis, self.options, run).await;
        })
    }

    fn restart(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.node.queues.flush().await;
            self.node.control.stop(Duration::from_secs(15)).await.unwrap();
            self.crash().await;
        })
    }
}

impl Factory for KafkaAndRedis {
    fn make(&self, options: Options) -> BoxFuture<'_, Box<dyn Backend>> {
        Box::pin(async move {
            let services = services();
            let prefix = services.prefix();
            let redis = Redis::connect(RedisSettings {
                kind: RedisKind::Standalone(RedisAddress {
                    host: services.setting("REDIS_HOST").into(),
                    port: services.port("REDIS_PORT"),
                }),
                prefix: prefix.as_str().into(),
                ..RedisSettings::default()
            });
            let settings = KafkaSettings::new(KafkaConfig {
                servers: services.kafka().to_owned(),
                prefix,
                publish_partitions: Some(1),
                queue_partitions: Some(1),
                ..KafkaConfig::default()
            });
            let kafka = tokio::task::spawn_blocking(move || Kafka::open(settings));
            let (redis, kafka) = (redis.await.unwrap(), kafka.await.unwrap().unwrap());
            let node = Node::start(&kafka, &redis, options, 1).await;
            for &client in self.sessions {
                let row =
                    Row { table: Table::Sessions, key: client.into(), value: Some("".into()) };
                let (callback, mut stored) = pending_append();
                node.control.tables().put(vec![row], Durability::Durable, callback, 0);
                stored.outcome().await;
            }
            let messages = Some(Memory::new(MemoryConfig::default()));
            Box::new(ClusterBackend { node, messages, options, kafka, redis }) as Box<dyn Backend>
        })
    }
}

suite! { KafkaAndRedis { sessions: &[] };
    a_put_is_applied_before_it_completes
    load_returns_the_newest_row_of_each_key
    row_positions_increase_across_restarts
    rows_of_one_put_are_applied_together
    unsynced_and_durable_rows_of_a_key_keep_their_order
}

suite! { KafkaAndRedis { sessions: &["c"] };
    a_new_incarnation_empties_the_queue
    a_pubrec_marks_its_message_as_received
    a_removed_queue_is_empty
    acknowledgements_survive_a_clean_restart
    calls_with_another_incarnation_have_no_effect
    messages_can_be_acknowledged_in_any_order
    messages_in_flight_at_disconnect_are_never_dropped
    messages_marked_as_sent_are_never_dropped
    messages_sent_before_a_crash_still_get_dup_after_a_second_restart
    messages_with_a_pubrec_are_never_dropped
    packet_id_ranges_are_kept_until_acknowledged
    pages_respect_their_limits
    the_oldest_messages_are_dropped_above_the_limit
    the_summary_reports_size_and_age
    unsent_messages_are_not_marked_as_duplicates
}
