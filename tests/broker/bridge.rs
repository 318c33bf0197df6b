//! Bridges between Mosquitto and Sluice.

use std::assert_matches;

use serde_json::{Value, json};
use sluice_harness::certificate_authority::Authority;
use sluice_harness::mosquitto::Mosquitto;
use sluice_harness::operator::{self, Operator};
use sluice_harness::support::wire::QOS_2;
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, free_port, prop, wire,
};
use tempfile::TempDir;

/// Starts Mosquitto with one bridge, `site.sluice`.
fn start_bridge(broker: &Broker, settings: &str) -> Mosquitto {
    let remote = broker.address();
    let bridge = format!(
        "allow_anonymous true\nconnection sluice\nremote_clientid site.sluice\naddress {remote}\n\
         restart_timeout 1\ntopic out/# out 1\ntopic in/# in 1\n{settings}"
    );
    Mosquitto::start(TempDir::new().unwrap(), &bridge)
}

/// CLI-10: Mosquitto bridges set bit 7 of the protocol level, except with MQTT 5.
#[test]
fn the_bridge_bit_means_no_local_and_retain_as_published() {
    let broker = Broker::start();
    let mut other = Client::connect(&broker, &Connect::v5("other"));
    for (topic, connect) in [
        ("a", "10 0d 0004 4d515454 84 02 003c 0001 78"),
        ("b", "10 0f 0006 4d5149736470 83 02 003c 0001 79"),
    ] {
        let mut bridge = Client::open(&broker, Level::V311);
        bridge.send_hex(connect);
        assert_matches!(bridge.recv(), Packet::Connack { code: 0, .. });
        bridge.subscribe(topic, 1);
        bridge.publish(topic, "own", 1);
        other.retain(topic, "other");
        let received = bridge.recv_and_ack();
        assert_eq!((received.payload(), received.retain), ("other".into(), true));
    }
    for level in ["85", "06"] {
        let mut client = Client::open(&broker, Level::V5);
        client.send_hex(&format!("10 0e 0004 4d515454 {level} 02 003c 00 0001 78"));
        client.expect_connect_refused(&[0x84]);
    }
}

/// CLI-10: a bridge forwards messages in both directions, and publishes its connection state.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn mosquitto_bridges_connect_with_default_settings() {
    for settings in ["", "bridge_protocol_version mqttv31", "bridge_protocol_version mqttv50"] {
        let broker = Broker::start();
        let mut remote = Client::connect(&broker, &Connect::v311("remote"));
        remote.subscribe("$SYS/broker/connection/+/state", 1);
        remote.subscribe("out/#", 1);
        // The message is retained, because the bridge may subscribe before or after this.
        remote.retain("in/valve", "open");
        let mosquitto = start_bridge(&broker, settings);
        let state = remote.recv_and_ack();
        let topic = "$SYS/broker/connection/site.sluice/state";
        assert_eq!((state.topic(), state.payload()), (topic.into(), "1".into()), "{settings}");

        let mut local = mosquitto.connect(&Connect::v311("local"));
        local.subscribe("in/#", 1);
        assert_eq!(local.recv_and_ack().payload(), "open", "{settings}");
        local.publish("out/pump", "on", 1);
        let received = remote.recv_and_ack();
        assert_eq!(
            (received.topic(), received.payload()),
            ("out/pump".into(), "on".into()),
            "{settings}"
        );

        drop(mosquitto);
        assert_eq!(remote.recv_and_ack().payload(), "0", "the bridge's Will; {settings}");
    }
}

/// CLI-10: the rules deny the bridge's Will and its state, as most rules do.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn a_default_mosquitto_bridge_with_topic_rules_delivers_each_message_once() {
    let (broker, _) = restricted_broker();
    let mut remote = Client::connect(&broker, &Connect::v5("remote").user("bridge").password("p"));
    remote.retain("ok/ready", "1");
    remote.subscribe("ok/up", 1);
    let settings = "remote_username bridge\nremote_password p\ntopic ok/# both 1";
    let mosquitto = start_bridge(&broker, settings);
    let mut local = mosquitto.connect(&Connect::v311("local"));
    local.subscribe("ok/#", 1);
    assert_eq!(local.recv_and_ack().topic(), "ok/ready");
    local.publish("ok/up", "up", 1);
    assert_eq!(remote.recv_and_ack().payload(), "up");
    remote.retain("ok/down", "down");
    assert_eq!([(); 2].map(|()| local.recv_and_ack().payload()), ["up", "down"]);
    local.subscribe("ok/down", 1);
    assert!(local.recv_and_ack().retain, "Mosquitto retains the message too");
    broker.await_dropped("Not authorized", 1);
}

