//! The quotas and the usage of tenants. Each scenario has a tenant of its own.

use std::assert_matches;

use serde_json::{Value, json};

use crate::operator::{Operator, PASSWORD};
use crate::problem_watcher::listed;
use crate::support::wire::{QOS_1, RETAIN};
use crate::support::{AckKind, Broker, Client, Connect, Level, Packet, Will, wire};

pub const SETTINGS: [(&str, &str); 2] =
    [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("SECURITY_MQTT_BASIC_ENABLED", "true")];
pub const NO_BURSTS: (&str, &str) =
    ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_BURST_BYTES", "0");
/// The problems that the scenarios cause.
pub const ALLOWED_LOG: [&str; 2] = ["tenant-quota", "messages-lost"];
const QUOTA_EXCEEDED: u8 = 0x97;

/// A tenant on one or two nodes. Its only user has the tenant's name.
pub struct Site<'a> {
    name: &'a str,
    nodes: &'a [Broker],
    operators: Vec<Operator>,
}

impl<'a> Site<'a> {
    pub fn existing(nodes: &'a [Broker], name: &'a str) -> Self {
        Self { name, nodes, operators: nodes.iter().map(Operator::login).collect() }
    }

    pub fn create(nodes: &'a [Broker], name: &'a str, quotas: &Value) -> Self {
        let site = Self::existing(nodes, name);
        site.operators[0].tenant(name);
        site.operators[0].tenant_credential(name, name, &json!({ "userName": name }));
        site.set_quotas(quotas);
        site
    }

    pub fn set_quotas(&self, quotas: &Value) {
        self.operators[0].set_quotas(self.name, quotas);
        self.expect("quotas", quotas);
    }

    /// Waits until all nodes report these fields. The days count as one, because of midnight.
    #[track_caller]
    pub fn expect(&self, section: &str, fields: &Value) {
        for operator in &self.operators {
            self.nodes[0].eventually(&format!("{} has {section} {fields}", self.name), |_| {
                let usage = operator.get(&format!("/api/tenants/{}/usage", self.name)).body;
                fields.as_object().unwrap().iter().all(|(name, value)| match &usage[section] {
                    Value::Array(days) => {
                        *value == days.iter().filter_map(|day| day[name].as_u64()).sum::<u64>()
                    }
                    found => found[name] == *value,
                })
            });
        }
    }

    pub fn session(&self, id: &str) -> Connect {
        Connect::v5(id).user(self.name).persistent()
    }

    fn node(&self, number: usize) -> &Broker {
        &self.nodes[number % self.nodes.len()]
    }

    pub fn connect(&self, node: usize, id: &str) -> Client {
        Client::connect(self.node(node), &self.session(id))
    }

    pub fn expect_refused(&self, node: usize, id: &str) {
        let mut client = Client::open(self.node(node), Level::V5);
        client.send(&self.session(id).bytes());
        assert_matches!(client.recv(), Packet::Connack { code: QUOTA_EXCEEDED, .. });
    }

    /// Waits for the quota's name in the timeline and in a problem.
    pub fn expect_named(&self, client: &str, quota: &str) {
        let path = format!("/api/client-events?clientId=$tenant/{}/{client}", self.name);
        let problem = format!("tenant-quota:{}:{quota}", self.name);
        self.nodes[0].eventually(&problem, |_| {
            self.operators.iter().any(|operator| {
                operator.get(&path).text.contains(&format!("quota {quota} is reached"))
                    && listed(operator, &problem).is_some()
            })
        });
    }

    /// Publishes as the tenant's administrator, and returns the statuses.
    fn post<const N: usize>(&self, messages: [Value; N]) -> [u16; N] {
        let key = json!({ "name": self.name, "role": "ADMINISTRATOR", "expirationTime": null,
            "tenant": self.name });
        let key = self.operators[0].post("/api/api-keys", &key).ok();
        let token = key["key"].as_str().map(str::to_owned);
        let administrator = Operator { token, address: self.nodes[0].http_address() };
        messages.map(|message| administrator.post("/api/mqtt/publish", &message).status)
    }

