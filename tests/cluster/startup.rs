//! At startup, a node waits for Kafka and Redis, but exits on errors that retrying cannot fix.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::Message;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use rdkafka::topic_partition_list::{Offset, TopicPartitionList};
use sluice_harness::problem_watcher::Watcher;
use sluice_harness::services::{Services, services};
use sluice_harness::support::{Client, Connect, Start, free_port};

use crate::redis_server::RedisServer;

fn actuator(port: u16, page: &str) -> Option<String> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    let request =
        format!("GET /actuator/{page} HTTP/1.1\r\nHost: sluice\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response)
}

/// CLU-1: the health check says what the node of a new cluster waits for. It starts as soon as
/// Kafka and Redis are available.
#[test]
fn a_node_waits_for_redis_and_kafka() {
    // After a kill, Kafka's controller accepts the Kafka broker again only after its old session
    // has timed out, so shorten that timeout.
    let session = ["--kafka-property", "broker.session.timeout.ms=2000"];
    let services = Services::start(&session).expect("a second Kafka and Redis");
    services.control("kill", "redis1");
    services.control("kill", "kafka1");
    let http = free_port();
    let start = services.settings().into_iter().fold(
        Start::new().default_timeouts(),
        |start, (name, value)| {
            if name.starts_with("SERVICES") { start } else { start.env(&name, value) }
        },
    );
    // The report of a long wait would repeat the log lines that are counted below.
    let start = start.env("PROBLEMS_STARTUP_WAIT_S", 3600);
    let start = start.env("HTTP_BIND_PORT", http).allow_log("waiting for");
    let node = std::thread::spawn(move || start.start());
    let await_health = |text: &str| {
        let deadline = Instant::now() + Duration::from_mins(5);
        let is_waiting =
            |response: String| response.starts_with("HTTP/1.1 503") && response.contains(text);
        while !actuator(http, "health").is_some_and(is_waiting) {
            assert!(Instant::now() < deadline, "the node is not {text}");
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    await_health("waiting for Kafka");
    services.control("start", "kafka1");
    await_health("waiting for Redis");
    services.control("start", "redis1");
    let node = node.join().expect("the node starts");
    Client::connect(&node, &Connect::v5("c").persistent()).ping();
    let response = actuator(http, "health").expect("the node responds");
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    node.eventually("the node is ready", |node| node.log().contains("ready to accept connections"));
    let log = node.log();
    for line in ["waiting for Redis", "waiting for Kafka"] {
        assert_eq!(log.matches(line).count(), 1, "{line}:\n{log}");
    }
}

#[test]
fn a_node_that_cannot_start_is_a_critical_problem_until_it_starts() {
    const ID: &str = "cannot-start:late";
    let (watcher, mut redis, http) = (Watcher::new(), RedisServer::start(), free_port());
    redis.kill();
    let start = watcher
        .setup()
        .env("TB_SERVICE_ID", "late")
        .env("PROBLEMS_STARTUP_WAIT_S", 1)
        .env("REDIS_PORT", redis.port())
        .env("HTTP_BIND_PORT", http)
        .allow_log("Redis");
    let node = std::thread::spawn(move || start.start());
    let deadline = Instant::now() + Duration::from_mins(1);
    while watcher.told(ID).is_empty() && !node.is_finished() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(50));
    }
    let (told, page) = (watcher.told(ID), actuator(http, "prometheus").unwrap_or_default());
    redis.run();
    let node = node.join().expect("the node starts");
    assert_eq!(told, ["critical"]);
    for line in ["\nsluiceReady 0", r#"{kind="cannot-start",severity="critical"} 1"#] {
        assert!(page.contains(line), "{line} is missing: {page}");
    }
    node.eventually("the problem clears", |_| watcher.told(ID) == ["critical", "cleared"]);
    node.eventually("the node is ready", |_| {
        actuator(http, "prometheus").is_some_and(|page| page.contains("\nsluiceReady 1"))
    });
}

