//! Topic names and filters (requirements `TOP-*`) are compared byte by byte, level by level.

use std::assert_matches;

use serde_json::json;
use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::message_rules::{rewrite, set};
use sluice_harness::support::wire::{QOS_1, QOS_2, RETAIN};
use sluice_harness::support::{
    Broker, Client, Connect, Level, Packet, Start, Will, hex, matches, prop, wire,
};

const MALFORMED: [u8; 3] = [0x81, 0x82, 0x90];

/// Checks every filter against every topic, with live and with retained messages. The Subscription
/// Identifiers show which filters matched.
fn assert_matrix(filters: &[&str], topics: &[&str]) {
    let broker = Broker::start();
    let mut live = Client::connect(&broker, &Connect::v5("live"));
    for (index, filter) in filters.iter().enumerate() {
        let codes =
            live.subscribe_with(&[(filter.as_bytes(), 0)], &prop::subscription_id(index + 1));
        assert_eq!(codes, [0], "{filter}");
    }
    live.subscribe("end", 0);
    let mut publisher = Client::connect(&broker, &Connect::v311("publisher"));
    for topic in topics {
        publisher.retain(topic, topic);
        let expected: Vec<u32> =
            (1..).zip(filters).filter(|(_, f)| matches(f, topic)).map(|(n, _)| n).collect();
        if !expected.is_empty() {
            let received = live.recv_and_ack();
            assert_eq!(
                (received.topic().as_str(), received.properties.subscription_ids()),
                (*topic, expected)
            );
        }
    }
    publisher.publish("end", "", 1);
    let end = live.recv_and_ack();
    let ids = end.properties.subscription_ids();
    assert_eq!(end.topic(), "end", "an unexpected message with identifiers {ids:?}");

    for filter in filters {
        let mut late = Client::connect(&broker, &Connect::v5("late"));
        late.subscribe(filter, 1);
        let mut expected: Vec<&str> =
            topics.iter().copied().filter(|t| matches(filter, t)).collect();
        let mut received: Vec<String> =
            expected.iter().map(|_| late.recv_and_ack().topic()).collect();
        expected.sort_unstable();
        received.sort_unstable();
        assert_eq!(received, expected, "retained messages for {filter}");
        late.expect_no_more(&broker);
    }
}

/// TOP-1, MQTT-4.7.2-1: filters that begin with a wildcard do not match topics that begin with `$`.
/// This applies to live messages, retained messages and shared subscriptions.
#[test]
fn leading_wildcards_do_not_match_dollar_topics() {
    let broker = Broker::start();
    let mut wild = Client::connect(&broker, &Connect::v5("wild"));
    let filters: [&[u8]; 6] =
        [b"#", b"+/#", b"+/broker/#", b"+/+/+/+/+", b"$share/g/#", b"$share/g/+/broker/#"];
    for filter in filters {
        assert_eq!(wild.subscribe(filter, 1), 1);
    }
    let mut named = Client::connect(&broker, &Connect::v5("named"));
    assert_eq!(named.subscribe("$SYS/broker/connection/+/state", 1), 1);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    assert_eq!(publisher.retain("$foo/x", "dollar"), 0);
    // The state topic of a bridge is the only topic below `$SYS` to which a client may publish.
    let state_topic = "$SYS/broker/connection/bridge/state";
    publisher.retain(state_topic, "1");
    assert_eq!(named.recv_and_ack().topic(), state_topic);
    publisher.publish("plain", "plain", 1);
    assert_eq!(wild.recv_and_ack().topic(), "plain");
    let mut late = Client::connect(&broker, &Connect::v311("late"));
    for filter in filters {
        late.subscribe(filter, 1);
    }
    late.expect_no_more(&broker);
}

#[test]
fn a_multi_level_wildcard_includes_its_parent() {
    assert_matrix(
        &["a/b/#", "+/#", "/#", "a/#", "#", "a/+/#", "+/+/#"],
        &["a/b", "a", "/", "/x", "a/b/c", "b", "a/", "a/b/c/d", "ab"],
    );
}

/// TOP-3, MQTT-4.7.1-2, MQTT-4.7.3-4: empty topic levels count.
#[test]
fn empty_topic_levels_match_like_any_other() {
    assert_matrix(
        &["+", "+/+", "/+", "a/+/b", "a/+", "a//b", "+/", "//", "+/+/+", "/", "a/", "//+", "+//"],
        &["a", "/a", "a//b", "a/", "//", "/", "a/b", "a/x/b", "///", "A", "b//a"],
    );
}

