//! Tests application logs with librdkafka's mock cluster, and without Redis.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::RDKafkaRespErr;
use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{
    Appended, MessageRef, Position, QueueAppend, QueueEntry, QueueKey, SourceId, StorageError,
};
use sluice_storage_testing::contract::batch_of;

use super::ApplicationLogs;
use super::log::ApplicationLog;
use crate::{KafkaConfig, KafkaSettings, Redis, RedisAddress, RedisKind, RedisSettings};

/// The backlog of a shared group.
struct Fixture {
    log: Arc<ApplicationLog>,
    logs: ApplicationLogs,
    /// The last field, because it must outlive all clients.
    mock: MockCluster<'static, DefaultProducerContext>,
}

impl Fixture {
    fn new(configure: impl FnOnce(&mut KafkaSettings)) -> Self {
        let mock = MockCluster::new(1).expect("creates a mock cluster");
        let servers = mock.bootstrap_servers();
        let mut settings = KafkaSettings::new(KafkaConfig { servers, ..KafkaConfig::default() });
        configure(&mut settings);
        let kind = RedisKind::Standalone(RedisAddress { host: "127.0.0.1".into(), port: 1 });
        let redis = Redis::start(RedisSettings { kind, ..RedisSettings::default() });
        let runtime = tokio::runtime::Handle::current();
        let logs =
            ApplicationLogs::open(settings, redis.delivery_states(), redis.queues(), runtime)
                .expect("creates its clients");
        let queue = QueueKey::ApplicationGroup("$share/g/t".into());
        let log = logs.inner.get_or_register_log(&queue, 1).expect("is the newest log");
        mock.create_topic(&log.topic, 1, 1).expect("creates a topic");
        Self { log, logs, mock }
    }

    /// Appends `count` messages whose payloads have this size.
    async fn append(&self, count: u64, bytes: usize) -> Result<Vec<Appended>, StorageError> {
        let batch = batch_of("p", &[&"x".repeat(bytes)], None);
        let entry = |offset| QueueEntry {
            source: SourceId {
                incarnation: 1,
                position: Position { partition: 0, offset },
                index: 0,
            },
            message: MessageRef::new(Arc::clone(&batch), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        };
        let end = self.log.end();
        let entries = (end..end + count).map(entry).collect();
        let append = QueueAppend { queue: self.log.queue.clone(), incarnation: 1, entries };
        self.logs.queues().append(vec![append]).await
    }
}

/// The broker's metadata lacks the topic. The mock cluster has no controller that could confirm
/// this, so the caller must keep the message and try again.
#[tokio::test]
async fn an_append_fails_unless_the_controller_confirms_that_the_topic_is_missing() {
    let fixture = Fixture::new(|settings| {
        settings.config.command_timeout = Duration::from_secs(1);
        settings.config.producer.push(("topic.metadata.propagation.max.ms".into(), "0".into()));
    });
    let unknown = RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART;
    fixture.mock.topic_error(&fixture.log.topic, unknown).expect("hides the topic");
    let appended = fixture.append(1, 1).await;
    assert!(matches!(appended, Err(StorageError::Unavailable(_))), "{appended:?}");
    assert!(fixture.logs.inner.log(&fixture.log.queue, 1).is_some(), "the log is still in use");
}

/// The message was accepted by another node, or before the packet limit was lowered.
#[tokio::test]
async fn a_message_above_the_packet_limit_of_this_node_is_stored() {
    let fixture = Fixture::new(|settings| settings.max_record_bytes = 1 << 16);
    let appended = fixture.append(1, 500_000).await.expect("appends");
    assert_eq!(appended, [Appended::Added { first_seq: 2, skipped: 1 }]);
}
