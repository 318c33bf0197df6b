//! CONNECT packets: which ones the broker accepts, and how it rejects the others (the CON
//! requirements).

use sluice_harness::support::{
    Broker, Client, Connect, Level, Packet, Start, Will, hex, prop, wire,
};

const MALFORMED: [u8; 2] = [0x81, 0x82];

/// Sends a CONNECT, and expects the broker to reject it.
#[track_caller]
fn expect_rejected(broker: &Broker, level: Level, bytes: &[u8], codes: &[u8]) {
    let mut client = Client::open(broker, level);
    client.send(bytes);
    client.expect_connect_refused(codes);
}

/// CON-1, MQTT-3.1.3-8 (3.1.1): an empty client ID with clean session 0 is rejected with code 2.
/// In MQTT 3.1, it is always rejected.
#[test]
fn an_empty_v3_client_id_requires_v311_and_a_clean_session() {
    let broker = Broker::start();
    let mut client = Client::open(&broker, Level::V311);
    client.send(&Connect::v311("").resume().bytes());
    client.expect_bytes_then_close(&hex("20020002"));
    let mut client = Client::open(&broker, Level::V31);
    client.send(&Connect::new(Level::V31, "").bytes());
    client.expect_bytes_then_close(&hex("20020002"));
    Client::connect(&broker, &Connect::v311("")).ping();
}

/// CON-1, MQTT-3.1.3-6, MQTT-3.2.2-16: the broker assigns a client ID, and returns it in CONNACK.
#[test]
fn v5_clients_without_an_id_are_assigned_one() {
    let broker = Broker::start();
    let mut ids = Vec::new();
    for connect in [Connect::v5(""), Connect::v5(""), Connect::v5("").resume().expiry(300)] {
        let client = Client::connect(&broker, &connect);
        let id = client.connack.bytes(0x12).expect("Assigned Client Identifier").to_vec();
        assert!(!id.is_empty() && !ids.contains(&id), "{id:?} after {ids:?}");
        ids.push(id);
    }
    let mut resumed = Client::connect(&broker, &Connect::v5(&ids[2]).persistent());
    assert!(resumed.session_present, "the session has the assigned ID");
    assert_eq!(resumed.connack.bytes(0x12), None, "the client sent its own ID");
    resumed.ping();
}

/// CON-3, MQTT-3.1.3-5: client IDs of up to 256 bytes are accepted in every protocol version. The
/// longest possible ID is either accepted or rejected, but never truncated.
#[test]
fn long_client_ids_are_never_truncated() {
    let broker = Start::new()
        .env("TCP_NETTY_MAX_PAYLOAD_SIZE", 200_000)
        .env("MQTT_MAX_CLIENT_ID_BYTES", 65_535)
        .start();
    for level in Level::ALL {
        for length in [1, 23, 24, 256] {
            let id = "i".repeat(length);
            Client::connect(&broker, &Connect::new(level, &id)).disconnect();
        }
        let mut client = Client::open(&broker, level);
        client.send(&Connect::new(level, "i".repeat(65_535)).bytes());
        match client.recv() {
            Packet::Connack { code: 0, .. } => client.ping(),
            Packet::Connack { code, .. } => {
                let expected: &[u8] = if level.is_v5() { &[0x85, 0x95] } else { &[2] };
                assert!(expected.contains(&code), "{level:?}: {code:#x}");
            }
            other => panic!("{other:?}"),
        }
    }
}

/// CON-3: every stored message and subscription contains a copy of its client's ID, so the size of
/// an ID is limited. The limit counts bytes, not characters.
#[test]
fn client_ids_above_the_size_limit_are_refused() {
    let broker = Start::new().allow_log("client ID is too long").start();
    let longest = "é".repeat(512);
    for level in Level::ALL {
        Client::connect(&broker, &Connect::new(level, &longest)).disconnect();
        let expected = if level.is_v5() { 0x85 } else { 2 };
        assert_eq!(connack_code(&broker, level, &format!("{longest}i")), expected, "{level:?}");
    }
    broker.eventually("the log names the setting", |broker| {
        broker.log().contains("MQTT_MAX_CLIENT_ID_BYTES")
    });
}