/// TOP-5, MQTT-3.3.2-2, MQTT-3.3.2-14: topic names cannot contain wildcards. `*` is not a wildcard.
#[test]
fn wildcards_are_refused_in_topic_names() {
    let broker = Broker::start();
    let mut catch_all = Client::connect(&broker, &Connect::v5("everything"));
    catch_all.subscribe("#", 1);
    for level in Level::ALL {
        for topic in ["a/+/b", "a/#", "+", "#", "a+", "a/b#"] {
            let mut client = Client::connect(&broker, &Connect::new(level, "c"));
            client.send(&wire::publish(level, QOS_1, topic, 7, &[], "m"));
            client.expect_disconnect(&MALFORMED);
        }
        let mut client = Client::open(&broker, level);
        client.send(&Connect::new(level, "c").will(Will::new("a/#", "w")).bytes());
        client.expect_connect_refused(&MALFORMED);
        let mut client = Client::connect(&broker, &Connect::new(level, "c"));
        client.publish("a/*", "star", 1);
        assert_eq!(catch_all.recv_and_ack().topic(), "a/*");
    }
    let mut client = Client::connect(&broker, &Connect::v5("c"));
    let response_topic = prop::text(0x08, "a/+");
    client.send(&wire::publish(Level::V5, QOS_1, "a", 7, &response_topic, "m"));
    client.expect_disconnect(&MALFORMED);
    catch_all.publish("end", "", 1);
    assert_eq!(catch_all.recv_and_ack().topic(), "end", "an unexpected message was forwarded");
}

/// Strings with U+0000 or invalid UTF-8: invalid bytes, a lone continuation byte, an overlong
/// encoding, a surrogate, a code point above U+10FFFF, and a truncated character.
const INVALID_STRINGS: [&str; 8] =
    ["00", "61 00 62", "ff fe", "80", "c0 80", "ed a0 80", "f4 90 80 80", "61 e2 82"];

/// TOP-6, MQTT-1.5.4-1, -2: a CONNECT with an invalid string in any field is refused.
#[test]
fn invalid_strings_in_connect_are_refused() {
    let broker = Broker::start();
    for invalid in INVALID_STRINGS.map(hex) {
        for level in Level::ALL {
            let valid = || Connect::new(level, "valid");
            let mut connects = vec![
                Connect::new(level, &invalid),
                valid().user(&invalid),
                valid().will(Will::new(&invalid, "will")),
            ];
            if level.is_v5() {
                let will = || Will::new("will", "will");
                connects.extend([
                    valid().with(prop::user(&invalid, "v")),
                    valid().with(prop::user("k", &invalid)),
                    valid().with(prop::text(0x15, &invalid)),
                    valid().will(will().with(prop::user(&invalid, "v"))),
                    valid().will(will().with(prop::text(0x08, &invalid))),
                    valid().will(will().with(prop::text(0x03, &invalid))),
                ]);
            }
            for connect in connects {
                let mut client = Client::open(&broker, level);
                client.send(&connect.bytes());
                client.expect_connect_refused(&[0x81, 0x82, 0x85, 0x86, 0x90]);
            }
        }
    }
}

/// TOP-6: messages with invalid strings are neither forwarded nor retained.
#[test]
fn invalid_strings_in_publish_and_subscribe_end_the_connection() {
    let broker = Broker::start();
    let mut catch_all = Client::connect(&broker, &Connect::v5("everything"));
    catch_all.subscribe("#", 1);
    for invalid in INVALID_STRINGS.map(hex) {
        for level in Level::ALL {
            let publish = |topic: &[u8], properties: &[u8]| {
                wire::publish(level, QOS_1 | RETAIN, topic, 7, properties, "invalid")
            };
            let mut packets = vec![
                publish(&invalid, &[]),
                wire::subscribe(level, 7, &[], &[(&invalid, 0)]),
                wire::unsubscribe(level, 7, &[&invalid]),
            ];
            if level.is_v5() {
                packets.extend([
                    publish(b"t", &prop::user(&invalid, "v")),
                    publish(b"t", &prop::user("k", &invalid)),
                    publish(b"t", &prop::text(0x08, &invalid)),
                    publish(b"t", &prop::text(0x03, &invalid)),
                    wire::subscribe(level, 7, &prop::user(&invalid, "v"), &[(b"t", 0)]),
                ]);
            }
            for packet in packets {
                let mut client = Client::connect(&broker, &Connect::new(level, "bad"));
                client.send(&packet);
                client.expect_disconnect(&[0x81, 0x82, 0x8F, 0x90]);
            }
        }
    }
    let mut late = Client::connect(&broker, &Connect::v5("late"));
    late.subscribe("#", 1);
    late.publish("end", "", 1);
    assert_eq!(
        (late.recv_and_ack().topic(), catch_all.recv_and_ack().topic()),
        ("end".into(), "end".into())
    );
}

