//! Behaviour that a rolling upgrade relies on. `tests/run upgrade` tests a complete upgrade with
//! two real builds.

use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rustix::process::Signal;
use sluice_harness::services::services;
use sluice_harness::support::{Client, Connect, Start, TIMEOUT};

use crate::nodes::nodes_with;

#[test]
fn a_stopping_node_disconnects_its_clients_in_steps() {
    let settings = [("ACTORS_SYSTEM_DISCONNECTS_PER_SECOND", "10")];
    let nodes = nodes_with(1, &settings, &[]);
    let connect = |number| Client::connect(&nodes[0], &Connect::v5(format!("device-{number}")));
    let mut clients: Vec<Client> = (0..21).map(connect).collect();
    let signalled = Instant::now();
    nodes[0].signal(Signal::TERM);
    clients.iter_mut().for_each(|client| client.expect_disconnect(&[0x8B]));
    assert!(signalled.elapsed() >= Duration::from_secs(2), "all clients were disconnected at once");
}

#[test]
fn a_node_refuses_the_data_of_a_newer_release() {
    let services = services();
    let prefix = services.prefix();
    let mut node = Start::new().env("TB_KAFKA_PREFIX", &prefix).start();
    node.stop();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", services.kafka());
    let topics = ["tbmq.sys.state", "tbmq.msg.all"].map(|name| format!("{prefix}{name}"));
    announce_format(&config.create().unwrap(), &topics[0], "99 9.1.0\n");
    let consumer: BaseConsumer = config.create().unwrap();
    let offsets = |topic: &String| consumer.fetch_watermarks(topic, 0, TIMEOUT).unwrap();
    let before = topics.each_ref().map(offsets);

    let Err((status, log)) = node.try_start_again() else { panic!("the node started") };
    assert_eq!(status.code(), Some(1), "{log}");
    assert!(log.contains("written by Sluice 9.1.0 in data format 99"), "{log}");
    assert_eq!(topics.each_ref().map(offsets), before, "the node wrote to Kafka");
}

/// Writes the state record with which a newer release announces its data format.
fn announce_format(producer: &BaseProducer, topic: &str, format: &str) {
    const VERSION: u8 = 1;
    const STATE_RECORD: u8 = 5;
    let header = [&[VERSION, STATE_RECORD][..], &[0; 16]].concat();
    let headers = OwnedHeaders::new().insert(Header { key: "sluice", value: Some(&header) });
    let payload = [&[VERSION, format.len() as u8], format.as_bytes()].concat();
    producer
        .send(BaseRecord::to(topic).key("format/99").headers(headers).payload(&payload))
        .unwrap();
    producer.flush(TIMEOUT).unwrap();
}
