//! Access control: rules for publishing, subscribing, Wills and delivery.

use std::assert_matches;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::shared_groups::{Received, publish};
use sluice_harness::support::wire::{DUP, QOS_1, QOS_2};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Publish, Start, Will, wire,
};

/// How long a test waits for messages that must not arrive.
const QUIET: Duration = Duration::from_millis(300);

/// Starts a broker in which the credential `u` has the given rules. Returns the broker, its
/// administrator, and the ID of that credential. The credential `all` has no restrictions.
fn with_rules(rules: &Value) -> (Broker, Operator, String) {
    start_with_rules(operator::setup_basic(), rules)
}

fn start_with_rules(start: Start, rules: &Value) -> (Broker, Operator, String) {
    let broker = start.start();
    let operator = Operator::login(&broker);
    operator.credential("all", &json!({ "userName": "all" }));
    let id = operator.credential("u", &json!({ "userName": "u", "authRules": rules }));
    (broker, operator, id)
}

/// A CONNECT with the credential `u`, to which the rules of the test apply.
fn as_u(level: Level, id: &str) -> Connect {
    Connect::new(level, id).user("u")
}

/// A CONNECT with the unrestricted credential `all`.
fn all(id: &str) -> Connect {
    Connect::v5(id).user("all")
}

fn allow(filters: &[&str]) -> Value {
    let rules: Vec<Value> =
        filters.iter().map(|filter| json!({ "action": "allow", "filter": filter })).collect();
    json!({ "rules": rules })
}

/// ACL-1: a filter that matches more topics than the rules allow is either rejected with 0x87, or
/// delivers only the allowed ones. This applies to live, retained and queued messages.
#[test]
fn wildcard_filters_do_not_reveal_denied_topics() {
    let rules = json!({ "rules": [
        { "action": "deny", "filter": "u/1/secret/#" },
        { "action": "allow", "operation": "subscribe", "filter": "u/1/#" },
    ] });
    let (broker, _, _) = with_rules(&rules);
    let mut publisher = Client::connect(&broker, &all("publisher"));
    publisher.retain("u/2/old", "denied");
    publisher.retain("u/1/secret/old", "denied");
    publisher.retain("u/1/old", "allowed");
    let mut reader = Client::connect(&broker, &as_u(Level::V5, "reader").persistent());
    for filter in ["#", "+/+/x", "u/+/x", "$share/g/#", "u/#", "+/1/#", "u/1", "u/1/+"] {
        let expected = if filter.starts_with("u/1") { 1 } else { 0x87 };
        assert_eq!(reader.subscribe(filter, 1), expected, "{filter}");
    }
    assert_eq!(reader.subscribe("u/1/#", 1), 1, "the filter includes allowed topics");
    let mut v3_reader = Client::connect(&broker, &as_u(Level::V311, "v3-reader"));
    assert_eq!(v3_reader.subscribe("#", 0), 0x80);
    let topics = |publishes: Vec<Publish>| {
        let mut topics: Vec<String> = publishes.iter().map(Publish::topic).collect();
        topics.sort();
        topics.dedup();
        topics
    };
    assert_eq!(topics(reader.drain_at_least(1, QUIET)), ["u/1/old"]);
    for topic in ["u/2/x", "u/1/secret/x", "u/1/x", "x"] {
        publisher.publish(topic, "m", 1);
    }
    assert_eq!(topics(reader.drain_at_least(1, QUIET)), ["u/1/x"]);
    reader.disconnect();
    for topic in ["u/1/secret/y", "u/1/y", "u/2/y"] {
        publisher.publish(topic, "m", 1);
    }
    let mut reader = Client::connect(&broker, &as_u(Level::V5, "reader").persistent());
    assert_eq!(topics(reader.drain_at_least(1, QUIET)), ["u/1/y"]);
    assert!(broker.dropped("Not authorized") > 0);
}

