//! What the expressions of an integration see of a decoded payload.

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::browse::{column, ctl};
use sluice_harness::scenarios::payloads::{Hook, decoded};
use sluice_harness::support::{Broker, Client, Connect, hex};

const METER: &str = "08f403 10ffffffffffffffffff01 1a0137";

fn start(topic: &str, fields: Value) -> (Broker, Operator, Hook, Client) {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    let text = "syntax = 'proto3';
        message Meter { int64 count = 1; uint64 total = 2; string code = 3; sint64 idle = 4; }";
    admin.post("/api/schemas", &json!({ "name": "m", "files": { "m.proto": text } })).ok();
    ctl(&admin, "schemas bind meter m Meter");
    let hook = Hook::new(&admin, topic, "true", fields);
    hook.post(&broker, "resume");
    let client = Client::connect(&broker, &Connect::v5("meter"));
    (broker, admin, hook, client)
}

#[test]
fn long_integers_compare_as_numbers_also_in_an_example() {
    let holds = "payload.count == 500 && payloadJson.count > 60 && payload.idle == 0 \
        && payload.total > 18446744073709551614u && payload.code == '7'";
    let (broker, admin, hook, mut client) =
        start("meter", json!({ "*": "payloadJson", "holds": holds }));
    client.publish("meter", hex(METER), 1);
    let total = u64::MAX.to_string();
    let example = json!({ "count": 500, "total": total, "code": "7" });
    ctl(&admin, &format!("integrations test meter --send --payload {example}"));
    for sent in hook.received(&broker, 2) {
        let expected = json!({
            "count": "500", "total": total, "code": "7", "idle": "0",
            "holds": true, "id": sent["id"],
        });
        assert_eq!(sent, expected);
    }
    assert_eq!(decoded(&admin, &format!("topicFilter=meter&text={total}")).len(), 1);
    let series = admin.get("/api/messages/series?topic=meter&field=count&scanSeconds=15").ok();
    assert_eq!(column(&series, "mean"), [500.0]);
}

#[test]
fn long_integers_of_sparkplug_compare_as_numbers() {
    let topic = "spBv1.0/g/NDATA/e";
    let holds = "payload.seq == 7 && payload.timestamp > 60 && payload.values.n > 1";
    let (broker, admin, hook, mut client) =
        start(topic, json!({ "seq": "payload.seq", "holds": holds }));
    // The metric `n` is the largest UInt64.
    client.publish(topic, hex("08f403 1210 0a016e 2008 58ffffffffffffffffff01 1807"), 1);
    let example = json!({ "timestamp": "500", "seq": 7, "values": { "n": 2 } });
    ctl(&admin, &format!("integrations test {topic} --send --payload {example}"));
    for sent in hook.received(&broker, 2) {
        assert_eq!(sent, json!({ "seq": "7", "holds": true, "id": sent["id"] }));
    }
}

