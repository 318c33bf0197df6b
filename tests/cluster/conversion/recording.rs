//! All Kafka records and Redis keys of a cluster, as a file.
//!
//! Stored data refers to offsets and leader epochs. A loaded record gets its original offset, and
//! the epoch is always 0, because the topics are new and the tests' Kafka has one broker.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, ResourceSpecifier, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::message::{BorrowedMessage, Header, Headers, Message, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use redis::Commands;
use serde::{Deserialize, Serialize};
use sluice_harness::services::Services;
use sluice_harness::support::TIMEOUT;
use tempfile::NamedTempFile;

pub(super) const LOG_TOPIC: &str = "tbmq.msg.all";
const STATE_TOPIC: &str = "tbmq.sys.state";

/// The names of topics and keys do not include the prefix.
#[derive(Serialize, Deserialize)]
pub(super) struct Recording {
    prefix: String,
    topics: BTreeMap<String, Topic>,
    keys: Keys,
}

#[derive(Serialize, Deserialize)]
struct Topic {
    settings: BTreeMap<String, String>,
    partitions: i32,
    records: Vec<Record>,
    /// The first offset of each partition. The nodes had deleted the records before it.
    #[serde(default)]
    starts: Vec<i64>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Record {
    partition: i32,
    pub(super) headers: Vec<(String, Vec<u8>)>,
    pub(super) key: Option<Vec<u8>>,
    pub(super) value: Option<Vec<u8>>,
}

/// The values are in the format of Redis's DUMP, which later versions can restore.
pub(super) type Keys = BTreeMap<String, Vec<u8>>;

/// The topics and keys of one cluster.
pub(super) struct Site {
    services: &'static Services,
    pub(super) prefix: String,
}

impl Recording {
    pub(super) fn read(path: &Path) -> Self {
        let output = Command::new("xz").arg("-dc").arg(path).output().expect("xz is installed");
        assert!(output.status.success(), "cannot read {}", path.display());
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Fails if the file exists, because a recording must never change.
    pub(super) fn write(&self, path: &Path) {
        let json = NamedTempFile::new().unwrap();
        fs::write(&json, serde_json::to_vec(self).unwrap()).unwrap();
        let mut xz = Command::new("xz");
        xz.arg("-c").arg(json.path()).stdout(File::create_new(path).unwrap());
        assert!(xz.status().unwrap().success());
    }

    pub(super) fn remove_last_log_records(&mut self, count: usize) {
        let records = &mut self.topics.get_mut(LOG_TOPIC).unwrap().records;
        records.truncate(records.len() - count);
    }

    pub(super) fn log(&self) -> &[Record] {
        &self.topics[LOG_TOPIC].records
    }
}

impl Record {
    fn of(message: &BorrowedMessage<'_>) -> Self {
        let headers = message.headers().into_iter().flat_map(Headers::iter);
        let headers = headers.map(|header| (header.key.into(), header.value.unwrap().into()));
        Self {
            partition: message.partition(),
            headers: headers.collect(),
            key: message.key().map(Vec::from),
            value: message.payload().map(Vec::from),
        }
    }

    /// Takes the offset of a transaction marker, or of an aborted or deleted record.
    fn filler(partition: i32) -> Self {
        Self { partition, headers: Vec::new(), key: Some(b"filler".into()), value: None }
    }

    /// Replaces a text in the value with another one of the same length.
    pub(super) fn replacing(&self, old: &str, new: &str) -> Self {
        let mut record = self.clone();
        let value = record.value.as_deref_mut().unwrap_or_default();
        for start in 0..value.len() {
            if value[start..].starts_with(old.as_bytes()) {
                value[start..start + old.len()].copy_from_slice(new.as_bytes());
            }
        }
        record
    }
}

impl Site {
    /// All prefixes have the same length, because the state topic contains the names of topics.
    pub(super) fn new(services: &'static Services) -> Self {
        Self { services, prefix: format!("{:c<24}", services.prefix()) }
    }

    fn kafka(&self) -> ClientConfig {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.services.kafka());
        config
    }

    pub(super) fn redis(&self) -> redis::Connection {
        let address = ("127.0.0.1", self.services.port("REDIS_PORT"));
        redis::Client::open(address).unwrap().get_connection().unwrap()
    }

    /// The whole names of the keys that match a pattern after the prefix.
    pub(super) fn key_names(&self, pattern: &str) -> Vec<String> {
        self.redis().keys(format!("{}{pattern}", self.prefix)).unwrap()
    }

