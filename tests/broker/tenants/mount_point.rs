//! Explain and the rewrite preview, for the clients of a listener with a mount point.

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::message_rules::{expect, rewrite, set};
use sluice_harness::support::{Client, Connect};

#[test]
fn explain_and_the_preview_see_topics_as_the_rules_do() {
    for point in ["u/d/", "u/$${clientid}/"] {
        let mut broker = operator::setup().start();
        let mut backend = Client::connect(&broker, &Connect::v5("backend").persistent());
        backend.subscribe("u/+/old/#", 1);
        backend.subscribe("v/+/old/#", 1);
        backend.disconnect();
        broker.change_setting("LISTENER_TCP_MOUNT_POINT", point);
        broker.restart();
        let operator = Operator::login(&broker);
        let mut device = Client::connect(&broker, &Connect::v5("d"));
        device.retain("old/kept", "m");
        device.publish("$delayed/900/old/late", "m", 1);
        device.subscribe("old/1", 1);

        let rule = rewrite("old/#", "^old/(.+)$", "new/$1");
        let preview = operator.post("/api/rewrite-preview", &json!({ "add": rule })).ok();
        let staying = preview["staying"].as_array().unwrap().iter();
        let mut staying = Vec::from_iter(staying.map(|it| it["filter"].as_str().unwrap()));
        staying.sort_unstable();
        assert_eq!(staying, ["u/+/old/#", "u/d/old/1", "u/d/old/kept", "u/d/old/late"]);

        set(&broker, &broker, "rewrite", &json!([rule]));
        let explains = |topic: &str, wanted: &str| {
            let answer = operator.get(&format!("/api/messages/explain?clientId=d&topic={topic}"));
            assert!(answer.text.contains(wanted), "{point}, {topic}: {}", answer.text);
        };
        explains("u/d/old/1", "now rewrites this topic to u/d/new/1");
        device.publish("old/1", "m", 0);
        expect(&mut device, "old/1");
        explains("u/d/old/1", r#""topic":"u/d/new/1""#);
        explains("u/%2B/old/1", r#""topic":"u/d/new/1""#);
        for (topic, wanted) in [
            ("u/d/old/1", "That was rewrite rule 1"),
            ("new/1", "outside its mount point u/d/"),
            ("u/d//new/1", "a slash or a space at one end differs"),
            ("u/d/new/2", r#"has \"2\" instead of \"1\""#),
        ] {
            operator.post("/api/mqtt/publish", &json!({ "topic": topic, "qos": 1 }));
            explains(topic, wanted);
        }
    }
}
