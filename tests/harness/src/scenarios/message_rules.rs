//! What must work on a single node and in a cluster. Devices connect to `a` and backends to `b`,
//! which can be the same broker.

use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use serde_json::{Value, json};

use crate::operator::{Operator, PASSWORD};
use crate::programs::text;
use crate::support::wire::{QOS_1, QOS_2};
use crate::support::{Broker, Client, Connect, Level, Publish, Start, Will, prop};

pub const SETTINGS: [(&str, &str); 4] = [
    ("SECURITY_ADMIN_PASSWORD", PASSWORD),
    ("SECURITY_MQTT_BASIC_ENABLED", "true"),
    ("SECURITY_ALLOW_ANONYMOUS", "true"),
    ("TCP_NETTY_MAX_PAYLOAD_SIZE", "500000"),
];
pub const WARNINGS: [&str; 3] = ["anonymous", "cannot be rewritten", "the Will topic"];

const TOPIC_ALIAS: u8 = 0x23;
const TOPIC_ALIAS_MAXIMUM: u8 = 0x22;

pub fn rewrite(source: &str, re: &str, dest: &str) -> Value {
    json!({ "action": "all", "source_topic": source, "re": re, "dest_topic": dest })
}

/// Saves a list on `b`, and waits until `a` has it.
pub fn set(a: &Broker, b: &Broker, kind: &str, list: &Value) {
    let path = format!("/api/rules/{kind}");
    Operator::login(b).request("PUT", &path, Some(&list.to_string())).ok();
    let operator = Operator::login(a);
    a.eventually("the rules are in force", |_| operator.get(&path).ok() == *list);
}

pub fn prepare(a: &Broker, b: &Broker) {
    let denied =
        ["new/secret/#", "old/+/closed", "spBv1.0/secret/#"].map(|topics| ("deny", topics));
    let rules = denied.into_iter().chain([("allow", "#"), ("allow", "$sparkplug/#")]);
    let rule = |(action, filter)| json!({ "action": action, "operation": "all", "filter": filter });
    let rules = json!({ "rules": rules.map(rule).collect::<Value>() });
    let operator = Operator::login(b);
    operator.credential("ann", &json!({ "userName": "ann", "password": "p", "authRules": rules }));
    operator.credential("by-id", &json!({ "clientId": "by-id", "password": "p" }));
    let rewrites = json!([
        rewrite("old/+/+", "^old/([^/]+)/([^/]+)$", "new/$2/$1"),
        rewrite("mine", ".", "new/${clientid}/own"),
        rewrite("$aws/#", "/(.+)", "new/aws/$1"),
        rewrite("strip/#", "^strip/(.+)", "$1"),
        { "action": "publish", "source_topic": "later", "re": ".", "dest_topic": "$delayed/0/who/x" },
    ]);
    set(a, b, "rewrite", &rewrites);
    set(a, b, "sender", &json!([{ "topic_filter": "who/#" }]));
}

pub fn prepared() -> Broker {
    let start = WARNINGS.into_iter().fold(Start::new(), Start::allow_log);
    let settings = SETTINGS.into_iter();
    let broker = settings.fold(start, |start, (name, value)| start.env(name, value)).start();
    prepare(&broker, &broker);
    broker
}

fn ann(id: &str) -> Connect {
    Connect::v5(id).user("ann").password("p")
}

pub fn subscriber(broker: &Broker, filter: &str) -> Client {
    let mut client = Client::connect(broker, &Connect::v5(""));
    assert_eq!(client.subscribe(filter, 1), 1);
    client
}

#[track_caller]
pub fn expect(client: &mut Client, topic: &str) -> Publish {
    let message = client.recv_and_ack();
    assert_eq!(message.topic(), topic);
    message
}

