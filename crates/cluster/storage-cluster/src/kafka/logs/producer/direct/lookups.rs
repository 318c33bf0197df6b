//! Asks Kafka for the leaders of the logs, and for producer IDs.
//!
//! Lookups have connections of their own, because they matter most while a leader does not answer.
//! Several brokers can be asked at the same time, so a frozen one delays nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{InitProducerIdRequest, MetadataRequest, MetadataResponse};
use sluice_cluster_services::LogId;
use sluice_telemetry::Throttle;

use super::batch::ProducerId;
use super::config::{Address, Config, Unsupported};
use super::connection::{Connection, Failure, check};
use super::partitions::Leader;
use crate::kafka::health::{KafkaHealth, NO_BROKER};

/// The pause before another attempt to connect to the same broker.
const RECONNECT_DELAY: Duration = Duration::from_millis(250);

static REFUSED: Throttle = Throttle::per_minute();

pub(super) struct Found {
    pub(super) leaders: Vec<(LogId, Leader)>,
    pub(super) id: Option<ProducerId>,
}

struct Source<'a> {
    address: Address,
    connection: Option<Connection<'a>>,
}

struct Finished<'a> {
    source: Source<'a>,
    was_connected: bool,
    result: Result<(MetadataResponse, Option<ProducerId>), Failure>,
}

pub(super) struct Lookups<'a> {
    config: &'a Config,
    health: &'a KafkaHealth,
    /// The configured servers and the latest brokers. Each is either idle or running.
    known: BTreeSet<Address>,
    unreachable: BTreeSet<Address>,
    /// The last one has answered most recently.
    idle: VecDeque<Source<'a>>,
    running: FuturesUnordered<LocalBoxFuture<'a, Finished<'a>>>,
}

impl<'a> Lookups<'a> {
    pub(super) fn new(config: &'a Config, health: &'a KafkaHealth) -> Self {
        let (known, unreachable, idle, running) = Default::default();
        let mut lookups = Self { config, health, known, unreachable, idle, running };
        lookups.set_brokers([].iter());
        lookups
    }

    /// Urgent lookups ask one broker after the other, because any one may be cut off from the rest.
    pub(super) fn start(&mut self, is_urgent: bool, needs_id: bool) {
        let source = if is_urgent { self.idle.pop_front() } else { self.idle.pop_back() };
        let Some(mut source) = source else { return };
        let (config, has_failed) = (self.config, self.unreachable.contains(&source.address));
        self.running.push(Box::pin(async move {
            if has_failed {
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
            let was_connected = source.connection.is_some();
            let result = source.ask(config, needs_id).await;
            Finished { source, was_connected, result }
        }));
    }

    /// Waits for a lookup that succeeds. Returns `None` if none is running. Cancel safe: yes.
    pub(super) async fn next(&mut self) -> Option<Result<Found, Unsupported>> {
        loop {
            let Finished { source, was_connected, result } = self.running.next().await?;
            let address = source.address.clone();
            self.idle.push_back(source);
            match result {
                Ok((metadata, id)) => {
                    self.unreachable.remove(&address);
                    return Some(Ok(Found { leaders: self.read(&metadata), id }));
                }
                // Brokers close idle connections.
                Err(Failure::Broken(_)) if was_connected => {}
                Err(failure) => {
                    if let Err(unsupported) = failure.report(&address, self.health) {
                        return Some(Err(unsupported));
                    }
                    self.unreachable.insert(address);
                    if self.unreachable == self.known {
                        self.health.set_problem(NO_BROKER.to_owned());
                    }
                }
            }
        }
    }

    fn read(&mut self, metadata: &MetadataResponse) -> Vec<(LogId, Leader)> {
        let brokers: BTreeMap<i32, Address> = (metadata.brokers.iter())
            .map(|broker| (broker.node_id.0, Address::new(&broker.host, broker.port as u16)))
            .collect();
        self.set_brokers(brokers.values());
        let mut leaders = Vec::new();
        for found in &metadata.topics {
            let Some(name) = &found.name else { continue };
            let Some(topic) = self.config.topic_named(name) else { continue };
            check(found.error_code).unwrap_or_else(|error| log_refusal(name, error));
            leaders.extend(found.partitions.iter().filter_map(|partition| {
                let address = brokers.get(&partition.leader_id.0)?.clone();
                let log = topic.partition(partition.partition_index as u32);
                Some((log, Leader { address, epoch: Some(partition.leader_epoch) }))
            }));
        }
        leaders
    }

    fn set_brokers<'b>(&mut self, brokers: impl Iterator<Item = &'b Address>) {
        let wanted: BTreeSet<_> = brokers.cloned().chain(self.config.servers.clone()).collect();
        for gone in self.idle.iter().filter(|source| !wanted.contains(&source.address)) {
            self.known.remove(&gone.address);
            self.unreachable.remove(&gone.address);
        }
        self.idle.retain(|source| wanted.contains(&source.address));
        for address in wanted {
            if self.known.insert(address.clone()) {
                self.idle.push_front(Source { address, connection: None });
            }
        }
    }
}

impl<'a> Source<'a> {
    async fn ask(
        &mut self,
        config: &'a Config,
        needs_id: bool,
    ) -> Result<(MetadataResponse, Option<ProducerId>), Failure> {
        let mut connection = match self.connection.take().filter(|it| !it.has_expired()) {
            Some(connection) => connection,
            None => Connection::open(&self.address, config).await?,
        };
        let topics = (config.topics.iter())
            .map(|(_, name)| MetadataRequestTopic::default().with_name(Some(name.clone())));
        let request = MetadataRequest::default()
            .with_topics(Some(topics.collect()))
            .with_allow_auto_topic_creation(false);
        let metadata = connection.call(&request, 4..=12).await?;
        let mut id = None;
        if needs_id {
            let request = InitProducerIdRequest::default()
                .with_transactional_id(None)
                .with_transaction_timeout_ms(i32::MAX);
            let answer = connection.call(&request, 0..=4).await?;
            let new = ProducerId { id: answer.producer_id.0, epoch: answer.producer_epoch };
            match check(answer.error_code) {
                Ok(()) => id = Some(new),
                Err(error) => log_refusal("a producer ID", error),
            }
        }
        self.connection = Some(connection);
        Ok((metadata, id))
    }
}

fn log_refusal(wanted: &str, error: ResponseError) {
    if error.is_retriable() {
        tracing::debug!(wanted, %error, "Kafka cannot answer a lookup yet");
    } else if let Some(suppressed) = REFUSED.ready() {
        tracing::warn!(wanted, %error, suppressed, "Kafka refuses a lookup; will retry");
    }
}
