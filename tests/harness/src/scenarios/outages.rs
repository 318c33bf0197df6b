//! Outages are problems, also after a restart. The nodes need a short `problems.window-s`.

use serde_json::{Value, json};

use super::rewrite_moves::{change, rename};
use crate::operator::Operator;
use crate::problem_watcher::{Watcher, await_checks, await_events, listed};
use crate::services::on_cluster;
use crate::support::{AckKind, Broker, Client, Connect, Level, prop, wire};

/// For [`backends_that_hang_die_or_catch_up`].
pub const SETTINGS: [(&str, &str); 3] = [
    ("MQTT_KEEP_ALIVE_MAX_KEEP_ALIVE_SEC", "0"),
    ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", "20"),
    ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_BURST_BYTES", "10000000"),
];
const GONE: &str = "subscriber-gone:invoices/#";
const SLOW: &str = "slow-subscriber";
const FLEET: &str = "mass-disconnect";

fn subscriber(node: &Broker, connect: &Connect, filter: &str) -> Client {
    let mut client = Client::connect(node, connect);
    assert_eq!(client.subscribe(filter, 1), 1);
    client
}

fn publish(client: &mut Client, topic: &str, messages: u16) {
    let packet = |id| wire::publish(Level::V5, wire::QOS_1, topic, id, &[], "m");
    client.send(&Vec::from_iter((1..=messages).flat_map(packet)));
    client.expect_acks(AckKind::Puback, 1..=messages);
}

fn slow_entry(operator: &Operator, client_id: &str) -> Option<Value> {
    let list = operator.get("/api/slow-subscribers").ok();
    list["data"].as_array().unwrap().iter().find(|one| one["clientId"] == client_id).cloned()
}

pub fn backends_that_hang_die_or_catch_up(watcher: &Watcher, nodes: &[Broker]) {
    let (near, far) = (&nodes[0], nodes.last().unwrap());
    let operator = Operator::login(near);
    let one_by_one = |id| Connect::v5(id).with(prop::receive_maximum(1));
    let _hung = subscriber(far, &one_by_one("hung").persistent(), "alarms");
    let _hung_clean = subscriber(far, &one_by_one("hung-clean"), "alarms");
    let mut busy = subscriber(far, &one_by_one("busy").persistent(), "jobs");
    subscriber(far, &Connect::v5("sleeper").persistent(), "news").disconnect();
    subscriber(far, &Connect::v5("visitor"), "debug/#").disconnect();
    subscriber(far, &Connect::v5("billing"), "$share/all/invoices/#").reset();
    for node in nodes {
        await_events(node, "DISCONNECTED", 3);
        node.await_metric("subscriptions", 4.0);
    }
    let mut publisher = Client::connect(near, &Connect::v5("publisher"));
    let topics = [("debug/1", 120), ("unheard", 120), ("invoices/7/new", 120), ("alarms", 12)];
    for (topic, messages) in topics.into_iter().chain([("jobs", 1000), ("news", 18)]) {
        publish(&mut publisher, topic, messages);
    }

    near.eventually("only the queue without a reader is nearly full", |_| {
        std::thread::sleep(std::time::Duration::from_millis(100));
        busy.recv_and_ack();
        // With such a delay, every node has scanned the burst twice.
        let delay_ms = slow_entry(&operator, "busy").unwrap_or_default()["delayMs"].as_u64();
        let full = listed(&operator, "queue-nearly-full").unwrap_or_default();
        delay_ms > Some(4000) && full["clients"] == json!(["sleeper"])
    });
    busy.disconnect();
    Client::connect(far, &Connect::v5("busy")).disconnect();

    assert_eq!(watcher.finds(near, GONE, "critical")["clients"], json!(["billing"]));
    watcher.finds(near, SLOW, "warning");
    near.eventually("both hung subscribers are named, with their delays", |_| {
        let hung = ["hung", "hung-clean"];
        let is_listed = |client_id| {
            let entry = slow_entry(&operator, client_id).unwrap_or_default();
            entry["messages"] == 12 && entry["inFlight"] == 1 && entry["delayMs"].as_u64() > Some(0)
        };
        listed(&operator, SLOW).is_some_and(|problem| problem["clients"] == json!(hung))
            && hung.into_iter().all(is_listed)
    });
    let history = operator.get("/api/problems/history").text;
    assert_eq!(history.matches("subscriber-gone:").count(), 1, "{history}");
}

