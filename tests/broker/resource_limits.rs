//! Limits for retained messages, subscriptions, sessions and their memory.

use std::assert_matches;
use std::time::Duration;

use sluice_harness::support::wire::{QOS_1, RETAIN};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Start, Will, prop, wire,
};

fn publisher(broker: &Broker) -> Client {
    Client::connect(broker, &Connect::v5("publisher"))
}

/// At the limit, a retained message for a new topic is rejected with 0x97 (v3: the connection is
/// closed), even within a burst. Existing ones can still be replaced and deleted.
#[test]
fn the_number_of_retained_messages_is_limited() {
    let broker = Start::new().env("MQTT_RETAIN_MSG_MAX_COUNT", 3).start();
    let mut publisher = publisher(&broker);
    let burst: Vec<u8> = (1..=6)
        .flat_map(|id| wire::publish(Level::V5, QOS_1 | RETAIN, format!("t/{id}"), id, &[], "m"))
        .collect();
    publisher.send(&burst);
    let codes: Vec<u8> = (1..=6).map(|id| publisher.wait_for_ack(AckKind::Puback, id)).collect();
    assert_eq!(codes, [0, 0, 0, 0x97, 0x97, 0x97]);
    assert_eq!(publisher.retain("t/1", "replaced"), 0);
    assert_eq!(publisher.retain("t/9", "m"), 0x97);
    assert_eq!(publisher.publish("t/9", "m", 1) & 0x80, 0, "no limit applies without RETAIN");
    assert_eq!(publisher.retain("t/2", ""), 0);
    broker.await_metric("retainedMessages", 2.0);
    assert_eq!(publisher.retain("t/9", "m"), 0);
    let mut v3_client = Client::connect(&broker, &Connect::v311("v3"));
    v3_client.send(&wire::publish(Level::V311, QOS_1 | RETAIN, "t/10", 1, &[], "m"));
    v3_client.expect_disconnect(&[]);
    broker.eventually("the reason is logged", |broker| {
        broker.log().contains("mqtt.retain-msg limit reached")
    });
    broker.await_dropped("Quota exceeded", 5);
    let mut subscriber = Client::connect(&broker, &Connect::v5("subscriber"));
    subscriber.subscribe("#", 1);
    let received = subscriber.drain_at_least(3, Duration::from_millis(150));
    assert_eq!(
        received.iter().map(|publish| publish.topic()).collect::<Vec<_>>(),
        ["t/1", "t/3", "t/9"]
    );
}

/// At the size limit, a retained message can only be replaced by one of the same size or smaller.
#[test]
fn the_size_of_retained_messages_is_limited() {
    let broker = Start::new().env("MQTT_RETAIN_MSG_MAX_BYTES", 1000).start();
    let mut publisher = publisher(&broker);
    let payload = |bytes: usize| "m".repeat(bytes);
    assert_eq!(publisher.retain("a", payload(599)), 0);
    assert_eq!(publisher.retain("b", payload(399)), 0);
    assert_eq!(publisher.retain("c", payload(1)), 0x97);
    assert_eq!(publisher.retain("a", payload(599)), 0);
    assert_eq!(publisher.retain("a", payload(600)), 0x97);
    assert_eq!(publisher.retain("a", payload(99)), 0);
    broker.await_metric("retainedMessagesBytes", 500.0);
    assert_eq!(publisher.retain("c", payload(499)), 0);
}

/// A Will that cannot be retained counts as dropped, although connected subscribers receive it.
#[test]
fn a_will_over_the_retained_limit_is_sent_but_not_retained() {
    let broker = Start::new().env("MQTT_RETAIN_MSG_MAX_COUNT", 1).start();
    let mut publisher = publisher(&broker);
    assert_eq!(publisher.retain("t", "m"), 0);
    publisher.subscribe("w", 1);
    let will = Will::new("w", "gone").qos(1).retain();
    Client::connect(&broker, &Connect::v5("client").will(will)).reset();
    assert_eq!(publisher.recv_and_ack().payload(), "gone");
    broker.eventually("the Will is counted", |broker| broker.dropped("Quota exceeded") == 1);
    assert_eq!(broker.metric("retainedMessages"), Some(1.0));
}

