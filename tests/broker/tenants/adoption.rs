//! A new tenant gets topics that are in use only if the operator confirms it.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect};

#[test]
fn every_use_of_a_topic_needs_a_confirmation() {
    let files = tempfile::tempdir().unwrap();
    let broker = operator::setup().env("INTEGRATIONS_FILES_PATH", files.path().display()).start();
    let operator = Operator::login(&broker);
    let mut sleeper = Client::connect(&broker, &Connect::v5("sleeper").persistent());
    sleeper.subscribe("offline/+/cmd", 1);
    sleeper.disconnect();
    let mut door = Client::connect(&broker, &Connect::v5("door"));
    for filter in ["factory/door/cmd", "$share/g/shared/#", "+/plant/#", "free", "freedom/#"] {
        assert_eq!(door.subscribe(filter, 0), 0);
    }
    door.retain("retained/state", "m");
    for topic in ["$delayed/900/delayed/cmd", "qos/state", "free", "freedom/state"] {
        door.publish(topic, "m", 1);
    }
    let archive =
        json!({ "topicFilters": ["archived/#"], "clientConfiguration": { "folder": "a" } });
    let integration = json!({ "name": "archive", "type": "FILE", "configuration": archive });
    operator.post("/api/integration", &integration).ok();

    for (name, reason) in [
        ("qos", "qos/state has had a message"),
        ("factory", "door subscribes to factory/door/cmd"),
        ("offline", "sleeper subscribes"),
        ("shared", "door subscribes"),
        ("archived", "subscribes to archived/#"),
        ("retained", "1 retained"),
        ("delayed", "1 delayed"),
    ] {
        let response = operator.post("/api/tenants", &json!({ "name": name }));
        assert!(response.text.contains(reason), "{name}: {}", response.text);
        response.refused(409);
        operator.adopting_tenant(name);
    }
    operator.tenant("free");
}
