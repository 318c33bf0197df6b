//! The quotas and the usage of tenants (docs/tenant-quotas.md).

use std::assert_matches;
use std::time::Duration;

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::message_rules::set;
use sluice_harness::scenarios::tenant_quotas::{self as cases, Site};
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{Broker, Client, Connect, Level, Packet, Start, Will, wire};

fn node() -> [Broker; 1] {
    [cases::ALLOWED_LOG.into_iter().fold(operator::setup_basic(), Start::allow_log).start()]
}

#[test]
fn each_quota_holds_also_after_a_restart() {
    let mut nodes = node();
    cases::each_quota_holds(&nodes);
    nodes[0].restart();
    cases::counts_and_usage_remain(&nodes);
}

#[test]
fn concurrent_clients_get_exactly_the_quota() {
    let nodes = node();
    let site = Site::create(&nodes, "acme", &json!({ "connections": 12, "subscriptions": 5 }));
    let mut clients = Vec::from_iter((0..20).map(|_| Client::open(&nodes[0], Level::V5)));
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(&site.session(&number.to_string()).bytes());
    }
    clients.retain_mut(|client| matches!(client.recv(), Packet::Connack { code: 0, .. }));
    assert_eq!(clients.len(), 12);
    let subscribe = wire::subscribe(Level::V5, 1, &[], &[(b"t", 0)]);
    clients.iter_mut().for_each(|client| client.send(&subscribe));
    clients.retain_mut(|it| matches!(it.recv(), Packet::Suback { codes, .. } if codes == [0]));
    assert_eq!(clients.len(), 5);
}

#[test]
fn connects_and_subscriptions_have_a_rate() {
    let nodes = node();
    let site = Site::create(&nodes, "acme", &json!({ "requestsPerSecond": 1 }));
    let mut client = site.connect(0, "a");
    // This uses up the quota for a quarter of an hour.
    client.unsubscribe(&[&b"t"[..]; 1000]);
    assert_eq!(client.publish("t", "m", 1), 0);
    client.send(&wire::subscribe(Level::V5, 9, &[], &[(b"t", 0)]));
    site.expect_refused(0, "b");
    site.expect("current", &json!({ "subscriptions": 0 }));
    site.set_quotas(&json!({}));
    assert_matches!(client.recv(), Packet::Suback { codes, .. } if codes == [0]);
}

#[test]
fn the_first_queue_length_reaches_a_session_with_a_short_queue() {
    let nodes = node();
    let site = Site::create(&nodes, "acme", &json!({}));
    let (mut reader, mut publisher) = (site.connect(0, "reader"), site.connect(0, "publisher"));
    reader.subscribe("#", 1);
    publisher.subscribe("3", 0);
    reader.disconnect();
    site.set_quotas(&json!({ "queueLength": 2 }));
    // A CONNECT keeps the old limit if storage is slow, and a cluster shortens queues later.
    let mut pause = Duration::from_millis(25);
    nodes[0].eventually("the queue keeps two messages", |_| {
        site.connect(0, "reader").disconnect();
        site.expect("current", &json!({ "connections": 1 }));
        assert_eq!(["1", "2", "3"].map(|topic| publisher.publish(topic, "m", 1)), [0; 3]);
        publisher.recv_and_ack();
        std::thread::sleep(pause);
        pause *= 2;
        let mut reader = site.connect(0, "reader");
        let first = reader.recv_and_ack().topic();
        while reader.recv_and_ack().topic() != "3" {}
        reader.ping();
        first == "2"
    });
}

#[test]
fn a_tenant_leaves_a_part_of_the_broker_limits_to_others() {
    let start = operator::setup_basic().env("MQTT_REPLAY_MAX_PER_NODE", 2);
    let start = start.env("MQTT_DELAYED_PUBLISH_MAX_BYTES_PER_CLIENT", 50_000);
    let nodes = [cases::ALLOWED_LOG.into_iter().fold(start, Start::allow_log).start()];
    set(&nodes[0], &nodes[0], "streams", &json!([{ "name": "s", "topic_filter": "t" }]));
    let [acme, globex] = ["acme", "globex"].map(|name| Site::create(&nodes, name, &json!({})));
    let mut clients = [acme.connect(0, "a"), acme.connect(0, "b"), globex.connect(0, "a")];
    let codes = clients.each_mut().map(|client| {
        [client.subscribe("$stream/s", 0), client.publish("$delayed/900/t", [0; 30_000], 1)]
    });
    assert_eq!(codes, [[0, 0], [0x97, 0x97], [0, 0]]);
}

mod long {
    use super::*;

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn a_disconnect_behind_a_waiting_message_cancels_the_will() {
        let nodes = node();
        let site = Site::create(&nodes, "acme", &json!({ "bytesPerSecond": 1 }));
        let mut old = Client::connect(&nodes[0], &site.session("a").will(Will::new("gone", "m")));
        old.publish("t", [0; 10_000], 1);
        old.send(&wire::publish(Level::V5, QOS_1, "t", 9, &[], "m"));
        site.expect_named("a", "bytesPerSecond");
        old.send(&wire::DISCONNECT);
        let mut new = site.connect(0, "a");
        assert!(old.expect_close().packets.is_empty());
        site.set_quotas(&json!({ "messagesPerSecond": 100 }));
        assert_eq!(new.publish("t", vec![0; 200_000], 1), 0);
        site.expect("days", &json!({ "messagesIn": 2, "connects": 2 }));
        assert_eq!(nodes[0].metric("publishedWills_total"), Some(0.0));
    }

    #[test]
    #[ignore = "slow: use `tests/run broker-long`"]
    fn further_tenants_share_one_label() {
        let [broker] = node();
        let operator = Operator::login(&broker);
        let _clients = Vec::from_iter((0..103).map(|number| {
            let name = format!("t{number}");
            operator.tenant(&name);
            operator.tenant_credential(&name, &name, &json!({ "userName": name }));
            Client::connect(&broker, &Connect::v5("a").user(name))
        }));
        let page = || operator.get("/actuator/prometheus").text;
        let others = "tenantConnections{tenant=\"(other)\"} 3\n";
        broker.eventually(others, |_| page().contains(others));
        assert_eq!(page().matches("\ntenantConnections{").count(), 101);
    }
}
