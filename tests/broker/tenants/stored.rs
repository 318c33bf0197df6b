//! What tenants store in queues and in the history (QTA-9).

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::problem_watcher::listed;
use sluice_harness::scenarios::browse::search;
use sluice_harness::scenarios::message_rules::set;
use sluice_harness::scenarios::replay::cases::{replay, set_history};
use sluice_harness::scenarios::tenant_quotas::{ALLOWED_LOG, Site};
use sluice_harness::support::wire::{self, QOS_1};
use sluice_harness::support::{Broker, Client, Connect, Level, Start, Will};

const MESSAGE_BYTES: u64 = 10_000;
const QUOTA_EXCEEDED: u8 = 0x97;

fn node() -> [Broker; 1] {
    let start = operator::setup_basic().allow_log("queue-nearly-full");
    [ALLOWED_LOG.into_iter().fold(start, Start::allow_log).start()]
}

fn publish(client: &mut Client, topic: &str, count: u64) {
    for number in 0..count {
        let payload = format!("{number:width$}", width = MESSAGE_BYTES as usize);
        assert_eq!(client.publish(topic, payload, 1), 0);
    }
}

/// Waits until the tenant's usage is that of this many messages.
fn await_stored(broker: &Broker, tenant: &str, messages: u64) {
    let operator = Operator::login(broker);
    broker.eventually(&format!("{tenant} stores {messages} messages"), |_| {
        let usage = operator.get(&format!("/api/tenants/{tenant}/usage")).ok();
        usage["current"]["storedBytes"].as_u64().unwrap() / MESSAGE_BYTES == messages
    });
}

fn leave_subscribed(site: &Site<'_>, client: &str) {
    let mut client = site.connect(0, client);
    client.subscribe("t", 1);
    client.disconnect();
}

/// Waits until the problem with this subject has the severity, and returns its text.
fn await_problem(broker: &Broker, subject: &str, severity: &str) -> String {
    let (operator, mut text) = (Operator::login(broker), String::new());
    broker.eventually(&format!("a problem about {subject} is {severity}"), |_| {
        let problem =
            listed(&operator, &format!("queue-nearly-full:{subject}")).unwrap_or_default();
        text = problem.to_string();
        problem["severity"] == severity
    });
    text
}

fn expect_numbers(client: &mut Client, count: u64) {
    (0..count).for_each(|n| assert_eq!(client.recv_and_ack().payload().trim(), n.to_string()));
}

/// Creates the tenant `acme`, whose offline client `reader` has more than its quota on `t`.
fn above_its_quota(nodes: &[Broker]) -> Site<'_> {
    let acme = Site::create(nodes, "acme", &json!({}));
    leave_subscribed(&acme, "reader");
    publish(&mut acme.connect(0, "publisher"), "t", 30);
    acme.set_quotas(&json!({ "storedBytes": 205_000 }));
    await_problem(&nodes[0], "acme:storedBytes", "critical");
    acme
}

/// INV-2, INV-4
#[test]
fn a_quota_refuses_only_the_messages_for_the_largest_queue_and_drops_none() {
    let nodes = node();
    let globex = Site::create(&nodes, "globex", &json!({}));
    leave_subscribed(&globex, "reader");
    let acme = above_its_quota(&nodes);
    let mut small = acme.connect(0, "small");
    small.subscribe("small", 1);
    small.disconnect();
    let mut live = acme.connect(0, "live");
    live.subscribe("#", 1);

    let mut publisher = acme.connect(0, "publisher");
    let topics = [("t", 1), ("t", 2), ("$delayed/1/t", 1)];
    assert_eq!(topics.map(|(topic, qos)| publisher.publish(topic, "no", qos)), [QUOTA_EXCEEDED; 3]);
    assert_eq!(
        [("t", 0), ("small", 1)].map(|(topic, qos)| publisher.publish(topic, "0", qos)),
        [0; 2]
    );
    assert_eq!([(); 2].map(|()| live.recv_and_ack().payload()), ["0"; 2]);
    publish(&mut globex.connect(0, "publisher"), "t", 3);
    let mut old = Client::connect(&nodes[0], &Connect::v311("old").user("acme"));
    old.send(&wire::publish(Level::V311, QOS_1, "t", 1, &[], "no"));
    assert!(old.expect_close().packets.is_empty());
    let message = json!({ "topic": "acme/t", "payload": "no", "qos": 1 });
    Operator::login(&nodes[0]).post("/api/mqtt/publish", &message).refused(429);
    acme.expect_named("reader", "storedBytes");

    expect_numbers(&mut globex.connect(0, "reader"), 3);
    expect_numbers(&mut acme.connect(0, "small"), 1);
    let mut reader = acme.connect(0, "reader");
    expect_numbers(&mut reader, 30);
    nodes[0].eventually("the queue is open again", |_| publisher.publish("t", "yes", 1) == 0);
    assert_eq!(reader.recv_and_ack().payload(), "yes");
    assert_eq!(nodes[0].dropped("Queue limit exceeded"), 0);
}

