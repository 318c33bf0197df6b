//! Sources during crashes, rebalances and pauses.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::producer::{BaseProducer, Producer};
use rdkafka::{Offset, TopicPartitionList};
use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::services::Services;
use sluice_harness::support::{Broker, free_port};

use super::headers;
use super::setup::{
    Backend, PARTITIONS, Saved, TIMEOUT, device, receive_numbers, receive_once, single_node, with,
};
use crate::cluster_backup::{back_up, check, sluice};
use crate::nodes::nodes_with;
use crate::partition::Partition;
use crate::tcp_proxy::TcpProxy;

const RECORDS: usize = 3000;
const BATCH: usize = 10;

/// Small batches make reading take a while.
fn slow_source(backend: &Backend) -> Value {
    let mut source = with(backend.source(), "otherProperties", json!({}));
    source["configuration"]["batch"] = json!({ "maxMessages": BATCH });
    source
}

/// Returns the offsets that were committed before the kill.
fn kill_while_reading(broker: &mut Broker, backend: &Backend) -> Vec<usize> {
    device(broker).disconnect();
    Saved::new(broker, &slow_source(backend));
    backend.await_committed(broker, 0);
    backend.send_numbers(0..RECORDS);
    let mut committed = Vec::new();
    broker.eventually("reading has begun", |_| {
        committed = backend.committed().unwrap_or_default();
        committed.iter().sum::<usize>() > 0
    });
    broker.kill();
    eprintln!("killed at the offsets {committed:?}");
    backend.send_numbers(RECORDS..RECORDS + 30);
    committed
}