/// CON-3: an MQTT 3.1 client must also stay within the limit for its protocol version.
#[test]
fn the_size_limit_of_client_ids_can_be_raised() {
    let broker = Start::new()
        .env("TCP_NETTY_MAX_PAYLOAD_SIZE", 200_000)
        .env("MQTT_MAX_CLIENT_ID_BYTES", 65_535)
        .env("MQTT_3_1_MAX_CLIENT_ID_LENGTH", 2000)
        .start();
    for (level, length, expected) in [
        (Level::V5, 65_535, 0),
        (Level::V311, 65_535, 0),
        (Level::V31, 2000, 0),
        (Level::V31, 2001, 2),
    ] {
        assert_eq!(connack_code(&broker, level, &"i".repeat(length)), expected, "{level:?}");
    }
}

fn connack_code(broker: &Broker, level: Level, client_id: &str) -> u8 {
    let mut client = Client::open(broker, level);
    client.send(&Connect::new(level, client_id).bytes());
    match client.recv() {
        Packet::Connack { code, .. } => code,
        other => panic!("{other:?}"),
    }
}

/// CON-3: clients whose IDs have the same first 23 bytes are different clients.
#[test]
fn client_ids_may_differ_after_23_bytes() {
    let broker = Broker::start();
    for level in Level::ALL {
        let id = |end: &str| format!("{}{end}", "p".repeat(23));
        let mut first = Client::connect(&broker, &Connect::new(level, id("one")));
        let mut second = Client::connect(&broker, &Connect::new(level, id("two")));
        first.subscribe("to/one", 1);
        second.subscribe("to/two", 1);
        first.publish("to/two", "2", 1);
        second.publish("to/one", "1", 1);
        assert_eq!(
            (first.recv_and_ack().payload(), second.recv_and_ack().payload()),
            ("1".into(), "2".into())
        );
        first.ping();
        second.ping();
    }
}

/// CON-4, MQTT-3.1.2-22 (3.1.1): before MQTT 5, a password without a user name closes the
/// connection.
#[test]
fn a_password_without_a_user_name_requires_v5() {
    let broker = Broker::start();
    let connect = Connect::v311("c").password("p");
    assert_eq!(connect.flags(), 0x42);
    let mut client = Client::open(&broker, Level::V311);
    client.send(&connect.bytes());
    client.expect_bytes_then_close(&[]);
    Client::connect(&broker, &Connect::v5("c").password("p")).ping();
}

/// CON-5, MQTT-3.1.2-16, -18, MQTT-3.1.4-1: a CONNECT is malformed if it contains a user name or
/// password without the matching flag, or bytes after its last field.
#[test]
fn undeclared_fields_and_trailing_bytes_are_malformed() {
    let broker = Broker::start();
    for level in Level::ALL {
        let plain = Connect::new(level, "surplus");
        let with_user = plain.clone().user("u");
        let with_both = plain.clone().user("u").password("p");
        expect_rejected(&broker, level, &with_user.bytes_with(plain.flags(), &[]), &MALFORMED);
        expect_rejected(&broker, level, &with_both.bytes_with(plain.flags(), &[]), &MALFORMED);
        expect_rejected(&broker, level, &with_both.bytes_with(with_user.flags(), &[]), &MALFORMED);
        for surplus in 1..=10 {
            let bytes = plain.bytes_with(plain.flags(), &vec![0; surplus]);
            expect_rejected(&broker, level, &bytes, &MALFORMED);
        }
    }
}

/// CON-7, MQTT-3.1.0-1: the broker closes the connection as soon as it reads a byte that cannot
/// start a CONNECT.
#[test]
fn a_first_packet_other_than_connect_gets_no_response() {
    let broker = Broker::start();
    let first = [
        "c000",
        "40020001",
        "62020001",
        "30ffffff7f0102",
        "82080001000161 00",
        "e000",
        "d000",
        "20020000",
        "00",
        "f0",
        "30",
        "c0",
    ];
    for bytes in first {
        let mut client = Client::open(&broker, Level::V311);
        client.send_hex(bytes);
        client.expect_bytes_then_close(&[]);
    }
}

