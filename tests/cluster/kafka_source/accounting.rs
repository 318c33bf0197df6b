//! Each record after "created" is published, or counted as waiting or lost.

use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions};
use rdkafka::client::DefaultClientContext;
use rdkafka::producer::{BaseProducer, Producer};
use rdkafka::{Offset, TopicPartitionList};
use serde_json::json;
use sluice_harness::operator;
use sluice_harness::support::{Broker, Client};

use super::setup::{Backend, Saved, TIMEOUT, device, receive_once, single_node, with};
use crate::kafka_target::create_topic_with;

fn administer(backend: &Backend, work: impl AsyncFnOnce(AdminClient<DefaultClientContext>)) {
    tokio::runtime::Runtime::new().unwrap().block_on(work(backend.config.create().unwrap()));
}

fn delete_topic(backend: &Backend) {
    administer(backend, async |admin| {
        admin.delete_topics(&[&backend.topic], &AdminOptions::new()).await.unwrap();
    });
}

fn await_notice(broker: &Broker, source: &Saved, text: &str) {
    broker.eventually(text, |_| source.get()["status"]["notices"].to_string().contains(text));
}

/// The producer's clock is far behind, so only the offsets show that these records are new.
fn expect_backdated(backend: &Backend, device: &mut Client, before_reading: impl FnOnce()) {
    let at = |partition| backend.record(b"pump").partition(partition).timestamp(1_600_000_000_000);
    backend.send([0, 1, 2].map(|n| at(n).payload(["0", "1", "2"][n as usize])));
    before_reading();
    receive_once(device, 0..3);
}

#[test]
fn no_record_is_skipped_on_one_node() {
    no_record_is_skipped(&single_node().allow_log("Kafka no longer had").start());
}

#[test]
fn no_record_is_skipped_in_a_cluster() {
    no_record_is_skipped(&operator::setup().allow_log("Kafka no longer had").start());
}

fn no_record_is_skipped(broker: &Broker) {
    let (first, second, mut device) = (Backend::new(), Backend::new(), device(broker));
    first.send_numbers(90..96);
    second.send_numbers(90..96);

    // A source starts when it is created, even if it is paused, and a topic when it is added.
    let mut paused = first.source();
    paused["enabled"] = false.into();
    let source = Saved::new(broker, &paused);
    expect_backdated(&first, &mut device, || {
        source.await_status(broker, "lagMessages", 3);
        source.post("resume");
    });
    source.save(&with(source.get(), "kafkaTopics", json!([first.topic, second.topic]))).ok();
    expect_backdated(&second, &mut device, || {});

    // A missing topic does not stop the other, and is read from its beginning when it returns.
    source.await_status(broker, "lagMessages", 0);
    delete_topic(&second);
    await_notice(broker, &source, "does not exist");
    first.send_numbers(3..9);
    receive_once(&mut device, 3..9);
    let servers = second.config.get("bootstrap.servers").unwrap();
    administer(&second, async |_| create_topic_with(servers, &second.topic, &[]).await);
    expect_backdated(&second.reconnected(), &mut device, || {});

    administer(&first, async |admin| {
        let more = [NewPartitions::new(&first.topic, 4)];
        admin.create_partitions(&more, &AdminOptions::new()).await.unwrap();
    });
    broker.eventually("the partition exists", |_| first.has_partition(3));
    first.reconnected().send([first.record(b"pump").partition(3).payload("added")]);
    assert_eq!(device.recv_and_ack().payload(), "added");
    source.await_status(broker, "lagMessages", 0);
    assert_eq!(source.get()["status"]["lost"], 0);

    an_open_transaction_is_named(broker, &first, &source, &mut device);
    deleted_records_are_counted(broker, [&first, &second.reconnected()], &source, &mut device);
}

fn an_open_transaction_is_named(
    broker: &Broker,
    backend: &Backend,
    source: &Saved,
    device: &mut Client,
) {
    let mut config = backend.config.clone();
    let producer: BaseProducer = config.set("transactional.id", &backend.topic).create().unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    producer.begin_transaction().unwrap();
    assert!(producer.send(backend.record(b"pump").payload("aborted")).is_ok());
    producer.flush(TIMEOUT).unwrap();
    backend.send([backend.record(b"pump").payload("held")]);
    source.await_status(broker, "lagMessages", 2);
    await_notice(broker, source, "an open transaction");
    producer.abort_transaction(TIMEOUT).unwrap();
    assert_eq!(device.recv_and_ack().payload(), "held");
    source.await_status(broker, "lagMessages", 0);
}

fn deleted_records_are_counted(
    broker: &Broker,
    [first, second]: [&Backend; 2],
    source: &Saved,
    device: &mut Client,
) {
    source.post("pause");
    source.await_status(broker, "state", "PAUSED");
    first.send((0..2).map(|_| first.record(b"pump").payload("deleted")));
    second.send_numbers(0..5);
    source.await_status(broker, "lagMessages", 7);
    delete_topic(second);
    source.await_status(broker, "lost", 5);
    administer(first, async |admin| {
        let all: TopicPartitionList = [(first.topic.clone(), 0, Offset::End)].into_iter().collect();
        admin.delete_records(&all, &AdminOptions::new()).await.unwrap();
    });
    source.await_status(broker, "lost", 7);
    source.post("resume");
    first.send_numbers(0..3);
    receive_once(device, 0..3);
    await_notice(broker, source, "Kafka no longer had");
    source.await_status(broker, "lagMessages", 0);
    assert_eq!(source.get()["status"]["lost"], 7);
}
