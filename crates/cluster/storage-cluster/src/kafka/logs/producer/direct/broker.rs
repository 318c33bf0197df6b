//! Sends one broker the batches of the logs that it leads.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{ProduceRequest, ProduceResponse};
use sluice_cluster_services::LogId;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::batch::Answer;
use super::config::{Address, Config, Unsupported};
use super::connection::{Connection, Failure, check};
use super::partitions::Partitions;
use super::pause::Pause;
use crate::kafka::health::KafkaHealth;
use crate::kafka::logs::producer::backlog::Backlog;

/// The least time between two connections to a broker.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
const ACKS_ALL: i16 = -1;

/// What the brokers of one producer share. They run on one thread.
pub(super) struct Brokers<'a> {
    pub(super) config: &'a Config,
    pub(super) backlog: &'a Backlog,
    pub(super) health: &'a KafkaHealth,
    pub(super) partitions: RefCell<Partitions>,
    /// Notified after each update of the leaders.
    pub(super) looked_up: Notify,
}

impl Brokers<'_> {
    /// Returns the address once this broker leads no log.
    pub(super) async fn serve(&self, broker: Address) -> Result<Address, Unsupported> {
        let mut pause = Pause::new(self.config.max_pause);
        while self.is_leader(&broker) {
            let next_attempt = Instant::now() + RECONNECT_INTERVAL;
            if let Err(failure) = self.serve_connection(&broker, &mut pause).await {
                failure.report(&broker, self.health)?;
                self.partitions.borrow_mut().suspect(&broker);
            }
            sleep_until(next_attempt).await;
        }
        Ok(broker)
    }

    fn is_leader(&self, broker: &Address) -> bool {
        self.partitions.borrow().leads_any(broker)
    }

    async fn serve_connection(&self, broker: &Address, pause: &mut Pause) -> Result<(), Failure> {
        let Self { config, backlog, health, partitions, .. } = self;
        let mut connection = Connection::open(broker, config).await?;
        while !connection.has_expired() && self.is_leader(broker) {
            let woken = backlog.woken();
            let batches = partitions.borrow_mut().take(broker, backlog, config.compression);
            if batches.is_empty() {
                backlog.complete();
                // Brokers close idle connections. A batch sent on one would be in doubt.
                tokio::select! {
                    biased;
                    () = connection.closed() => break,
                    () = woken => continue,
                }
            }
            let (request, sent) = (self.request(&batches), Instant::now());
            let response = tokio::select! {
                biased;
                response = connection.call(&request, 3..=9) => response,
                () = self.replaced(broker, &batches) => Err(Failure::broken("the leader has changed")),
            };
            let answered = Instant::now();
            self.settle(broker, &batches, response.as_ref().ok());
            // Kafka answers a throttled client at once, and then ignores it for this time.
            let throttle = health.note_throttle(response?.throttle_time_ms);
            let bytes = batches.iter().map(|(_, batch)| batch.len()).sum();
            let rest = pause.after(answered - sent, bytes).max(throttle);
            if !rest.is_zero() {
                sleep(rest.min(config.answer_timeout)).await;
            }
        }
        Ok(())
    }

    /// Completes when another broker leads one of the logs. A frozen leader would never say so.
    async fn replaced(&self, broker: &Address, batches: &[(LogId, Bytes)]) {
        while batches.iter().all(|(log, _)| self.partitions.borrow().is_led_by(*log, broker)) {
            self.looked_up.notified().await;
        }
    }

    fn request(&self, batches: &[(LogId, Bytes)]) -> ProduceRequest {
        let topics = self.config.topics.iter().map(|(topic, name)| {
            let of_topic = batches.iter().filter(|(log, _)| log.topic == *topic);
            let data = of_topic.map(|(log, batch)| {
                PartitionProduceData::default()
                    .with_index(log.partition as i32)
                    .with_records(Some(batch.clone()))
            });
            TopicProduceData::default().with_name(name.clone()).with_partition_data(data.collect())
        });
        ProduceRequest::default()
            .with_transactional_id(None)
            .with_acks(ACKS_ALL)
            .with_timeout_ms(self.config.replica_timeout.as_millis() as i32)
            .with_topic_data(topics.filter(|topic| !topic.partition_data.is_empty()).collect())
    }

    /// Each batch of a request has its own outcome.
    fn settle(
        &self,
        broker: &Address,
        sent: &[(LogId, Bytes)],
        response: Option<&ProduceResponse>,
    ) {
        let mut answers = BTreeMap::<LogId, Answer>::new();
        for of_topic in response.iter().flat_map(|response| &response.responses) {
            let Some(topic) = self.config.topic_named(&of_topic.name) else { continue };
            for partition in &of_topic.partition_responses {
                // Without an offset, Kafka has recognized a retry, but not found the original.
                let offset = u64::try_from(partition.base_offset)
                    .map_err(|_| ResponseError::DuplicateSequenceNumber);
                let log = topic.partition(partition.index as u32);
                answers.insert(log, check(partition.error_code).and(offset));
            }
        }
        for (log, _) in sent {
            let answer = answers.remove(log).unwrap_or(Err(ResponseError::NetworkException));
            self.partitions.borrow_mut().settle(*log, broker, answer, self.backlog);
        }
        self.backlog.complete();
    }
}