pub fn rewrites_in_both_directions(a: &Broker, b: &Broker) {
    let mut backend = subscriber(b, "new/#");
    let mut device = Client::connect(a, &Connect::v311("d").will(Will::new("$aws/gone", "")));
    for qos in 0..3 {
        device.publish("old/7/temp", "21", qos);
        assert_eq!(expect(&mut backend, "new/temp/7").payload(), "21");
    }
    device.retain("mine", "kept");
    expect(&mut backend, "new/d/own");
    device.subscribe("mine", 1);
    assert!(expect(&mut device, "mine").retain);
    device.retain("mine", "");
    expect(&mut device, "mine");
    expect(&mut backend, "new/d/own");
    for filter in ["old/+/+", "old/+/cmd", "$share/g/old/7/+"] {
        device.subscribe(filter, 1);
        backend.publish("new/cmd/7", filter, 1);
        assert_eq!(expect(&mut device, "old/7/cmd").payload(), filter);
        expect(&mut backend, "new/cmd/7");
        device.unsubscribe(&[filter.as_bytes()]);
    }
    device.subscribe("new/cmd/#", 1);
    Operator::login(b)
        .post("/api/mqtt/publish", &json!({ "topic": "old/7/cmd", "payload": "" }))
        .ok();
    expect(&mut device, "new/cmd/7");
    expect(&mut backend, "new/cmd/7");
    device.reset();
    expect(&mut backend, "new/aws/gone");

    let long = "x".repeat(100);
    let old = format!("old/{long}/a");
    let mut device = Client::connect(a, &Connect::v5("v5").with(prop::u16(TOPIC_ALIAS_MAXIMUM, 5)));
    device.subscribe(&old, 1);
    for topic in [old.as_str(), ""] {
        device.publish_with(topic, "", QOS_1, &prop::u16(TOPIC_ALIAS, 1));
        expect(&mut backend, &format!("new/a/{long}"));
        assert_eq!(expect(&mut device, topic).properties.number(TOPIC_ALIAS), Some(1));
    }
}

pub fn keeps_topic_rules(a: &Broker, b: &Broker) {
    let mut device = Client::connect(a, &ann("restricted"));
    for topic in ["old/1/secret", "old/1/closed"] {
        assert_eq!([device.publish(topic, "", 1), device.subscribe(topic, 1)], [0x87; 2]);
        assert_eq!(device.publish(format!("$delayed/1/{topic}"), "", 1), 0x87);
        let mut refused = Client::open(a, Level::V5);
        refused.send(&ann("will").will(Will::new(topic, "")).bytes());
        refused.expect_connect_refused(&[0x87]);
        let query =
            json!({ "clientId": "c", "username": "ann", "operation": "PUBLISH", "topic": topic });
        assert_eq!(Operator::login(b).post("/api/access-check", &query).ok()["allowed"], false);
    }
    device.subscribe("old/1/+", 1);
    let mut other = Client::connect(b, &Connect::v5("with/slash"));
    for topic in ["new/secret/1", "new/closed/1", "new/open/1"] {
        other.publish(topic, "", 1);
    }
    expect(&mut device, "old/1/open");
    assert_eq!([other.publish("mine", "", 1), other.subscribe("mine", 1)], [0x90, 0x8F]);
    assert_eq!(other.publish("strip/$SYS/broker/uptime", "", 1), 0x90);
    assert_eq!(other.subscribe("strip/$SYS/brokers/#", 1), 0x87);
}

/// Sender properties that a publisher has made up, around a property of its own.
pub fn forged() -> Vec<u8> {
    let names = ["$clientid", "own", "$client_username", "$timestamp", "$clientid"];
    names.map(|name| prop::user(name, "1")).concat()
}

pub fn now_ms() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis()
}

#[track_caller]
pub fn assert_sender(message: &Publish, id: &str, username: Option<&str>, since_ms: u128) {
    let mut found = message.properties.user();
    let (name, time) = found.pop().unwrap();
    assert_eq!(name, "$timestamp");
    assert!((since_ms..=now_ms()).contains(&time.parse().unwrap()), "{time} since {since_ms}");
    let found = found.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let found: Vec<_> = found.filter(|(name, _)| !name.starts_with("sluice-")).collect();
    let mut expected = vec![("own", "1"), ("$clientid", id)];
    expected.extend(username.map(|name| ("$client_username", name)));
    assert_eq!(found, expected);
}

pub fn names_the_sender(a: &Broker, b: &Broker) {
    let (mut backend, start) = (subscriber(b, "who/#"), now_ms());
    let mut device = Client::connect(a, &ann("s").will(Will::new("who/x", "").with(forged())));
    for topic in ["who/x", "strip/who/x", "$delayed/0/who/x", "$delayed/0/strip/who/x", "later"] {
        assert_eq!(device.publish_with(topic, "", QOS_2, &forged()), 0, "{topic}");
        assert_sender(&expect(&mut backend, "who/x"), "s", Some("ann"), start);
    }
    backend.subscribe("elsewhere", 1);
    device.publish_with("elsewhere", "", QOS_1, &forged());
    assert_eq!(expect(&mut backend, "elsewhere").properties.user(), [("own".into(), "1".into())]);
    let lost_at = now_ms();
    device.reset();
    assert_sender(&expect(&mut backend, "who/x"), "s", Some("ann"), lost_at);

    // This credential accepts any user name.
    let mut device = Client::connect(a, &ann("by-id").user("boss"));
    device.publish_with("who/x", "", QOS_1, &forged());
    assert_sender(&expect(&mut backend, "who/x"), "by-id", None, start);

    let properties = json!({ "userProperties": { "$client_username": "boss", "own": "1" } });
    for topic in ["who/x", "later"] {
        let body = json!({ "topic": topic, "payload": "", "properties": properties });
        Operator::login(a).post("/api/mqtt/publish", &body).ok();
        assert_sender(&expect(&mut backend, "who/x"), "sluice-administration", None, start);
    }
    let mut impostor = Client::open(a, Level::V5);
    impostor.send(&Connect::v5("sluice-administration").bytes());
    impostor.expect_connect_refused(&[0x85]);
}