fn expect_all_records(broker: &Broker, committed: &[usize]) {
    let repeated = receive_numbers(&mut device(broker), 0..RECORDS + 30);
    let is_uncommitted = |number: &usize| number / PARTITIONS >= committed[number % PARTITIONS];
    assert!(repeated.len() <= BATCH && repeated.iter().all(is_uncommitted), "{repeated:?}");
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_crash_repeats_only_uncommitted_records() {
    let mut broker = single_node().allow_log("WARN").start();
    let committed = kill_while_reading(&mut broker, &Backend::new());
    broker.start_again();
    expect_all_records(&broker, &committed);
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn another_node_continues_after_the_death_of_the_first() {
    let mut nodes = nodes_with(2, &[("SECURITY_ADMIN_PASSWORD", PASSWORD)], &["WARN"]);
    let committed = kill_while_reading(&mut nodes[0], &Backend::new());
    expect_all_records(&nodes[1], &committed);
}

/// The node still reaches the backend's Kafka, which is not that of the cluster.
#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn an_isolated_node_leaves_the_records_to_another() {
    let (mut nodes, backend) = (Partition::start(), Backend::new());
    let mut device = device(&nodes.a);
    Saved::new(&nodes.b, &backend.source());
    backend.await_committed(&nodes.b, 0);
    backend.send_numbers(0..3);
    backend.await_committed(&nodes.b, 3);
    nodes.kafka.block();
    backend.send_numbers(3..30);
    nodes.b.eventually("the node is isolated", |b| b.get("/actuator/health").0 == 503);
    backend.await_committed(&nodes.a, 30);
    receive_numbers(&mut device, 0..30);
    nodes.b.kill();
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn rebalances_and_restarts_repeat_no_record() {
    let (mut broker, backend) = (single_node().start(), Backend::new());
    device(&broker).disconnect();
    let source = Saved::new(&broker, &slow_source(&backend));
    backend.await_committed(&broker, 0);
    let sent = AtomicUsize::new(0);
    thread::scope(|scope| {
        let faults = scope.spawn(|| {
            let mut config = backend.config.clone();
            config.set("group.id", &backend.topic).set("enable.auto.commit", "false");
            let is_reading = |_: &Broker| source.get()["status"]["received"].as_u64() > Some(0);
            broker.eventually("the source reads", is_reading);
            let other: BaseConsumer = config.create().unwrap();
            other.subscribe(&[&backend.topic]).unwrap();
            broker.eventually("another member gets records", |_| {
                other.poll(Duration::from_millis(50)).is_some_and(|record| record.is_ok())
            });
            drop(other);
            let count = sent.load(Ordering::Relaxed);
            broker.eventually("the source has caught up", |_| {
                backend.committed().is_some_and(|all| all.iter().all(|n| n * PARTITIONS >= count))
            });
            broker.restart();
        });
        while !faults.is_finished() {
            let first = sent.fetch_add(30, Ordering::Relaxed);
            backend.send_numbers(first..first + 30);
            thread::sleep(Duration::from_millis(30));
        }
    });
    receive_once(&mut device(&broker), 0..sent.into_inner());
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn records_that_the_broker_does_not_accept_stay_uncommitted() {
    let start = single_node().allow_log("quota").env("MQTT_TOTAL_RATE_LIMITS_ENABLED", true);
    let mut broker = start.env("MQTT_TOTAL_RATE_LIMITS_CONFIG", "100:86400").start();
    let backend = Backend::new();
    device(&broker).disconnect();
    let source = Saved::new(&broker, &backend.source());
    backend.await_committed(&broker, 0);
    backend.send_numbers(0..300);
    source.await_status(
        &broker,
        "error",
        "cannot receive messages: the throughput quota is reached",
    );
    // Each message and its copy cost two tokens.
    source.await_status(&broker, "lagMessages", 250);
    assert_eq!(broker.metric("droppedMsgs_total"), Some(0.0));
    broker.change_setting("MQTT_TOTAL_RATE_LIMITS_ENABLED", false);
    broker.restart();
    receive_once(&mut device(&broker), 0..300);
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_waiting_source_stops_fetching_large_keys_and_headers() {
    let port = free_port();
    let services =
        Services::start(&["--redis=none", &format!("--kafka-proxy-port={port}")]).unwrap();
    let proxy = TcpProxy::start(port, services.port("KAFKA_BEHIND_PROXY"));
    let start = single_node().allow_log("quota").env("MQTT_TOTAL_RATE_LIMITS_ENABLED", true);
    let broker = start.env("MQTT_TOTAL_RATE_LIMITS_CONFIG", "10:86400").start();
    let (backend, large) = (Backend::on(&services), [b'x'; 10_000]);
    let record = || backend.record(&large).headers(headers(&[("large", &large)]));
    backend.send((0..1500).map(|number| record().partition(number % PARTITIONS as i32)));
    let source = with(backend.source(), "bootstrapServers", format!("127.0.0.1:{port}"));
    let source = with(with(source, "autoOffsetReset", "earliest"), "topicName", "devices/all");
    let source = Saved::new(&broker, &source);
    broker.eventually("it waits", |_| source.get()["status"]["retries"].as_u64() > Some(3));
    // Two batches, 16 records and one response, out of 30 MB.
    let fetched = proxy.bytes_from_server();
    assert!(fetched < 8 << 20, "{fetched}");

    // Only the low default has stopped it.
    let properties = json!({"queued.min.messages": "50000"});
    source.save(&with(source.get(), "otherProperties", properties)).ok();
    broker.eventually("it fetches all", |_| proxy.bytes_from_server() > 30_000_000);
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn partitions_with_a_backlog_take_turns() {
    let start = single_node().allow_log("quota").env("MQTT_TOTAL_RATE_LIMITS_ENABLED", true);
    let broker = start.env("MQTT_TOTAL_RATE_LIMITS_CONFIG", "400:1").start();
    let (backend, mut device) = (Backend::new(), device(&broker));
    backend.send_numbers(0..RECORDS);
    Saved::new(&broker, &with(slow_source(&backend), "autoOffsetReset", "earliest"));
    let mut counts = [0; PARTITIONS];
    for _ in 0..RECORDS {
        let number: usize = device.recv_and_ack().payload().parse().unwrap();
        assert_eq!(number / PARTITIONS, counts[number % PARTITIONS], "a gap or a repetition");
        counts[number % PARTITIONS] += 1;
        assert!(!(counts.contains(&0) && counts.contains(&(RECORDS / PARTITIONS))), "{counts:?}");
    }
}

/// By default, librdkafka leaves the group after five minutes without a poll.
#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_batch_that_takes_more_than_five_minutes_repeats_no_record() {
    let start = single_node().allow_log("quota").env("MQTT_TOTAL_RATE_LIMITS_ENABLED", true);
    let broker = start.env("MQTT_TOTAL_RATE_LIMITS_CONFIG", "4:1").start();
    let (backend, mut device) = (Backend::new(), device(&broker));
    let numbers = Vec::from_iter((0..630).map(|number| number.to_string()));
    backend.send(numbers.iter().map(|number| backend.record(b"pump").payload(number)));
    Saved::new(&broker, &with(backend.source(), "autoOffsetReset", "earliest"));
    for number in numbers {
        assert_eq!(device.recv_and_ack().payload(), number);
    }
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn a_restored_source_reports_deleted_records_and_can_rewind() {
    let start = operator::setup().allow_log("Kafka no longer had");
    let (mut old, backend) = (start.clone().start(), Backend::new());
    let Saved { path, .. } = Saved::new(&old, &backend.source());
    backend.await_committed(&old, 0);
    backend.send((0..3).map(|partition| backend.record(b"#").partition(partition)));
    backend.await_committed(&old, 3);
    let file = old.folder().join("backup");
    check(&back_up(&old, &file), true, "");
    old.stop();

    backend.send_numbers(0..30);
    let admin: AdminClient<DefaultClientContext> = backend.config.create().unwrap();
    let ends: TopicPartitionList =
        (0..3).map(|at| (backend.topic.clone(), at, Offset::Offset(2))).collect();
    let deleted = async { admin.delete_records(&ends, &AdminOptions::new()).await };
    tokio::runtime::Runtime::new().unwrap().block_on(deleted).unwrap();
    let mut new = start.start();
    new.stop();
    check(
        &sluice(&["restore", file.to_str().unwrap(), "--overwrite"], &new.storage_settings()),
        true,
        "",
    );
    new.start_again();
    let source = Saved { operator: Operator::login(&new), path };
    source.await_letters(&new, 3);
    backend.await_committed(&new, 33);
    new.eventually("a notice", |_| source.get()["status"]["notices"][0].is_string());
    let mut device = device(&new);
    source.operator.post(&format!("{}/rewind", source.path), &json!({ "since": 0 })).ok();
    receive_once(&mut device, 3..30);
}

#[test]
#[ignore = "slow: use `tests/run cluster-long`"]
fn aborted_transactions_are_skipped_and_leave_no_lag() {
    let (broker, backend) = (single_node().start(), Backend::new());
    let mut device = device(&broker);
    Saved::new(&broker, &backend.source());
    backend.await_committed(&broker, 0);
    let mut config = backend.config.clone();
    let producer: BaseProducer = config.set("transactional.id", &backend.topic).create().unwrap();
    producer.init_transactions(TIMEOUT).unwrap();
    let begin_with = |payload: &str| {
        producer.begin_transaction().unwrap();
        assert!(producer.send(backend.record(b"pump").payload(payload)).is_ok());
        producer.flush(TIMEOUT).unwrap();
    };
    begin_with("aborted");
    producer.abort_transaction(TIMEOUT).unwrap();
    begin_with("committed");
    producer.commit_transaction(TIMEOUT).unwrap();
    assert_eq!(device.recv_and_ack().payload(), "committed");
    backend.await_committed(&broker, 4);
}