/// INT-6: an integration sends messages to another broker and receives messages from it, with their
/// properties, over TLS. No message returns to the broker that it came from. While Sluice is down,
/// the other broker keeps the messages.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn an_integration_sends_and_receives_without_loops() {
    let (authority, tls_port) = (Authority::new(), free_port());
    let file = |name: &str| authority.path(name).display().to_string();
    let settings = format!(
        "allow_anonymous true\nlistener {tls_port} 127.0.0.1\nrequire_certificate true\n\
         cafile {}\ncertfile {}\nkeyfile {}",
        file("ca.pem"),
        file("server.pem"),
        file("server_key.pem")
    );
    let mosquitto = Mosquitto::start(TempDir::new().unwrap(), &settings);
    let mut remote = mosquitto.connect(&Connect::v5("remote"));
    remote.subscribe("+", 2);
    let mut broker = operator::setup().start();
    let mut local = Client::connect(&broker, &Connect::v5("local").persistent());
    local.subscribe("#", 2);
    let operator = Operator::login(&broker);
    let certificate = authority.device("the bridge", 5);
    let credentials = json!({
        "type": "cert.PEM", "caCert": authority.pem(), "cert": certificate.pem,
        "privateKey": certificate.key.serialize_pem(),
    });
    let client = json!({
        "host": "localhost", "port": tls_port, "ssl": true, "credentials": credentials,
        "clientId": "bridge",
        "receiveTopicFilters": ["#"], "receiveTopicName": "remote/${topic}",
    });
    let configuration =
        json!({ "topicFilters": ["#"], "parallelRequests": 1, "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    operator.post("/api/integration", &integration).ok();
    // The integration may not have subscribed yet. A retained message reaches it either way.
    remote.retain("ready", "1");
    assert_eq!(
        (remote.recv_and_ack().topic(), local.recv_and_ack().topic()),
        ("ready".into(), "remote/ready".into())
    );

    let properties = [prop::user("unit", "C"), prop::text(3, "text/plain")].concat();
    for qos in 0..3 {
        local.publish_with("out", format!("from Sluice {qos}"), qos << 1, &properties);
        let (sent, received) = (local.recv_and_ack(), remote.recv_and_ack());
        assert_eq!((received.payload(), received.qos), (sent.payload(), qos));
        assert_eq!(received.properties.user()[0], ("unit".into(), "C".into()));
        assert_eq!(received.properties.bytes(3), Some(&b"text/plain"[..]));
        remote.publish_with("in", format!("from Mosquitto {qos}"), qos << 1, &properties);
        let (sent, received) = (remote.recv_and_ack(), local.recv_and_ack());
        assert_eq!(
            (received.topic(), received.payload(), received.qos),
            ("remote/in".into(), sent.payload(), qos)
        );
        assert_eq!(received.properties.user()[0], ("unit".into(), "C".into()));
        assert_eq!(received.properties.bytes(3), Some(&b"text/plain"[..]));
    }

    broker.kill();
    remote.publish("in", "while Sluice was down", 1);
    broker.start_again();
    let mut local = Client::connect(&broker, &Connect::v5("local").persistent());
    // The last messages may arrive again.
    while local.recv_and_ack().payload() != "while Sluice was down" {}
}

/// INT-6: a crash can leave an unfinished QoS 2 exchange in the integration's session on the other
/// broker. If the integration resumed that session, the other broker would mistake the first new
/// message for a duplicate, and discard it.
#[test]
fn an_unfinished_exchange_on_the_other_broker_loses_no_message() {
    let other = Broker::start();
    let mut crashed = Client::connect(&other, &Connect::v5("bridge").persistent());
    crashed.send(&wire::publish(Level::V5, QOS_2, "old", 1, &[], "old"));
    crashed.wait_for_ack(AckKind::Pubrec, 1);
    drop(crashed);
    let mut remote = Client::connect(&other, &Connect::v5("remote"));
    remote.subscribe("new", 2);
    let broker = operator::setup().start();
    let client =
        json!({ "host": "127.0.0.1", "port": other.address().port(), "clientId": "bridge" });
    let configuration = json!({ "topicFilters": ["#"], "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    Operator::login(&broker).post("/api/integration", &integration).ok();
    Client::connect(&broker, &Connect::v5("local")).publish("new", "new", 2);
    assert_eq!(remote.recv_and_ack().payload(), "new");
}

/// While clients move from one broker to another, a Mosquitto with a bridge to each can forward all
/// messages between them (docs/migration.md). Each message arrives once.
#[test]
#[ignore = "needs mosquitto: use `tests/run`"]
fn mosquitto_connects_two_brokers() {
    let (old, new) = (Broker::start(), Broker::start());
    let connection = |name: &str, broker: &Broker| {
        format!(
            "connection {name}\naddress {}\nbridge_protocol_version mqttv50\ntry_private false\n\
             notifications false\nrestart_timeout 1\ntopic # both 1\n",
            broker.address()
        )
    };
    let settings =
        format!("allow_anonymous true\n{}{}", connection("old", &old), connection("new", &new));
    let mut clients = [&old, &new].map(|broker| Client::connect(broker, &Connect::v5("client")));
    // The messages are retained, because the bridges may subscribe before or after this.
    clients[0].retain("from/old", "1");
    clients[1].retain("from/new", "1");
    let _mosquitto = Mosquitto::start(TempDir::new().unwrap(), &settings);
    clients[0].subscribe("from/new", 1);
    clients[1].subscribe("from/old", 1);
    clients.iter_mut().for_each(|client| assert_eq!(client.recv_and_ack().payload(), "1"));
    for client in &mut clients {
        client.subscribe("both", 1);
    }
    for from in [0, 1] {
        for number in 0..10 {
            clients[from].publish("both", format!("{from} {number}"), 1);
        }
        for client in &mut clients {
            // A retained message can arrive again when the bridges start.
            let received = std::iter::repeat_with(|| client.recv_and_ack());
            let messages = received.filter(|message| message.topic() == "both").take(10);
            let payloads: Vec<String> = messages.map(|message| message.payload()).collect();
            let expected: Vec<String> = (0..10).map(|number| format!("{from} {number}")).collect();
            assert_eq!(payloads, expected);
        }
    }
}

/// A broker whose user `bridge` may use only topics below `ok/`, and the settings to connect to it.
fn restricted_broker() -> (Broker, Value) {
    let broker = operator::setup_basic().start();
    let rules = json!({ "pubAuthRulePatterns": ["ok/.*"], "subAuthRulePatterns": ["ok/.*"] });
    let value = json!({ "userName": "bridge", "password": "p", "authRules": rules });
    Operator::login(&broker).credential("bridge", &value);
    let client = json!({
        "host": "127.0.0.1", "port": broker.address().port(), "clientId": "bridge",
        "credentials": { "type": "basic", "username": "bridge", "password": "p" },
    });
    (broker, client)
}

/// INT-3: a message that the other broker denies is retried until that broker accepts a different
/// one. The denied message then counts as rejected. Later messages are neither blocked nor sent
/// twice.
#[test]
fn a_denied_message_is_rejected_when_others_are_accepted() {
    let (_other, client) = restricted_broker();
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let configuration =
        json!({ "topicFilters": ["#"], "parallelRequests": 1, "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    let saved = operator.post("/api/integration", &integration).ok();
    let path = format!("/api/integration/{}", saved["id"].as_str().unwrap());
    let status = |field: &str| operator.get(&path).ok()["status"][field].clone();
    let mut local = Client::connect(&broker, &Connect::v5("local"));
    local.publish("denied", "1", 1);
    broker.eventually("the message is retried", |_| status("state") == "RETRYING");
    local.publish("ok/1", "2", 1);
    broker.eventually("the denied message counts as rejected", |_| status("rejected") == 1);
    assert_eq!(status("sent"), 1);
}

/// INT-5: a denied subscription is reported when the integration is saved. The status shows it,
/// too, even while sending works.
#[test]
fn a_denied_subscription_is_reported() {
    let (_other, mut client) = restricted_broker();
    client["receiveTopicFilters"] = json!(["ok/in", "denied"]);
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let configuration = json!({ "topicFilters": ["#"], "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    let response = operator.post("/api/integration", &integration);
    assert!(response.text.contains("receiveTopicFilters: "), "{}", response.text);
    response.refused(400);

    let saved = operator.post("/api/integration?check=false", &integration).ok();
    let path = format!("/api/integration/{}", saved["id"].as_str().unwrap());
    let status = |field: &str| operator.get(&path).ok()["status"][field].clone();
    broker.eventually("receiving fails", |_| status("state") == "RETRYING");
    Client::connect(&broker, &Connect::v5("local")).publish("ok/out", "1", 1);
    broker.eventually("sending works", |_| status("sent") == 1);
    let error = status("error").to_string();
    assert!(error.contains("cannot receive messages"), "{error}");
}

/// INT-6: the other broker denies the subscriptions of the bridge's marker (docs/decisions/056).
#[test]
fn a_denied_marker_does_not_disturb_a_bridge() {
    let (other, mut client) = restricted_broker();
    client["receiveTopicFilters"] = json!(["ok/in"]);
    let mut remote = Client::connect(&other, &Connect::v5("remote").user("bridge").password("p"));
    remote.retain("ok/in", "0");
    let broker = operator::setup().start();
    let operator = Operator::login(&broker);
    let mut local = Client::connect(&broker, &Connect::v5("local"));
    local.subscribe("ok/in", 1);
    let configuration = json!({ "topicFilters": [], "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    let saved = operator.post("/api/integration", &integration).ok();
    for number in 0..10 {
        assert_eq!(local.recv_and_ack().payload(), number.to_string());
        remote.retain("ok/in", (number + 1).to_string());
    }
    let path = format!("/api/integration/{}", saved["id"].as_str().unwrap());
    let status = operator.get(&path).ok()["status"].clone();
    assert!(status["state"] != "RETRYING" && !status.to_string().contains("marker"), "{status}");
}

/// INT-6: the other broker resends a message until it is acknowledged, so Sluice must not refuse a
/// message that exceeds the limit for retained messages. Sluice delivers it without retaining it.
#[test]
fn the_limit_for_retained_messages_does_not_block_a_bridge() {
    let other = Broker::start();
    let mut remote = Client::connect(&other, &Connect::v5("remote"));
    remote.retain("first", "1");
    let broker = operator::setup().env("MQTT_RETAIN_MSG_MAX_COUNT", 1).start();
    let mut local = Client::connect(&broker, &Connect::v5("local"));
    local.subscribe("#", 1);
    let client = json!({
        "host": "127.0.0.1", "port": other.address().port(), "clientId": "bridge",
        "receiveTopicFilters": ["#"],
    });
    let configuration = json!({ "topicFilters": [], "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    Operator::login(&broker).post("/api/integration", &integration).ok();
    assert_eq!(local.recv_and_ack().topic(), "first");
    remote.retain("second", "2");
    remote.publish("third", "3", 1);
    assert_eq!(local.recv_and_ack().topic(), "second");
    assert_eq!(local.recv_and_ack().topic(), "third");
    broker.await_dropped("Quota exceeded", 1);
}

/// INV-7: the second message exceeds both the throughput quota and the limit for retained messages.
/// The quota refuses it, so the other broker will resend it. It must not count as dropped yet.
#[test]
fn a_refused_message_does_not_count_as_a_dropped_retained_message() {
    let other = Broker::start();
    let mut remote = Client::connect(&other, &Connect::v5("remote"));
    remote.retain("first", "1");
    remote.retain("second", "2");
    let broker = operator::setup()
        .env("MQTT_RETAIN_MSG_MAX_COUNT", 1)
        .env("MQTT_TOTAL_RATE_LIMITS_ENABLED", true)
        .env("MQTT_TOTAL_RATE_LIMITS_CONFIG", "1:86400")
        .allow_log("throughput quota exceeded")
        .start();
    let client = json!({
        "host": "127.0.0.1", "port": other.address().port(), "clientId": "bridge",
        "receiveTopicFilters": ["#"],
    });
    let configuration = json!({ "topicFilters": [], "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    let operator = Operator::login(&broker);
    let saved = operator.post("/api/integration", &integration).ok();
    let path = format!("/api/integration/{}", saved["id"].as_str().unwrap());
    let error = || operator.get(&path).ok()["status"]["error"].to_string();
    broker.eventually("the quota refuses a message", |_| error().contains("quota"));
    assert_eq!(broker.dropped("Quota exceeded"), 0);
}

/// INT-6: a message for five persistent sessions costs six tokens, but this throughput quota never
/// has more than five. If Sluice refused the message, the other broker would resend it forever, so
/// Sluice drops it.
#[test]
fn a_message_that_costs_more_than_the_quota_does_not_block_a_bridge() {
    let other = Broker::start();
    let mut remote = Client::connect(&other, &Connect::v5("remote"));
    remote.retain("expensive", "1");
    let broker = operator::setup()
        .env("MQTT_TOTAL_RATE_LIMITS_ENABLED", true)
        .env("MQTT_TOTAL_RATE_LIMITS_CONFIG", "5:86400")
        .start();
    for number in 0..5 {
        let connect = Connect::v5(format!("queue-{number}")).persistent();
        let mut client = Client::connect(&broker, &connect);
        client.subscribe("expensive", 1);
        client.disconnect();
    }
    let mut local = Client::connect(&broker, &Connect::v5("local"));
    local.subscribe("cheap", 1);
    let client = json!({
        "host": "127.0.0.1", "port": other.address().port(), "clientId": "bridge",
        "receiveTopicFilters": ["#"],
    });
    let configuration = json!({ "topicFilters": [], "clientConfiguration": client });
    let integration = json!({ "name": "bridge", "type": "MQTT", "configuration": configuration });
    Operator::login(&broker).post("/api/integration", &integration).ok();
    broker.await_dropped("Rate limits", 1);
    remote.publish("cheap", "2", 1);
    assert_eq!(local.recv_and_ack().topic(), "cheap");
    assert_eq!(broker.dropped("Rate limits"), 1);
}
