//! Shared subscriptions with members on several nodes (SHR-1 to SHR-5, docs/decisions/010).

use std::time::Duration;

use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::shared_groups::{Received, publish};
use sluice_harness::support::{AckKind, Broker, Client, Connect, prop, wire};

use crate::nodes::{nodes, nodes_with};

const QUIET: Duration = Duration::from_millis(300);
/// A queue limit that is high enough for all messages of a test.
const LIMIT: (&str, &str) = ("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT", "30000");

fn member(id: &str) -> Connect {
    Connect::v5(id).persistent()
}

fn subscribe_offline(broker: &Broker, id: &str, qos: u8) {
    let mut client = Client::connect(broker, &member(id));
    assert_eq!(client.subscribe("$share/g/+/x", qos), qos);
    client.disconnect();
}

/// SHR-15, SHR-3, TBMQ #329, #290: members on every node get a part of the backlog, in the order of
/// each publisher.
#[test]
fn a_backlog_is_distributed_to_members_on_every_node() {
    const BACKLOG: usize = 1500;
    let nodes = nodes_with(3, &[LIMIT], &[]);
    for (id, node) in ["a", "b", "c"].iter().zip(&nodes) {
        subscribe_offline(node, id, 1);
    }
    let mut p = Client::connect(&nodes[0], &Connect::v5("p"));
    let mut q = Client::connect(&nodes[1], &Connect::v5("q"));
    publish(&mut p, "p/x", 1, 0..BACKLOG);
    publish(&mut q, "q/x", 1, 0..BACKLOG);
    // Each member reconnects to another node.
    let mut members: Vec<Client> = ["a", "b", "c"]
        .iter()
        .zip([1, 2, 0])
        .map(|(id, node)| {
            Client::connect(&nodes[node], &member(id).with(prop::receive_maximum(50)))
        })
        .collect();
    let mut received = Received::default();
    received.collect(&mut members, BACKLOG);
    publish(&mut p, "p/x", 1, BACKLOG..BACKLOG + 200);
    publish(&mut q, "q/x", 1, BACKLOG..BACKLOG + 200);
    received.collect(&mut members, 2 * (BACKLOG + 200));
    received.assert_no_duplicates();
    received.assert_order();
    for index in 0..3 {
        assert!(received.count_of(index) > 0, "member {index} got nothing");
    }
}

/// SHR-19, SHR-20, SHR-5: when a member disconnects, its unsent messages go to a member on another
/// node. When its session ends, its unacknowledged QoS 1 messages go to that member, too.
#[test]
fn unacknowledged_messages_go_to_members_on_other_nodes() {
    for clean_start in [false, true] {
        let nodes = nodes(2, &[]);
        let mut a = Client::connect(&nodes[0], &member("a").with(prop::receive_maximum(6)));
        a.subscribe("$share/g/+/x", 2);
        let mut publisher = Client::connect(&nodes[1], &Connect::v5("p"));
        publish(&mut publisher, "one/x", 1, 0..2);
        publish(&mut publisher, "two/x", 2, 0..4);
        publish(&mut publisher, "one/x", 1, 2..20);
        let sent: Vec<_> = (0..6).map(|_| a.expect_publish()).collect();
        let started = sent.iter().find(|publish| publish.qos == 2).unwrap();
        a.send(&wire::ack(5, started.id));
        a.wait_for_ack(AckKind::Pubrel, started.id);
        let mut members = [Client::connect(&nodes[1], &member("b"))];
        members[0].subscribe("$share/g/+/x", 2);
        a.reset();
        let mut received = Received::default();
        received.collect(&mut members, 18);
        received.assert_no_duplicates();
        if clean_start {
            // The session ends when its client connects to the other node.
            drop(Client::connect(&nodes[1], &Connect::v5("a")));
            received.collect(&mut members, 20);
            received.assert_no_duplicates();
        } else {
            let mut a = Client::connect(&nodes[1], &member("a"));
            a.wait_for_ack(AckKind::Pubrel, started.id);
            a.send(&wire::ack(7, started.id));
            for _ in 0..5 {
                assert!(a.recv_and_ack().dup);
            }
            a.expect_silence(QUIET);
        }
        members[0].expect_silence(QUIET);
    }
}

/// SHR-5, INV-2: a member unsubscribes, and moves to another node. Its session then ends on that
/// node, or by a clean start on a third one. The other member receives the messages that the first
/// has not acknowledged.
#[test]
fn an_unsubscribed_member_returns_its_messages_after_it_has_moved() {
    for clean_start in [false, true] {
        let nodes = nodes(3, &[]);
        subscribe_offline(&nodes[0], "b", 1);
        let limited = member("a").with(prop::receive_maximum(5));
        let mut a = Client::connect(&nodes[0], &limited);
        a.subscribe("$share/g/+/x", 1);
        let mut publisher = Client::connect(&nodes[0], &Connect::v5("p"));
        publish(&mut publisher, "p/x", 1, 0..20);
        (0..5).for_each(|_| _ = a.expect_publish());
        a.unsubscribe(&[b"$share/g/+/x"]);
        // The first connection stays open, so that its node does not return the unacknowledged
        // messages to the group.
        let mut moved = Client::connect(&nodes[1], &limited);
        (0..5).for_each(|_| _ = moved.expect_publish());
        if clean_start {
            assert!(!Client::connect(&nodes[2], &Connect::v5("a")).session_present);
        } else {
            moved.send(&wire::frame(0xE0, &[&[0, 5][..], &prop::session_expiry(0)].concat()));
        }
        let mut members = [Client::connect(&nodes[0], &member("b"))];
        let mut received = Received::default();
        received.collect(&mut members, 20);
        received.assert_no_duplicates();
    }
}

