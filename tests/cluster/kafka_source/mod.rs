//! INT-9: integrations that publish the records of Kafka topics.

mod accounting;
mod long;
mod reshaping;
mod restore;
mod setup;

use rdkafka::message::{Header, OwnedHeaders};
use serde_json::{Value, json};
use sluice_harness::operator::{self, Response};
use sluice_harness::services::{Services, services};
use sluice_harness::support::{Broker, Client, Connect, Start};

use self::setup::{Backend, Saved, device, receive_once, single_node, with};

#[test]
fn records_become_messages_on_one_node() {
    records_become_messages(&single_node().start());
}

#[test]
fn records_become_messages_in_a_cluster() {
    records_become_messages(&operator::setup().start());
}

fn records_become_messages(broker: &Broker) {
    let (backend, mut device) = (Backend::new(), device(broker));
    backend.send_numbers(0..3);
    let source = Saved::new(broker, &backend.source());
    backend.await_committed(broker, 3);
    backend.send_numbers(3..4);
    receive_once(&mut device, 3..4);
    backend.await_committed(broker, 4);

    // The source has read nothing from two partitions, but must not skip to their ends again.
    source.post("pause");
    source.await_status(broker, "state", "PAUSED");
    backend.send_numbers(4..303);
    source.await_status(broker, "lagMessages", 299);
    source.post("resume");
    receive_once(&mut device, 4..303);
    backend.await_committed(broker, 303);
    bad_records_are_set_aside(broker, &backend, &source, &mut device);
}

fn headers(all: &[(&str, &[u8])]) -> OwnedHeaders {
    let all = all.iter().map(|&(key, value)| Header { key, value: Some(value) });
    all.fold(OwnedHeaders::new(), OwnedHeaders::insert)
}