pub fn certificate(birth: &str) -> String {
    format!("$sparkplug/certificates/{birth}")
}

pub fn retains_births(a: &Broker, b: &Broker) {
    let mut host = Client::connect(b, &ann("host"));
    host.subscribe("$sparkplug/#", 1);
    let mut edge = Client::connect(a, &Connect::v5("edge"));
    for unseen in ["g/NDATA/n", "g/NBIRTH/n/d", "g/DBIRTH/n", "g/NBIRTH/", "secret/NBIRTH/n"] {
        edge.publish(format!("spBv1.0/{unseen}"), "x", 1);
    }
    // A record of a cluster cannot hold this payload twice.
    let large = "b".repeat(499_000);
    let (node, device) = ("spBv1.0/g/NBIRTH/n", "spBv1.0/g/DBIRTH/n/d");
    for (topic, payload, qos) in [(node, "1", 0), (node, "2", 2), (device, &large, 1)] {
        assert_eq!(edge.publish(topic, payload, qos), 0);
        assert!(expect(&mut host, &certificate(topic)).payload() == payload);
    }
    for prefix in ["", "strip/", "$delayed/0/"] {
        assert_eq!(edge.retain(prefix.to_owned() + &certificate(node), "forged"), 0x90);
    }
    let publish = |topic: &str| {
        Operator::login(a).post("/api/mqtt/publish", &json!({ "topic": topic, "payload": "3" }))
    };
    publish(&certificate(node)).refused(400);
    assert!(publish(device).status < 300);
    assert_eq!(expect(&mut host, &certificate(device)).payload(), "3");
    let kept = subscriber(b, &certificate(node)).recv_and_ack();
    assert_eq!((kept.retain, kept.payload().as_str()), (true, "2"));
}

/// Leaves a birth, and an offline session with a rewritten subscription and a message.
pub fn store_state(broker: &Broker) {
    let mut device = Client::connect(broker, &Connect::v311("sleeper").persistent());
    device.subscribe("old/+/wake", 1);
    device.disconnect();
    let mut other = Client::connect(broker, &Connect::v5("waker"));
    other.publish("new/wake/9", "", 1);
    other.publish("spBv1.0/stored/NBIRTH/n", "born", 1);
}

pub fn check_state(broker: &Broker) {
    let mut device = Client::connect(broker, &Connect::v311("sleeper").persistent());
    expect(&mut device, "old/9/wake");
    let mut backend = subscriber(broker, &certificate("spBv1.0/stored/#"));
    assert_eq!(backend.recv_and_ack().payload(), "born");
    backend.subscribe("who/#", 1);
    device.publish("strip/who/x", "", 1);
    assert_eq!(expect(&mut backend, "who/x").properties.user()[0].1, "sleeper");
}

#[track_caller]
fn sluice(arguments: &[&str], broker: &Broker) {
    let mut command = Command::new(crate::programs::sluice());
    command.env_clear().envs(broker.storage_settings()).current_dir(broker.folder());
    let output = command.args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

pub fn survives_a_crash_and_a_restore() {
    let mut broker = prepared();
    store_state(&broker);
    broker.kill_and_restart();
    back_up(&broker);
    check_state(&broker);
    restore(&mut broker);
    check_state(&broker);
}

fn back_up(broker: &Broker) {
    let url = format!("http://{}", broker.http_address());
    let token = Operator::login(broker).token.unwrap();
    sluice(&["backup", "rules.backup", "--url", &url, "--token", &token], broker);
}

/// Removes the state of [`store_state`] and the rules, and then restores the backup.
fn restore(broker: &mut Broker) {
    set(broker, broker, "rewrite", &json!([]));
    set(broker, broker, "sender", &json!([]));
    Client::connect(broker, &Connect::v311("sleeper")).publish("spBv1.0/stored/NBIRTH/n", "", 1);
    broker.stop();
    sluice(&["restore", "rules.backup", "--overwrite"], broker);
    broker.start_again();
}
