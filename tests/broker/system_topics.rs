//! Topics below `$SYS`: the state of the broker, and clients that connect or disconnect.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::event_order;
use sluice_harness::support::{Broker, Client, Connect, Level, Publish, Start};

const QUIET: Duration = Duration::from_millis(1500);

fn start() -> Broker {
    Start::new().env("MQTT_SYS_TOPICS_INTERVAL_SECONDS", "1").start()
}

/// Receives messages until one has a topic that ends with `last`. Returns the payloads by topic.
fn state_until(client: &mut Client, last: &str) -> BTreeMap<String, String> {
    let mut state = BTreeMap::new();
    loop {
        let message = client.recv_and_ack();
        assert_eq!(message.qos, 0);
        state.insert(message.topic(), message.payload());
        if message.topic().ends_with(last) {
            return state;
        }
    }
}

/// SYS-1: a new subscriber receives the state of the broker at once, even right after a start.
#[test]
fn the_state_is_retained_from_the_start() {
    // An update during a SUBSCRIBE would replace the retained message, as on any other topic.
    let broker = Start::new().env("MQTT_SYS_TOPICS_INTERVAL_SECONDS", "3600").start();
    for level in Level::ALL {
        let mut client = Client::connect(&broker, &Connect::new(level, "client"));
        client.subscribe("$SYS/broker/#", 2);
        let first = client.recv_and_ack();
        assert_eq!(first.topic(), "$SYS/broker/version");
        assert_eq!(first.payload(), format!("sluice version {}", env!("CARGO_PKG_VERSION")));
        assert!(first.retain, "the initial state must have RETAIN set");
        state_until(&mut client, "/load/bytes/sent/15min");
    }
}

/// SYS-1: a subscriber receives updates of the state. The topics and formats are those of
/// Mosquitto.
#[test]
fn subscribers_receive_the_state_of_the_broker() {
    let broker = start();
    // None of this client's filters may receive a `$SYS` message.
    let mut others = Client::connect(&broker, &Connect::v5("others"));
    for filter in ["#", "+/broker/#", "$share/g/$SYS/broker/connection/#"] {
        others.subscribe(filter, 1);
    }
    others.publish("t", "m", 1);
    assert_eq!(others.recv_and_ack().payload(), "m");
    for level in Level::ALL {
        let mut client = Client::connect(&broker, &Connect::new(level, "client"));
        client.subscribe("$SYS/broker/#", 2);
        // Skip the initial state, so that all further messages are updates.
        state_until(&mut client, "/load/bytes/sent/15min");
        let mut state = BTreeMap::new();
        broker.eventually("the state is current", |_| {
            state = state_until(&mut client, "/load/bytes/sent/15min");
            state["$SYS/broker/clients/connected"] == "2"
                && state["$SYS/broker/subscriptions/count"] == "4"
        });
        assert!(!client.recv_and_ack().retain, "updates must not have RETAIN set");
        let value = |topic: &str| -> f64 {
            let text = &state[&format!("$SYS/broker/{topic}")];
            text.parse().unwrap_or_else(|_| panic!("{topic} is {text}"))
        };
        assert!(state["$SYS/broker/uptime"].ends_with(" seconds"));
        assert_eq!(value("shared_subscriptions/count"), 1.0);
        assert_eq!(value("retained messages/count"), 0.0);
        assert_eq!(
            value("clients/total"),
            value("clients/connected") + value("clients/disconnected")
        );
        assert!(value("clients/maximum") >= 2.0);
        assert!(value("publish/messages/received") >= 1.0 && value("bytes/received") > 0.0);
        assert_eq!(client.unsubscribe(&[b"$SYS/broker/#"]).len(), usize::from(level.is_v5()));
        client.drain(Duration::from_millis(50));
        client.expect_silence(QUIET);
        client.disconnect();
    }
    others.expect_silence(QUIET);
}

/// SYS-1: an interval of 0 disables the broker state topics. Clients cannot publish below `$SYS`.
#[test]
fn the_state_can_be_disabled() {
    let broker = Start::new().env("MQTT_SYS_TOPICS_INTERVAL_SECONDS", "0").start();
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.subscribe("$SYS/#", 1);
    for topic in ["$SYS/broker/uptime", "$SYS/brokers/n/clients/c/connected"] {
        assert_eq!(client.publish(topic, "false", 1), 0x90);
    }
    client.expect_silence(QUIET);
}