/// Messages are lost although their subscriptions exist.
pub fn offline_and_bypassed_subscribers(watcher: &Watcher, nodes: &[Broker]) {
    const OFFLINE: &str = "subscriber-gone:levels/#";
    const DIVERTED: &str = "messages-diverted:farm/barn/#";
    let (near, far) = (&nodes[0], nodes.last().unwrap());
    let operator = Operator::login(near);
    let at_most_once = |id: &str, filter| {
        let mut client = Client::connect(far, &Connect::v5(id).persistent());
        assert_eq!(client.subscribe(filter, 0), 0);
        client
    };
    // Only the first of these is a problem.
    at_most_once("recorder", "levels/#").reset();
    at_most_once("valve", "valve/set").reset();
    at_most_once("display", "weather").disconnect();
    at_most_once("standby", "farm/gate").reset();
    (0..5).for_each(|n| at_most_once(&format!("probe-{n}"), "clock").reset());
    let _farm = at_most_once("farm", "farm/#");
    nodes.iter().for_each(|node| await_events(node, "DISCONNECTED", 9));
    let rules = [rename("farm/barn", "stable"), rename("unused", "void")];
    change(&operator, &json!({ "replace": rules }));

    let mut publisher = Client::connect(near, &Connect::v5("gauges"));
    publish(&mut publisher, "valve/set", 30);
    for topic in ["weather", "farm/gate", "clock", "unused/1", "farm/barn/door"] {
        publish(&mut publisher, topic, 110);
    }
    let provoke = || publish(&mut publisher, "levels/3", 110);
    assert_eq!(
        watcher.finds_while(near, OFFLINE, "warning", provoke)["clients"],
        json!(["recorder"])
    );
    assert_eq!(watcher.finds(near, DIVERTED, "warning")["clients"], json!(["farm"]));

    let _back = [at_most_once("recorder", "levels/#"), at_most_once("vet", "stable/+")];
    watcher.sees_clear(near, OFFLINE);
    watcher.sees_clear(near, DIVERTED);
    let history = operator.get("/api/problems/history").text;
    for harmless in ["valve/set", "weather", "farm/gate", "clock", "unused/#"] {
        assert!(!history.contains(&format!(":{harmless}")), "{history}");
    }
}

fn site(node: &Broker) -> Vec<Client> {
    (0..4).map(|n| Client::connect(node, &Connect::v311(format!("meter-{n}")))).collect()
}

fn restart_all(nodes: &mut [Broker], stop: fn(&mut Broker)) {
    nodes.iter_mut().for_each(stop);
    nodes.iter_mut().for_each(Broker::start_again);
}

/// A single node takes a moment to note its clean sessions, so this waits for `noted` on its disk.
fn crash_all(nodes: &mut [Broker], noted: &str) {
    nodes[0].eventually("the clients are noted", |node| {
        let read = |n| std::fs::read_to_string(node.data().join(format!("events/runs-{n}.jsonl")));
        let records: String = (1..).map_while(|n| read(n).ok()).collect();
        on_cluster() || records.lines().last().is_some_and(|last| last.contains(noted))
    });
    restart_all(nodes, Broker::kill);
}

/// The first node must be named `a`.
pub fn a_small_site_stays_missing_across_restarts(watcher: &Watcher, nodes: &mut [Broker]) {
    let last = nodes.len() - 1;
    let meters = site(&nodes[last]);
    await_events(&nodes[last], "CONNECTED", 4);
    await_checks(&nodes[last], 6.0);
    meters.into_iter().for_each(Client::reset);
    watcher.finds(&nodes[0], FLEET, "critical");

    restart_all(nodes, Broker::stop);
    await_checks(&nodes[0], 8.0);
    let problem = watcher.finds(&nodes[0], FLEET, "critical");
    assert_eq!(problem["affected"], "4 of 4 clients");
    assert_eq!(problem["clients"][0], "meter-0");
    assert!(!watcher.told(FLEET).contains(&"cleared".to_owned()));

    let _meters = site(&nodes[last]);
    watcher.sees_clear(&nodes[0], FLEET);
    // Otherwise the next run would take the new outage for the old one, and not send it.
    nodes[0].eventually("the end of the outage is stored", |node| {
        let file = |n: u32| node.data().join(format!("events/problems-{n}.jsonl"));
        let records: String = (1..).map_while(|n| std::fs::read_to_string(file(n)).ok()).collect();
        let is_end = |line: &str| line.contains(FLEET) && line.contains(r#""told":"cleared""#);
        on_cluster() || records.lines().any(is_end)
    });
    crash_all(nodes, r#""connected":4"#);
    watcher.finds(&nodes[0], "node-crashed:a", "warning");
    watcher.finds(&nodes[0], FLEET, "critical");
}

pub fn dead_backends_stay_problems_until_they_work(watcher: &Watcher, nodes: &mut [Broker]) {
    let last = nodes.len() - 1;
    let billing = |node: &Broker| subscriber(node, &Connect::v5("billing"), "invoices/#");
    let hang = |node: &Broker| subscriber(node, &Connect::v5("hung").persistent(), "alarms");
    let _billing = billing(&nodes[last]);
    await_events(&nodes[0], "SUBSCRIBED", 1);
    crash_all(nodes, "invoices/#");
    let _hung = hang(&nodes[last]);
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("publisher"));
    publish(&mut publisher, "alarms", 150);
    watcher.finds_while(&nodes[0], GONE, "critical", || publish(&mut publisher, "invoices/1", 10));
    watcher.finds(&nodes[0], SLOW, "warning");

    restart_all(nodes, Broker::stop);
    await_checks(&nodes[0], 10.0);
    let mut hung = hang(&nodes[last]);
    await_checks(&nodes[0], 20.0);
    assert_eq!([watcher.told(GONE), watcher.told(SLOW)], [["critical"], ["warning"]]);

    let _billing = billing(&nodes[last]);
    (0..150).for_each(|_| drop(hung.recv_and_ack()));
    watcher.sees_clear(&nodes[0], GONE);
    watcher.sees_clear(&nodes[0], SLOW);
    assert_eq!(slow_entry(&Operator::login(&nodes[0]), "hung"), None);
}