/// ACL-2: the receiver's current rules apply to each delivery. A retained message stays even if its
/// publisher later loses the permission to publish it. A crash changes neither behaviour.
#[test]
fn changed_rules_apply_to_stored_messages() {
    let (mut broker, operator, id) = with_rules(&allow(&["a/#"]));
    let mut writer = Client::connect(&broker, &as_u(Level::V5, "writer"));
    assert_eq!(writer.retain("a/kept", "first"), 0);
    let mut reader = Client::connect(&broker, &as_u(Level::V5, "reader").persistent());
    reader.subscribe("a/#", 1);
    reader.recv_and_ack();
    reader.disconnect();
    let mut publisher = Client::connect(&broker, &all("publisher"));
    publisher.publish("a/queued", "m", 1);
    let rules = json!({ "rules": [
        { "action": "allow", "operation": "publish", "filter": "b" },
        { "action": "allow", "operation": "subscribe", "filter": "a/other/#" },
    ] });
    operator.change_credential(&id, "u", &json!({ "userName": "u", "authRules": rules }));
    let mut publish = || writer.publish("a/kept", "second", 1);
    broker.eventually("the connected client loses its permission", |_| publish() == 0x87);
    for round in 0..2 {
        let mut other = Client::connect(&broker, &all("other"));
        other.subscribe("a/kept", 1);
        assert_eq!(other.recv_and_ack().payload(), "first", "round {round}");
        other.disconnect();
        broker.kill_and_restart();
    }
    let mut reader = Client::connect(&broker, &as_u(Level::V5, "reader").persistent());
    assert!(reader.session_present);
    let mut publisher = Client::connect(&broker, &all("publisher"));
    publisher.publish("a/other/1", "m", 1);
    assert_eq!(reader.recv_and_ack().topic(), "a/other/1", "a/queued is not allowed any more");
    reader.expect_silence(QUIET);
}

/// ACL-4: the filter of a rule must match the whole topic.
#[test]
fn rules_match_whole_topics() {
    let lists = [allow(&["allowed"]), json!({ "pubAuthRulePatterns": ["allowed"] })];
    for rules in lists {
        let (broker, _, _) = with_rules(&rules);
        let mut client = Client::connect(&broker, &as_u(Level::V5, "c"));
        assert_eq!(client.publish("allowed", "m", 1), 0);
        for other in ["allowed/x", "allowedx", "ALLOWED", "allowed/", "xallowed", "/allowed"] {
            assert_eq!(client.publish(other, "m", 1), 0x87, "{other} with {rules}");
        }
    }
}

/// ACL-5: special characters in a client ID are matched literally. If the rules use the client ID,
/// IDs that contain wildcards or slashes are rejected.
#[test]
fn placeholder_values_cannot_widen_a_rule() {
    let lists = [
        allow(&["dev/${clientId}/#"]),
        json!({ "subAuthRulePatterns": ["dev/${clientId}/.*"] }),
        json!({ "subAuthRulePatterns": ["dev/${clientId}/#"] }),
        allow(&["dev/x-${username}-${clientId}/#"]),
    ];
    for rules in lists {
        let (broker, _, _) = with_rules(&rules);
        for id in ["#", "+", "+/x", "a/b"] {
            let mut client = Client::connect(&broker, &as_u(Level::V5, id));
            for filter in ["dev/#", "dev/+/#", "dev/+/x/#", "dev/a/b/#", "dev/x-u-a/b/#"] {
                assert_eq!(client.subscribe(filter, 0), 0x87, "{id} has {filter} with {rules}");
            }
        }
        let mut wildcard_client = Client::connect(&broker, &as_u(Level::V5, "a.*"));
        for other in ["dev/other/#", "dev/abc/#", "dev/+/#", "dev/#"] {
            assert_eq!(wildcard_client.subscribe(other, 0), 0x87, "{other} with {rules}");
        }
        let prefix = if rules.to_string().contains("username") { "x-u-" } else { "" };
        assert_eq!(wildcard_client.subscribe(format!("dev/{prefix}a.*/#"), 0), 0, "{rules}");
    }
}

/// ACL-6: a denied PUBLISH gets an error code (v5) or closes the connection (v3), and is never
/// stored. Its packet ID can be used again. A repeated PUBLISH is denied again.
#[test]
fn denied_publishes_are_rejected_and_not_stored() {
    let (broker, _, _) = with_rules(&allow(&["ok"]));
    let mut subscriber = Client::connect(&broker, &all("subscriber"));
    subscriber.subscribe("#", 2);
    let mut client = Client::connect(&broker, &as_u(Level::V5, "v5"));
    assert_eq!(client.publish("denied", "m", 0), 0);
    assert_eq!(client.publish("denied", "m", 1), 0x87);
    let first = wire::publish(Level::V5, QOS_2, "denied", 9, &[], "m");
    let repeated = wire::publish(Level::V5, QOS_2 | DUP, "denied", 9, &[], "m");
    for packet in [first, repeated] {
        client.send(&packet);
        assert_eq!(client.wait_for_ack(AckKind::Pubrec, 9), 0x87);
    }
    client.send(&wire::publish(Level::V5, QOS_1, "ok", 9, &[], "m"));
    assert_eq!(client.wait_for_ack(AckKind::Puback, 9), 0);
    for qos in [1, 2] {
        let mut v3_client = Client::connect(&broker, &as_u(Level::V311, "v311"));
        v3_client.send(&wire::publish(Level::V311, qos << 1, "denied", 1, &[], "m"));
        v3_client.expect_disconnect(&[]);
    }
    assert_eq!(subscriber.recv_and_ack().topic(), "ok");
    subscriber.expect_no_more(&broker);
    broker.await_dropped("Not authorized", 6);
}