/// SYS-2: clients with permission see who connects and disconnects, with the same fields as in
/// EMQX.
#[test]
fn connect_and_disconnect_events_are_published() {
    let broker = operator::setup_basic().env("TB_SERVICE_ID", "n").start();
    let operator = Operator::login(&broker);
    operator.credential("device", &json!({ "userName": "device" }));
    let rules = json!({ "rules": [{ "action": "allow", "filter": "$SYS/#" }] });
    operator.credential("monitor", &json!({ "userName": "monitor", "authRules": rules }));
    let mut monitor = Client::connect(&broker, &Connect::v5("monitor").user("monitor"));
    assert_eq!(monitor.subscribe("$SYS/brokers/+/clients/+/+", 1), 1);
    let event = |message: &Publish| -> (String, Value) {
        (message.topic(), serde_json::from_str(&message.payload()).unwrap())
    };
    let topic = "$SYS/brokers/n/clients/a%2Fb%2B%23/";
    for (level, version) in [(Level::V311, 4), (Level::V5, 5)] {
        let connect = Connect::new(level, "a/b+#").user("device").keep_alive(300);
        let device = Client::connect(&broker, &connect);
        let (connected_topic, connected) = loop {
            // The first event may be the subscriber's own.
            let event = event(&monitor.recv_and_ack());
            if event.1["clientid"] != "monitor" {
                break event;
            }
        };
        assert_eq!(connected_topic, format!("{topic}connected"));
        let mut expected = json!({
            "clientid": "a/b+#", "username": "device", "ipaddress": "127.0.0.1",
            "proto_ver": version, "node": "n", "proto_name": "MQTT", "protocol": "mqtt",
            "sockport": broker.client_address().port(), "keepalive": 300, "clean_start": true,
            "expiry_interval": 0, "connack": 0,
        });
        let time = connected["connected_at"].clone();
        assert!(time.as_u64().is_some_and(|time| time > 0));
        assert!(connected["ts"].as_u64() >= time.as_u64());
        expected["connected_at"] = time;
        expected["ts"] = connected["ts"].clone();
        assert_eq!(connected, expected);
        device.disconnect();
        let (disconnected_topic, disconnected) = event(&monitor.recv_and_ack());
        assert_eq!(disconnected_topic, format!("{topic}disconnected"));
        assert_eq!(disconnected["reason"], "client sent DISCONNECT");
        assert_eq!(disconnected["disconnect_reason"], "normal");
        assert!(disconnected["disconnected_at"].is_u64());
    }
}

/// SYS-2
#[test]
fn the_events_of_a_client_stay_in_order() {
    let broker = operator::setup_basic().start();
    event_order::run(&broker, &broker);
}

/// SYS-3: a client receives connect and disconnect events, which reveal other clients' IDs, only if
/// one of its authorization rules names `$SYS`.
#[test]
fn client_events_need_an_explicit_rule() {
    let start = operator::setup_basic().env("MQTT_SYS_TOPICS_INTERVAL_SECONDS", "1");
    let broker = start.start();
    let operator = Operator::login(&broker);
    operator.credential("no-rules", &json!({ "userName": "no-rules" }));
    let rules = json!({ "subAuthRulePatterns": [".*"] });
    operator.credential("any", &json!({ "userName": "any", "authRules": rules }));
    let rules = json!({ "rules": [{ "action": "allow", "filter": "${clientId}/#" }] });
    operator.credential("own", &json!({ "userName": "own", "authRules": rules }));
    for (user, id) in [("no-rules", "a"), ("any", "b"), ("own", "$SYS")] {
        let mut client = Client::connect(&broker, &Connect::v5(id).user(user));
        assert_eq!(client.subscribe("$SYS/brokers/+/clients/#", 1), 0x87, "{user}");
        assert_eq!(client.subscribe("$SYS/#", 1), 1, "{user}");
        Client::connect(&broker, &Connect::v5("secret").user("no-rules")).disconnect();
        let messages: Vec<Publish> = (0..100).map(|_| client.recv_and_ack()).collect();
        let is_state = |message: &Publish| message.topic().starts_with("$SYS/broker/");
        assert!(messages.iter().all(is_state), "{user}");
    }
    assert_eq!(broker.dropped("Not authorized"), 0);
    let anonymous = Broker::start();
    let mut client = Client::connect(&anonymous, &Connect::v311("client"));
    assert_eq!(client.subscribe("$SYS/brokers/#", 1), 0x80);
}

/// SYS-1: as in Mosquitto, `messages` counts packets of all types, and `publish/bytes` payloads.
#[test]
fn packets_and_payload_bytes_are_counted() {
    let broker = start();
    let mut client = Client::connect(&broker, &Connect::v311("client"));
    client.subscribe("t", 0);
    client.publish("t", "12345", 1);
    client.recv_and_ack();
    client.ping();
    broker.await_metric("sentPayloadBytes_total", 5.0);
    broker.await_metric("sentControlPackets_total", 4.0);
    client.subscribe("$SYS/broker/#", 0);
    broker.eventually("the state is current", |_| {
        let state = state_until(&mut client, "/load/messages/sent/15min");
        let value = |topic: &str| state[&format!("$SYS/broker/{topic}")].parse::<f64>().unwrap();
        value("messages/received") == 5.0
            && value("messages/sent") == 5.0 + value("publish/messages/sent")
            && value("publish/bytes/received") == 5.0
            && value("publish/bytes/sent") > 5.0
            && value("load/messages/received/1min") > 0.0
            && value("clients/active") == 1.0
    });
}