#[test]
fn a_will_and_an_accepted_delayed_message_enter_a_closed_queue() {
    let nodes = node();
    let acme = Site::create(&nodes, "acme", &json!({ "storedBytes": 205_000 }));
    leave_subscribed(&acme, "reader");
    let will = Will::new("t", "will").qos(1);
    let mut publisher = Client::connect(&nodes[0], &acme.session("publisher").will(will));
    assert_eq!(publisher.publish("$delayed/4/t", "delayed", 1), 0);
    assert_eq!(publisher.publish("t", vec![b'x'; 300_000], 1), 0);
    await_problem(&nodes[0], "acme:storedBytes", "critical");
    publisher.reset();
    let operator = Operator::login(&nodes[0]);
    nodes[0].eventually("both are queued", |_| {
        let queue = operator.get("/api/client-session/queue?clientId=$tenant/acme/reader").ok();
        queue["data"].as_array().unwrap().len() == 3
    });
}

#[test]
fn an_early_problem_names_the_queue_and_the_command_that_empties_it() {
    let nodes = node();
    let acme = Site::create(&nodes, "acme", &json!({ "storedBytes": 205_000 }));
    leave_subscribed(&acme, "reader");
    publish(&mut acme.connect(0, "publisher"), "t", 15);
    let problem = await_problem(&nodes[0], "acme:storedBytes", "warning");
    assert!(
        problem.contains("`sluice ctl clients empty-queue '$tenant/acme/reader'`"),
        "{problem}"
    );
    publish(&mut acme.connect(0, "publisher"), "t", 1);
    let operator = Operator::login(&nodes[0]);
    operator.delete("/api/client-session/queue?clientId=$tenant/acme/reader").ok();
    await_stored(&nodes[0], "acme", 0);
}

#[test]
fn firmware_for_a_fleet_counts_once_and_costs_no_command() {
    let nodes = node();
    let acme = Site::create(&nodes, "acme", &json!({ "storedBytes": 3_000_000 }));
    let meters = Vec::from_iter((0..30).map(|number| format!("meter-{number}")));
    meters.iter().for_each(|meter| leave_subscribed(&acme, meter));
    let mut publisher = acme.connect(0, "publisher");
    assert_eq!(publisher.publish("t", "close", 1), 0);
    assert_eq!(publisher.publish("t", vec![b'x'; 200_000], 1), 0);
    // A cluster stores the firmware once in each of its queue partitions.
    let most = if nodes[0].is_cluster_node() { 3_000_000 } else { 201_000 };
    let operator = Operator::login(&nodes[0]);
    nodes[0].eventually("the firmware is counted", |_| {
        let usage = operator.get("/api/tenants/acme/usage").ok();
        (200_000..most).contains(&usage["current"]["storedBytes"].as_u64().unwrap())
    });
    assert_eq!(publisher.publish("t", "open", 1), 0);
    for meter in &meters {
        let mut meter = acme.connect(0, meter);
        assert_eq!([(); 3].map(|()| meter.recv_and_ack().payload.len()), [5, 200_000, 4]);
    }
}

#[test]
fn a_lowered_quota_deletes_nothing_and_usage_survives_a_restart() {
    let mut nodes = node();
    let site = Site::create(&nodes, "acme", &json!({}));
    leave_subscribed(&site, "reader");
    publish(&mut site.connect(0, "publisher"), "t", 70);
    await_stored(&nodes[0], "acme", 70);
    site.set_quotas(&json!({ "storedBytes": 1 }));
    nodes[0].restart();
    await_stored(&nodes[0], "acme", 70);
    let site = Site::existing(&nodes, "acme");
    site.expect("quotas", &json!({ "storedBytes": 1 }));
    expect_numbers(&mut site.connect(0, "reader"), 70);
}

