//! Payloads from `protoc`, and the operator's schemas.

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use super::reading::{Hook, decoded};
use crate::operator::Operator;
use crate::programs::script;
use crate::scenarios::browse::{column, ctl};
use crate::support::{Broker, Client, Connect};

pub fn reading() -> Vec<u8> {
    let text = r#"celsius: 21.1 serial_number: 18446744073709551615 raw: "\377\0" state: OVERHEATED
        phases: [1, -2] labels { key: "hall" value: "Süd" } remark: "<img src=x>""#;
    let mut protoc = Command::new("protoc");
    protoc.args(["--encode=plant.Reading", "reading.proto"]).current_dir(script("protobuf"));
    let protoc = protoc.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut protoc = protoc.expect("protoc is missing: use `tests/run install`");
    protoc.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
    let output = protoc.wait_with_output().unwrap();
    assert!(output.status.success());
    output.stdout
}

fn expected() -> Value {
    json!({
        "celsius": 21.1, "offset": 0, "serialNumber": "18446744073709551615", "raw": "/wA=",
        "state": "OVERHEATED", "phases": [1, -2], "labels": { "hall": "Süd" }, "text": "<img src=x>",
    })
}

pub fn a_binding_makes_payloads_readable(front: &Broker, back: &Broker) {
    let (uploader, admin, reading) = (Operator::login(front), Operator::login(back), reading());
    let fields = json!({
        "whole": "payloadError == null ? payloadJson : payload",
        "phase": "payload.phases[1]", "error": "payloadError",
        "original": "payload", "bytes": "payloadBytes",
    });
    let condition = "payloadError != null || has(payload.state) && payload['celsius'] > 20";
    let hook = Hook::new(&admin, "plant/1", condition, fields);
    let mut oven = Client::connect(front, &Connect::v5("oven"));
    oven.publish("plant/1", "", 1);
    oven.publish("plant/1", &reading[..3], 1);
    oven.retain("plant/1", &reading);
    oven.publish("plant/2/brief", &reading, 1);
    assert!(decoded(&admin, "publisher=oven").iter().all(Value::is_null));

    let folder = script("protobuf").display().to_string();
    ctl(
        &uploader,
        &format!("schemas upload plant {folder}/reading.proto {folder}/common/state.proto"),
    );
    ctl(&uploader, "schemas bind plant/# plant plant.Brief");
    ctl(&uploader, "schemas bind plant/+ plant plant.Reading");
    back.eventually("the binding arrives", |_| ctl(&admin, "schemas list").contains("plant/+"));
    let found = decoded(&admin, "publisher=oven");
    assert_eq!(found[0]["json"], json!({ "degrees": 21.1 }));
    assert_eq!(found[0]["note"], "fields that are not in the schema: 6");
    assert_eq!((&found[1]["json"], &found[3]["json"]["state"]), (&expected(), &json!("IDLE")));
    assert_eq!(decoded(&admin, "text=overheated"), found[1..2]);
    let printed = ctl(&admin, "messages --topic plant/1");
    assert!(printed.contains("(3 bytes, binary) (not plant.Reading: the payload is incomplete"));
    assert!(printed.contains(r#"{"celsius":21.1,"#), "{printed}");
    let series = admin.get("/api/messages/series?topic=plant/1&scanSeconds=15").ok();
    assert_eq!(column(&series, "min")[0], 0.0);
    assert_eq!((&series["field"], &series["skipped"]), (&json!("celsius"), &json!(1)));
    let explained = admin.get("/api/messages/explain?topic=plant/1").ok();
    assert_eq!(explained["message"]["decoded"], found[1]);

    hook.post(back, "resume");
    let sent = hook.received(back, 2);
    assert_eq!((&sent[0]["error"], &sent[0]["whole"]), (&found[2]["error"], &sent[0]["bytes"]));
    assert_eq!((&sent[1]["whole"], &sent[1]["phase"]), (&expected(), &json!(-2)));
    assert_eq!(sent[1]["original"], sent[1]["bytes"]);
    hook.post(back, "pause");
    oven.subscribe("plant/1", 1);
    assert_eq!(oven.recv_and_ack().payload, reading);

    let key = ctl(&admin, "api-keys create guest --role viewer");
    let viewer = Operator { address: admin.address, token: Some(key.trim().to_owned()) };
    for path in ["messages", "messages/explain?topic=plant/1", "topics/tree?parent=plant/2"] {
        assert!(
            !viewer.get(&format!("/api/{path}")).ok().to_string().contains("decoded"),
            "{path}"
        );
    }
    viewer.delete("/api/schemas/plant").refused(403);
    admin.delete("/api/schemas/plant").refused(409);
    let other = json!({ "name": "plant", "files": { "a.proto": "message Other {}" } });
    admin.post("/api/schemas", &other).refused(409);
}

pub fn the_binding_is_in_force(broker: &Broker) {
    let retained = Operator::login(broker).get("/api/retained-msg?topicName=plant/1").ok();
    assert_eq!(retained["decoded"]["json"], expected());
}