/// Samples of the Disallowed Unicode code points (MQTT 5 section 1.5.4).
const DISALLOWED: [&str; 4] = ["meters/A17\r/power", "\u{7f}", "é\u{85}", "a\u{ffff}"];
const REASON: &str = "contains a control character or a non-character";

/// The properties that subscribers receive as text.
fn text_properties(text: &str) -> [Vec<u8>; 4] {
    [prop::user(text, "v"), prop::user("k", text), prop::text(0x03, text), prop::text(0x08, text)]
}

/// Returns a broker, and a subscriber to all topics.
fn watched_broker() -> (Broker, Client) {
    let broker = operator::setup().allow_log(REASON).start();
    let mut watcher = Client::connect(&broker, &Connect::v5("watcher"));
    watcher.subscribe("#", 1);
    (broker, watcher)
}

#[test]
fn control_characters_end_the_connection_of_their_publisher() {
    let (broker, mut watcher) = watched_broker();
    let mut refused = 0;
    for (text, flags) in DISALLOWED.into_iter().zip([QOS_1 | RETAIN, 0, QOS_2, QOS_1]) {
        let topics = Level::ALL.map(|level| (level, text.to_owned(), Vec::new(), 0x90));
        let delayed = (Level::V5, format!("$delayed/1/{text}"), Vec::new(), 0x90);
        let properties = text_properties(text).map(|it| (Level::V5, "t".to_owned(), it, 0x81));
        for (level, topic, properties, code) in
            topics.into_iter().chain([delayed]).chain(properties)
        {
            let mut meter = Client::connect(&broker, &Connect::new(level, "meter"));
            meter.send(&wire::publish(level, flags, &topic, 7, &properties, "5"));
            let closed = meter.expect_close();
            assert_eq!(closed.reason(), level.is_v5().then_some(code), "{closed:?}");
            assert_eq!(closed.packets.len(), usize::from(level.is_v5()), "{closed:?}");
            if let [Packet::Disconnect { properties, .. }] = &closed.packets[..] {
                let reason = String::from_utf8_lossy(properties.bytes(0x1F).unwrap());
                assert!(reason.contains(REASON), "{reason}");
            }
            refused += 1;
        }
    }
    broker.await_dropped("Delivery failed", refused);
    broker.eventually("the log names the topic", |it| it.log().contains(r"meters/A17\r/power"));
    // Binary fields are not restricted.
    watcher.publish_with("é", "\r\0", QOS_1, &prop::text(0x09, "\r\0"));
    assert_eq!(watcher.recv_and_ack().topic(), "é");
}

#[test]
fn control_characters_are_refused_in_client_ids_wills_and_filters() {
    let (broker, mut watcher) = watched_broker();
    let operator = Operator::login(&broker);
    for text in DISALLOWED {
        let with_will = |will| Connect::v5("meter").will(will);
        let names = [(Connect::v5(text), 0x85), (with_will(Will::new(text, "")), 0x90)];
        let wills = text_properties(text).map(|it| (with_will(Will::new("t", "").with(it)), 0x81));
        for (connect, code) in names.into_iter().chain(wills) {
            let mut client = Client::open(&broker, Level::V5);
            client.send(&connect.bytes());
            assert_matches!(client.recv(), Packet::Connack { code: it, .. } if it == code);
        }
        assert_eq!(watcher.subscribe(text, 1), 0x8F);
        for operation in ["PUBLISH", "SUBSCRIBE"] {
            let query = json!({ "clientId": "c", "operation": operation, "topic": text });
            assert_eq!(operator.post("/api/access-check", &query).ok()["allowed"], false);
        }
    }
}