/// CON-7: the broker does not allocate memory for a packet before it arrives.
#[test]
fn the_announced_length_allocates_no_memory() {
    let broker = Broker::start();
    Client::connect(&broker, &Connect::v311("before")).ping();
    let before = broker.rss_kib();
    let open = |digits: &'static str| {
        let mut client = Client::open(&broker, Level::V311);
        client.send_hex(digits);
        client
    };
    // Half of the clients send the start of a PUBLISH, which closes the connection. The others send
    // the start of a CONNECT of almost 64 KiB.
    let mut closed: Vec<Client> = (0..200).map(|_| open("30ffffff7f0102030405")).collect();
    let _incomplete: Vec<Client> = (0..200).map(|_| open("10f0ff03 0004 4d515454 04")).collect();
    closed.iter_mut().for_each(|client| client.expect_bytes_then_close(&[]));
    Client::connect(&broker, &Connect::v311("after")).ping();
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 8 * 1024, "400 connections use {growth} KiB");
}

/// CON-8, MQTT-3.1.0-2: after a second CONNECT, the broker closes the connection and publishes the
/// Will of the first CONNECT. The second CONNECT creates no session.
#[test]
fn a_second_connect_is_a_protocol_error() {
    let broker = Broker::start();
    let mut subscriber = Client::connect(&broker, &Connect::v311("subscriber"));
    subscriber.subscribe("will/#", 1);
    for level in Level::ALL {
        for second in ["first", "second"] {
            let will = Will::new("will/first", "gone").qos(1);
            let mut client = Client::connect(&broker, &Connect::new(level, "first").will(will));
            client.send(&Connect::new(level, second).persistent().bytes());
            client.expect_disconnect(&[0x82]);
            assert_eq!(subscriber.recv_and_ack().payload(), "gone");
        }
        let client = Client::connect(&broker, &Connect::new(level, "second").resume());
        assert!(!client.session_present, "{level:?}: the second CONNECT created a session");
        client.disconnect();
        // In MQTT 3, the previous connection has left a persistent session. Delete it.
        Client::connect(&broker, &Connect::new(level, "second")).disconnect();
    }
}

/// CON-8: a second CONNECT with the ID of another client does not affect that client.
#[test]
fn a_second_connect_does_not_take_over() {
    let broker = Broker::start();
    let mut other = Client::connect(&broker, &Connect::v5("other"));
    let mut client = Client::connect(&broker, &Connect::v5("client"));
    client.send(&Connect::v5("other").bytes());
    client.expect_disconnect(&[0x82]);
    other.expect_no_more(&broker);
}

/// CON-9, MQTT-4.13.1-1: repeated, truncated and unexpected properties, and values out of range.
#[test]
fn invalid_connect_properties_are_rejected() {
    let broker = Broker::start();
    let max = prop::u32(0x27, 1000);
    let invalid = [
        wire::concat(&[&max, &max]),
        prop::receive_maximum(0),
        prop::u32(0x27, 0),
        prop::byte(0x17, 2),
        prop::byte(0x19, 2),
        prop::subscription_id(1),
        prop::u16(0x23, 1),
        prop::text(0x12, "id"),
        hex("26 0001 61 0009 62"),
        hex("26 0001 61"),
        hex("7f 00"),
        prop::text(0x16, "data without a method"),
    ];
    for properties in invalid {
        let connect = Connect::v5("c").with(properties);
        let mut client = Client::open(&broker, Level::V5);
        client.send(&connect.bytes());
        client.expect_connect_refused(&MALFORMED);
    }
}

