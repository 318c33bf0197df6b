//! Which past messages a single node keeps.

mod backups;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator, Response};
use sluice_harness::scenarios::browse::{column, search};
use sluice_harness::support::wire::{DUP, QOS_2};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Start, Will, releases, wire,
};
use tempfile::TempDir;

use crate::backup::{back_up, restart_from, succeeds};
use crate::migration::run_import;

fn setup() -> Start {
    operator::setup().env("STORAGE_TYPE", "embedded")
}

fn change(admin: &Operator, body: &Value) -> Response {
    admin.request("PUT", "/api/history", Some(&body.to_string()))
}

fn topics(admin: &Operator) -> Vec<Value> {
    column(&search(&[admin], "oldestFirst=true"), "topic")
}

#[test]
fn each_message_is_kept_once_across_crashes_and_a_restore() {
    let send = |broker: &Broker, flags| {
        let mut client = Client::connect(broker, &Connect::v5("p").persistent());
        client.send(&wire::publish(Level::V5, flags, "once", 1, &[], "m"));
        client.wait_for_ack(AckKind::Pubrec, 1);
    };
    let mut broker = setup().start();
    Client::connect(&broker, &Connect::v5("w").will(Will::new("will", "m").qos(1))).reset();
    let admin = Operator::login(&broker);
    broker.eventually("the Will", |_| topics(&admin) == ["will"]);
    // After a restart, the repeated PUBLISH reaches the log, too.
    for flags in [QOS_2, QOS_2 | DUP] {
        send(&broker, flags);
        broker.kill_and_restart();
    }
    assert_eq!(topics(&Operator::login(&broker)), ["will", "once"]);
    let file = broker.folder().join("backup");
    succeeds(&back_up(&broker, &file));
    restart_from(&file, &mut broker);
    assert_eq!(topics(&Operator::login(&broker)), ["will", "once"]);
}

#[test]
fn administrators_change_the_limits_unless_the_configuration_fixes_them() {
    let mut broker = setup().env("HISTORY_MESSAGES_EXCLUDED_TOPICS", "a/#, b").start();
    let mut client = Client::connect(&broker, &Connect::v5("p"));
    for topic in ["a/1", "b", "c"] {
        client.publish(topic, "m", 1);
    }
    let admin = Operator::login(&broker);
    assert_eq!(topics(&admin), ["c"]);
    for invalid in [
        json!({ "maxBytes": 1 }),
        json!({ "maxAgeSeconds": u64::MAX }),
        json!({ "excludedTopics": ["a/#/b"] }),
    ] {
        change(&admin, &invalid).refused(400);
    }
    change(&admin, &json!({ "maxAge": 1 })).refused(422);
    assert_eq!(change(&admin, &json!({ "excludedTopics": ["c"] })).ok()["source"], "api");
    broker.kill_and_restart();
    let admin = Operator::login(&broker);
    assert_eq!(topics(&admin), ["a/1", "b"]);
    change(&admin, &json!({ "maxAgeSeconds": 1 })).ok();
    broker.eventually("the age limit", |_| topics(&admin).is_empty());

    broker.change_setting("HISTORY_MESSAGES_ENABLED", false);
    broker.restart();
    let admin = Operator::login(&broker);
    change(&admin, &json!({ "enabled": true })).refused(409);
    let setting = admin.get("/api/history").ok();
    assert_eq!([&setting["enabled"], &setting["offered"]], [false, false]);
}

#[test]
#[ignore = "needs xz: use `tests/run`"]
fn an_upgraded_installation_is_offered_history() {
    let data = TempDir::new().unwrap();
    let mut tar = std::process::Command::new("tar");
    let before_history = releases::folder().join("79f6490a/stopped.tar.xz");
    tar.arg("-xf").arg(before_history).arg("-C").arg(data.path());
    succeeds(&tar.output().unwrap());
    let setup = setup().env("STORAGE_EMBEDDED_PATH", data.path().display()).allow_log("WARN");
    let broker = setup.env("SECURITY_ALLOW_ANONYMOUS", true).start();
    let admin = Operator::login(&broker);
    let setting = admin.get("/api/history").ok();
    assert_eq!([&setting["enabled"], &setting["offered"]], [false, true]);

    let mut client = Client::connect(&broker, &Connect::v5("early"));
    client.subscribe("after", 1);
    client.publish("before", "m", 1);
    assert_eq!(change(&admin, &json!({ "enabled": true })).ok()["offered"], false);
    client.publish("after", "m", 1);
    client.recv_and_ack();
    assert_eq!(topics(&admin), ["after"]);
    // The subscription is older than the history, and was never in the database.
    let path = "/api/messages/explain?topic=after&clientId=early";
    broker.eventually("the outcome", |_| admin.get(path).ok()["outcome"] == "ACKNOWLEDGED");
}

/// The import first runs a node to route the rest of the log, and then opens the folder again. That
/// fails if a part of the stopped node keeps the engine alive.
#[test]
fn an_import_after_a_crash_keeps_the_history() {
    let mut broker = setup().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 600_000).start();
    Client::connect(&broker, &Connect::v5("p")).publish("kept", "m", 1);
    broker.kill();
    let config = broker.folder().join("mosquitto.conf");
    std::fs::write(&config, "allow_anonymous true\n").unwrap();
    succeeds(&run_import(&broker, "mosquitto", config, &[]));
    broker.start_again();
    assert_eq!(topics(&Operator::login(&broker)), ["kept"]);
}
