//! Integrations receive client events.

use serde_json::{Value, json};
use sluice_harness::event_sink::Sink;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::{Client, Connect, Will, prop};

use crate::authentication::refused;

const FAILURES: &str = "AUTHENTICATION_FAILED AUTHORIZATION_FAILED CONNECTION_FAILED";

fn allow_own_topics(operator: &Operator) {
    let rules = json!({ "pubAuthRulePatterns": ["own/.*"], "subAuthRulePatterns": ["own/.*"] });
    operator.credential("ann", &json!({ "userName": "ann", "authRules": rules }));
}

/// Checks the fields that all events have, and returns the others.
fn own_fields(mut event: Value) -> Value {
    let mut take = |name| event.as_object_mut().unwrap().remove(name).expect(name);
    assert_eq!([take("clientId"), take("username"), take("ipAddress")], ["d", "ann", "127.0.0.1"]);
    assert_eq!(take("metadata"), json!({ "site": "a", "integrationName": "sink" }));
    assert_eq!(take("sessionId").as_str().unwrap().len(), 36);
    assert!(take("ts").is_u64() && take("tbmqNode").is_string());
    event.as_object_mut().unwrap().remove("detail");
    event
}

#[test]
fn events_have_the_fields_of_tbmq() {
    let broker = operator::setup_basic().allow_log("Will topic is not allowed").start();
    allow_own_topics(&Operator::login(&broker));
    let types = format!("CONNECTED DISCONNECTED SUBSCRIBED UNSUBSCRIBED {FAILURES}");
    let sink = Sink::new(&broker, &types);
    let connect = || Connect::v5("d").user("ann").keep_alive(50).expiry(70);
    let mut client = Client::connect(&broker, &connect());
    client.subscribe_with(&[(b"own/1", 0x1D), (b"$share/g/own/2", 0)], &prop::subscription_id(7));
    client.unsubscribe(&[b"$share/g/own/2", b"own/unknown"]);
    assert_eq!(client.subscribe("other/#", 0), 0x87);
    assert_eq!(client.publish("other/1", "", 1), 0x87);
    client.disconnect();
    sink.events(&broker, "d", 6);
    refused(&broker, &connect().will(Will::new("other/1", "")), 0x87);
    let options = |flags: bool, handling: &str| json!({ "noLocal": flags, "retainAsPublish": flags, "retainHandling": handling });
    let expected = json!([
        { "eventType": "CLIENT_CONNECTED", "cleanStart": true, "keepAlive": 50,
          "protocolVersion": 5, "sessionExpiryInterval": 70 },
        { "eventType": "CLIENT_SUBSCRIBED", "subscriptions": [
            { "topicFilter": "own/1", "qos": 1, "subscriptionId": 7,
              "options": options(true, "SEND_IF_NOT_EXISTS") },
            { "topicFilter": "own/2", "qos": 0, "subscriptionId": 7, "shareName": "g",
              "options": options(false, "SEND") }] },
        { "eventType": "CLIENT_UNSUBSCRIBED",
          "subscriptions": [{ "topicFilter": "own/2", "shareName": "g" }] },
        { "eventType": "CLIENT_AUTHORIZATION_FAILED", "action": "subscribe", "topic": "other/#" },
        { "eventType": "CLIENT_AUTHORIZATION_FAILED", "action": "publish", "topic": "other/1" },
        { "eventType": "CLIENT_DISCONNECTED", "disconnectReason": "NORMAL_DISCONNECT" },
        { "eventType": "CLIENT_CONNECTION_FAILED", "protocolVersion": 5,
          "reason": "CONNECTION_REFUSED_NOT_AUTHORIZED_5" },
    ]);
    let events = sink.events(&broker, "d", 7);
    assert_eq!(events.into_iter().map(own_fields).collect::<Value>(), expected);

    refused(&broker, &Connect::v5("stranger").user("bob"), 0x86);
    let event = &sink.events(&broker, "stranger", 1)[0];
    assert_eq!(event["eventType"], "CLIENT_AUTHENTICATION_FAILED");
    assert!(event["username"] == "bob" && event["reason"].is_string(), "{event}");
}