/// The defaults depend on the available memory, and are logged at startup.
#[test]
fn memory_limits_are_enabled_by_default() {
    let broker = Broker::start();
    broker.eventually("the limits are logged", |broker| broker.log().contains("memory limits"));
    let log = broker.log();
    let line =
        log.lines().find(|line| line.contains("memory limits")).expect("the limits are logged");
    let number = |name: &str| -> u64 {
        let (_, rest) = line.split_once(&format!("{name}=")).expect("the limit is logged");
        rest.split(' ').next().and_then(|text| text.parse().ok()).expect("a number")
    };
    let memory = number("memory_bytes");
    assert_eq!(number("sessions_max_bytes"), memory / 4);
    assert_eq!(number("retained_max_bytes"), memory / 8);
    assert_eq!(number("retained_max_count"), memory / 4096);
}

/// At the limit, each new filter is rejected with 0x97 (v3: 0x80). Existing subscriptions can be
/// changed, and unsubscribing frees capacity for a new one.
#[test]
fn the_number_of_subscriptions_per_client_is_limited() {
    let broker = Start::new().env("MQTT_SUBSCRIPTION_MAX_PER_CLIENT", 2).start();
    let mut client = Client::connect(&broker, &Connect::v5("s").persistent());
    let filters: [(&[u8], u8); 4] = [(b"a", 1), (b"a", 1), (b"$share/g/b", 1), (b"c", 1)];
    assert_eq!(client.subscribe_with(&filters, &[]), [1, 1, 1, 0x97]);
    assert_eq!([client.subscribe("a", 0), client.subscribe("d", 0)], [0, 0x97]);
    client.unsubscribe(&[b"$share/g/b"]);
    assert_eq!(client.subscribe("d", 1), 1);
    let mut v3_client = Client::connect(&broker, &Connect::v311("v3"));
    assert_eq!(["a", "b", "c"].map(|filter| v3_client.subscribe(filter, 1)), [1, 1, 0x80]);
    let mut publisher = publisher(&broker);
    publisher.publish("d", "m", 1);
    assert_eq!(client.recv_and_ack().topic(), "d");
}

/// Thousands of different filters with `+` can match the same topic. Without a limit, matching them
/// would delay all other clients.
#[test]
fn the_number_of_filters_with_a_plus_is_limited_by_default() {
    let broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("s"));
    let filter = |n: usize| {
        let levels: Vec<_> = (0..15).map(|bit| if n >> bit & 1 == 1 { "+" } else { "a" }).collect();
        levels.join("/")
    };
    let filters: Vec<String> = (1..=2001).map(filter).collect();
    let requested: Vec<(&[u8], u8)> = filters.iter().map(|filter| (filter.as_bytes(), 0)).collect();
    let codes = client.subscribe_with(&requested, &[]);
    assert_eq!(codes, [vec![0; 2000], vec![0x97]].concat());
    let others = ["b/+", "$share/g/+", "b", "b/#", &filters[0]];
    assert_eq!(others.map(|filter| client.subscribe(filter, 1)), [0x97, 0x97, 1, 1, 1]);
    assert_eq!(Client::connect(&broker, &Connect::v5("other")).subscribe("b/+", 1), 1);
    client.unsubscribe(&[filters[0].as_bytes()]);
    assert_eq!(["b/+", "c/+"].map(|filter| client.subscribe(filter, 1)), [1, 0x97]);
}