/// SHR-1, QOS-8, INV-2: members with and without persistent sessions get every QoS 2 message
/// exactly once.
#[test]
fn no_message_is_lost_when_the_coordinator_of_a_group_fails() {
    const BACKLOG: usize = 300;
    let mut nodes = nodes_with(3, &[LIMIT], &["missed its heartbeats"]);
    for id in ["a", "b"] {
        subscribe_offline(&nodes[1], id, 2);
    }
    let mut p = Client::connect(&nodes[1], &Connect::v5("p"));
    publish(&mut p, "p/x", 2, 0..BACKLOG);
    // Create enough groups that every node serves at least one of them.
    let groups: Vec<String> = (0..8).map(|n| format!("$share/live{n}/p/x")).collect();
    let mut non_persistent = Client::connect(&nodes[2], &Connect::v5("plain"));
    for group in &groups {
        assert_eq!(non_persistent.subscribe(group, 2), 2);
    }
    let limited = |id: &str| member(id).with(prop::receive_maximum(5));
    let mut members =
        vec![Client::connect(&nodes[1], &limited("a")), Client::connect(&nodes[2], &limited("b"))];
    let mut received = Received::default();
    received.collect(&mut members, BACKLOG / 10);
    publish(&mut p, "p/x", 2, BACKLOG..BACKLOG + 40);
    nodes[0].kill();
    publish(&mut p, "p/x", 2, BACKLOG + 40..BACKLOG + 80);
    received.collect(&mut members, BACKLOG + 80);
    received.assert_no_duplicates();
    received.assert_order();
    let mut copies = Received::default();
    let mut non_persistent = [non_persistent];
    let total = 80 * groups.len();
    copies.collect_copies(&mut non_persistent, total);
    non_persistent[0].expect_silence(QUIET);
    let times: Vec<usize> = copies.counts.values().copied().collect();
    assert!(times.iter().all(|times| *times == groups.len()), "{times:?}");
}

/// SHR-5, TKO-4, TKO-6: members keep switching nodes while the group's backlog is delivered.
#[test]
fn members_that_move_between_nodes_lose_no_messages() {
    const BACKLOG: usize = 600;
    let nodes = nodes(2, &[]);
    subscribe_offline(&nodes[0], "a", 1);
    subscribe_offline(&nodes[1], "b", 2);
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("p"));
    publish(&mut publisher, "p/x", 2, 0..BACKLOG);
    let connect_limited = |node: usize, id: &str| {
        Client::connect(&nodes[node % 2], &member(id).with(prop::receive_maximum(20)))
    };
    let mut members = vec![connect_limited(1, "a"), connect_limited(0, "b")];
    let mut received = Received::default();
    for round in 0..8 {
        let from = BACKLOG + round * 20;
        let target = from.min(received.counts.len() + 60);
        received.collect(&mut members, target);
        publish(&mut publisher, "p/x", 2, from..from + 20);
        let (index, id) = (round % 2, ["a", "b"][round % 2]);
        let new = connect_limited(round / 2 + index, id);
        assert!(new.session_present, "round {round}");
        let mut old = std::mem::replace(&mut members[index], new);
        old.expect_close();
    }
    received.collect(&mut members, BACKLOG + 8 * 20);
}

/// SHR-1, ACL-1: a group does not know the permissions of its members. A
/// message that one member may not read goes to another one.
#[test]
fn members_without_permission_are_skipped_on_every_node() {
    const GROUPS: usize = 6;
    const MESSAGES: usize = 30;
    let basic =
        [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("SECURITY_MQTT_BASIC_ENABLED", "true"), LIMIT];
    let nodes = nodes_with(2, &basic, &[]);
    let operator = Operator::login(&nodes[0]);
    let rules = json!({ "rules": [
        { "action": "deny", "operation": "subscribe", "filter": "s/secret" },
        { "action": "allow", "filter": "s/#" },
    ] });
    operator.credential("all", &json!({ "userName": "all" }));
    operator.credential("u", &json!({ "userName": "u", "authRules": rules }));
    nodes[1].await_metric("mqttClientCredentials", 2.0);
    let connect = |(node, user): (usize, &str)| {
        let persistent = member(&format!("{user}{node}p")).user(user);
        let non_persistent = Connect::v5(format!("{user}{node}")).user(user);
        [persistent, non_persistent].map(|connect| {
            let mut client = Client::connect(&nodes[node], &connect);
            for group in 0..GROUPS {
                assert_eq!(client.subscribe(format!("$share/g{group}/s/#"), 1), 1);
            }
            client
        })
    };
    let allowed = connect((0, "all"));
    let denied = [(0, "u"), (1, "u")].map(connect);
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p").user("all"));
    publish(&mut publisher, "s/secret", 1, 0..MESSAGES);
    let mut received = Received::default();
    let mut allowed = Vec::from(allowed);
    received.collect_copies(&mut allowed, GROUPS * MESSAGES);
    assert!(received.counts.values().all(|copies| *copies == GROUPS));
    denied.into_iter().flatten().for_each(|mut client| client.expect_silence(QUIET));
    assert_eq!(nodes.iter().map(|node| node.dropped("Not authorized")).sum::<usize>(), 0);
}
