//! Changes and outages of the login database, as clients and administrators see them.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::browse::ctl;
use super::delayed::waiting;
use crate::databases::{self, DatabaseServer};
use crate::operator::{Operator, PASSWORD};
use crate::problem_watcher::listed;
use crate::support::{Broker, Client, Connect, Will};
use crate::tokens::{PROVIDER, answer};

pub const SETTINGS: [(&str, &str); 2] =
    [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("SECURITY_ALLOW_ANONYMOUS", "true")];
pub const EXPECTED_LOG: [&str; 3] = ["anonymous access", "login database", "the Will topic"];
pub const DEVICE_PASSWORD: &str = "tide-table-7";

pub fn configuration(database: &DatabaseServer) -> Value {
    json!({
        "url": format!("redis://127.0.0.1:{}/0", database.port()),
        "password": databases::PASSWORD,
        "loginQuery": "HMGET user:${username} password_hash is_superuser",
        "rulesQuery": "HGETALL acl:${username}",
        "hash": "plain",
        "timeoutMs": 60_000,
        "cacheTtlMs": 3_600_000,
        "recheckIntervalMs": 1,
    })
}

/// Saves the provider on `a`, and waits until `b` uses it.
pub fn enable(a: &Broker, b: &Broker, configuration: &Value) {
    let provider = json!({ "type": "DATABASE", "enabled": true, "configuration": configuration });
    Operator::login(a).post(PROVIDER, &provider).ok();
    let remote = Operator::login(b);
    b.eventually("the provider", |_| {
        remote.get(&format!("{PROVIDER}/DATABASE")).ok()["enabled"] == true
    });
}

/// Adds a user who may use `quay/#` and `crane/#`.
pub fn add_user(database: &DatabaseServer, name: &str) -> Connect {
    database.run(&format!(
        "HSET user:{name} password_hash {DEVICE_PASSWORD}\nHSET acl:{name} quay/# all crane/# all"
    ));
    Connect::v5(name).user(name).password(DEVICE_PASSWORD)
}

pub fn rechecks(node: &Broker, result: &str) -> f64 {
    node.metric(&format!("loginDatabaseRechecks_total{{result=\"{result}\"}}")).unwrap()
}

fn changed_rows_reach_connected_clients(a: &Broker, b: &Broker, database: &DatabaseServer) {
    let mut office = Client::connect(a, &add_user(database, "office"));
    office.subscribe("quay/wills", 1);
    let connects = ["sold", "rekeyed", "limited"]
        .map(|name| add_user(database, name).will(Will::new("quay/wills", name).qos(1)));
    let [mut sold, mut rekeyed, mut limited] = connects.each_ref().map(|it| Client::connect(b, it));
    assert_eq!(["quay/1", "crane/1"].map(|filter| limited.subscribe(filter, 1)), [1, 1]);

    database.run("DEL user:sold\nHSET user:rekeyed password_hash other\nHDEL acl:limited quay/#");
    sold.expect_disconnect(&[0x87]);
    rekeyed.expect_disconnect(&[0x87]);
    b.eventually("the new rules", |_| limited.subscribe("quay/2", 1) == 0x87);
    for topic in ["quay/1", "crane/1"] {
        office.publish(topic, topic, 1);
    }
    assert_eq!(limited.recv_and_ack().payload(), "crane/1");
    let admin = Operator::login(a);
    a.eventually("explain names the cause", |_| {
        let reply = admin.get("/api/messages/explain?topic=quay/1&clientId=limited");
        reply.text.contains("A topic rule did not allow")
    });
    a.eventually("the access check knows the user name", |_| {
        let access = ctl(&admin, "access limited publish crane/1");
        access.starts_with("allowed") && access.contains("next recheck")
    });
    // Two of the three Wills are denied, one of them while its client is connected.
    b.await_metric("authorizationDenied_total{operation=\"publish\"}", 2.0);
    limited.reset();
    assert_eq!(office.recv_and_ack().payload(), "rekeyed");
    assert_eq!(connects.each_ref().map(|it| answer(b, it)), [0x86, 0x86, 0x87], "no stale cache");
    for (client, cause) in [("sold", "was deleted"), ("rekeyed", "its password")] {
        a.eventually("the timeline has the cause", |_| {
            admin.get(&format!("/api/client-events?clientId={client}")).text.contains(cause)
        });
    }
    office.disconnect();
}

