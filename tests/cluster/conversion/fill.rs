//! Fills a cluster with every kind of data. `check.rs` expects exactly this data.
//!
//! Messages are published in three rounds. In a cluster that is killed, the third round is only in
//! Kafka, and one node has not seen it. In the recordings of data format 1, that node has not seen
//! the second round either, which follows the oldest commit but is partly in Redis.

use std::ops::Range;
use std::thread::sleep;
use std::time::Duration;

use serde_json::json;
use sluice_harness::operator::{self, Operator, PASSWORD};
use sluice_harness::scenarios::{stored_features, stored_groups};
use sluice_harness::support::releases::{self, has_groups, is_preview};
use sluice_harness::support::wire::{DUP, QOS_2};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Start, WallClock, Will, prop, wire,
};

use super::recording::{Recording, Site};

/// Nothing in a recording may expire.
const FOREVER: u32 = u32::MAX - 1;
pub(super) const ROUNDS: [Range<usize>; 3] = [0..5, 5..8, 8..11];
/// Enough acknowledgements behind one unacknowledged message for Redis to store it separately.
pub(super) const SCATTERED: usize = 300;
/// The packet ID of each QoS 2 exchange that a publisher leaves open.
pub(super) const OPEN_ID: u16 = 900;
/// Long enough for the nodes to commit, and to store acknowledgements.
const SETTLE: Duration = Duration::from_millis(2500);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Stopped,
    Killed,
}

impl End {
    pub(super) fn file_name(self) -> &'static str {
        match self {
            Self::Stopped => "cluster-stopped.json.xz",
            Self::Killed => "cluster-killed.json.xz",
        }
    }
}

/// Makes a recording two years old, so that data that can expire fails the tests at once.
pub(crate) fn past_clock() -> WallClock {
    let clock = WallClock::new();
    clock.set(-2 * 365 * 24 * 60 * 60);
    clock
}

pub(super) fn node(site: &Site, name: &str) -> Start {
    operator::setup_basic()
        .env("TB_SERVICE_ID", name)
        .env("TB_KAFKA_PREFIX", &site.prefix)
        .env("CACHE_PREFIX", &site.prefix)
        .env("INTEGRATIONS_FILES_PATH", "files")
        .env("SECURITY_ALLOW_ANONYMOUS", "true")
        .env("MQTT_CLIENT_SESSION_EXPIRY_MAX_EXPIRY_INTERVAL", FOREVER)
        .env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_TTL", FOREVER)
        .env("TB_KAFKA_APP_PERSISTED_MSG_TOPIC_PROPERTIES", "retention.ms:-1")
        .env("TB_KAFKA_APP_PERSISTED_MSG_SHARED_TOPIC_PROPERTIES", "retention.ms:-1")
        .allow_log("anonymous access")
        // The topics of e96d0f33 were made for smaller packets.
        .allow_log("max.message.bytes")
        // See `Record::filler`.
        .allow_log("a record that Sluice did not write")
        // The nodes of a killed cluster.
        .allow_log("missed its heartbeats")
}

/// A persistent session. An ID that starts with `app` is that of an APPLICATION client.
pub(super) fn session(id: &str) -> Connect {
    let connect = Connect::v5(id).resume().expiry(FOREVER);
    if id.starts_with("app") { connect.user("app").password(PASSWORD) } else { connect }
}

/// The subscribers of `plant/+`. Stored data has only a hash of the long ID.
pub(super) fn subscribers() -> [String; 4] {
    ["device".into(), "long".repeat(30), "appa".into(), "appb".into()]
}

/// The publishers that leave an exchange open, one in each round.
pub(super) fn open_publishers() -> [String; 3] {
    ["open".repeat(30), "open1".into(), "open2".into()]
}

/// Each is the only member of a group. There are several, so that each node coordinates some.
pub(super) const MEMBERS: [&str; 7] = ["m0", "m1", "m2", "m3", "app0", "app1", "app2"];

fn subscribed(node: &Broker, id: &str, filter: &str) -> Client {
    let mut client = Client::connect(node, &session(id));
    client.subscribe_with(&[(filter.as_bytes(), 2)], &prop::subscription_id(7));
    client
}

pub(super) fn record(site: &Site, release: &releases::Recording, end: End) -> Recording {
    let clock = past_clock();
    // The node with the lowest name writes the table topics. It is the one that will be paused.
    let mut nodes = ["old2", "old1"].map(|name| {
        let start = clock.add_to(node(site, name)).program(&release.program);
        start.allow_log("WARN").start()
    });
    if !is_preview(&release.folder) {
        stored_features::fill(&nodes);
    }
    if has_groups(&release.folder) {
        stored_groups::fill(&nodes, None);
    }
    let [a, b] = &nodes;
    let mut source = Client::connect(a, &Connect::v5("source"));
    fill_tables(a, &mut source);
    let integration = create_integration(a, &mut source);
    sleep(SETTLE);
    let mut connected = first_round(&nodes, &mut source);
    if let Some(path) = integration {
        let operator = Operator::login(a);
        a.eventually("sent", |_| operator.get(&path).ok()["status"]["sent"] == ROUNDS[0].end);
        operator.post(&format!("{path}/pause"), &json!({})).ok();
        a.eventually("paused", |_| operator.get(&path).ok()["status"]["state"] == "PAUSED");
    }
    sleep(SETTLE);

    publish_round(&mut source, 1);
    leave_exchange_open(a, 1);
    sleep(Duration::from_millis(300));
    let older_keys = site.keys();
    connected.extend(change_tables(a, &mut source));
    leave_exchange_open(a, 2);
    // The rest must take less time than `a` needs to declare `b` failed.
    if end == End::Killed {
        b.pause();
    }
    publish_round(&mut source, 2);
    sleep(Duration::from_millis(500));
    if end == End::Killed {
        nodes.iter_mut().for_each(Broker::kill);
        assert!(!nodes[0].log().contains("missed its heartbeats"), "the last round was too slow");
        return site.record(older_keys);
    }
    nodes.iter_mut().for_each(Broker::stop);
    site.record(site.keys())
}

