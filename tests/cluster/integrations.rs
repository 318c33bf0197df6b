//! An integration continues on another node when its node fails.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};
use serde_json::{Value, json};
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::services::services;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Client, Connect, Level, wire};

use crate::application_nodes::await_application_topics;
use crate::nodes::nodes_with;

const MESSAGES: usize = 1000;

pub(crate) type Received = Arc<Mutex<Vec<String>>>;

/// Starts an HTTP service that accepts everything. Returns its port.
fn service(received: &Received) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    serve(listener, received);
    port
}

pub(crate) fn serve(listener: TcpListener, received: &Received) {
    let received = Arc::clone(received);
    std::thread::spawn(move || {
        for stream in listener.incoming().map_while(Result::ok) {
            let received = Arc::clone(&received);
            std::thread::spawn(move || answer(BufReader::new(stream), &received));
        }
    });
}

fn answer(mut stream: BufReader<TcpStream>, received: &Received) -> Option<()> {
    loop {
        let (mut line, mut length) = (String::new(), 0);
        while line != "\r\n" {
            line.clear();
            stream.read_line(&mut line).ok().filter(|count| *count > 0)?;
            let header = line.to_ascii_lowercase();
            if let Some(value) = header.strip_prefix("content-length:") {
                length = value.trim().parse().unwrap();
            }
        }
        let mut body = vec![0; length];
        stream.read_exact(&mut body).ok()?;
        let messages = String::from_utf8(body).unwrap();
        let payload = |line: &str| serde_json::from_str::<Value>(line).unwrap()["payload"].clone();
        received.lock().extend(messages.lines().map(|line| payload(line).to_string()));
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").ok()?;
    }
}

/// INT-1, CLU-1: the node that runs an integration is killed while messages are sent. All of them
/// arrive, and the other node shows the state of the integration. After a rewind, the integration
/// resends the messages received since the given time.
#[test]
fn an_integration_survives_the_failure_of_its_node() {
    let settings = [("SECURITY_ADMIN_PASSWORD", PASSWORD)];
    let mut nodes = nodes_with(2, &settings, &["missed its heartbeats"]);
    let received = Received::default();
    let url = format!("http://127.0.0.1:{}/", service(&received));
    let client_configuration = json!({ "restEndpointUrl": url, "requestFormat": "JSON_LINES" });
    let integration = json!({
        "name": "warehouse",
        "type": "HTTP",
        "configuration": { "topicFilters": ["#"], "clientConfiguration": client_configuration },
    });
    let saved = Operator::login(&nodes[0]).post("/api/integration", &integration).ok();
    let path = format!("/api/integration/{}", saved["id"].as_str().expect("an id"));
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("publisher"));
    for round in 0..4 {
        if round == 2 {
            nodes[0].kill();
        }
        let (mut packets, mut ids) = (Vec::new(), Vec::new());
        for number in round * MESSAGES..(round + 1) * MESSAGES {
            let id = publisher.fresh_id();
            packets.extend(wire::publish(Level::V5, QOS_1, "t", id, &[], number.to_string()));
            ids.push(id);
        }
        publisher.send(&packets);
        publisher.expect_acks(AckKind::Puback, ids);
    }
    let expected: BTreeSet<String> = (0..4 * MESSAGES).map(|number| number.to_string()).collect();
    nodes[1].eventually("all messages have arrived", |_| {
        received.lock().iter().cloned().collect::<BTreeSet<String>>() == expected
    });
    let operator = Operator::login(&nodes[1]);
    nodes[1].eventually("the other node runs the integration", |_| {
        let status = operator.get(&path).ok()["status"].clone();
        status["state"] == "RUNNING" && status["lagMessages"] == 0
    });
    received.lock().clear();
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    let new = ["\"new 1\"", "\"new 2\""];
    publisher.publish("t", "new 1", 1);
    publisher.publish("t", "new 2", 1);
    nodes[1].eventually("the new messages have arrived", |_| *received.lock() == new);
    operator.post(&format!("{path}/rewind"), &json!({ "since": since })).ok();
    nodes[1].eventually("both messages are resent", |_| *received.lock() == [new, new].concat());
}

/// Creates a paused integration for all topics, with this size limit.
fn create_paused(operator: &Operator, max_bytes: u64) {
    let url = format!("http://127.0.0.1:{}/", service(&Received::default()));
    let configuration = json!({
        "topicFilters": ["#"],
        "retention": { "maxBytes": max_bytes },
        "clientConfiguration": { "restEndpointUrl": url },
    });
    let integration =
        json!({ "name": "a", "type": "HTTP", "enabled": false, "configuration": configuration });
    operator.post("/api/integration", &integration).ok();
}