    /// Reads the values of all keys at one instant.
    pub(super) fn keys(&self) -> Keys {
        const SCRIPT: &str = "local all = {}
            for _, key in ipairs(redis.call('KEYS', ARGV[1] .. '*')) do
                table.insert(all, string.sub(key, #ARGV[1] + 1))
                table.insert(all, redis.call('DUMP', key))
            end
            return all";
        redis::cmd("EVAL").arg(SCRIPT).arg(0).arg(&self.prefix).query(&mut self.redis()).unwrap()
    }

    /// Reads all topics of a cluster whose nodes have ended.
    pub(super) fn record(&self, keys: Keys) -> Recording {
        let admin: AdminClient<DefaultClientContext> = self.kafka().create().unwrap();
        let mut topics = BTreeMap::new();
        for topic in admin.inner().fetch_metadata(None, TIMEOUT).unwrap().topics() {
            let Some(name) = topic.name().strip_prefix(&self.prefix) else { continue };
            let resource = [ResourceSpecifier::Topic(topic.name())];
            let described = block_on(admin.describe_configs(&resource, &AdminOptions::new()));
            let settings = described.unwrap().remove(0).unwrap().entries.into_iter();
            let settings = settings.filter(|setting| !setting.is_default);
            let settings = settings.map(|setting| (setting.name, setting.value.unwrap())).collect();
            let partitions = topic.partitions().len() as i32;
            let records = self.records(name, partitions);
            let start = |at| admin.inner().fetch_watermarks(topic.name(), at, TIMEOUT).unwrap().0;
            let starts = (0..partitions).map(start).collect();
            topics.insert(name.to_owned(), Topic { settings, partitions, records, starts });
        }
        Recording { prefix: self.prefix.clone(), topics, keys }
    }

    pub(super) fn records(&self, topic: &str, partitions: i32) -> Vec<Record> {
        let topic = format!("{}{topic}", self.prefix);
        let mut config = self.kafka();
        config.set("group.id", "unused").set("enable.auto.commit", "false");
        config.set("enable.partition.eof", "true").set("fetch.wait.max.ms", "10");
        let consumer: BaseConsumer = config.set("auto.offset.reset", "error").create().unwrap();
        let mut assignment = TopicPartitionList::new();
        for partition in 0..partitions {
            assignment.add_partition_offset(&topic, partition, Offset::Beginning).unwrap();
        }
        consumer.assign(&assignment).unwrap();
        let (mut records, mut ended) = (Vec::new(), 0);
        let mut next = vec![0; partitions as usize];
        while ended < partitions {
            let polled = consumer.poll(TIMEOUT).expect("Kafka responds");
            let (partition, offset, record) = match polled {
                Ok(message) => (message.partition(), message.offset(), Some(Record::of(&message))),
                Err(KafkaError::PartitionEOF(partition)) => {
                    ended += 1;
                    let (_, end) = consumer.fetch_watermarks(&topic, partition, TIMEOUT).unwrap();
                    (partition, end, None)
                }
                Err(error) => panic!("cannot read {topic}: {error}"),
            };
            let gap = std::mem::replace(&mut next[partition as usize], offset + 1)..offset;
            records.extend(gap.map(|_| Record::filler(partition)).chain(record));
        }
        records
    }

    /// Creates the topics and keys of a recording.
    pub(super) fn load(&self, recording: &Recording) {
        let admin: AdminClient<DefaultClientContext> = self.kafka().create().unwrap();
        let (mut records, mut starts) = (Vec::new(), TopicPartitionList::new());
        for (name, topic) in &recording.topics {
            let whole_name = format!("{}{name}", self.prefix);
            let new = NewTopic::new(&whole_name, topic.partitions, TopicReplication::Fixed(1));
            let new = topic.settings.iter().fold(new, |new, (key, value)| new.set(key, value));
            block_on(admin.create_topics([&new], &AdminOptions::new())).unwrap().remove(0).unwrap();
            for (partition, start) in (0..).zip(&topic.starts).filter(|(_, start)| **start > 0) {
                starts
                    .add_partition_offset(&whole_name, partition, Offset::Offset(*start))
                    .unwrap();
            }
            records.extend(topic.records.iter().map(|record| match name.as_str() {
                STATE_TOPIC => (STATE_TOPIC, record.replacing(&recording.prefix, &self.prefix)),
                name => (name, record.clone()),
            }));
        }
        self.append(&records);
        if starts.count() > 0 {
            let deleted = block_on(admin.delete_records(&starts, &AdminOptions::new())).unwrap();
            deleted.elements().iter().for_each(|partition| partition.error().unwrap());
        }
        self.restore(&recording.keys);
    }

    pub(super) fn restore(&self, keys: &Keys) {
        let mut commands = redis::pipe();
        for (key, value) in keys {
            let key = format!("{}{key}", self.prefix);
            commands.cmd("RESTORE").arg(key).arg(0).arg(value).arg("REPLACE");
        }
        commands.exec(&mut self.redis()).unwrap();
    }

    pub(super) fn append(&self, records: &[(&str, Record)]) {
        let mut config = self.kafka();
        // A new partition can refuse the first request, and accept the second.
        config.set("max.in.flight", "1").set("allow.auto.create.topics", "false");
        let producer: BaseProducer = config.create().unwrap();
        for (topic, record) in records {
            let headers = record.headers.iter().fold(OwnedHeaders::new(), |all, (key, value)| {
                all.insert(Header { key, value: Some(value) })
            });
            let record = BaseRecord {
                topic: &format!("{}{topic}", self.prefix),
                partition: Some(record.partition),
                payload: record.value.as_ref(),
                key: record.key.as_ref(),
                timestamp: None,
                headers: Some(headers),
                delivery_opaque: (),
            };
            producer.send(record).unwrap();
        }
        producer.flush(TIMEOUT).unwrap();
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}