#[test]
fn every_connect_gets_its_disconnect() {
    let mut broker = operator::setup().start();
    let older = Client::connect(&broker, &Connect::v311("older"));
    let _replaced = Client::connect(&broker, &Connect::v311("replaced"));
    let sink = Sink::new(&broker, "CONNECTED DISCONNECTED");
    older.reset();
    sink.expect(&broker, "older", "IMPLEMENTATION_SPECIFIC_ERROR");
    let connects =
        [Connect::v311("replaced"), Connect::v311("clean"), Connect::v5("kept").persistent()];
    let _lost = connects.each_ref().map(|connect| Client::connect(&broker, connect));
    broker.kill_and_restart();
    let _stopped = Client::connect(&broker, &connects[2]);
    sink.expect(&broker, "clean", "CONNECTED UNSPECIFIED_ERROR");
    broker.restart();
    sink.expect(&broker, "kept", "CONNECTED UNSPECIFIED_ERROR CONNECTED SERVER_SHUTTING_DOWN");
    sink.expect(&broker, "replaced", "SESSION_TAKEN_OVER CONNECTED UNSPECIFIED_ERROR");

    for _ in 0..20 {
        let _first = Client::connect(&broker, &Connect::v5("fast"));
        Client::connect(&broker, &Connect::v5("fast")).disconnect();
    }
    let round = "CONNECTED SESSION_TAKEN_OVER CONNECTED NORMAL_DISCONNECT ";
    sink.expect(&broker, "fast", &round.repeat(20));
}

#[test]
fn clients_can_neither_read_nor_forge_events() {
    let broker = operator::setup().start();
    let sink = Sink::new(&broker, "CONNECTED");
    let topic = "$integration/events/CLIENT_CONNECTED";
    let mut client = Client::connect(&broker, &Connect::v5("curious"));
    for filter in [topic, "$integration/#", "$share/g/$integration/#", "$queue/$integration/#"] {
        assert_eq!(client.subscribe(filter, 1), 0x87, "{filter}");
    }
    assert_eq!([client.subscribe("#", 1), client.subscribe("+/events/+", 1)], [1, 1]);
    for topic in [topic, &format!("$delayed/1/{topic}")] {
        assert_eq!(client.publish(topic, r#"{"clientId":"other"}"#, 1), 0x90, "{topic}");
    }
    Client::connect(&broker, &Connect::v5("other")).disconnect();
    sink.expect(&broker, "other", "CONNECTED");
    client.expect_no_more(&broker);
}

#[test]
fn events_about_failures_are_limited_and_counted() {
    let broker = operator::setup_basic().start();
    allow_own_topics(&Operator::login(&broker));
    let sink = Sink::new(&broker, FAILURES);
    let omitted = || broker.metric("integrationEventsOmitted_total").unwrap() as usize;
    let refuse = |n: usize| refused(&broker, &Connect::v5(format!("$integration/{n}")), 0x85);
    (0..100).for_each(|_| refuse(0));
    let sent = 100 - omitted();
    assert!((30..100).contains(&sent), "{sent}");
    assert_eq!(sink.events(&broker, "$integration/0", sent).len(), sent);
    // Different client IDs reach the limit of the node.
    let is_limited = (1..40).any(|round| {
        (0..100).for_each(|n| refuse(round * 100 + n));
        omitted() > 150
    });
    assert!(is_limited);

    let before = omitted();
    let mut noisy = Client::connect(&broker, &Connect::v5("noisy").user("ann"));
    for number in 0..100 {
        noisy.publish(format!("other/{number}"), "", 1);
    }
    let sent = 100 - (omitted() - before);
    assert!((30..100).contains(&sent), "{sent}");
    assert_eq!(sink.events(&broker, "noisy", sent).len(), sent);
    Client::connect(&broker, &Connect::v5("quiet").user("ann")).publish("other/1", "", 1);
    sink.expect(&broker, "quiet", "AUTHORIZATION_FAILED");
}

#[test]
fn a_bridge_sends_events_to_their_own_topic() {
    let (broker, other) = (operator::setup().start(), operator::setup().start());
    let mut subscriber = Client::connect(&other, &Connect::v5("subscriber"));
    let retain_as_published = 0x08;
    subscriber.subscribe("#", 2 | retain_as_published);
    let save = |event: &str, topic: &str| {
        let client = json!({
            "host": "127.0.0.1", "port": other.address().port(), "clientId": "bridge",
            "qos": 0, "retained": true, "eventsTopicName": topic,
        });
        let configuration =
            json!({ "lifecycleEventTypes": [event], "clientConfiguration": client });
        let integration = json!({ "name": "b", "type": "MQTT", "configuration": configuration });
        Operator::login(&broker).post("/api/integration", &integration)
    };
    let invalid = save("CONNECTED", "events/#");
    for text in ["lifecycleEventTypes", "CLIENT_CONNECTED", "eventsTopicName"] {
        assert!(invalid.text.contains(text), "{}", invalid.text);
    }
    invalid.refused(400);
    save("CLIENT_SUBSCRIBED", "events/${clientId}").ok();
    Client::connect(&broker, &Connect::v5("d")).subscribe("t", 0);
    let message = subscriber.recv_and_ack();
    assert_eq!((&*message.topic(), message.qos, message.retain), ("events/d", 1, false));
    let event: Value = serde_json::from_slice(&message.payload).unwrap();
    assert_eq!(event["subscriptions"][0]["topicFilter"], "t");
}