#[test]
fn control_characters_are_refused_from_the_api_and_from_rules() {
    let (broker, mut watcher) = watched_broker();
    let operator = Operator::login(&broker);
    for message in [
        json!({ "topic": "a\r", "payload": "" }),
        json!({ "topic": "a", "payload": "", "properties": { "contentType": "\0" } }),
        json!({ "topic": "a", "payload": "", "properties": { "userProperties": { "k": "\n" } } }),
    ] {
        let response = operator.post("/api/mqtt/publish", &message);
        assert!(response.status == 400 && response.text.contains(REASON), "{}", response.text);
    }

    let rules = [rewrite("add", "^add$", "added\r"), rewrite("strip/+", r"^strip/(.*)\r$", "$1")];
    set(&broker, &broker, "rewrite", &json!(rules));
    let mut meter = Client::connect(&broker, &Connect::v5("meter"));
    assert_eq!(meter.publish("strip/A17\r", "", 1), 0);
    assert_eq!(watcher.recv_and_ack().topic(), "A17");
    meter.send(&wire::publish(Level::V5, QOS_1, "add", 7, &[], ""));
    assert_eq!(meter.expect_close().reason(), Some(0x90));

    let target = json!({ "topicName": "out/${payload.name}", "allowedTopics": ["out/+"] });
    let configuration = json!({ "topicFilters": ["in"], "clientConfiguration": target });
    let republish = json!({ "name": "r", "type": "REPUBLISH", "configuration": configuration });
    let saved = operator.post("/api/integration", &republish).ok();
    for name in ["a\r", "b"] {
        watcher.publish("in", json!({ "name": name }).to_string(), 1);
    }
    assert_eq!([(); 3].map(|()| watcher.recv_and_ack().topic()), ["in", "in", "out/b"]);
    let path = format!("/api/integration/{}", saved["id"].as_str().unwrap());
    broker.eventually("it is a dead letter", |_| operator.get(&path).ok()["deadLetters"] == 1);
}

/// TOP-7, MQTT-1.5.4-3: a byte order mark is part of the topic.
#[test]
fn a_byte_order_mark_is_kept() {
    let broker = Broker::start();
    let marked = "\u{feff}t";
    for level in Level::ALL {
        let mut with_bom = Client::connect(&broker, &Connect::new(level, "\u{feff}id"));
        let mut without_bom = Client::connect(&broker, &Connect::new(level, "id"));
        with_bom.subscribe(marked, 1);
        without_bom.subscribe("t", 1);
        without_bom.publish(marked, "marked", 1);
        with_bom.publish("t", "plain", 1);
        let received = with_bom.recv_and_ack();
        assert_eq!(
            (received.topic.as_slice(), received.payload()),
            (marked.as_bytes(), "marked".into())
        );
        assert_eq!(without_bom.recv_and_ack().payload(), "plain");
        with_bom.ping();
        without_bom.ping();
    }
}

/// TOP-8, MQTT-4.7.3-3: topics of every length up to 65 535 bytes are delivered unchanged.
#[test]
fn topics_have_no_hidden_length_limit() {
    let broker = Start::new().env("TCP_NETTY_MAX_PAYLOAD_SIZE", 200_000).start();
    let mut client = Client::connect(&broker, &Connect::v5("long").with(prop::u16(0x22, 0)));
    for length in [199, 200, 255, 256, 4096, 4097, 32_768, 65_535] {
        let topic: String = ('a'..='z').cycle().take(length).collect();
        assert_eq!(client.subscribe(&topic, 1), 1, "a filter of {length} bytes");
        assert_eq!(client.retain(&topic, "m"), 0, "a topic of {length} bytes");
        assert_eq!(client.recv_and_ack().topic(), topic, "a topic of {length} bytes");
        let id = format!("late{length}");
        let mut late = Client::connect(&broker, &Connect::v311(id));
        late.subscribe(&topic, 0);
        assert_eq!(late.recv_and_ack().topic(), topic, "a retained topic of {length} bytes");
    }
}

