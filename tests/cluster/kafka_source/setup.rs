//! A backend with its own Kafka topic, and a source that reads it.

use std::ops::Range;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, TopicPartitionList};
use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, Response};
use sluice_harness::services::{Services, services};
use sluice_harness::support::{Broker, Client, Connect, Start};

use crate::kafka_target::create_topic_with;

pub(super) const PARTITIONS: usize = 3;
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn single_node() -> Start {
    operator::setup().env("STORAGE_TYPE", "embedded")
}

pub(super) fn device(broker: &Broker) -> Client {
    let mut client = Client::connect(broker, &Connect::v5("device").persistent());
    client.subscribe("devices/#", 1);
    client
}

pub(super) struct Backend {
    /// Also the name of the consumer group.
    pub(super) topic: String,
    pub(super) config: ClientConfig,
    producer: BaseProducer,
    offsets: BaseConsumer,
}

impl Backend {
    pub(super) fn new() -> Self {
        Self::on(services())
    }

    pub(super) fn on(services: &Services) -> Self {
        let (servers, topic) = (services.kafka(), format!("{}commands", services.prefix()));
        let created = create_topic_with(servers, &topic, &[("max.message.bytes", "3000000")]);
        tokio::runtime::Runtime::new().unwrap().block_on(created);
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", servers).set("linger.ms", "0");
        Self::connect(topic, config)
    }

    /// New clients know the topic as it is now.
    pub(super) fn reconnected(&self) -> Self {
        Self::connect(self.topic.clone(), self.config.clone())
    }

    pub(super) fn has_partition(&self, partition: i32) -> bool {
        self.offsets.fetch_watermarks(&self.topic, partition, Duration::from_secs(1)).is_ok()
    }

    fn connect(topic: String, config: ClientConfig) -> Self {
        let producer = config.clone().set("enable.idempotence", "true").create().unwrap();
        let offsets = config.clone().set("group.id", &topic).create().unwrap();
        Self { topic, config, producer, offsets }
    }

    pub(super) fn record<'a>(&'a self, key: &'a [u8]) -> BaseRecord<'a, [u8], str> {
        BaseRecord::to(&self.topic).key(key).partition(0)
    }

    pub(super) fn send<'a>(&self, records: impl IntoIterator<Item = BaseRecord<'a, [u8], str>>) {
        for record in records {
            self.producer.send(record).map_err(|(error, _)| error).unwrap();
        }
        self.producer.flush(TIMEOUT).unwrap();
    }

    /// The partitions take turns.
    pub(super) fn send_numbers(&self, numbers: Range<usize>) {
        let all = Vec::from_iter(numbers.map(|n| ((n % PARTITIONS) as i32, n.to_string())));
        self.send(all.iter().map(|(at, n)| self.record(b"pump").partition(*at).payload(n)));
    }

    /// The group's offset in each partition, once it has all of them.
    pub(super) fn committed(&self) -> Option<Vec<usize>> {
        let mut list = TopicPartitionList::new();
        list.add_partition_range(&self.topic, 0, PARTITIONS as i32 - 1);
        let list = self.offsets.committed_offsets(list, TIMEOUT).ok()?;
        list.elements().iter().map(|one| one.offset().to_raw()?.try_into().ok()).collect()
    }

    pub(super) fn await_committed(&self, broker: &Broker, count: usize) {
        broker.eventually(&format!("{count} records are committed"), |_| {
            self.committed().is_some_and(|offsets| offsets.iter().sum::<usize>() == count)
        });
    }

    pub(super) fn source(&self) -> Value {
        let client = json!({
            "bootstrapServers": self.config.get("bootstrap.servers"),
            "kafkaTopics": [self.topic],
            "groupId": self.topic,
            "topicName": "devices/${key}",
            // Kafka must not expel a member that a busy machine has stalled.
            "otherProperties": { "session.timeout.ms": "45000" },
        });
        let configuration = json!({ "clientConfiguration": client });
        json!({ "name": "commands", "type": "KAFKA_SOURCE", "configuration": configuration })
    }
}

/// Changes a setting in `clientConfiguration`.
pub(super) fn with(mut integration: Value, name: &str, value: impl Into<Value>) -> Value {
    integration["configuration"]["clientConfiguration"][name] = value.into();
    integration
}

/// A saved integration.
pub(super) struct Saved {
    pub(super) operator: Operator,
    pub(super) path: String,
}

impl Saved {
    pub(super) fn new(broker: &Broker, integration: &Value) -> Self {
        let operator = Operator::login(broker);
        let saved = operator.post("/api/integration", integration).ok();
        Self { operator, path: format!("/api/integration/{}", saved["id"].as_str().unwrap()) }
    }

    pub(super) fn get(&self) -> Value {
        self.operator.get(&self.path).ok()
    }

    pub(super) fn save(&self, integration: &Value) -> Response {
        self.operator.post("/api/integration", integration)
    }

    pub(super) fn post(&self, action: &str) -> Value {
        self.operator.post(&format!("{}/{action}", self.path), &json!({})).ok()
    }

    pub(super) fn await_status(&self, broker: &Broker, field: &str, value: impl Into<Value>) {
        let value = value.into();
        broker.eventually(&format!("{field} is {value}"), |_| self.get()["status"][field] == value);
    }

    pub(super) fn await_letters(&self, broker: &Broker, count: usize) -> Vec<Value> {
        broker.eventually(&format!("{count} dead letters"), |_| self.get()["deadLetters"] == count);
        let page = self.operator.get(&format!("{}/dead-letters?pageSize=100", self.path)).ok();
        let mut letters = page["data"].as_array().unwrap().clone();
        letters.sort_by_key(|letter| letter["number"].as_u64());
        letters
    }
}

/// Receives these numbers, each partition's in order. Returns those that have arrived again.
pub(super) fn receive_numbers(client: &mut Client, numbers: Range<usize>) -> Vec<usize> {
    let mut next = Vec::from_iter(numbers.start..numbers.start + PARTITIONS);
    next.sort_by_key(|number| number % PARTITIONS);
    let mut repeated = Vec::new();
    while next.iter().any(|number| *number < numbers.end) {
        let number: usize = client.recv_and_ack().payload().parse().unwrap();
        let next = &mut next[number % PARTITIONS];
        assert!(number <= *next, "{number} has overtaken {next}");
        if number == *next { *next += PARTITIONS } else { repeated.push(number) }
    }
    repeated
}

#[track_caller]
pub(super) fn receive_once(client: &mut Client, numbers: Range<usize>) {
    let repeated = receive_numbers(client, numbers);
    assert!(repeated.is_empty(), "repeated: {repeated:?}");
}
