//! Shared subscriptions with members on several nodes (SHR-1 to SHR-5, docs/decisions/010).

use std::time::Duration;

use serde_json::json;

use crate::nodes::{nodes, nodes_with};
use crate::operator::{Operator, PASSWORD};
use crate::shared_backlog::{Received, publish};
use crate::support::{AckKind, Broker, Client, Connect, prop, wire};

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
    const BEFORE: usize = 1500;
    let Some(nodes) = nodes_with(3, &[LIMIT], &[]) else { return };
    for (id, node) in ["a", "b", "c"].iter().zip(&nodes) {
        subscribe_offline(node, id, 1);
    }
    let mut p = Client::connect(&nodes[0], &Connect::v5("p"));
    let mut q = Client::connect(&nodes[1], &Connect::v5("q"));
    publish(&mut p, "p/x", 1, 0..BEFORE);
    publish(&mut q, "q/x", 1, 0..BEFORE);
    // Each member reconnects to another node.
    let mut members: Vec<Client> = ["a", "b", "c"]
        .iter()
        .zip([1, 2, 0])
        .map(|(id, at)| Client::connect(&nodes[at], &member(id).with(prop::receive_maximum(50))))
        .collect();
    let mut got = Received::default();
    got.collect(&mut members, BEFORE);
    publish(&mut p, "p/x", 1, BEFORE..BEFORE + 200);
    publish(&mut q, "q/x", 1, BEFORE..BEFORE + 200);
    got.collect(&mut members, 2 * (BEFORE + 200));
    got.assert_no_duplicates();
    got.assert_order();
    for at in 0..3 {
        assert!(got.count_of(at) > 0, "member {at} got nothing");
    }
}