/// TOP-9: topics with tens of thousands of levels do not overflow the stack, and use little memory.
#[test]
fn topics_with_many_levels_use_little_memory() {
    let broker = Start::new().env("TCP_NETTY_MAX_PAYLOAD_SIZE", 200_000).start();
    let mut healthy = Client::connect(&broker, &Connect::v5("healthy"));
    healthy.subscribe_with(&[(b"#", 1), (b"+/+/+/#", 1), (b"a/+/a/#", 1)], &[]);
    let mut publisher = Client::connect(&broker, &Connect::v5("publisher"));
    let before = broker.rss_kib();
    for number in 0..20 {
        let slashes = format!("{number}{}", "/".repeat(65_500));
        let levels = format!("{number}{}", "/a".repeat(32_000));
        for topic in [slashes, levels] {
            use_topic(&broker, topic.as_bytes());
            publisher.publish("healthy", "healthy", 1);
            while healthy.recv_and_ack().topic() != "healthy" {}
        }
    }
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 160 * 1024, "40 deep topics used {growth} KiB");
}

/// Subscribes, publishes a retained message, and unsubscribes. The broker may refuse any step.
fn use_topic(broker: &Broker, topic: &[u8]) {
    let mut client = Client::connect(broker, &Connect::v5("deep"));
    client.send(&wire::subscribe(Level::V5, 1, &[], &[(topic, 0)]));
    client.send(&wire::publish(Level::V5, QOS_1 | RETAIN, topic, 2, &[], "m"));
    client.send(&wire::unsubscribe(Level::V5, 3, &[topic]));
    client.try_send(&wire::PINGREQ);
    client.try_send(&wire::DISCONNECT);
    client.expect_close();
}

/// TOP-11, MQTT-3.1.3-2, MQTT-4.7.3-4: client IDs are compared byte by byte, even after a crash,
/// whatever characters they contain.
#[test]
fn similar_client_ids_have_separate_sessions() {
    let mut broker = Broker::start();
    let long_a = format!("{}a", "x".repeat(200));
    let long_b = format!("{}b", "x".repeat(200));
    let ids = [
        "a:b", "a{b}", "a%2Fb", "a b", "../x", "a.b", "a_b", "A", "a", "a/b", "a|b", "a\\b",
        "a\"b", "a'b", "a*b", "a+b", "a#b", "$a", "{a}", "a\u{a0}b", "a%09b", " a", "a ", "-",
        "--", ".", "..", "\u{e9}", "e\u{301}", "ids", "a,b", "a;b", "a=b", "a?b", &long_a, &long_b,
    ];
    for id in ids {
        let mut client = Client::connect(&broker, &Connect::v311(id).persistent());
        assert!(!client.session_present, "{id:?} resumed another client's session");
        client.subscribe(format!("to/{}", hex_of(id)), 1);
        client.disconnect();
    }
    let mut publisher = Client::connect(&broker, &Connect::v311("publisher"));
    for id in ids {
        publisher.publish(format!("to/{}", hex_of(id)), id, 1);
    }
    broker.kill_and_restart();
    for id in ids {
        let mut client = Client::connect(&broker, &Connect::v311(id).persistent());
        assert!(client.session_present, "{id:?} lost its session");
        assert_eq!(client.recv_and_ack().payload(), id);
        client.expect_no_more(&broker);
    }
}

/// TOP-11: the topics of retained messages are also compared byte by byte, even after a crash.
#[test]
fn similar_topics_are_kept_apart() {
    let mut broker = Broker::start();
    let topics = [
        "a.b", "a_b", "a:b", "a/b", "a b", "a%b", "a{b}", "A", "a", "a/", "/a", "a\"b", "a%0Ab",
        "a\\b", "a,b", "a|b", "a*b", " ", "\u{e9}", "e\u{301}",
    ];
    let mut publisher = Client::connect(&broker, &Connect::v311("publisher"));
    for topic in topics {
        publisher.retain(topic, topic);
    }
    broker.kill_and_restart();
    for topic in topics {
        let mut client = Client::connect(&broker, &Connect::v311("c"));
        client.subscribe(topic, 1);
        let received = client.recv_and_ack();
        assert_eq!((received.topic(), received.payload()), (topic.to_owned(), topic.to_owned()));
        client.expect_no_more(&broker);
    }
}

fn hex_of(id: &str) -> String {
    id.bytes().map(|byte| format!("{byte:02x}")).collect()
}