/// A number in the status of the first integration.
fn first_status(operator: &Operator, field: &str) -> Option<u64> {
    operator.get("/api/integrations").ok()["data"][0]["status"][field].as_u64()
}

/// INT-4: every node shows when the growing backlog of a paused integration will be full, although
/// only one node runs the integration.
#[test]
fn every_node_says_when_an_integration_will_lose_messages() {
    const DAY_MS: u64 = 86_400_000;
    let nodes = nodes_with(2, &[("SECURITY_ADMIN_PASSWORD", PASSWORD)], &[]);
    create_paused(&Operator::login(&nodes[0]), 100 << 20);
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("publisher"));
    for node in &nodes {
        let operator = Operator::login(node);
        // The age limit is seven days away, so only the size limit can cause an earlier loss.
        node.eventually("a loss is expected within a day", |_| {
            publisher.publish("t", "x".repeat(10_000), 1);
            first_status(&operator, "timeUntilLossMs").is_some_and(|ms| (1..DAY_MS).contains(&ms))
        });
    }
}

/// INT-4: Kafka applies the size limit to whole records, which also contain the client ID. Here,
/// topics and payloads alone would use 0.02 % of the limit.
#[test]
fn client_ids_count_towards_the_size_of_a_backlog() {
    let nodes = nodes_with(1, &[("SECURITY_ADMIN_PASSWORD", PASSWORD)], &[]);
    let operator = Operator::login(&nodes[0]);
    create_paused(&operator, 1 << 20);
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("c".repeat(200)));
    for _ in 0..100 {
        publisher.publish("t", "1", 1);
    }
    nodes[0].eventually("the backlog uses 2 % of the limit", |_| {
        first_status(&operator, "limitUsedPercent") >= Some(2)
    });
}

/// INT-6: a bridge (an MQTT integration) drops an incoming message that is too large for the
/// publish log. Otherwise, the remote broker would keep resending the message, and the log would
/// refuse it every time.
#[test]
fn a_message_that_is_too_large_for_the_log_does_not_block_a_bridge() {
    let other = nodes_with(1, &[], &[]);
    let mut remote = Client::connect(&other[0], &Connect::v5("remote"));
    remote.retain("large", "x".repeat(500_000));
    let settings = [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("TCP_NETTY_MAX_PAYLOAD_SIZE", "65536")];
    let nodes = nodes_with(1, &settings, &[]);
    let mut local = Client::connect(&nodes[0], &Connect::v5("local"));
    local.subscribe("#", 1);
    let client = json!({
        "host": "127.0.0.1", "port": other[0].address().port(), "clientId": "bridge",
        "receiveTopicFilters": ["#"],
    });
    let configuration = json!({ "topicFilters": [], "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    Operator::login(&nodes[0]).post("/api/integration", &integration).ok();
    nodes[0].await_dropped("Packet too large", 1);
    remote.publish("small", "1", 1);
    assert_eq!(local.recv_and_ack().topic(), "small");
}

/// INT-1: the worker finds the damaged record while it is still collecting a batch.
#[test]
fn an_integration_sends_the_messages_before_a_damaged_record() {
    let settings = [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("TB_KAFKA_PREFIX", "damaged.")];
    let nodes = nodes_with(1, &settings, &["integration failed"]);
    let received = Received::default();
    let url = format!("http://127.0.0.1:{}/", service(&received));
    let configuration = json!({
        "topicFilters": ["#"],
        "batch": { "maxWaitMs": 1000 },
        "clientConfiguration": { "restEndpointUrl": url, "requestFormat": "JSON_LINES" },
    });
    let integration =
        json!({ "name": "a", "type": "HTTP", "enabled": false, "configuration": configuration });
    let operator = Operator::login(&nodes[0]);
    let saved = operator.post("/api/integration", &integration).ok();
    let path = format!("/api/integration/{}", saved["id"].as_str().expect("an id"));
    let status = || operator.get(&path).ok()["status"].clone();
    Client::connect(&nodes[0], &Connect::v5("publisher")).publish("t", "1", 1);
    nodes[0].eventually("the message is queued", |_| status()["lagMessages"] == 1);

    let kafka = services().kafka();
    let topic = await_application_topics(kafka, "damaged.", 1).remove(0);
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", kafka).create().unwrap();
    assert!(producer.send(BaseRecord::<(), str>::to(&topic).payload("damaged")).is_ok());
    producer.flush(Duration::from_secs(30)).unwrap();
    operator.post(&format!("{path}/resume"), &json!({})).ok();
    nodes[0].eventually("the integration has failed", |_| status()["state"] == "FAILED");
    assert_eq!(*received.lock(), ["1"]);
}