fn fill_tables(node: &Broker, source: &mut Client) {
    let operator = Operator::login(node);
    let value = json!({ "userName": "app", "password": PASSWORD });
    let body = json!({ "name": "app", "clientType": "APPLICATION", "credentialsValue": value });
    operator.post("/api/mqtt/client/credentials", &body).ok();
    for topic in ["state/kept", "state/replaced", "state/deleted"] {
        source.retain(topic, "old");
    }
}

/// Returns the integration's path, if the release has integrations.
fn create_integration(node: &Broker, source: &mut Client) -> Option<String> {
    let operator = Operator::login(node);
    let path = (operator.get("/api/integrations").status == 200).then(|| {
        let files = json!({ "topicFilters": ["work"], "clientConfiguration": { "folder": "n" } });
        let mut body = json!({ "name": "files", "type": "FILE", "configuration": files });
        body["configuration"]["retention"] = json!({ "maxAgeMs": u64::from(FOREVER) * 1000 });
        let created = operator.post("/api/integration", &body).ok();
        format!("/api/integration/{}", created["id"].as_str().unwrap())
    });
    source.retain("integration", path.as_deref().unwrap_or("none"));
    path
}

fn publish_round(source: &mut Client, round: usize) {
    let properties = [prop::message_expiry(FOREVER), prop::user("a", "b")].concat();
    for number in ROUNDS[round].clone() {
        source.publish_with("plant/rpm", number.to_string(), QOS_2, &properties);
        source.publish("work", number.to_string(), 1 + number as u8 % 2);
    }
    source.publish("scattered", format!("round {round}"), 1);
}

fn leave_exchange_open(node: &Broker, round: usize) {
    let mut open = Client::connect(node, &session(&open_publishers()[round]));
    for flags in [QOS_2, QOS_2 | DUP] {
        open.send(&wire::publish(Level::V5, flags, "once", OPEN_ID, &[], round.to_string()));
        open.wait_for_ack(AckKind::Pubrec, OPEN_ID);
    }
}

/// Returns the clients that stay connected.
fn first_round(nodes: &[Broker; 2], source: &mut Client) -> Vec<Client> {
    let [a, b] = nodes;
    for (id, filter) in [("once", "once"), ("heir", "will/+"), ("left", "work"), ("ended", "work")]
    {
        subscribed(a, id, filter).disconnect();
    }
    for id in MEMBERS {
        subscribed(a, id, &format!("$share/{id}/work")).disconnect();
    }
    let mut scattered = subscribed(a, "scattered", "scattered");
    source.publish("scattered", "first", 1);
    assert_eq!(scattered.expect_publish().id, 1);
    for _ in 0..SCATTERED {
        source.publish("scattered", "acknowledged", 1);
        scattered.recv_and_ack();
    }
    scattered.disconnect();

    let subscribers = subscribers().into_iter().zip([a, b, a, b]);
    let mut clients: Vec<_> = subscribers.map(|(id, on)| subscribed(on, &id, "plant/+")).collect();
    clients.push(subscribed(a, "worker", "$share/pool/plant/+"));
    let mut quitter = subscribed(a, "quitter", "$share/pool/job");
    source.publish("job", "job", 1);
    quitter.expect_publish();
    publish_round(source, 0);
    leave_exchange_open(a, 0);
    clients.into_iter().for_each(receive_partly);

    let will = |id: &str| Will::new(format!("will/{id}"), id).qos(2);
    Client::connect(b, &session("delayed").will(will("delayed").delay(FOREVER))).reset();
    vec![quitter, Client::connect(b, &session("connected").will(will("connected")))]
}

/// Completes the messages 0 and 3, and sends only PUBREC for message 1.
fn receive_partly(mut client: Client) {
    for number in ROUNDS[0].clone() {
        assert_eq!(usize::from(client.expect_publish().id), number + 1);
    }
    for id in [1, 2, 4] {
        client.send(&wire::ack(5, id));
        client.wait_for_ack(AckKind::Pubrel, id);
    }
    client.send(&[wire::ack(7, 1), wire::ack(7, 4)].concat());
    client.disconnect();
}

/// Changes every table, and moves the messages of groups. Returns the clients that stay connected.
fn change_tables(node: &Broker, source: &mut Client) -> Vec<Client> {
    let block = json!({ "type": "CLIENT_ID", "value": "blocked", "description": "test" });
    Operator::login(node).post("/api/blockedClient", &block).ok();
    source.retain("state/replaced", "new");
    source.retain("state/deleted", "");
    let mut left = Client::connect(node, &session("left"));
    left.unsubscribe(&[b"work"]);
    Client::connect(node, &Connect::v5("ended")).disconnect();
    let mut joined = subscribed(node, "joined", "state/kept");
    joined.expect_publish();
    joined.subscribe("work", 2);
    Client::connect(node, &session("lost").will(Will::new("will/lost", "lost").qos(2))).reset();

    let mut connected = vec![left, joined];
    connected.extend(MEMBERS.map(|id| Client::connect(node, &session(id))));
    sleep(Duration::from_millis(500));
    connected
}
