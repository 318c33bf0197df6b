//! Changes the topics and ACLs of the shared Kafka, as its operator would.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::admin::{
    AdminClient, AdminOptions, AlterConfig, ConfigEntry, ConfigSource, NewTopic, ResourceSpecifier,
    TopicReplication,
};
use rdkafka::client::DefaultClientContext;

use crate::redis_server::eventually;

const TIMEOUT: Duration = Duration::from_mins(1);

/// The values of these enums are those of Kafka's protocol.
#[derive(Clone, Copy)]
pub(crate) enum Resource {
    Topic = 2,
    TransactionalId = 5,
}

#[derive(Clone, Copy)]
pub(crate) enum Operation {
    Read = 3,
    Write = 4,
    Create = 5,
    Delete = 6,
    Describe = 8,
    DescribeConfigs = 10,
}

pub(crate) struct KafkaAdmin {
    server: String,
    client: AdminClient<DefaultClientContext>,
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

impl KafkaAdmin {
    pub(crate) fn new(server: &str) -> Self {
        let client = ClientConfig::new().set("bootstrap.servers", server).create().unwrap();
        Self { server: server.to_owned(), client }
    }

    fn entries(&self, topic: &str) -> Vec<ConfigEntry> {
        let resource = [ResourceSpecifier::Topic(topic)];
        let results = block_on(self.client.describe_configs(&resource, &AdminOptions::new()));
        results.unwrap().remove(0).unwrap().entries
    }

    /// `None` if the topic does not exist.
    pub(crate) fn setting(&self, topic: &str, key: &str) -> Option<String> {
        self.entries(topic).into_iter().find(|entry| entry.name == key)?.value
    }

    pub(crate) fn await_setting(&self, topic: &str, key: &str, value: &str) {
        let description = format!("{topic} has {key}={value}");
        eventually(&description, || self.setting(topic, key).filter(|found| found == value));
    }

    pub(crate) fn topics(&self, prefix: &str) -> Vec<String> {
        let metadata = self.client.inner().fetch_metadata(None, TIMEOUT).unwrap();
        let names = metadata.topics().iter().map(|topic| topic.name().to_owned());
        names.filter(|name| name.starts_with(prefix)).collect()
    }

    /// The first offset of partition 0, once it can be read.
    pub(crate) fn start(&self, topic: &str) -> Option<i64> {
        self.client.inner().fetch_watermarks(topic, 0, TIMEOUT).ok().map(|(start, _)| start)
    }

    /// The offset at which consumers of partition 0 stop.
    pub(crate) fn end(&self, topic: &str) -> i64 {
        self.client.inner().fetch_watermarks(topic, 0, TIMEOUT).unwrap().1
    }

    /// Creates a topic with Kafka's defaults, which delete records after a week.
    pub(crate) fn create(&self, topic: &str) {
        let new = [NewTopic::new(topic, 1, TopicReplication::Fixed(1))];
        let results = block_on(self.client.create_topics(&new, &AdminOptions::new()));
        results.unwrap().remove(0).unwrap();
        self.await_setting(topic, "cleanup.policy", "delete");
    }

    /// Changes one setting, and keeps the others.
    pub(crate) fn set(&self, topic: &str, key: &str, value: &str) {
        self.replace(topic, key, Some(value));
        self.await_setting(topic, key, value);
    }

    /// Removes one setting, so that the topic has the broker's default.
    pub(crate) fn reset(&self, topic: &str, key: &str, default: &str) {
        self.replace(topic, key, None);
        self.await_setting(topic, key, default);
    }

    fn replace(&self, topic: &str, key: &str, value: Option<&str>) {
        let mut entries = self.entries(topic);
        entries.retain(|entry| entry.source == ConfigSource::DynamicTopic && entry.name != key);
        let mut change = AlterConfig::new(ResourceSpecifier::Topic(topic));
        for entry in &entries {
            change = change.set(&entry.name, entry.value.as_deref().unwrap());
        }
        if let Some(value) = value {
            change = change.set(key, value);
        }
        block_on(self.client.alter_configs(&[change], &AdminOptions::new())).unwrap();
    }

    /// Grants an operation on all names with this prefix to the user `sluice`. From the first
    /// grant on, Kafka denies the other operations. rdkafka has no API for ACLs.
    pub(crate) fn grant(&self, resource: Resource, prefix: &str, operation: Operation) {
        // CreateAcls version 1, a correlation ID, an empty client ID, and the number of ACLs.
        const HEADER: [u8; 14] = [0, 30, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
        const PREFIXED: u8 = 4;
        const ALLOW: u8 = 3;
        let text = |text: &str| [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat();
        let request = [
            &HEADER[..],
            &[resource as u8],
            &text(prefix),
            &[PREFIXED],
            &text("User:sluice"),
            &text("*"),
            &[operation as u8, ALLOW],
        ]
        .concat();
        let mut stream = TcpStream::connect(&self.server).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.write_all(&[&(request.len() as u32).to_be_bytes(), &request[..]].concat()).unwrap();
        let mut response = [0; 18];
        stream.read_exact(&mut response).unwrap();
        assert_eq!(response[16..], [0, 0], "the error code");
    }
}