/// ACL-7: an empty list of rules allows nothing. Invalid rules are rejected and change nothing.
#[test]
fn an_empty_list_denies_everything() {
    for rules in
        [json!({ "pubAuthRulePatterns": [], "subAuthRulePatterns": [] }), json!({ "rules": [] })]
    {
        let (broker, operator, id) = with_rules(&rules);
        let mut client = Client::connect(&broker, &as_u(Level::V5, "c"));
        assert_eq!(client.publish("t", "m", 1), 0x87);
        assert_eq!(client.subscribe("t", 1), 0x87);
        operator.change_credential(
            &id,
            "u",
            &json!({ "userName": "u", "authRules": allow(&["#"]) }),
        );
        assert_eq!(client.subscribe("t", 1), 1);
        assert_eq!(client.publish("t", "m", 1), 0);
        client.recv_and_ack();
        let invalid = [
            json!({ "pubAuthRulePatterns": ["("] }),
            json!({ "pubAuthRulePatterns": ["a)|(b"] }),
            json!({ "pubAuthRulePatterns": ["(a{1000}){1000}"] }),
            json!({ "pubAuthRulePatterns": ["x".repeat(2000)] }),
            json!({ "pubAuthRulePatterns": vec!["x"; 1000] }),
            json!({ "pubAuthRulePatterns": ["${clientid}"] }),
            allow(&["a/#/b"]),
            allow(&["${unknown}"]),
            json!({ "rules": [{ "action": "permit", "filter": "a" }] }),
            json!({ "rule": [] }),
        ];
        for rules in invalid {
            let value = json!({ "userName": "u", "authRules": rules });
            let body = json!({ "id": id, "name": "u", "credentialsValue": value });
            let response = operator.post("/api/mqtt/client/credentials", &body);
            assert_eq!(response.status, 400, "{rules}: {}", response.text);
        }
        assert_eq!(client.publish("t", "m", 1), 0, "the rules did not change");
    }
}

/// New rules grant and revoke permissions of connected clients.
#[test]
fn changed_rules_apply_to_connected_clients() {
    let (broker, operator, id) = with_rules(&allow(&["a/#"]));
    let mut client = Client::connect(&broker, &as_u(Level::V5, "c"));
    assert_eq!(client.subscribe("a/t", 1), 1);
    assert_eq!(client.publish("b/t", "m", 1), 0x87);
    operator.change_credential(&id, "u", &json!({ "userName": "u", "authRules": allow(&["b/#"]) }));
    assert_eq!(client.publish("b/t", "m", 1), 0);
    assert_eq!(client.publish("a/t", "m", 1), 0x87);
    assert_eq!(client.subscribe("a/t", 1), 0x87);
    let mut publisher = Client::connect(&broker, &all("publisher"));
    // The client is still subscribed to this topic.
    assert_eq!(publisher.publish("a/t", "denied", 1), 0);
    client.expect_silence(QUIET);
    operator.change_credential(&id, "u", &json!({ "userName": "u", "authRules": allow(&["+/t"]) }));
    publisher.publish("a/t", "allowed", 1);
    assert_eq!(client.recv_and_ack().payload(), "allowed");
}

/// The broker checks the rules for a Will at CONNECT, and again when it publishes the Will.
#[test]
fn rules_apply_to_wills() {
    let start = operator::setup_basic().allow_log("the Will topic is not allowed");
    let (broker, operator, id) = start_with_rules(start, &allow(&["ok/#"]));
    let mut subscriber = Client::connect(&broker, &all("subscriber"));
    subscriber.subscribe("#", 1);
    let with_will = |topic: &str| as_u(Level::V5, "c").will(Will::new(topic, "gone").qos(1));
    let mut denied = Client::open(&broker, Level::V5);
    denied.send(&with_will("denied").bytes());
    assert_matches!(denied.recv(), Packet::Connack { code: 0x87, .. });
    denied.expect_close();
    broker.eventually("the topic is logged", |broker| broker.log().contains("topic=\"denied\""));
    let client = Client::connect(&broker, &with_will("ok/1"));
    client.reset();
    assert_eq!(subscriber.recv_and_ack().topic(), "ok/1");
    let mut client = Client::connect(&broker, &with_will("ok/2"));
    client.ping();
    operator.change_credential(
        &id,
        "u",
        &json!({ "userName": "u", "authRules": allow(&["other"]) }),
    );
    client.reset();
    broker.await_metric("lastWillClients", 0.0);
    subscriber.expect_silence(QUIET);
    broker.await_dropped("Not authorized", 1);
}