/// The rows change before the messages are sent, so no step has to be fast. That needs a database
/// whose clients are not checked meanwhile.
fn changed_rows_cancel_delayed_messages(a: &Broker, b: &Broker, database: &DatabaseServer) {
    let mut clerk = Client::connect(a, &add_user(database, "clerk"));
    clerk.subscribe("quay/later", 1);
    let senders = ["gone", "denied", "renewed", "same"]
        .map(|name| (name, Client::connect(b, &add_user(database, name))));
    database.run("DEL user:gone\nHDEL acl:denied quay/#\nHSET user:renewed password_hash other");
    for (name, mut sender) in senders {
        assert_eq!(sender.publish("$delayed/1/quay/later", name, 1), 0);
        sender.disconnect();
    }
    let received = BTreeSet::from([(); 2].map(|()| clerk.recv_and_ack().payload()));
    assert_eq!(Vec::from_iter(received), ["renewed", "same"]);
    waiting(a, 0);
    clerk.disconnect();
}

/// The problem is still listed afterwards, because every problem ends with a delay.
pub fn an_outage_only_postpones_logins(a: &Broker, b: &Broker, database: &mut DatabaseServer) {
    enable(a, b, &configuration(database));
    let admin = Operator::login(b);
    let [pilot, tug, ferry] = ["pilot", "tug", "ferry"].map(|name| add_user(database, name));
    let ferry = ferry.persistent();
    let [mut sender, mut online, mut offline] =
        [&pilot, &tug, &ferry].map(|it| Client::connect(b, it));
    online.subscribe("quay/storm", 1);
    offline.subscribe("quay/storm", 1);
    offline.disconnect();
    // A later provider would refuse one of them, and accept another without any topics.
    admin.credential("tug", &json!({ "userName": "tug", "password": PASSWORD }));
    admin.credential("ferry", &json!({ "userName": "ferry", "authRules": { "rules": [] } }));
    admin.post(&format!("{PROVIDER}/MQTT_BASIC/enable"), &json!({})).ok();

    database.stop();
    assert_eq!([&pilot, &tug, &ferry].map(|it| answer(b, it)), [0x88; 3]);
    assert_eq!(answer(b, &Connect::v311("old").user("pilot").password(DEVICE_PASSWORD)), 3);
    assert_eq!(answer(b, &Connect::v5("visitor")), 0, "an anonymous client needs no database");
    b.await_metric("loginDatabaseRefusals_total", 4.0);
    assert!(!admin.get("/api/unauthorized/client").ok().to_string().contains("pilot"));
    let access = ctl(&admin, "access tug publish quay/1 --username tug");
    assert!(access.contains("until the database works"), "{access}");
    b.eventually("both clients are checked", |_| rechecks(b, "failed") >= 2.0);
    assert_eq!(sender.publish("$delayed/1/quay/storm", "warning", 1), 0);
    assert_eq!(online.recv_and_ack().payload(), "warning");
    let remote = Operator::login(a);
    a.eventually("the problem", |_| listed(&remote, "login-database-failing").is_some());
    b.await_metric("loginDatabaseFailing", 1.0);

    database.start_again();
    b.await_metric("loginDatabaseFailing", 0.0);
    assert_eq!(Client::connect(b, &ferry).recv_and_ack().payload(), "warning");
    database.run("DEL user:tug");
    online.expect_disconnect(&[0x87]);
    sender.ping();
}

/// The nodes need [`SETTINGS`]. They can be the same node.
pub fn changed_rows_apply(a: &Broker, b: &Broker, database: &DatabaseServer) {
    let mut hourly = configuration(database);
    hourly["recheckIntervalMs"] = 3_600_000.into();
    enable(a, b, &hourly);
    changed_rows_cancel_delayed_messages(a, b, database);
    enable(b, a, &configuration(database));
    changed_rows_reach_connected_clients(a, b, database);
}