    fn await_queue_drops(&self, count: usize) {
        let dropped = || self.nodes.iter().map(|node| node.dropped("Queue limit exceeded"));
        self.nodes[0].eventually("the queue is shortened", |_| dropped().sum::<usize>() == count);
    }
}

/// Sends all messages at once, and returns their reason codes.
fn burst(client: &mut Client, flags: u8, prefix: &str, count: u16) -> Vec<u8> {
    let packet = |id| wire::publish(client.level, flags, format!("{prefix}/{id}"), id, &[], "m");
    let packets: Vec<u8> = (1..=count).flat_map(packet).collect();
    client.send(&packets);
    (1..=count).map(|id| client.wait_for_ack(AckKind::Puback, id)).collect()
}

pub fn each_quota_holds(nodes: &[Broker]) {
    let [fleet, store, slow, queue] = [clients, stored_items, rates, queues].map(|run| run(nodes));
    fleet.expect_named("c", "connections");
    fleet.expect_named("d", "sessions");
    for quota in ["subscriptions", "retainedMessages", "delayedMessages"] {
        store.expect_named("a", quota);
    }
    slow.expect_named("a", "bytesPerSecond");
    queue.expect_named("r", "queueLength");
}

fn clients(nodes: &[Broker]) -> Site<'_> {
    let site = Site::create(nodes, "fleet", &json!({ "connections": 2, "sessions": 3 }));
    let (mut old, b) = (site.connect(0, "a"), site.connect(1, "b"));
    site.expect("current", &json!({ "connections": 2 }));
    site.expect_refused(0, "c");
    let mut a = site.connect(1, "a");
    old.expect_disconnect(&[0x8E]);
    b.disconnect();
    site.expect("current", &json!({ "connections": 1 }));
    site.connect(0, "c").disconnect();
    site.expect("current", &json!({ "connections": 1, "sessions": 3 }));
    site.expect_refused(1, "d");

    site.set_quotas(&json!({ "sessions": 1 }));
    a.ping();
    assert!(site.connect(0, "b").session_present);
    Client::connect(site.node(1), &Connect::v5("c").user("fleet")).disconnect();
    site.expect("current", &json!({ "connections": 1, "sessions": 2 }));
    site
}

fn stored_items(nodes: &[Broker]) -> Site<'_> {
    let full = json!({ "subscriptions": 2, "retainedMessages": 2, "delayedMessages": 2 });
    let site = Site::create(nodes, "store", &full);
    let will = Will::new("will", "m").qos(1).retain();
    let mut a = site.connect(0, "a");
    let mut b = Client::connect(site.node(1), &site.session("b").will(will));
    let codes = a.subscribe_with(&[(b"will", 1), (b"x", 1), (b"y", 1), (b"x", 1)], &[]);
    assert_eq!(codes, [1, 1, QUOTA_EXCEEDED, 1]);
    assert_eq!(burst(&mut a, QOS_1 | RETAIN, "r", 3), [0, 0, QUOTA_EXCEEDED]);
    assert_eq!(burst(&mut a, QOS_1, "$delayed/900", 3), [0, 0, QUOTA_EXCEEDED]);
    site.expect("current", &full);
    assert_eq!(b.subscribe("z", 1), QUOTA_EXCEEDED);
    assert_eq!([b.retain("r/1", "replaced"), b.retain("r/3", "m")], [0, QUOTA_EXCEEDED]);
    let posted = ["r/3", "$delayed/9/t", "r/2"];
    let posted = posted.map(|topic| json!({ "topic": topic, "payload": "m", "retain": true }));
    assert_eq!(site.post(posted), [429, 429, 202]);
    b.reset();
    assert_eq!(a.recv_and_ack().topic(), "will");

    a.unsubscribe(&[b"x"]);
    assert_eq!(a.retain("r/1", ""), 0);
    site.expect("current", &json!({ "subscriptions": 1, "retainedMessages": 1 }));
    assert_eq!([a.subscribe("y", 0), a.retain("r/3", "m")], [0, 0]);
    site.set_quotas(&json!({ "subscriptions": 0, "retainedMessages": 0, "delayedMessages": 0 }));
    assert_eq!([a.subscribe("y", 0), a.retain("r/3", "replaced")], [0, 0]);
    site
}