#[test]
fn a_denied_will_stays_cancelled_after_a_crash() {
    let (mut broker, operator, id) = with_rules(&allow(&["ok/#"]));
    let [_online, offline, _allowed] = ["online", "offline", "allowed"].map(|name| {
        let will = Will::new(format!("ok/{name}"), "gone").delay(3000);
        Client::connect(&broker, &as_u(Level::V5, name).persistent().will(will))
    });
    offline.reset();
    let narrower = json!({ "userName": "u", "authRules": allow(&["ok/allowed"]) });
    operator.change_credential(&id, "u", &narrower);
    broker.eventually("the drops name the Wills", |_| {
        let drops = sluice_harness::scenarios::browse::ctl(&operator, "drops");
        drops.contains("ok/online") && drops.contains("ok/offline")
    });
    // These requests wait for the locks of the sessions, and the write then follows their rows.
    for name in ["online", "offline"] {
        operator.get(&format!("/api/client-session/details?clientId={name}")).ok();
    }
    operator.credential("later", &json!({ "userName": "later" }));
    broker.kill_and_restart();
    broker.await_metric("lastWillClients", 1.0);
}

#[test]
fn deleting_a_credential_cancels_wills_but_a_new_password_does_not() {
    let (broker, operator, id) = with_rules(&allow(&["#"]));
    let mut subscriber = Client::connect(&broker, &all("subscriber"));
    subscriber.subscribe("#", 1);
    let with_will = |topic: &str| as_u(Level::V5, topic).will(Will::new(topic, "gone").qos(1));
    let _first = Client::connect(&broker, &with_will("changed"));
    operator.change_credential(
        &id,
        "u",
        &json!({ "userName": "u", "password": "new", "authRules": allow(&["#"]) }),
    );
    assert_eq!(subscriber.recv_and_ack().topic(), "changed");
    let _second = Client::connect(&broker, &with_will("deleted").password("new"));
    operator.delete(&format!("/api/mqtt/client/credentials/{id}")).ok();
    broker.await_metric("lastWillClients", 0.0);
    subscriber.expect_silence(QUIET);
    broker.await_dropped("Not authorized", 1);
}

/// As in TBMQ, another MQTT broker, there is one list of regular expressions for publishing and one
/// for subscribing. An expression must match the whole topic or filter. If it looks like a topic
/// filter, such as `sensors/\+/t`, Sluice also allows the topics that this filter matches.
#[test]
fn regular_expressions_match_as_in_tbmq() {
    let rules = json!({ "pubAuthRulePatterns": ["out/.*", "x|y"],
        "subAuthRulePatterns": ["in/.*", "sensors/\\+/t"] });
    let (broker, _, _) = with_rules(&rules);
    let mut client = Client::connect(&broker, &as_u(Level::V5, "c"));
    for (topic, code) in [("out/a/b", 0), ("x", 0), ("y", 0), ("xy", 0x87), ("in/a", 0x87)] {
        assert_eq!(client.publish(topic, "m", 1), code, "{topic}");
    }
    let filters =
        [("in/#", 1), ("in/a", 1), ("sensors/+/t", 1), ("sensors/1/t", 1), ("out/a", 0x87)];
    for (filter, code) in filters {
        assert_eq!(client.subscribe(filter, 1), code, "{filter}");
    }
    let mut publisher = Client::connect(&broker, &all("publisher"));
    for topic in ["in/1", "in", "sensors/1/t"] {
        publisher.publish(topic, "m", 1);
    }
    let topics: Vec<String> = client.drain_at_least(2, QUIET).iter().map(Publish::topic).collect();
    assert_eq!(topics, ["in/1", "sensors/1/t"], "`in` matches in/#, but not in/.*");
}

/// Rules that deny some of the topics of a shared subscription.
fn deny_secrets() -> Value {
    json!({ "rules": [
        { "action": "deny", "operation": "subscribe", "filter": "s/+/secret/#" },
        { "action": "allow", "filter": "s/#" },
    ] })
}