#[test]
fn json_does_not_pass_for_a_decoded_payload() {
    let (broker, admin, hook, mut client) = start("meter", json!({ "*": "payloadJson" }));
    client.publish("meter", r#"{"count":1}"#, 1);
    client.publish("meter", hex(METER), 1);
    assert_eq!(hook.received(&broker, 1)[0]["count"], "500");
    broker.eventually("the dead letter has the reason", |_| {
        admin.get(&format!("{}/dead-letters", hook.path)).text.contains("cannot decode the payload")
    });
}

const CLIMATE: &str = "syntax = 'proto3'; import 'google/protobuf/any.proto';
    message Room { float air_temperature = 1; string room_name = 2 [json_name = 'label']; }
    message House {
        Room main_room = 1; repeated Room other_rooms = 2; map<string, Room> by_name = 3;
        google.protobuf.Any extra_part = 4; int32 first_index = 5;
    }";

fn bind_house() -> (Broker, Operator) {
    let broker = operator::setup().start();
    let admin = Operator::login(&broker);
    admin.post("/api/schemas", &json!({ "name": "h", "files": { "h.proto": CLIMATE } })).ok();
    ctl(&admin, "schemas bind house/+ h House");
    (broker, admin)
}

/// Each kind of field is read with each kind of syntax.
#[test]
fn a_field_works_under_its_name_in_the_proto_file() {
    let (broker, admin) = bind_house();
    let rooms = [
        "payload.main_room",
        "payload.mainRoom",
        "payloadJson.main_room",
        "payload['main_room']",
        "payload.other_rooms[0]",
        "payload.other_rooms[int(payload.first_index)]",
        "payload.by_name.main_room",
        "payload.by_name['main_room']",
        "payload.extra_part",
        "(qos > 5 ? payload.extra_part : payload.main_room)",
    ];
    let uses = [
        ("ROOM.air_temperature", json!(21.5)),
        ("ROOM.airTemperature", json!(21.5)),
        ("ROOM['air_temperature'] * 2", json!(43)),
        ("has(ROOM.air_temperature) && 'room_name' in ROOM", json!(true)),
        ("[{'name': ROOM.room_name}]", json!([{ "name": "hall" }])),
        ("ROOM.room_name.startsWith(ROOM.label)", json!(true)),
    ];
    let cases = rooms
        .iter()
        .flat_map(|room| uses.iter().map(|(text, value)| (text.replace("ROOM", room), value)));
    let cases = Vec::from_iter(cases);
    let named =
        cases.iter().enumerate().map(|(index, (text, _))| (format!("f{index}"), text.clone()));
    let hook =
        Hook::new(&admin, "house/+", "payload.main_room.air_temperature > 20", named.collect());
    hook.post(&broker, "resume");
    let room = "0d0000ac41 120468616c6c";
    // The key of the map is `main_room`, and the type of the `Any` is `t/Room`.
    let house = format!(
        "0a0b {room} 120b {room} 1a18 0a096d61696e5f726f6f6d 120b {room} 2215 0a06742f526f6f6d 120b {room}"
    );
    Client::connect(&broker, &Connect::v5("house")).publish("house/1", hex(&house), 1);
    let sent = &hook.received(&broker, 1)[0];
    for (index, (text, value)) in cases.iter().enumerate() {
        assert_eq!(sent[format!("f{index}")], **value, "{text}");
    }
}

#[test]
fn saving_warns_about_a_field_that_the_bound_schema_lacks() {
    let (broker, admin) = bind_house();
    let configurations = |text: &str| {
        let template = format!("${{{text}}}");
        [
            json!({ "condition": format!("{text} > 1"), "clientConfiguration": { "topicName": "out" } }),
            json!({ "fields": { "t": text }, "clientConfiguration": { "topicName": "out" } }),
            json!({ "clientConfiguration": { "topicName": format!("out/{template}"), "allowedTopics": ["out/+"] } }),
            json!({ "clientConfiguration": { "topicName": "out", "body": template } }),
        ]
    };
    let mut id = Value::Null;
    for (filter, text, lacking) in [
        ("house/#", "payload.main_rom.air_temperature", Some("House has no field \"main_rom\"")),
        ("house/1", "payload.other_rooms[0].celsius", Some("Room has no field \"celsius\"")),
        ("garden/1", "payload.celsius", None),
        ("house/1", "payload.by_name.any_key.airTemperature", None),
        ("house/1", "payload.main_room.air_temperature", None),
    ] {
        for mut configuration in configurations(text) {
            configuration["topicFilters"] = json!([filter]);
            let body = json!({ "id": id, "name": "r", "type": "REPUBLISH", "configuration": configuration });
            let saved = admin.post("/api/integration?check=false", &body).ok();
            let warning = saved["warning"].as_str().and_then(|it| it.split(',').next());
            assert_eq!(warning, lacking, "{configuration}");
            id = saved["id"].clone();
        }
    }
    let mut client = Client::connect(&broker, &Connect::v5("house"));
    client.subscribe("out", 1);
    client.publish("house/1", hex("0a05 0d0000ac41"), 1);
    assert_eq!(client.recv_and_ack().payload(), "21.5");
}