/// INV-5: a client gets a copy of a message for each of its groups, and routing needs memory for
/// all copies of a batch.
#[test]
fn the_number_of_shared_subscriptions_is_limited_by_default() {
    let broker = Broker::start();
    let mut client = Client::connect(&broker, &Connect::v5("s"));
    let filters: Vec<String> = (0..=256).map(|n| format!("$share/g{n}/t")).collect();
    let requested: Vec<(&[u8], u8)> = filters.iter().map(|filter| (filter.as_bytes(), 0)).collect();
    assert_eq!(client.subscribe_with(&requested, &[]), [vec![0; 256], vec![0x97]].concat());
    assert_eq!(Client::connect(&broker, &Connect::v5("other")).subscribe("$share/a/t", 1), 1);
    assert_eq!(
        ["$share/a/t", "t", &filters[0]].map(|filter| client.subscribe(filter, 1)),
        [0x97, 1, 1]
    );
    client.unsubscribe(&[filters[0].as_bytes()]);
    assert_eq!(["$share/a/t", "$share/b/t"].map(|filter| client.subscribe(filter, 1)), [1, 0x97]);
}

/// At the limit, filters and sessions are rejected if they do not fit. Smaller sessions are
/// accepted, and unsubscribing frees memory.
#[test]
fn the_memory_of_sessions_and_subscriptions_is_limited() {
    let broker = Start::new()
        .env("MQTT_SESSIONS_MAX_BYTES", 100_000)
        .allow_log("mqtt.sessions-max-bytes is reached")
        .start();
    // A filter is stored twice, so each subscription counts as slightly more than 20 000 bytes.
    let long_filter = |n: usize| format!("{n}/{}", "x".repeat(10_000));
    let mut subscriber = Client::connect(&broker, &Connect::v5("subscriber").persistent());
    assert_eq!(
        [1, 2, 3, 4, 5].map(|n| subscriber.subscribe(long_filter(n), 1)),
        [1, 1, 1, 1, 0x97]
    );
    assert_eq!(subscriber.subscribe(long_filter(1), 0), 0, "resubscribing is allowed");
    let mut v3_client = Client::connect(&broker, &Connect::v311("v3"));
    assert_eq!(v3_client.subscribe(long_filter(5), 1), 0x80);
    let will = Will::new("w", "x".repeat(10_000));
    let mut rejected = Client::open(&broker, Level::V5);
    rejected.send(&Connect::v5("large").will(will.clone()).bytes());
    rejected.expect_connect_refused(&[0x97]);
    let mut rejected = Client::open(&broker, Level::V311);
    rejected.send(&Connect::v311("large").will(will.clone()).bytes());
    rejected.expect_bytes_then_close(&[0x20, 2, 0, 3]);
    Client::connect(&broker, &Connect::v5("small")).disconnect();
    subscriber.unsubscribe(&[long_filter(1).as_bytes()]);
    let _accepted = Client::connect(&broker, &Connect::v5("large").will(will));
}

/// MET-3: a client may send a limited number of packets before CONNACK. A client that sends more is
/// rejected, and all these packets count as dropped with the reason `Quota exceeded`.
#[test]
fn the_number_of_packets_before_connack_is_limited() {
    let broker = Start::new().env("MQTT_PRE_CONNECT_QUEUE_MAX_SIZE", 3).start();
    let connect_and_ping =
        |pings| [Connect::v5("client").bytes(), wire::PINGREQ.repeat(pings)].concat();
    let mut rejected = Client::open(&broker, Level::V5);
    rejected.send(&connect_and_ping(4));
    rejected.expect_connect_refused(&[0x97]);
    broker.await_dropped("Quota exceeded", 4);
    let mut accepted = Client::open(&broker, Level::V5);
    accepted.send(&connect_and_ping(3));
    assert_matches!(accepted.recv(), Packet::Connack { code: 0, .. });
    for _ in 0..3 {
        assert_matches!(accepted.recv(), Packet::Pingresp);
    }
}

