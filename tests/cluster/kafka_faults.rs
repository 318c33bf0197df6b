//! Kafka hangs or rejects a message, a topic is deleted, or a Kafka broker fails.

use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, ResourceSpecifier};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use rustix::process::Signal;
use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::services::{Services, services};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Packet, Start, wire};

use crate::application_nodes::application_topics;
use crate::kafka_admin::KafkaAdmin;
use crate::nodes::nodes_with;
use crate::redis_server::eventually;

/// Starts a Sluice broker that uses `services`. Other tests must not share these services, because
/// the caller suspends Kafka.
fn start(services: &Services, append_timeout: Duration) -> Broker {
    options(services, append_timeout).start()
}

fn options(services: &Services, append_timeout: Duration) -> Start {
    let mut start = Start::new()
        .default_timeouts()
        .env("QUEUE_APPEND_TIMEOUT_MS", append_timeout.as_millis())
        .env("ACTORS_SYSTEM_DISCONNECT_WAIT_TIMEOUT_MS", 1000)
        .env("TB_KAFKA_ADMIN_COMMAND_TIMEOUT_SEC", 2);
    for (name, value) in services.settings() {
        start = start.env(&name, value);
    }
    // The Kafka client logs its errors.
    for word in ["Kafka", "kafka", "log", "storage", "stored", "stop", "append", "commit"] {
        start = start.allow_log(word);
    }
    start
}

/// Publishes without waiting for the acknowledgement.
fn publish(client: &mut Client, id: u16, payload: &str) {
    client.send(&wire::publish(Level::V5, QOS_1, "t", id, &[], payload));
}

/// Waits until the connection ends. Fails if there is an acknowledgement.
fn expect_close_without_ack(client: &mut Client) {
    loop {
        match client.recv_or_end(Duration::from_secs(30)) {
            Ok(Some(Packet::Disconnect { .. })) => {}
            Ok(Some(packet)) => panic!("unexpected packet while Kafka hangs: {packet:?}"),
            Ok(None) => panic!("the client was not disconnected after the timeout"),
            Err(_) => return,
        }
    }
}