/// SHR-19, SHR-20, SHR-5: when a member disconnects, its unsent messages go to a member on another
/// node. When its session ends, its unacknowledged QoS 1 messages go to that member, too.
#[test]
fn unacknowledged_messages_go_to_members_on_other_nodes() {
    for clean_start in [false, true] {
        let Some(nodes) = nodes(2, &[]) else { return };
        let mut a = Client::connect(&nodes[0], &member("a").with(prop::receive_maximum(6)));
        a.subscribe("$share/g/+/x", 2);
        let mut publisher = Client::connect(&nodes[1], &Connect::v5("p"));
        publish(&mut publisher, "one/x", 1, 0..2);
        publish(&mut publisher, "two/x", 2, 0..4);
        publish(&mut publisher, "one/x", 1, 2..20);
        let sent: Vec<_> = (0..6).map(|_| a.expect_publish()).collect();
        let started = sent.iter().find(|one| one.qos == 2).unwrap();
        a.send(&wire::ack(5, started.id));
        a.acknowledged(AckKind::Pubrel, started.id);
        let mut members = [Client::connect(&nodes[1], &member("b"))];
        members[0].subscribe("$share/g/+/x", 2);
        a.reset();
        let mut got = Received::default();
        got.collect(&mut members, 18);
        got.assert_no_duplicates();
        if clean_start {
            // The session ends when its client connects to the other node.
            drop(Client::connect(&nodes[1], &Connect::v5("a")));
            got.collect(&mut members, 20);
            got.assert_no_duplicates();
        } else {
            let mut a = Client::connect(&nodes[1], &member("a"));
            a.acknowledged(AckKind::Pubrel, started.id);
            a.send(&wire::ack(7, started.id));
            for _ in 0..5 {
                assert!(a.take().dup);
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
        let Some(nodes) = nodes(3, &[]) else { return };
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
        let mut got = Received::default();
        got.collect(&mut members, 20);
        got.assert_no_duplicates();
    }
}

/// SHR-1, QOS-8, INV-2: members with and without persistent sessions get every QoS 2 message
/// exactly once.
#[test]
fn no_message_is_lost_when_the_node_that_distributes_a_group_fails() {
    const BEFORE: usize = 900;
    let Some(mut nodes) = nodes_with(3, &[LIMIT], &["missed its heartbeats"]) else { return };
    for id in ["a", "b"] {
        subscribe_offline(&nodes[1], id, 2);
    }
    let mut p = Client::connect(&nodes[1], &Connect::v5("p"));
    publish(&mut p, "p/x", 2, 0..BEFORE);
    // Create enough groups that every node distributes the messages of at least one of them.
    let groups: Vec<String> = (0..8).map(|n| format!("$share/live{n}/p/x")).collect();
    let mut plain = Client::connect(&nodes[2], &Connect::v5("plain"));
    for group in &groups {
        assert_eq!(plain.subscribe(group, 2), 2);
    }
    let limited = |id: &str| member(id).with(prop::receive_maximum(5));
    let mut members =
        vec![Client::connect(&nodes[1], &limited("a")), Client::connect(&nodes[2], &limited("b"))];
    let mut got = Received::default();
    got.collect(&mut members, BEFORE / 10);
    publish(&mut p, "p/x", 2, BEFORE..BEFORE + 40);
    nodes[0].kill();
    publish(&mut p, "p/x", 2, BEFORE + 40..BEFORE + 80);
    got.collect(&mut members, BEFORE + 80);
    got.assert_no_duplicates();
    got.assert_order();
    let mut live = Received::default();
    let mut plain = [plain];
    let total = 80 * groups.len();
    live.collect_copies(&mut plain, total);
    plain[0].expect_silence(QUIET);
    let times: Vec<usize> = live.all.values().copied().collect();
    assert!(times.iter().all(|times| *times == groups.len()), "{times:?}");
}

/// SHR-5, TKO-4, TKO-6: members keep switching nodes while the group's backlog is delivered.
#[test]
fn members_that_move_between_nodes_lose_no_messages() {
    const BEFORE: usize = 600;
    let Some(nodes) = nodes(2, &[]) else { return };
    subscribe_offline(&nodes[0], "a", 1);
    subscribe_offline(&nodes[1], "b", 2);
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("p"));
    publish(&mut publisher, "p/x", 2, 0..BEFORE);
    let connect_limited = |at: usize, id: &str| {
        Client::connect(&nodes[at % 2], &member(id).with(prop::receive_maximum(20)))
    };
    let mut members = vec![connect_limited(1, "a"), connect_limited(0, "b")];
    let mut got = Received::default();
    for round in 0..8 {
        let from = BEFORE + round * 20;
        let some = from.min(got.all.len() + 60);
        got.collect(&mut members, some);
        publish(&mut publisher, "p/x", 2, from..from + 20);
        let (who, id) = (round % 2, ["a", "b"][round % 2]);
        let new = connect_limited(round / 2 + who, id);
        assert!(new.session_present, "round {round}");
        let mut old = std::mem::replace(&mut members[who], new);
        old.expect_close();
    }
    got.collect(&mut members, BEFORE + 8 * 20);
}

/// SHR-1, ACL-1: the node that distributes a group's messages does not know the permissions of
/// clients on other nodes. A message that one member may not read goes to another one.
#[test]
fn members_without_permission_are_skipped_on_every_node() {
    const GROUPS: usize = 6;
    const MESSAGES: usize = 30;
    let basic =
        [("SECURITY_ADMIN_PASSWORD", PASSWORD), ("SECURITY_MQTT_BASIC_ENABLED", "true"), LIMIT];
    let Some(nodes) = nodes_with(2, &basic, &[]) else { return };
    let operator = Operator::login(&nodes[0]);
    let rules = json!({ "rules": [
        { "action": "deny", "operation": "subscribe", "filter": "s/secret" },
        { "action": "allow", "filter": "s/#" },
    ] });
    operator.credential("all", &json!({ "userName": "all" }));
    operator.credential("u", &json!({ "userName": "u", "authRules": rules }));
    nodes[1].await_metric("mqttClientCredentials", 2.0);
    let connect = |(at, user): (usize, &str)| {
        let persistent = member(&format!("{user}{at}p")).user(user);
        let plain = Connect::v5(format!("{user}{at}")).user(user);
        [persistent, plain].map(|connect| {
            let mut client = Client::connect(&nodes[at], &connect);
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
    let mut got = Received::default();
    let mut allowed = Vec::from(allowed);
    got.collect_copies(&mut allowed, GROUPS * MESSAGES);
    assert!(got.all.values().all(|copies| *copies == GROUPS));
    denied.into_iter().flatten().for_each(|mut client| client.expect_silence(QUIET));
    assert_eq!(nodes.iter().map(|node| node.dropped("Not authorized")).sum::<usize>(), 0);
}