/// CLU-1: retrying cannot fix a wrong password, so the node stops at once and logs the reason.
#[test]
fn a_wrong_redis_password_aborts_startup() {
    let redis = RedisServer::start();
    redis.command(&["CONFIG", "SET", "requirepass", "right"]);
    for password in ["", "wrong"] {
        let start = Start::new()
            .default_timeouts()
            .env("REDIS_HOST", "127.0.0.1")
            .env("REDIS_PORT", redis.port())
            .env("REDIS_PASSWORD", password);
        let Err((status, log)) = start.try_start() else { panic!("{password:?} was accepted") };
        assert_eq!(status.code(), Some(1), "{log}");
        assert!(log.contains("storage rejected this node: Redis"), "{log}");
    }
}

/// Expects the node to stop by itself, with an error that contains all of `reason`.
#[track_caller]
pub(crate) fn expect_rejection(start: Start, reason: &[&str]) {
    let Err((status, log)) = start.try_start() else { panic!("the node started") };
    assert_eq!(status.code(), Some(1), "{log}");
    let error = log.lines().find(|line| line.contains("stopped after a fatal error"));
    assert!(error.is_some_and(|line| reason.iter().all(|part| line.contains(part))), "{log}");
}

/// Finds the record that contains `text`, and appends a copy whose payload cannot be decoded.
pub(crate) fn append_damaged_copy(servers: &str, topic: &str, text: &str) {
    const TIMEOUT: Duration = Duration::from_secs(20);
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers);
    let producer: BaseProducer = config.create().unwrap();
    let consumer: BaseConsumer = config.set("group.id", "test").create().unwrap();
    let mut partitions = TopicPartitionList::new();
    partitions.add_partition_offset(topic, 0, Offset::Beginning).unwrap();
    consumer.assign(&partitions).unwrap();
    let headers = loop {
        let message = consumer.poll(TIMEOUT).unwrap().unwrap();
        if String::from_utf8_lossy(message.payload().unwrap_or_default()).contains(text) {
            break message.headers().unwrap().detach();
        }
    };
    let record = BaseRecord::<str, str>::to(topic).payload("x").headers(headers);
    assert!(producer.send(record).is_ok());
    producer.flush(TIMEOUT).unwrap();
}

/// A node cannot read past a damaged record. It exits, whether it is running or starting.
#[test]
fn a_damaged_log_record_stops_a_node_and_aborts_its_startup() {
    let services = services();
    let prefix = services.prefix();
    let start = || {
        Start::new()
            .env("TB_KAFKA_PREFIX", &prefix)
            .env("CACHE_PREFIX", &prefix)
            .allow_log("WARN")
            .allow_log("this node must stop")
    };
    let mut node = start().start();
    Client::connect(&node, &Connect::v5("original")).ping();
    append_damaged_copy(services.kafka(), &format!("{prefix}tbmq.msg.all"), "original");
    let status = node.await_exit();
    assert_eq!(status.code(), Some(1), "{}", node.log());
    expect_rejection(start(), &["cannot decode the record at offset"]);
}

/// CLU-1: the node does not wait for a Kafka that has rejected its password.
#[test]
fn a_wrong_kafka_password_aborts_startup() {
    let services = services();
    let config = "security.protocol:SASL_PLAINTEXT;sasl.mechanism:PLAIN;\
                  sasl.username:sluice;sasl.password:wrong";
    let start = Start::new()
        .env("TB_KAFKA_SERVERS", services.kafka_with_sasl())
        .env("TB_KAFKA_DEFAULT_PRODUCER_CONSUMER_CONFIG", config);
    expect_rejection(start, &["Kafka rejected this node", "Invalid username or password"]);
}

/// CLU-1: the node does not retry creating a topic with properties that Kafka rejects.
#[test]
fn an_invalid_topic_property_aborts_startup() {
    let start = Start::new().env("TB_KAFKA_MSG_ALL_TOPIC_PROPERTIES", "no.such.property:1");
    expect_rejection(start, &["cannot create topic", "Kafka rejected its topic-properties"]);
}