/// The quiet tenant's ten messages must outlast `noise`, which overflows a history of 2 MiB.
fn the_history_of_a_quiet_tenant_survives(noise: impl Fn(&Site<'_>)) {
    let mut nodes = node();
    set(&nodes[0], &nodes[0], "streams", &json!([{ "name": "s", "topic_filter": "t" }]));
    let operator = Operator::login(&nodes[0]);
    set_history(&operator, &json!({ "maxBytes": 2 << 20 }));
    let [quiet, noisy] = ["quiet", "noisy"].map(|name| Site::create(&nodes, name, &json!({})));
    publish(&mut quiet.connect(0, "publisher"), "t", 10);
    let found = |operator: &Operator, filter: &str| {
        let page = search(&[operator], &format!("topicFilter={filter}"));
        page["data"].as_array().unwrap().len()
    };
    // A cluster's history can begin only at a bookmark, and one round may end before the next.
    nodes[0].eventually("the shared history has moved on", |_| {
        noise(&noisy);
        found(&operator, "%2B/t") == 0
    });
    for client in ["before a restart", "after it"] {
        assert_eq!(found(&Operator::login(&nodes[0]), "quiet/%23"), 10);
        let mut reader = Site::existing(&nodes, "quiet").connect(0, client);
        assert_eq!(replay(&mut reader, "$stream/s", "earliest"), 1);
        (0..10).for_each(|n| assert_eq!(reader.recv_and_ack().payload().trim(), n.to_string()));
        nodes[0].restart();
    }
}

#[test]
fn a_flood_does_not_erase_the_history_of_another_tenant() {
    the_history_of_a_quiet_tenant_survives(|site| publish(&mut site.connect(0, "c"), "flood", 600));
}

#[test]
fn copies_of_retained_messages_do_not_erase_the_history_of_another_tenant() {
    the_history_of_a_quiet_tenant_survives(|site| {
        let mut client = site.connect(0, "c");
        assert_eq!(client.retain("r", vec![0; 200_000]), 0);
        for _ in 0..30 {
            client.subscribe("r", 1);
            client.recv_and_ack();
        }
    });
}

#[cfg(target_os = "linux")]
mod as_root {
    use super::*;
    use crate::volume::Volume;

    const QUEUES: u64 = 100;

    fn node_on(volume: &Volume) -> [Broker; 1] {
        let start = volume.add_to(operator::setup_basic());
        let allowed = ["queue-nearly-full", "messages-lost", "disk-space", "node-crashed"];
        [allowed.into_iter().fold(start, Start::allow_log).start()]
    }

    /// A payload that does not compress.
    fn noise(seed: u64, bytes: u64) -> Vec<u8> {
        let word =
            |n: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&n.to_le_bytes(), seed).to_le_bytes();
        (0..bytes / 8).flat_map(word).collect()
    }

    /// INV-2
    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_queue_can_use_most_of_a_small_volume_and_keeps_all_that_is_acknowledged() {
        let volume = Volume::mount();
        let mut nodes = node_on(&volume);
        let site = Site::create(&nodes, "acme", &json!({}));
        leave_subscribed(&site, "reader");
        let mut publisher = site.connect(0, "publisher");
        let (code, accepted) = (0..)
            .map(|number| (publisher.publish("t", noise(number, 50_000), 1), number))
            .find(|(code, _)| *code != 0)
            .unwrap();
        assert!(code == QUOTA_EXCEEDED && accepted * 50_000 > 50 << 20, "{code} after {accepted}");
        let other = noise(0, 100_000);
        (0..500).for_each(|_| assert_eq!(publisher.publish("unheard", &other, 1), 0));

        nodes[0].kill_and_restart();
        let site = Site::existing(&nodes, "acme");
        let mut reader = site.connect(0, "reader");
        (0..accepted)
            .for_each(|n| assert!(reader.recv_and_ack().payload == noise(n, 50_000), "{n}"));
        let mut publisher = site.connect(0, "publisher");
        nodes[0].eventually("the queue is open again", |_| publisher.publish("t", "m", 1) == 0);
    }

    /// The quiet tenant has the largest queue. The other one publishes more than the volume holds.
    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_tenant_that_fills_the_disk_costs_another_no_message_and_no_refusal() {
        let volume = Volume::mount();
        let nodes = node_on(&volume);
        let [quiet, noisy] = ["quiet", "noisy"].map(|name| Site::create(&nodes, name, &json!({})));
        leave_subscribed(&quiet, "reader");
        let mut device = quiet.connect(0, "publisher");
        publish(&mut device, "t", 200);
        for number in 0..QUEUES {
            let mut client = noisy.connect(0, &number.to_string());
            client.subscribe(number.to_string(), 1);
            client.disconnect();
        }
        let (mut publisher, payload) = (noisy.connect(0, "publisher"), noise(0, 100_000));
        let mut refused = 0;
        for number in 0..12 * QUEUES {
            let code = publisher.publish((number % QUEUES).to_string(), &payload, 1);
            assert!(code == 0 || code == QUOTA_EXCEEDED, "{code}");
            refused += u64::from(code != 0);
        }
        assert!((4 * QUEUES..7 * QUEUES).contains(&refused), "{refused}");
        assert!(await_problem(&nodes[0], "storage", "critical").contains("the tenant noisy"));
        assert_eq!(device.publish("t", "200", 1), 0);
        assert_eq!(nodes[0].dropped("Queue limit exceeded"), 0);
        expect_numbers(&mut quiet.connect(0, "reader"), 201);
    }
}