/// CON-9: User Properties with the same key are allowed, and are delivered in order.
#[test]
fn repeated_user_properties_keep_their_order() {
    let broker = Broker::start();
    let twice = |connect: Connect| connect.with(prop::user("k", "1")).with(prop::user("k", "2"));
    let mut client = Client::connect(&broker, &twice(Connect::v5("user")));
    client.subscribe("t", 1);
    let pairs = [("b", "1"), ("a", "2"), ("b", "3"), ("", "")];
    let properties: Vec<u8> = pairs.iter().flat_map(|(k, v)| prop::user(k, v)).collect();
    client.publish_with("t", "m", wire::QOS_1, &properties);
    let expected: Vec<(String, String)> =
        pairs.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
    assert_eq!(client.recv_and_ack().properties.user(), expected);
}

/// CON-11, MQTT-3.2.2-12, -13: Sluice always supports retained messages, QoS 2, wildcards and
/// shared subscriptions.
#[test]
fn connack_announces_no_feature_as_unsupported() {
    let broker = Broker::start();
    let will = Will::new("will", "w").qos(2).retain();
    let mut client = Client::connect(&broker, &Connect::v5("full").will(will));
    for feature in [0x24, 0x25, 0x28, 0x29, 0x2A] {
        assert_ne!(client.connack.number(feature), Some(0), "property {feature:#x}");
    }
    assert_eq!(client.connack.number(0x24), None, "Maximum QoS is absent when it is 2");
    client.subscribe("t", 2);
    assert!(client.retain("t", "r") < 0x80);
    assert_eq!(client.recv_and_ack().payload(), "r");
}

/// CON-12, MQTT-3.1.3-12: user names and passwords may be empty. A password may be binary, but a
/// user name must be valid UTF-8. The log contains no password.
#[test]
fn passwords_may_be_binary_and_are_never_logged() {
    let broker =
        Start::new().env("RUST_LOG", "trace").env("TCP_NETTY_MAX_PAYLOAD_SIZE", 200_000).start();
    for level in Level::ALL {
        let connect =
            |user: &str, password: &[u8]| Connect::new(level, "cred").user(user).password(password);
        let secret = b"secret-password-42";
        for (user, password) in [
            ("", &b""[..]),
            ("u", b""),
            ("u", &[0x00, 0xFF, 0xFE, 0x0D, 0x0A]),
            ("u", secret),
            ("caf\u{e9}", b"nfc"),
            ("cafe\u{301}", b"nfd"),
            ("u", &[0xFF; 65_535]),
        ] {
            Client::connect(&broker, &connect(user, password)).disconnect();
        }
        for user in ["ff fe", "c0 80", "00"] {
            let bytes = Connect::new(level, "cred").user(hex(user)).bytes();
            expect_rejected(&broker, level, &bytes, &[0x81, 0x82, 0x86]);
        }
    }
    let log = broker.log();
    assert!(!log.contains("secret-password-42"), "the log contains a password");
    let as_numbers = format!("{:?}", b"secret-password-42").replace(['[', ']'], "");
    assert!(!log.contains(&as_numbers), "the log contains the bytes of a password");
}

/// CON-13, section 3.14 (3.1.1): before MQTT 5, a server cannot send DISCONNECT, so the broker only
/// closes the connection.
#[test]
fn v3_connections_are_closed_without_a_disconnect() {
    for level in [Level::V31, Level::V311] {
        let mut broker = Broker::start();
        let mut displaced = Client::connect(&broker, &Connect::new(level, "c"));
        let _newer = Client::connect(&broker, &Connect::new(level, "c"));
        displaced.expect_bytes_then_close(&[]);

        let mut silent = Client::connect(&broker, &Connect::new(level, "silent").keep_alive(1));
        silent.expect_bytes_then_close(&[]);

        let mut invalid = Client::connect(&broker, &Connect::new(level, "invalid"));
        invalid.send_hex("20020000");
        invalid.expect_bytes_then_close(&[]);

        let mut open = Client::connect(&broker, &Connect::new(level, "open"));
        broker.stop();
        open.expect_bytes_then_close(&[]);
    }
}

/// CON-13: when the broker stops, MQTT 5 clients receive a DISCONNECT with 0x8B.
#[test]
fn v5_clients_are_notified_of_a_shutdown() {
    let mut broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("c"));
    broker.stop();
    client.expect_disconnect(&[0x8B]);
}
