//! What tenants store in queues and in the history (QTA-9).

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::browse::search;
use sluice_harness::scenarios::message_rules::set;
use sluice_harness::scenarios::replay::cases::{replay, set_history};
use sluice_harness::scenarios::tenant_quotas::{ALLOWED_LOG, Site};
use sluice_harness::support::{Broker, Client, Start};

const MESSAGE_BYTES: u64 = 10_000;

fn node() -> [Broker; 1] {
    [ALLOWED_LOG.into_iter().fold(operator::setup_basic(), Start::allow_log).start()]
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

#[test]
fn a_quota_drops_only_the_oldest_messages_of_its_tenant() {
    let nodes = node();
    let acme = Site::create(&nodes, "acme", &json!({ "storedBytes": 205_000 }));
    let globex = Site::create(&nodes, "globex", &json!({}));
    [&acme, &globex].into_iter().for_each(|site| leave_subscribed(site, "reader"));
    publish(&mut globex.connect(0, "publisher"), "t", 60);
    await_stored(&nodes[0], "globex", 60);
    publish(&mut acme.connect(0, "publisher"), "t", 50);
    acme.expect_named("reader", "storedBytes");
    nodes[0].await_dropped("Queue limit exceeded", 30);
    await_stored(&nodes[0], "acme", 20);
    for (site, numbers) in [(&acme, 30..50), (&globex, 0..60)] {
        let mut reader = site.connect(0, "reader");
        numbers.for_each(|n| assert_eq!(reader.recv_and_ack().payload().trim(), n.to_string()));
        site.expect("current", &json!({ "storedBytes": 0 }));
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
    let mut reader = site.connect(0, "reader");
    (0..70).for_each(|n| assert_eq!(reader.recv_and_ack().payload().trim(), n.to_string()));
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
    use sluice_harness::problem_watcher::listed;

    use super::*;
    use crate::volume::Volume;

    const QUEUES: u64 = 100;

    /// The quiet tenant has the largest queue. The other one publishes more than the volume holds.
    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_tenant_that_fills_the_disk_costs_another_no_message_and_no_refusal() {
        let volume = Volume::mount();
        let start = volume.add_to(operator::setup_basic());
        let allowed = ["queue-nearly-full", "messages-lost", "disk-space", "dropping"];
        let nodes = [allowed.into_iter().fold(start, Start::allow_log).start()];
        let [quiet, noisy] = ["quiet", "noisy"].map(|name| Site::create(&nodes, name, &json!({})));
        leave_subscribed(&quiet, "reader");
        let mut device = quiet.connect(0, "publisher");
        publish(&mut device, "t", 200);
        for number in 0..QUEUES {
            let mut client = noisy.connect(0, &number.to_string());
            client.subscribe(number.to_string(), 1);
            client.disconnect();
        }
        let mut publisher = noisy.connect(0, "publisher");
        // The payload must not compress.
        let noise = |number: u64| xxhash_rust::xxh3::xxh3_64(&number.to_le_bytes()).to_le_bytes();
        let payload = Vec::from_iter((0..12_500).flat_map(noise));
        let mut fill = |messages: u64| {
            for number in 0..messages {
                assert_eq!(publisher.publish((number % QUEUES).to_string(), &payload, 1), 0);
            }
            assert_eq!(device.publish("unheard", "", 1), 0);
        };
        fill(3 * QUEUES);
        let operator = Operator::login(&nodes[0]);
        nodes[0].eventually("a problem names the tenant", |_| {
            let problem = listed(&operator, "queue-nearly-full:storage");
            problem.is_some_and(|it| it.to_string().contains("the tenant noisy"))
        });
        assert_eq!(nodes[0].dropped("Queue limit exceeded"), 0);
        (0..9).for_each(|_| fill(QUEUES));
        assert!(nodes[0].dropped("Queue limit exceeded") > 0);
        let mut reader = quiet.connect(0, "reader");
        (0..200).for_each(|n| assert_eq!(reader.recv_and_ack().payload().trim(), n.to_string()));
    }
}