/// The first message uses up the quota for hours.
fn rates(nodes: &[Broker]) -> Site<'_> {
    let site = Site::create(nodes, "slow", &json!({ "bytesPerSecond": 1 }));
    let mut reader = site.connect(1, "reader");
    reader.subscribe("#", 1);
    let mut publisher = Client::connect(site.node(0), &Connect::v311("a").user("slow"));
    publisher.publish("0", [0; 10_000], 1);
    for id in 1..=3 {
        publisher.send(&wire::publish(Level::V311, QOS_1, id.to_string(), id, &[], "m"));
    }
    assert_eq!(site.post([json!({ "topic": "t", "payload": "m" })]), [429]);
    site.expect_named("a", "bytesPerSecond");
    assert_eq!(reader.recv_and_ack().topic(), "0");
    reader.send(&wire::PINGREQ);
    assert_matches!(reader.recv(), Packet::Pingresp);
    site.set_quotas(&json!({ "messagesPerSecond": 1000 }));
    publisher.expect_acks(AckKind::Puback, 1..=3);
    assert_eq!([(); 3].map(|()| reader.recv_and_ack().topic()), ["1", "2", "3"]);
    site
}

fn queues(nodes: &[Broker]) -> Site<'_> {
    let site = Site::create(nodes, "queue", &json!({ "queueLength": 4 }));
    let mut publisher = site.connect(0, "publisher");
    burst(&mut publisher, QOS_1 | RETAIN, "r", 8);
    site.expect("current", &json!({ "retainedMessages": 8 }));
    for id in ["now", "later", "r"] {
        let mut client = site.connect(1, id);
        client.subscribe(format!("{id}/+"), 1);
        if id == "r" {
            assert!((0..8).all(|_| client.recv_and_ack().retain));
        }
        client.disconnect();
    }
    site.set_quotas(&json!({ "queueLength": 1 }));
    site.expect("current", &json!({ "connections": 1 }));
    overflow(&site, &mut publisher, "now");
    burst(&mut publisher, QOS_1, "r", 5);
    site
}

fn overflow(site: &Site<'_>, publisher: &mut Client, id: &str) {
    burst(publisher, QOS_1, id, 9);
    site.await_queue_drops(5);
    let mut client = site.connect(1, id);
    for number in 6..=9 {
        assert_eq!(client.recv_and_ack().topic(), format!("{id}/{number}"));
    }
}

/// Call this after [`each_quota_holds`], and a restart of all nodes.
pub fn counts_and_usage_remain(nodes: &[Broker]) {
    let fleet = Site::existing(nodes, "fleet");
    fleet.expect("current", &json!({ "connections": 0, "sessions": 2 }));
    fleet.expect("days", &json!({ "connects": 6, "refusals": 2 }));
    fleet.expect_refused(0, "e");
    let store = Site { name: "store", ..fleet };
    let full = json!({ "subscriptions": 2, "retainedMessages": 2, "delayedMessages": 2 });
    store.expect("current", &full);
    store.expect("days", &json!({ "messagesIn": 15, "refusals": 8 }));
    let slow = Site { name: "slow", ..store };
    slow.expect("days", &json!({ "messagesIn": 4, "bytesIn": 10_032, "messagesOut": 4 }));
    let queue = Site { name: "queue", ..slow };
    overflow(&queue, &mut queue.connect(0, "publisher"), "later");
}