fn join_group(mut client: Client) -> Client {
    assert_eq!(client.subscribe("$share/g/s/#", 2), 2);
    client
}

/// SHR-1, ACL-1: a message for a shared group goes to a member that may read its topic, at every
/// QoS, with every strategy for picking a member, and for both kinds of sessions.
#[test]
fn shared_groups_skip_members_without_permission() {
    for policy in ["ROUND_ROBIN", "STICKY", "HASH_TOPIC", "LEAST_INFLIGHT"] {
        let start = operator::setup_basic();
        let broker = start.env("MQTT_SHARED_SUBSCRIPTIONS_PROCESSING_TYPE", policy).start();
        let operator = Operator::login(&broker);
        operator.credential("all", &json!({ "userName": "all" }));
        operator.credential("u", &json!({ "userName": "u", "authRules": deny_secrets() }));
        let restricted = [as_u(Level::V5, "r1"), as_u(Level::V5, "r2").persistent()];
        let unrestricted = [all("u1"), all("u2").persistent()];
        let connect = |connect: &Connect| join_group(Client::connect(&broker, connect));
        let mut members: Vec<Client> =
            restricted.iter().chain(&unrestricted).map(connect).collect();
        let mut publisher = Client::connect(&broker, &all("publisher"));
        for number in 0..40 {
            publisher.publish("s/c/secret/z", number.to_string(), number % 3);
        }
        publish(&mut publisher, "s/c/open", 1, 0..20);
        let mut received = Received::default();
        received.collect(&mut members, 60);
        received.assert_no_duplicates();
        assert_eq!(broker.dropped("Not authorized"), 0, "{policy}");
    }
}

/// SHR-3, ACL-1: messages that no connected member may read wait for a member with permission.
/// They do not delay the messages behind them.
#[test]
fn messages_wait_for_a_group_member_with_permission() {
    const SECRETS: usize = 600;
    let (mut broker, _, _) = with_rules(&deny_secrets());
    join_group(Client::connect(&broker, &all("unrestricted").persistent())).disconnect();
    let mut publisher = Client::connect(&broker, &all("publisher"));
    publish(&mut publisher, "s/c/secret/z", 1, 0..SECRETS);
    publish(&mut publisher, "s/c/open", 1, 0..50);
    let restricted = as_u(Level::V5, "restricted").persistent();
    let mut open = Received::default();
    let mut members = [join_group(Client::connect(&broker, &restricted))];
    open.collect(&mut members, 50);
    publish(&mut publisher, "s/c/secret/z", 1, SECRETS..SECRETS + 10);
    publish(&mut publisher, "s/c/open", 1, 50..100);
    open.collect(&mut members, 100);
    broker.kill_and_restart();
    let mut publisher = Client::connect(&broker, &all("publisher"));
    let mut members = [Client::connect(&broker, &restricted)];
    publish(&mut publisher, "s/c/open", 1, 100..150);
    open.collect(&mut members, 150);
    members[0].expect_silence(QUIET);
    let mut unrestricted = [Client::connect(&broker, &all("unrestricted").persistent())];
    let mut secrets = Received::default();
    secrets.collect(&mut unrestricted, SECRETS + 10);
    secrets.assert_no_duplicates();
    secrets.assert_order();
    assert_eq!(broker.dropped("Not authorized"), 0);
}

/// SHR-1, ACL-2: messages are dropped as not authorized if no member may read them. If an offline
/// member may read them, they wait. A connected member receives them once its rules allow it.
#[test]
fn changed_rules_apply_to_messages_of_shared_groups() {
    let (broker, operator, id) = with_rules(&deny_secrets());
    let mut restricted = join_group(Client::connect(&broker, &as_u(Level::V5, "restricted")));
    let mut publisher = Client::connect(&broker, &all("publisher"));
    publish(&mut publisher, "s/c/secret/z", 1, 0..5);
    broker.eventually("all are dropped", |broker| broker.dropped("Not authorized") == 5);
    join_group(Client::connect(&broker, &all("unrestricted").persistent())).disconnect();
    broker.await_metric("connectedSessions", 2.0);
    publish(&mut publisher, "s/c/secret/z", 1, 5..10);
    restricted.expect_silence(QUIET);
    operator.change_credential(&id, "u", &json!({ "userName": "u", "authRules": allow(&["#"]) }));
    let mut received = Received::default();
    received.collect(&mut [restricted], 5);
    broker.await_dropped("Not authorized", 5);
}