fn bad_records_are_set_aside(
    broker: &Broker,
    backend: &Backend,
    source: &Saved,
    device: &mut Client,
) {
    let huge = vec![b'k'; 70_000];
    let keys: [&[u8]; 6] = [b"a/#", b"+", b"", b"\xff", b"line\n", &huge];
    let unit = || headers(&[("unit-id", b"7"), ("trace", b"\0\xff")]);
    backend.send(keys.map(|key| backend.record(key).payload("late").headers(unit())));
    backend.send([backend.record(b"valve").headers(unit())]);
    let message = device.recv_and_ack();
    assert_eq!((&*message.topic(), &*message.payload(), message.qos), ("devices/valve", "", 1));
    let expected = [("unit-id", "7"), ("trace.base64", "AP8=")].map(|(a, b)| (a.into(), b.into()));
    assert_eq!(message.properties.user()[..2], expected);
    let letters = source.await_letters(broker, keys.len());
    assert_eq!(letters[2]["reason"], r#"the value after "devices/" is missing, empty or not text"#);
    assert_eq!(letters[2]["clientId"], "partition 0, offset 103");
    backend.await_committed(broker, 310);

    source.save(&with(source.get(), "topicName", "devices/${header.unit-id}")).ok();
    assert_eq!(source.post("dead-letters/send")["count"], 5, "the huge key was not kept");
    for _ in 0..5 {
        let message = device.recv_and_ack();
        assert_eq!((&*message.topic(), &*message.payload()), ("devices/7", "late"));
    }
}

#[test]
fn a_key_can_name_any_topic_that_is_not_reserved() {
    let (broker, backend) = (single_node().start(), Backend::new());
    let admin = operator::Operator::login(&broker);
    admin.tenant("acme");
    admin.tenant_credential("acme", "pump", &json!({ "userName": "pump" }));
    let mut pump = Client::connect(&broker, &Connect::v5("pump").user("pump"));
    pump.subscribe("$aws/#", 1);
    let keys = ["$SYS/x", "$tenant/acme/$SYS/x", "$tenant/acme/$aws/x"];
    backend.send(keys.map(|key| backend.record(key.as_bytes())));
    let source = with(backend.source(), "autoOffsetReset", "earliest");
    let source = Saved::new(&broker, &with(source, "topicName", "${key}"));
    assert_eq!(&*pump.recv_and_ack().topic(), "$aws/x");
    source.await_letters(&broker, 2);
}

#[test]
fn a_source_logs_in_with_sasl() {
    let credentials = json!({"type": "basic", "username": "sluice", "password": "secret"});
    let client =
        json!({"bootstrapServers": services().kafka_with_sasl(), "credentials": credentials});
    check_connection(Start::new(), services(), &client);
}

/// Reading, committing and measuring the lag work with these settings in `clientConfiguration`.
pub(crate) fn check_connection(start: Start, services: &Services, client: &Value) {
    let start = start.env("SECURITY_ADMIN_PASSWORD", operator::PASSWORD);
    let broker = start.env("STORAGE_TYPE", "embedded").start();
    let (backend, mut device) = (Backend::on(services), device(&broker));
    let settings = client.as_object().unwrap().iter();
    let source = settings.fold(backend.source(), |all, (name, one)| with(all, name, one.clone()));
    let source = Saved::new(&broker, &source);
    backend.await_committed(&broker, 0);
    backend.send_numbers(0..30);
    receive_once(&mut device, 0..30);
    backend.await_committed(&broker, 30);
    source.post("pause");
    source.await_status(&broker, "state", "PAUSED");
    backend.send_numbers(30..33);
    source.await_status(&broker, "lagMessages", 3);
}

#[track_caller]
fn assert_refused(response: Response, reason: &str) {
    assert!(response.status == 400 && response.text.contains(reason), "{}", response.text);
}

#[test]
fn harmful_settings_are_refused_and_hidden_loops_end() {
    let (broker, backend) = (single_node().env("TB_KAFKA_PREFIX", "own.").start(), Backend::new());
    let source = Saved::new(&broker, &with(backend.source(), "autoOffsetReset", "earliest"));
    for (name, value, reason) in [
        ("kafkaTopics", json!(["own.tbmq.client.credentials"]), "internal topic"),
        ("kafkaTopics", json!(["own.tbmq.msg.all.publish"]), "internal topic"),
        ("kafkaTopics", json!(["^own.*"]), "invalid Kafka topic"),
        ("kafkaTopics", json!(["no-commands"]), "Unknown topic"),
        ("topicName", json!("$SYS/${key}"), "reserved"),
        ("topicName", json!("a/${clientId}"), "unknown variable"),
        ("otherProperties", json!({"enable.auto.commit": "true"}), "cannot be changed"),
    ] {
        assert_refused(source.save(&with(source.get(), name, value)), reason);
    }
    let client = json!({
        "bootstrapServers": services().kafka(), "topic": backend.topic, "key": "foobar",
        "sendOnlyMsgPayload": true,
    });
    let configuration = json!({"topicFilters": ["devices/+"], "clientConfiguration": client});
    let mut target = json!({"name": "back", "type": "KAFKA", "configuration": configuration});
    assert_refused(source.save(&target), "would loop through the integration commands");

    target["configuration"]["condition"] = "qos > 0".into();
    let saved = source.save(&target).ok();
    target["id"] = saved["id"].clone();
    assert_eq!(source.save(&target).ok()["configuration"], saved["configuration"]);
    // This exceeds librdkafka's default limit.
    device(&broker).publish("devices/pump", vec![b'x'; 1_100_000], 1);
    let letters = source.await_letters(&broker, 1);
    assert!(letters[0]["reason"].as_str().unwrap().contains("would loop"), "{}", letters[0]);
    assert_eq!(letters[0]["payloadSize"], 1_100_000);
    // Java's hash of this key is -790332482. CRC32 would choose partition 2.
    assert_eq!(letters[0]["clientId"], "partition 0, offset 1");
}
