//! A source filters and changes records, as republishing does with messages.

use serde_json::{Value, json};
use sluice_harness::operator;
use sluice_harness::support::{Broker, Client, Connect};
use sluice_migration::emqx::translate_config;

use super::headers;
use super::setup::{Backend, Saved, device, single_node, with};

#[test]
fn records_are_reshaped_on_one_node() {
    records_are_reshaped(&single_node().start());
}

#[test]
fn records_are_reshaped_in_a_cluster() {
    records_are_reshaped(&operator::setup().start());
}

fn records_are_reshaped(broker: &Broker) {
    let (backend, mut device) = (Backend::new(), device(broker));
    let mut source = with(backend.source(), "topicName", "devices/${payload.device}/commands");
    source["configuration"]["condition"] = "key != 'skip'".into();
    source["configuration"]["fields"] = json!({ "by": "key", "n": "payload.n" });
    source = with(source, "allowedTopics", json!(["devices/+/commands"]));
    source = with(source, "userProperties", json!({ "unit": "${header.unit-id}" }));
    let source = Saved::new(broker, &with(source, "retained", true));
    let pump = r#"{"device":"pump","n":1.50}"#;
    // The last value is Protobuf.
    let values = [
        ("skip", pump),
        ("a", "{}"),
        ("a", r#"{"device":"a/b"}"#),
        ("a", "\x08\x07"),
        ("ann", pump),
    ];
    backend.send(values.map(|(key, value)| {
        backend.record(key.as_bytes()).payload(value).headers(headers(&[("unit-id", b"7")]))
    }));
    let message = device.recv_and_ack();
    assert_eq!(
        [message.topic(), message.payload()],
        ["devices/pump/commands", r#"{"by":"ann","n":1.50}"#]
    );
    assert_eq!((message.qos, &message.properties.user()[1]), (1, &("unit".into(), "7".into())));
    let letters = source.await_letters(broker, 3);
    assert!(letters[1]["reason"].as_str().unwrap().contains("allowedTopics"), "{letters:?}");
    backend.await_committed(broker, 5);
    source.await_status(broker, "skipped", 1);
    source.await_status(broker, "received", 1);
    let mut late = Client::connect(broker, &Connect::v5("late"));
    late.subscribe("devices/#", 1);
    assert_eq!(late.recv_and_ack().topic(), "devices/pump/commands");

    let files = json!({ "a.proto": "syntax = 'proto3'; message Command { uint32 unit_id = 1; }" });
    source.operator.post("/api/schemas", &json!({ "name": "s", "files": files })).ok();
    let topic = "devices/${decode(payloadBytes, 'Command').unit_id}/commands";
    let mut changed = with(with(source.get(), "topicName", topic), "body", "for ${key}");
    changed["configuration"]["fields"] = Value::Null;
    source.save(&changed).ok();
    assert_eq!(source.post("dead-letters/send")["count"], 1);
    let message = device.recv_and_ack();
    assert_eq!([message.topic(), message.payload()], ["devices/7/commands", "for a"]);
}

#[test]
fn an_imported_rule_continues_at_the_offsets_of_its_group() {
    let (broker, backend) = (single_node().start(), Backend::new());
    let mut device = device(&broker);
    let earlier = Saved::new(&broker, &backend.source());
    backend.send([backend.record(b"old").payload(r#"{"n":1}"#)]);
    backend.await_committed(&broker, 1);
    assert_eq!(device.recv_and_ack().topic(), "devices/old");
    earlier.operator.delete(&earlier.path).ok();

    let (topic, servers) = (&backend.topic, backend.config.get("bootstrap.servers").unwrap());
    let config = format!(
        r#"connectors.kafka_consumer.c.bootstrap_hosts = "{servers}"
        sources.kafka_consumer.s {{connector = c, parameters {{topic = "{topic}", group_id = "{topic}"}}}}
        sources.kafka_consumer.old {{connector = c, parameters {{value_encoding_mode = base64
          topic_mapping = [{{kafka_topic = a, mqtt_topic = b, qos = 2, payload_template = "${{.value}}"}}]}}}}
        rule_engine.rules.r {{
          sql = "SELECT * FROM \"$bridges/kafka_consumer:s\" WHERE value.n > 0"
          actions = [{{function = republish, args {{topic = "devices/${{key}}/${{headers.unit}}", qos = 1,
                                                   payload = "${{.value}}"}}}}]}}"#
    );
    let values = [r#"{"n":0}"#, r#"{"n": 2}"#];
    backend.send(
        values.map(|it| backend.record(b"new").payload(it).headers(headers(&[("unit", b"7")]))),
    );
    let [mapped, rule] = &translate_config(&config).unwrap().integrations[..] else { panic!() };
    let expected = json!({
        "bootstrapServers": servers, "kafkaTopics": ["a"], "groupId": "emqx-kafka-consumer-old",
        "topicName": "b", "qos": 2, "retained": false, "body": "${payloadBytes}",
    });
    assert_eq!(mapped.configuration["clientConfiguration"], expected);
    Saved::new(
        &broker,
        &json!({ "name": "r", "type": rule.r#type, "configuration": rule.configuration }),
    );
    let message = device.recv_and_ack();
    assert_eq!([message.topic(), message.payload()], ["devices/new/7", values[1]]);
}