/// QTA-5: above the limit, new sessions are rejected with 0x97 (v3: 3), even if all clients
/// connect at once. Clients with a session can always reconnect, and ending a session frees
/// capacity for a new one.
#[test]
fn the_number_of_sessions_is_limited() {
    let broker = Start::new().env("MQTT_SESSIONS_LIMIT", 20).start();
    let connect = |n: usize| Connect::v5(format!("c{n}")).with(prop::session_expiry(600)).bytes();
    let mut clients: Vec<Client> = (0..60).map(|_| Client::open(&broker, Level::V5)).collect();
    clients.iter_mut().enumerate().for_each(|(n, client)| client.send(&connect(n)));
    let codes: Vec<u8> = clients
        .iter_mut()
        .map(|client| match client.recv() {
            Packet::Connack { code, .. } => code,
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(codes.iter().filter(|code| **code == 0).count(), 20, "{codes:02x?}");
    assert_eq!(codes.iter().filter(|code| **code == 0x97).count(), 40, "{codes:02x?}");
    let mut v3_client = Client::open(&broker, Level::V311);
    v3_client.send(&Connect::v311("v3").bytes());
    v3_client.expect_bytes_then_close(&[0x20, 2, 0, 3]);
    let accepted = codes.iter().position(|code| *code == 0).expect("20 clients were accepted");
    // This connection ends the session, because it has no expiry interval.
    Client::connect(&broker, &Connect::v5(format!("c{accepted}"))).disconnect();
    broker.eventually("another session is accepted", |broker| {
        let mut next = Client::open(broker, Level::V5);
        next.send(&Connect::v5("next").bytes());
        matches!(next.recv(), Packet::Connack { code: 0, .. })
    });
    assert!(broker.metric("rateLimited_total") >= Some(41.0));
}

/// QTA-3: clients are not rejected if the limits are 0.
#[test]
fn a_limit_of_0_means_no_limit() {
    let broker = Start::new()
        .env("MQTT_SESSIONS_LIMIT", 0)
        .env("MQTT_SESSIONS_MAX_BYTES", 0)
        .env("MQTT_APPLICATION_CLIENTS_LIMIT", 0)
        .env("MQTT_SUBSCRIPTION_MAX_PER_CLIENT", 0)
        .env("MQTT_SUBSCRIPTION_MAX_PLUS_FILTERS", 0)
        .env("MQTT_RETAIN_MSG_MAX_COUNT", 0)
        .env("MQTT_RETAIN_MSG_MAX_BYTES", 0)
        .env("LISTENER_MAX_CONNECTIONS", 0)
        .env("MQTT_TOTAL_RATE_LIMITS_BLOCK_SIZE", 0)
        .env("MQTT_TOTAL_RATE_LIMITS_LEASE_RETURN_MS", 0)
        .start();
    for n in 0..50 {
        let mut client = Client::connect(&broker, &Connect::v5(format!("c{n}")));
        assert_eq!(client.subscribe("t/#", 1), 1);
        assert_eq!(client.retain(format!("t/{n}"), "v"), 0);
    }
    assert_eq!(broker.metric("rateLimited_total"), Some(0.0));
}

/// DEV-5, DEV-6: expired messages do not count towards the queue limit.
#[test]
fn expired_messages_do_not_displace_live_ones_in_a_queue() {
    let limit = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let broker = Start::new().env(limit, 100).start();
    let connect = Connect::v5("offline").persistent();
    let mut offline = Client::connect(&broker, &connect);
    offline.subscribe("t", 1);
    offline.disconnect();
    let mut publisher = Client::connect(&broker, &Connect::v5("pub"));
    for number in 0..130 {
        if number == 100 {
            std::thread::sleep(Duration::from_millis(1100));
        }
        let expiry = if (40..100).contains(&number) { prop::message_expiry(1) } else { Vec::new() };
        publisher.publish_with("t", number.to_string(), QOS_1, &expiry);
    }
    let mut offline = Client::connect(&broker, &connect);
    for number in (0..40).chain(100..130) {
        assert_eq!(offline.recv_and_ack().payload(), number.to_string());
    }
    offline.expect_no_more(&broker);
    assert_eq!(broker.dropped("Queue limit exceeded"), 0);
}