/// IN-7, IN-2, IN-5: publishers that wait for Kafka are disconnected after the timeout, without an
/// acknowledgement. When Kafka resumes, Sluice recovers, and all acknowledged messages are
/// delivered once and in order.
#[test]
fn no_message_is_acknowledged_while_kafka_hangs() {
    let services = Services::start(&[]).unwrap();
    let broker = start(&services, Duration::from_secs(2));
    let mut subscriber = Client::connect(&broker, &Connect::v5("s"));
    subscriber.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publisher.publish("t", "before", 1);
    assert_eq!(subscriber.recv_and_ack().payload(), "before");
    let mut waiting = Client::connect(&broker, &Connect::v5("waiting"));
    let mut leaving = Client::connect(&broker, &Connect::v5("leaving"));
    services.control("stop", "kafka1");
    publish(&mut publisher, 100, "in doubt");
    publish(&mut waiting, 100, "in doubt");
    publish(&mut leaving, 100, "in doubt");
    // Sluice still sends packets to clients that wait for the publish log.
    waiting.ping();
    leaving.reset();
    expect_close_without_ack(&mut publisher);
    expect_close_without_ack(&mut waiting);
    broker.await_metric("connectedSessions", 1.0);
    services.control("cont", "kafka1");
    // CONNECT also appends to the publish log, so it is rejected until Kafka responds.
    let mut publisher = loop {
        let mut client = Client::open(&broker, Level::V5);
        client.send(&Connect::v5("p").bytes());
        match client.recv_or_end(Duration::from_secs(30)) {
            Ok(Some(Packet::Connack { code: 0, .. })) => break client,
            Ok(Some(_)) | Err(_) => std::thread::sleep(Duration::from_millis(100)),
            Ok(None) => panic!("no CONNACK"),
        }
    };
    (0..10).for_each(|number| _ = publisher.publish("t", number.to_string(), 1));
    let mut received = Vec::new();
    while received.len() < 10 {
        let payload = subscriber.recv_and_ack().payload();
        if payload != "in doubt" {
            received.push(payload);
        }
    }
    assert_eq!(received, ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"]);
}

/// STO-7: librdkafka polls its socket in a busy loop if a record is due to be sent but has to wait
/// for requests in flight. Sluice must not let that happen.
#[test]
fn a_hanging_kafka_causes_no_busy_loop() {
    const CLIENTS: u16 = 12;
    const TICKS_PER_SECOND: u64 = 100;
    let services = Services::start(&[]).unwrap();
    let broker = start(&services, Duration::from_mins(10));
    let mut clients: Vec<_> = (0..CLIENTS)
        .map(|number| Client::connect(&broker, &Connect::v5(format!("p{number}"))))
        .collect();
    clients[0].publish("t", "before", 1);
    services.control("stop", "kafka1");
    for round in 1..4 {
        // Requests are in flight, so the next records have to wait.
        clients.iter_mut().for_each(|client| publish(client, round, "in doubt"));
        clients.iter_mut().for_each(Client::ping);
        std::thread::sleep(Duration::from_millis(100));
    }
    let before = broker.cpu_ticks();
    std::thread::sleep(Duration::from_secs(2));
    let used = broker.cpu_ticks() - before;
    services.control("cont", "kafka1");
    assert!(used < TICKS_PER_SECOND, "{used} ticks in two seconds");
    for client in &mut clients {
        client.expect_acks(AckKind::Puback, 1..4);
    }
}

/// IN-7: publishers that wait for Kafka do not delay a shutdown.
#[test]
fn a_shutdown_does_not_wait_for_kafka() {
    let services = Services::start(&[]).unwrap();
    let mut broker = start(&services, Duration::from_mins(10));
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publisher.publish("t", "before", 1);
    services.control("stop", "kafka1");
    publish(&mut publisher, 100, "in doubt");
    publisher.ping();
    broker.signal(Signal::TERM);
    expect_close_without_ack(&mut publisher);
    // The exit status is not checked: it may be a failure, because data could not be written.
    broker.await_exit();
    services.control("cont", "kafka1");
}

/// IN-7: a shutdown ends at its deadline, however long its steps would wait for Kafka, and logs the
/// step that did not finish.
#[test]
fn a_shutdown_ends_at_its_deadline_while_kafka_hangs() {
    let services = Services::start(&[]).unwrap();
    let mut broker = options(&services, Duration::from_mins(10))
        .env("ACTORS_SYSTEM_DISCONNECT_WAIT_TIMEOUT_MS", 2000)
        // Much longer than `await_exit` waits, so only the deadline can end the process in time.
        .env("TB_KAFKA_ADMIN_COMMAND_TIMEOUT_SEC", 600)
        .allow_log("connections that did not end in time")
        .start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    publisher.publish("t", "before", 1);
    services.control("stop", "kafka1");
    publish(&mut publisher, 100, "in doubt");
    publisher.ping();
    broker.signal(Signal::TERM);
    expect_close_without_ack(&mut publisher);
    let status = broker.await_exit();
    services.control("cont", "kafka1");
    assert_eq!(status.code(), Some(1));
    let log = broker.log();
    let error = log.lines().find(|line| line.contains("shutdown timed out"));
    assert!(error.is_some_and(|line| line.contains("writing to Kafka")), "{error:?}");
}

/// IN-7: the exit code is 1 if Kafka hangs, even if no append is pending and the shutdown meets its
/// deadline.
#[test]
fn a_shutdown_fails_if_the_node_cannot_leave_the_cluster() {
    let services = Services::start(&[]).unwrap();
    let mut broker = options(&services, Duration::from_mins(10))
        // Moves the deadline well beyond the Kafka timeouts.
        .env("ACTORS_SYSTEM_DISCONNECT_WAIT_TIMEOUT_MS", 35_000)
        .start();
    services.control("stop", "kafka1");
    broker.signal(Signal::TERM);
    let status = broker.await_exit();
    services.control("cont", "kafka1");
    assert_eq!(status.code(), Some(1));
    let log = broker.log();
    let error = log.lines().find(|line| line.contains("stopped after a fatal error"));
    let expected = "cannot tell the other nodes that this node has left";
    assert!(error.is_some_and(|line| line.contains(expected)), "{error:?}");
}

/// CLU-7: while a node is suspended, Kafka deletes log records that the node has not read,
/// including the record that marks the node as failed. The node restarts when it resumes.
#[test]
fn a_node_restarts_if_its_unread_log_records_were_deleted() {
    let services = services();
    let prefix = services.prefix();
    let settings = [("TB_KAFKA_PREFIX", prefix.as_str()), ("CACHE_PREFIX", prefix.as_str())];
    let nodes = nodes_with(2, &settings, &["WARN", "no longer contains"]);
    nodes[0].pause();
    nodes[1].eventually("the node is fenced", |node| node.log().contains("was declared failed"));

    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", services.kafka()).create().unwrap();
    let topic = format!("{prefix}tbmq.msg.all");
    let (_, end) = admin.inner().fetch_watermarks(&topic, 0, Duration::from_secs(20)).unwrap();
    // The CONNACK shows that the other node has read the log up to `end`.
    let mut client = Client::connect(&nodes[1], &Connect::v5("c"));
    let mut offsets = TopicPartitionList::new();
    offsets.add_partition_offset(&topic, 0, Offset::Offset(end)).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let done = runtime.block_on(admin.delete_records(&offsets, &AdminOptions::new())).unwrap();
    assert!(done.elements().iter().all(|partition| partition.error().is_ok()), "{done:?}");

    nodes[0].resume();
    // Whether that start succeeds depends on whether the deleted records were saved.
    nodes[0]
        .eventually("the node restarts", |node| node.log().matches("starting sluice").count() == 2);
    let log = nodes[0].log();
    assert!(log.contains("no longer contains the next record"), "{log}");
    client.ping();
}

/// IN-9, INV-7: a message is too large for the topic of one APPLICATION client. It is dropped for
/// that client after a few attempts, and counted. No other message or client is affected.
#[test]
fn a_message_that_one_topic_rejects_is_dropped_for_that_client() {
    let services = services();
    let prefix = &services.prefix();
    let broker = Start::new()
        .env("TB_KAFKA_PREFIX", prefix)
        .env("CACHE_PREFIX", prefix)
        .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
        .env("SECURITY_MQTT_BASIC_ENABLED", "true")
        .allow_log("Kafka rejected a message")
        .start();
    let operator = Operator::login(&broker);
    operator.credential("dev", &json!({ "userName": "dev" }));
    operator.application_user();
    let mut client = Client::connect(&broker, &Connect::v5("a").user("app").persistent());
    client.subscribe("t", 1);
    let mut other = Client::connect(&broker, &Connect::v5("d").user("dev").persistent());
    other.subscribe("t", 1);
    let topic = eventually("the topic", || application_topics(services.kafka(), prefix).pop());
    KafkaAdmin::new(services.kafka()).set(&topic, "max.message.bytes", "4096");
    let mut publisher = Client::connect(&broker, &Connect::v5("p").user("dev"));
    let payload = |number: usize| match number % 10 {
        5 => format!("{number} {}", "x".repeat(20_000)),
        _ => number.to_string(),
    };
    let ids: Vec<u16> = (0..30).map(|_| publisher.fresh_id()).collect();
    let packet = |(number, id): (usize, &u16)| {
        wire::publish(Level::V5, QOS_1, "t", *id, &[], payload(number))
    };
    let packets: Vec<u8> = ids.iter().enumerate().flat_map(packet).collect();
    publisher.send(&packets);
    publisher.expect_acks(AckKind::Puback, ids);
    for number in 0..30 {
        assert_eq!(other.recv_and_ack().payload(), payload(number));
    }
    for number in (0..30).filter(|number| number % 10 != 5) {
        assert_eq!(client.recv_and_ack().payload(), payload(number));
    }
    publisher.publish("t", "after", 1);
    assert_eq!(client.recv_and_ack().payload(), "after");
    client.ping();
    broker.eventually("the dropped messages are counted", |broker| {
        broker.dropped("Delivery failed") == 3
    });
}

/// An operator deletes the topic of one APPLICATION client. By default, librdkafka would keep
/// trying to write to it for 30 seconds or more. Other clients must not wait that long.
#[test]
fn a_deleted_topic_does_not_stall_other_application_clients() {
    let services = services();
    let prefix = &services.prefix();
    let broker = Start::new()
        .env("TB_KAFKA_PREFIX", prefix)
        .env("CACHE_PREFIX", prefix)
        .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
        .env("SECURITY_MQTT_BASIC_ENABLED", "true")
        .allow_log("WARN")
        .allow_log("Kafka")
        .start();
    let operator = Operator::login(&broker);
    operator.credential("dev", &json!({ "userName": "dev" }));
    operator.application_user();
    let mut removed = Client::connect(&broker, &Connect::v5("gone").user("app").persistent());
    removed.subscribe("t", 1);
    let mut other = Client::connect(&broker, &Connect::v5("other").user("app").persistent());
    other.subscribe("t", 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("p").user("dev"));
    publisher.publish("t", "before", 1);
    assert_eq!(removed.recv_and_ack().payload(), "before");
    assert_eq!(other.recv_and_ack().payload(), "before");
    drop(removed);

    let topics = || application_topics(services.kafka(), prefix);
    let topic = topics().into_iter().find(|topic| topic.contains(".gone.")).unwrap();
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", services.kafka()).create().unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let done = runtime.block_on(admin.delete_topics(&[&topic], &AdminOptions::new())).unwrap();
    assert!(done.iter().all(Result::is_ok), "{done:?}");
    broker.eventually("the topic is deleted", |_| !topics().contains(&topic));

    let started = tokio::time::Instant::now();
    for payload in ["1", "2", "3"] {
        publisher.publish("t", payload, 1);
        assert_eq!(other.recv_and_ack().payload(), payload);
    }
    assert!(started.elapsed() < Duration::from_secs(15), "{:?}", started.elapsed());
}

/// A topic that is created and configured while one of three Kafka brokers is down is as
/// durable as the others.
#[test]
fn a_new_topic_gets_all_replicas_while_a_kafka_broker_is_down() {
    const PREFIX: &str = "replicas.";
    const MAX_BYTES: &str = "123456789";
    let services = Services::start(&["--kafka", "3"]).unwrap();
    let settings = services.settings().into_iter();
    let broker = settings
        .fold(Start::new(), |start, (name, value)| start.env(&name, value))
        .env("TB_KAFKA_PREFIX", PREFIX)
        .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
        .allow_log("WARN")
        .allow_log("Kafka")
        .start();
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", services.kafka()).create().unwrap();
    let metadata = || admin.inner().fetch_metadata(None, Duration::from_secs(5)).ok();
    services.control("kill", "kafka2");
    broker.eventually("Kafka has noticed the failure", |_| {
        metadata().is_some_and(|metadata| metadata.brokers().len() == 2)
    });

    let configuration = json!({
        "topicFilters": ["t"],
        "retention": { "maxBytes": MAX_BYTES.parse::<u64>().unwrap() },
        "clientConfiguration": { "restEndpointUrl": "http://127.0.0.1:1/" },
    });
    let body = json!({ "name": "archive", "type": "HTTP", "configuration": configuration });
    let operator = Operator::login(&broker);
    broker.eventually("the integration is stored", |_| {
        // A failed attempt may still have stored the integration. The next attempt is then refused
        // because the name is taken, which also counts as success.
        operator.post("/api/integration?check=false", &body).status < 500
    });

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let replication = || {
        let metadata = metadata()?;
        let is_queue = |name: &str| name.starts_with(&format!("{PREFIX}tbmq.msg.app."));
        let topic = metadata.topics().iter().find(|topic| is_queue(topic.name()))?;
        let resource = [ResourceSpecifier::Topic(topic.name())];
        let found = runtime.block_on(admin.describe_configs(&resource, &AdminOptions::new()));
        let found = found.ok()?.pop()?.ok()?;
        let value = |name| found.get(name)?.value.clone();
        let replicas = topic.partitions().first()?.replicas().len();
        (value("retention.bytes")? == MAX_BYTES).then(|| (replicas, value("min.insync.replicas")))
    };
    let mut found = None;
    broker.eventually("the topic has its retention", |_| {
        found = replication();
        found.is_some()
    });
    assert_eq!(found, Some((3, Some("2".to_owned()))));
}
