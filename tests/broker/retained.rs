//! Retained messages (RET-1 … RET-19), and the order in which they are sent (OUT-2).

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use sluice_harness::support::wire::{DUP, QOS_1, QOS_2, RETAIN};
use sluice_harness::support::{
    AckKind, Broker, Client, Connect, Level, Packet, Random, Start, matches, prop, wire,
};

const QUIET: Duration = Duration::from_millis(150);
/// The subscription option Retain As Published.
const RAP: u8 = 0x08;

fn publisher(broker: &Broker) -> Client {
    Client::connect(broker, &Connect::v5("publisher"))
}

fn client(broker: &Broker, id: &str) -> Client {
    Client::connect(broker, &Connect::v5(id))
}

#[track_caller]
fn expect_nothing_retained(broker: &Broker, filter: &str) {
    let mut client = client(broker, "late");
    client.subscribe(filter, 1);
    client.expect_no_more(broker);
}

/// RET-1, MQTT-3.3.1-12, -13: live and queued messages keep their RETAIN flag only for
/// subscriptions with Retain As Published, and never for MQTT 3 clients.
#[test]
fn live_messages_keep_retain_only_with_retain_as_published() {
    let broker = Broker::start();
    let connects = [
        (Connect::v5("plain").persistent(), 1, false),
        (Connect::v5("kept").persistent(), 1 | RAP, true),
        (Connect::v311("old").persistent(), 1, false),
    ];
    let mut clients: Vec<Client> = connects
        .iter()
        .map(|(connect, options, _)| {
            let mut client = Client::connect(&broker, connect);
            client.subscribe("t", *options);
            client
        })
        .collect();
    let mut publisher = publisher(&broker);
    publisher.retain("t", "live");
    for (client, (_, _, retain)) in clients.iter_mut().zip(&connects) {
        assert_eq!(client.recv_and_ack().retain, *retain);
    }
    clients.into_iter().for_each(Client::disconnect);
    publisher.retain("t", "queued");
    for (connect, _, retain) in &connects {
        let received = Client::connect(&broker, connect).recv_and_ack();
        assert_eq!((received.payload().as_str(), received.retain), ("queued", *retain));
    }
}

/// RET-2, MQTT-3.3.1-8: retained messages are sent with RETAIN=1, in every protocol version and
/// QoS, whatever Retain As Published says. RET-17, MQTT-3.3.1-5: existing subscriptions receive
/// them as ordinary live messages.
#[test]
fn retained_messages_are_sent_with_the_retain_flag() {
    let broker = Broker::start();
    let mut live = client(&broker, "live");
    live.subscribe("t", 2);
    let mut publisher = publisher(&broker);
    assert_eq!(publisher.publish_with("t", "r", QOS_2 | RETAIN, &[]), 0);
    let received = live.recv_and_ack();
    assert_eq!((received.payload().as_str(), received.retain, received.qos), ("r", false, 2));
    for level in Level::ALL {
        for qos in 0..3 {
            for options in [qos, qos | RAP] {
                if options > 2 && !level.is_v5() {
                    continue;
                }
                let mut late = Client::connect(&broker, &Connect::new(level, "late"));
                late.subscribe("t", options);
                let received = late.recv_and_ack();
                assert_eq!(
                    (received.payload().as_str(), received.retain, received.qos),
                    ("r", true, qos)
                );
            }
        }
    }
}

/// RET-3, MQTT-3.3.1-6, -7: a retained PUBLISH without payload is delivered once, deletes the
/// retained message, and is not retained itself, even after a crash.
#[test]
fn an_empty_payload_clears_the_retained_message() {
    let mut broker = Broker::start();
    let mut publisher = publisher(&broker);
    publisher.retain("t", "a");
    broker.eventually("the message is retained", |broker| {
        broker.metric("retainedMessages") == Some(1.0)
    });
    let mut live = client(&broker, "live");
    live.subscribe("t", 1);
    assert_eq!(live.recv_and_ack().payload(), "a");
    publisher.retain("t", "");
    let received = live.recv_and_ack();
    assert_eq!((received.payload().as_str(), received.retain), ("", false));
    live.expect_no_more(&broker);
    expect_nothing_retained(&broker, "t");
    broker.await_metric("retainedMessages", 0.0);
    broker.kill_and_restart();
    expect_nothing_retained(&broker, "t");
}

/// RET-4, MQTT-3.3.1-9, -10, -11: with Retain Handling 0, each SUBSCRIBE receives the retained
/// message; with 1, only a new subscription does; with 2, none. Subscriptions of a resumed session
/// are not new.
#[test]
fn retain_handling_is_honoured() {
    let broker = Broker::start();
    let mut publisher = publisher(&broker);
    publisher.retain("t", "r");
    publisher.retain("end", "r");
    let session = Connect::v5("s").persistent();
    let mut client = Client::connect(&broker, &session);
    let count_received = |client: &mut Client, handling: u8| {
        client.subscribe("t", 1 | handling << 4);
        // The retained message of `end` is a marker: it is always sent, and arrives after any
        // retained message of `t`.
        client.subscribe("end", 1);
        std::iter::from_fn(|| Some(client.recv_and_ack().topic()))
            .take_while(|topic| topic != "end")
            .count()
    };
    assert_eq!([count_received(&mut client, 0), count_received(&mut client, 0)], [1, 1]);
    client.unsubscribe(&[b"t"]);
    assert_eq!([count_received(&mut client, 1), count_received(&mut client, 1)], [1, 0]);
    client.unsubscribe(&[b"t"]);
    assert_eq!(count_received(&mut client, 1), 1);
    client.disconnect();
    let mut client = Client::connect(&broker, &session);
    assert_eq!(count_received(&mut client, 1), 0, "the subscription existed before");
    assert_eq!([count_received(&mut client, 2), count_received(&mut client, 0)], [0, 1]);
    client.unsubscribe(&[b"t"]);
    assert_eq!(count_received(&mut client, 2), 0);
}

/// RET-4: each of many SUBSCRIBEs in one write receives the retained message.
#[test]
fn each_pipelined_subscribe_receives_the_retained_message() {
    let broker = Broker::start();
    publisher(&broker).retain("t", "r");
    for (connect, qos) in
        [(Connect::v5("zero"), 0), (Connect::v5("one"), 1), (Connect::v5("queue").persistent(), 1)]
    {
        let mut client = Client::connect(&broker, &connect);
        let packets: Vec<u8> =
            (1..=20).flat_map(|id| wire::subscribe(Level::V5, id, &[], &[(b"t", qos)])).collect();
        client.send(&packets);
        for _ in 0..20 {
            client.wait_for(|packet| matches!(packet, Packet::Suback { .. }));
        }
        assert_eq!(
            (0..20).map(|_| client.recv_and_ack()).filter(|publish| publish.retain).count(),
            20
        );
    }
}

/// RET-5, v3.1.1 MQTT-3.8.4-3: a second SUBSCRIBE receives the retained message again, and no live
/// message is lost.
#[test]
fn a_second_subscribe_sends_the_retained_message_again() {
    let broker = Broker::start();
    let mut publisher = publisher(&broker);
    publisher.retain("t", "r");
    let mut client = Client::connect(&broker, &Connect::v311("s"));
    client.subscribe("t", 1);
    assert!(client.recv_and_ack().retain);
    let (mut live, mut kept) = (Vec::new(), 0);
    for number in 0..200 {
        publisher.publish("t", number.to_string(), 1);
        if number == 100 {
            client.send(&wire::subscribe(Level::V311, 900, &[], &[(b"t", 1)]));
        }
    }
    client.wait_for(|packet| matches!(packet, Packet::Suback { .. }));
    while live.len() < 200 || kept == 0 {
        let received = client.recv_and_ack();
        if received.retain {
            kept += 1;
        } else {
            live.push(received.payload());
        }
    }
    assert!(live.iter().map(|text| text.parse::<usize>().unwrap()).eq(0..200));
    assert_eq!(kept, 1);
}

/// RET-6, section 4.8.2: shared subscriptions receive no retained messages. Live messages go to
/// one member.
#[test]
fn shared_subscriptions_receive_no_retained_messages() {
    let broker = Broker::start();
    let mut publisher = publisher(&broker);
    publisher.retain("t", "r");
    let mut members: Vec<Client> = ["a", "b"].map(|id| client(&broker, id)).into();
    for member in &mut members {
        member.subscribe("$share/g/t", 1);
    }
    members.iter_mut().for_each(|member| member.expect_silence(QUIET));
    publisher.retain("t", "live");
    broker.await_metric("deliveredMsgs_total", 1.0);
    let received: Vec<_> = members.iter_mut().flat_map(|member| member.drain(QUIET)).collect();
    assert_eq!(received.iter().map(|publish| publish.payload()).collect::<Vec<_>>(), ["live"]);
}

/// RET-9, MQTT-3.3.2-5, -6: a retained message is sent with its remaining expiry time, and deleted
/// when it has expired.
#[test]
fn a_retained_message_expires() {
    let broker = Start::new().env("MQTT_RETAIN_MSG_EXPIRY_PROCESSING_PERIOD_MS", 100).start();
    let mut publisher = publisher(&broker);
    let start = Instant::now();
    publisher.publish_with("t", "r", QOS_1 | RETAIN, &prop::message_expiry(3));
    std::thread::sleep(Duration::from_millis(1100));
    let mut early = client(&broker, "early");
    early.subscribe("t", 1);
    let left = early.recv_and_ack().properties.number(2).expect("an expiry");
    let expected = 3 - start.elapsed().as_secs() as u32;
    assert!((1..=2).contains(&left) && left.abs_diff(expected) <= 1, "{left} s left");
    broker
        .eventually("the message expires", |broker| broker.metric("retainedMessages") == Some(0.0));
    assert!(start.elapsed() > Duration::from_millis(2900));
    expect_nothing_retained(&broker, "t");
}

/// RET-9: a retained message that replaces an expiring one is kept.
#[test]
fn a_new_retained_message_does_not_expire_with_the_one_it_replaced() {
    let broker = Start::new().env("MQTT_RETAIN_MSG_EXPIRY_PROCESSING_PERIOD_MS", 100).start();
    // Each message is replaced shortly before or after it expires.
    let replace = |age_ms: u64| {
        let (mut publisher, topic) = (client(&broker, &age_ms.to_string()), format!("t/{age_ms}"));
        publisher.publish_with(&topic, "short", QOS_1 | RETAIN, &prop::message_expiry(1));
        std::thread::sleep(Duration::from_millis(age_ms));
        publisher.retain(&topic, "stays");
    };
    std::thread::scope(|scope| {
        (970..=1040).step_by(10).for_each(|age_ms| _ = scope.spawn(move || replace(age_ms)));
    });
    // Lets the search for expired messages run once more.
    std::thread::sleep(QUIET);
    let mut late = client(&broker, "late");
    late.subscribe("t/#", 1);
    assert_eq!(late.drain_at_least(8, QUIET).len(), 8);
}

/// RET-10, MQTT-3.3.2-5: retained and queued messages keep their expiry time across a restart.
#[test]
fn message_expiry_survives_a_restart() {
    let mut broker = Broker::start();
    let session = Connect::v5("s").persistent();
    let mut offline = Client::connect(&broker, &session);
    offline.subscribe("queued/#", 1);
    offline.disconnect();
    let mut publisher = publisher(&broker);
    for (seconds, name) in [(2, "short"), (60, "long")] {
        publisher.publish_with(
            format!("r/{name}"),
            "r",
            QOS_1 | RETAIN,
            &prop::message_expiry(seconds),
        );
        publisher.publish_with(
            format!("queued/{name}"),
            "q",
            QOS_1,
            &prop::message_expiry(seconds),
        );
    }
    let start = Instant::now();
    broker.kill_and_restart();
    std::thread::sleep(Duration::from_millis(2100).saturating_sub(start.elapsed()));
    let mut late = client(&broker, "late");
    late.subscribe("r/#", 1);
    for mut client in [late, Client::connect(&broker, &session)] {
        let received = client.recv_and_ack();
        assert!(received.topic().ends_with("/long"), "{}", received.topic());
        let left = received.properties.number(2).expect("an expiry");
        assert!((40..=58).contains(&left), "{left} s left");
        client.expect_no_more(&broker);
    }
}

/// RET-11, MQTT-3.3.1-9: a wildcard subscription receives all matching retained messages, however
/// many there are, even if the client reads slowly.
#[test]
fn a_wildcard_returns_every_retained_message() {
    const TOPICS: usize = 12_000;
    let broker = Start::new()
        .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
        .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
        .start();
    let mut publisher = publisher(&broker);
    for round in 0..TOPICS / 100 {
        for id in 1..=100 {
            let topic = format!("many/{id}/{round}");
            publisher.send(&wire::publish(Level::V5, QOS_1 | RETAIN, topic, id, &[], "value"));
        }
        publisher.expect_acks(AckKind::Puback, 1..=100);
    }
    broker.eventually("all messages are retained", |broker| {
        broker.metric("retainedMessages") == Some(TOPICS as f64)
    });
    let before = broker.rss_kib();
    for (connect, qos) in [
        (Connect::v5("zero"), 0),
        (Connect::v5("one").with(prop::receive_maximum(20)), 1),
        (Connect::v5("queue").persistent(), 1),
    ] {
        let mut client = Client::open_with_small_buffer(&broker, Level::V5).handshake(&connect);
        client.subscribe("many/#", qos);
        std::thread::sleep(QUIET);
        let received: BTreeSet<String> =
            (0..TOPICS).map(|_| client.recv_and_ack().topic()).collect();
        assert_eq!(received.len(), TOPICS);
        client.expect_no_more(&broker);
    }
    let growth = broker.rss_kib().saturating_sub(before);
    assert!(growth < 32 * 1024, "sending the retained messages used {growth} KiB");
    assert_eq!(broker.dropped("Channel not writable"), 0);
    assert_eq!(broker.dropped("Queue limit exceeded"), 0);
}

/// RET-11, DEV-6: the time to live of a retained message in a session's queue starts at the
/// SUBSCRIBE, however old the message is.
#[test]
fn an_old_retained_message_reaches_a_persistent_session() {
    let broker =
        Start::new().env("MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_TTL", 2).start();
    publisher(&broker).retain("t", "old");
    std::thread::sleep(Duration::from_millis(2200));
    let mut client = Client::connect(&broker, &Connect::v5("s").persistent());
    client.subscribe("t", 1);
    assert_eq!(client.recv_and_ack().payload(), "old");
}

/// RET-11, DEV-5: retained messages evict neither each other nor live messages from a session's
/// queue, even if the queue is short.
#[test]
fn retained_messages_do_not_displace_queued_ones() {
    const LIVE: usize = 100;
    let limit = "MQTT_PERSISTENT_SESSION_DEVICE_PERSISTED_MESSAGES_LIMIT";
    let broker = Start::new().env(limit, 150).start();
    let session = Connect::v5("s").persistent();
    let mut client = Client::connect(&broker, &session);
    client.subscribe("live", 1);
    client.disconnect();
    let mut publisher = publisher(&broker);
    retain_many(&mut publisher, 20, 50, "r");
    for number in 0..LIVE {
        publisher.publish("live", number.to_string(), 1);
    }
    let mut client = Client::connect(&broker, &session.with(prop::receive_maximum(20)));
    client.send(&many_subscribes(20, 1));
    for _ in 0..20 {
        client.wait_for(|packet| matches!(packet, Packet::Suback { .. }));
    }
    std::thread::sleep(QUIET);
    let received: Vec<_> = (0..LIVE + 20 * 50).map(|_| client.recv_and_ack()).collect();
    let (retained, live): (Vec<_>, Vec<_>) = received.iter().partition(|publish| publish.retain);
    assert!(live.iter().map(|publish| publish.payload().parse::<usize>().unwrap()).eq(0..LIVE));
    let topics: BTreeSet<String> = retained.iter().map(|publish| publish.topic()).collect();
    assert_eq!(topics.len(), 20 * 50);
    client.expect_no_more(&broker);
    assert_eq!(broker.dropped("Queue limit exceeded"), 0);
}

/// OUT-2: the broker looks up retained messages for one SUBSCRIBE of a client at a time, and only
/// as fast as the client reads. It stops when the client disconnects.
#[test]
fn one_retained_lookup_at_a_time_runs_for_a_stalled_client() {
    let broker = start_with_small_buffers();
    retain_many(&mut publisher(&broker), 50, 50, &"r".repeat(4000));
    let lookups = || broker.metric("retainedMsgLookup_seconds_count").unwrap_or_default();
    let mut stalled =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("stuck"));
    stalled.send(&many_subscribes(50, 0));
    broker.eventually("all SUBSCRIBEs are processed", |broker| {
        broker.metric("subscriptions") == Some(50.0)
    });
    std::thread::sleep(QUIET);
    assert!(lookups() < 40.0, "{} lookups for a client that does not read", lookups());
    stalled.reset();
    broker.eventually("the client is disconnected", |broker| {
        broker.metric("connectedSessions") == Some(0.0)
    });
    let before = lookups();
    std::thread::sleep(QUIET);
    // One lookup may already have been running.
    assert!(lookups() <= before + 1.0, "lookups for a disconnected client");
}

/// MQTT-3.10.4-2: after UNSUBACK, no more retained messages arrive.
#[test]
fn unsubscribing_stops_the_retained_messages() {
    let broker = start_with_small_buffers();
    retain_many(&mut publisher(&broker), 1, 2000, &"r".repeat(4000));
    let mut client =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("c"));
    client.send(&many_subscribes(1, 0));
    broker.eventually("the client is subscribed", |broker| {
        broker.metric("subscriptions") == Some(1.0)
    });
    std::thread::sleep(QUIET);
    client.send(&wire::unsubscribe(Level::V5, 99, &[b"many/0/#"]));
    broker.eventually("the client is unsubscribed", |broker| {
        broker.metric("subscriptions") == Some(0.0)
    });
    let mut before = 0;
    while !matches!(client.recv(), Packet::Unsuback { .. }) {
        before += 1;
    }
    assert!(before < 2000, "{before} packets before UNSUBACK");
    client.expect_no_more(&broker);
}

/// INV-5: if a client keeps subscribing without reading the retained messages, the broker refuses
/// further subscriptions that need a retained lookup until the client has caught up.
#[test]
fn pending_retained_lookups_are_limited() {
    let broker = start_with_small_buffers();
    retain_many(&mut publisher(&broker), 1, 500, &"r".repeat(4000));
    let mut client =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("c"));
    client.send(&many_subscribes(1, 0));
    let repeated = vec![(b"nothing/+".as_slice(), 0); 4096];
    for id in 2..5 {
        client.send(&wire::subscribe(Level::V5, id, &[], &repeated));
    }
    client.send(&wire::subscribe(Level::V5, 5, &[], &[(b"other", 2 << 4)]));
    client.send(&wire::subscribe(Level::V5, 6, &[], &[(b"$share/g/other", 0)]));
    // The client has not read anything yet, so all lookups are still pending.
    broker.eventually("the last SUBSCRIBE is processed", |broker| {
        broker.metric("subscriptions") == Some(4.0)
    });
    let mut reason_codes = Vec::new();
    while reason_codes.len() < 6 {
        if let Packet::Suback { codes, .. } = client.recv() {
            reason_codes.push(codes[0]);
        }
    }
    assert_eq!(reason_codes, [0, 0, 0, 0x97, 0, 0], "the last two filters need no lookup");
    broker.eventually("the client can subscribe again", |_| client.subscribe("nothing/+", 0) == 0);
}

/// MQTT-3.8.4-4: a SUBSCRIBE receives a retained message that the client has already received live,
/// even if the retained messages for an earlier SUBSCRIBE are still waiting to be sent.
#[test]
fn an_earlier_replay_does_not_hide_a_retained_message() {
    let broker = Broker::start();
    let mut publisher = publisher(&broker);
    publisher.retain("a/1", "old");
    publisher.retain("a/2", "old");
    let mut client = Client::connect(&broker, &Connect::v5("c").with(prop::receive_maximum(1)));
    client.subscribe("a/#", 1);
    let unacknowledged = client.expect_publish();
    client.subscribe("t", 0);
    publisher.retain("t", "new");
    assert!(!client.recv_and_ack().retain);
    client.subscribe("t", 0);
    client.send(&wire::ack(4, unacknowledged.id));
    assert_eq!(client.recv_and_ack().topic(), "a/2");
    let resent = client.recv_and_ack();
    assert!(resent.retain && resent.topic() == "t");
}

fn start_with_small_buffers() -> Broker {
    Start::new()
        .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
        .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
        .start()
}

/// Publishes `per_group` retained QoS 1 messages under each of `groups` prefixes `many/<group>/`.
fn retain_many(publisher: &mut Client, groups: usize, per_group: usize, payload: &str) {
    let numbers: Vec<usize> = (0..groups * per_group).collect();
    for chunk in numbers.chunks(500) {
        for (id, number) in (1..).zip(chunk) {
            let topic = format!("many/{}/{number}", number % groups);
            publisher.send(&wire::publish(Level::V5, QOS_1 | RETAIN, topic, id, &[], payload));
        }
        publisher.expect_acks(AckKind::Puback, 1..=chunk.len() as u16);
    }
}

/// Encodes one SUBSCRIBE for each topic prefix of `retain_many`.
fn many_subscribes(groups: u16, qos: u8) -> Vec<u8> {
    let subscribe = |group: u16| {
        let filter = format!("many/{group}/#");
        wire::subscribe(Level::V5, group + 1, &[], &[(filter.as_bytes(), qos)])
    };
    (0..groups).flat_map(subscribe).collect()
}

/// RET-14: memory depends on the number of topics, not on the number of updates.
#[test]
fn updates_replace_the_retained_message() {
    let broker = Broker::start();
    let mut publisher = publisher(&broker);
    let round = |publisher: &mut Client, payload: &str| {
        for topic in 0..200 {
            let topic = format!("u/{topic}");
            publisher.send(&wire::publish(Level::V5, RETAIN, topic, 0, &[], payload));
        }
        publisher.ping();
    };
    let gauges = |broker: &Broker| {
        let gauge = |name| broker.metric(name).unwrap_or_default();
        (gauge("retainedMessages"), gauge("retainedMessagesBytes"))
    };
    round(&mut publisher, "0000");
    broker.eventually("the first messages are retained", |broker| gauges(broker).0 == 200.0);
    let first_gauges = gauges(&broker);
    for number in 0..50 {
        round(&mut publisher, &format!("{number:04}"));
    }
    publisher.retain("last", "x");
    broker.eventually("all messages are processed", |broker| gauges(broker).0 == 201.0);
    publisher.retain("last", "");
    broker.eventually("the gauges are the same as after the first round", |broker| {
        gauges(broker) == first_gauges
    });
    round(&mut publisher, "");
    broker.eventually("nothing is retained", |broker| gauges(broker) == (0.0, 0.0));
}

/// RET-15, MQTT-4.7.1-1, -2, MQTT-4.7.2-1: filters match retained messages in the same way as live
/// ones, and agree with the test helper `matches`.
#[test]
fn retained_lookup_matches_like_live_routing() {
    let broker = Broker::start();
    let mut random = Random::seeded(15);
    let levels = ["", "a", "b", "my", "$x"];
    let random_path = |random: &mut Random, choices: &[&str]| {
        let count = 1 + random.below(4);
        let picked: Vec<&str> = (0..count).map(|_| *random.pick(choices)).collect();
        picked.join("/")
    };
    let mut topics: BTreeSet<String> = (0..60).map(|_| random_path(&mut random, &levels)).collect();
    topics.extend(["my/topic", "my/topic/a", "/x", "a//b"].map(String::from));
    topics.retain(|topic| !topic.is_empty() && !topic.starts_with('$'));
    let choices = ["", "a", "b", "my", "$x", "+", "+"];
    let mut filters: BTreeSet<String> =
        (0..40).map(|_| random_path(&mut random, &choices)).collect();
    let subtree_filters: Vec<String> =
        filters.iter().take(15).map(|filter| format!("{filter}/#")).collect();
    filters.extend(subtree_filters);
    filters.extend(["my/topic/#", "+", "#", "a/+/b", "+/x"].map(String::from));
    filters.retain(|filter| !filter.is_empty());
    let mut live: Vec<(String, Client)> = Vec::new();
    for filter in &filters {
        let mut subscriber = client(&broker, &format!("live {filter}"));
        subscriber.subscribe(filter, 0);
        live.push((filter.clone(), subscriber));
    }
    let mut publisher = publisher(&broker);
    for topic in topics.iter().map(String::as_str).chain([END]) {
        publisher.retain(topic, topic);
    }
    for (filter, mut subscriber) in live {
        let expected: Vec<&str> =
            topics.iter().map(String::as_str).filter(|topic| matches(&filter, topic)).collect();
        let end_markers = usize::from(matches(&filter, END));
        assert_eq!(topics_until_end(&mut subscriber, end_markers), expected, "live, {filter}");
        let mut late = client(&broker, "late");
        late.subscribe_with(&[(filter.as_bytes(), 0), (END.as_bytes(), 0)], &[]);
        assert_eq!(topics_until_end(&mut late, 1 + end_markers), expected, "retained, {filter}");
    }
}

/// The topic of the marker message, which is published last.
const END: &str = "z/the/last/of/all";

/// Collects topics until the `END` marker has arrived `end_markers` times. If `end_markers` is 0,
/// collects only the messages that have already been sent.
fn topics_until_end(client: &mut Client, end_markers: usize) -> Vec<String> {
    let (mut received, mut seen) = (BTreeSet::new(), 0);
    if end_markers == 0 {
        client.ping();
        received
            .extend(client.drain(Duration::from_millis(20)).iter().map(|publish| publish.topic()));
    }
    while seen < end_markers {
        match client.recv_and_ack().topic() {
            topic if topic == END => seen += 1,
            topic => drop(received.insert(topic)),
        }
    }
    received.into_iter().collect()
}

/// RET-18, MQTT-3.3.1-5: with many concurrent publishers, no payload is ever delivered under the
/// wrong topic. OUT-2: a subscriber never receives an older message after a newer one, whether live
/// or retained.
#[test]
fn no_older_value_follows_a_newer_one() {
    let broker = Broker::start();
    std::thread::scope(|scope| {
        for writer in 0..3 {
            let broker = &broker;
            scope.spawn(move || {
                let mut client = client(broker, &format!("writer {writer}"));
                for number in 0..1500 {
                    let topic = format!("race/{writer}/{}", number % 5);
                    let payload = format!("{topic} {number}");
                    client.send(&wire::publish(Level::V5, RETAIN, &topic, 0, &[], payload));
                    if number % 10 == 0 {
                        client.ping();
                    }
                }
                client.ping();
            });
        }
        for reader in 0..4 {
            let broker = &broker;
            scope.spawn(move || read_in_order(broker, reader));
        }
    });
}

/// Publishes `open` on a topic at QoS 2, with its own packet ID, and sends no PUBREL.
fn begin_exchange(device: &mut Client, flags: u8, topic: &str, id: u16) {
    device.send(&wire::publish(device.level, QOS_2 | RETAIN | flags, topic, id, &[], "open"));
    assert_eq!(device.wait_for_ack(AckKind::Pubrec, id), 0);
}

fn retained_values(broker: &Broker) -> Vec<String> {
    broker.settle();
    let mut reader = client(broker, "reader");
    reader.subscribe("t/+", 0);
    let messages = reader.drain_at_least(1, QUIET);
    let mut values = Vec::from_iter(messages.iter().map(|m| m.topic() + "=" + &m.payload()));
    values.sort();
    values
}

/// RET-18, QOS-1: a duplicate replaces only an older message that its client has repeated before it.
#[test]
fn a_repeated_qos_2_message_brings_no_older_value_back() {
    let topics = [(101, "t/deleted"), (102, "t/other"), (103, "t/own"), (104, "t/repeated")];
    for level in [Level::V311, Level::V5] {
        let broker = Broker::start();
        let connect = Connect::new(level, "device").persistent();
        let mut device = Client::connect(&broker, &connect);
        device.retain("t/repeated", "older");
        for (id, topic) in topics {
            begin_exchange(&mut device, 0, topic, id);
        }
        device.publish_with("t/own", "closed", RETAIN, &[]);
        device.ping();
        let mut other = publisher(&broker);
        other.retain("t/deleted", "");
        other.retain("t/other", "closed");
        broker.settle();
        device.reset();

        let mut device = Client::connect(&broker, &connect);
        device.publish_with("t/repeated", "older", QOS_1 | RETAIN | DUP, &[]);
        for (id, topic) in topics {
            begin_exchange(&mut device, DUP, topic, id);
        }
        let expected = ["t/other=closed", "t/own=closed", "t/repeated=open"];
        assert_eq!(retained_values(&broker), expected, "{level:?}");
    }
}

/// RET-18, QOS-1.
#[test]
fn a_qos_2_message_that_is_repeated_after_a_crash_replaces_no_newer_value() {
    let mut broker = Broker::start();
    let connect = Connect::v5("device").persistent();
    let mut device = Client::connect(&broker, &connect);
    begin_exchange(&mut device, 0, "t/door", 1);
    publisher(&broker).retain("t/door", "closed");
    broker.kill_and_restart();
    begin_exchange(&mut Client::connect(&broker, &connect), DUP, "t/door", 1);
    assert_eq!(retained_values(&broker), ["t/door=closed"]);
}

/// Subscribes repeatedly. Readers have different QoS, and some have a persistent session.
fn read_in_order(broker: &Broker, reader: usize) {
    let connect = Connect::v5(format!("reader {reader}"));
    let connect = if reader > 1 { connect.persistent() } else { connect };
    let mut client = Client::connect(broker, &connect);
    let mut newest: BTreeMap<String, usize> = BTreeMap::new();
    let deadline = Instant::now() + Duration::from_secs(3);
    while Instant::now() < deadline {
        client.subscribe("race/#", (reader % 2) as u8);
        for publish in client.drain(Duration::from_millis(5)) {
            let (topic, payload) = (publish.topic(), publish.payload());
            let (payload_topic, number) = payload.split_once(' ').expect("topic and number");
            assert_eq!(payload_topic, topic, "the payload belongs to the topic");
            let number = number.parse().unwrap();
            let before = newest.insert(topic.clone(), number).unwrap_or(0);
            assert!(
                before <= number,
                "{topic}: {number} after {before}, retain {}",
                publish.retain
            );
        }
        if reader == 0 {
            client.unsubscribe(&[b"race/#"]);
            client.drain(Duration::from_millis(1));
            newest.clear();
        }
    }
}

/// RET-19, MQTT-3.3.1-5, RET-8: after a crash, all retained messages are available to the first
/// client, with QoS and properties.
#[test]
fn retained_messages_survive_a_kill() {
    const TOPICS: u16 = 1500;
    let mut broker = Broker::start();
    let mut publisher = publisher(&broker);
    for number in 0..TOPICS {
        let properties = prop::user("n", number.to_string());
        let (topic, flags) = (format!("k/{number}"), ((1 + number % 2) as u8) << 1 | 1);
        let id = number % 500 + 1;
        publisher.send(&wire::publish(Level::V5, flags, topic, id, &properties, "p"));
        if number % 500 == 499 {
            for id in 1..=500 {
                if id % 2 == 0 {
                    publisher.wait_for_ack(AckKind::Pubrec, id);
                    publisher.send(&wire::ack(6, id));
                    publisher.wait_for_ack(AckKind::Pubcomp, id);
                } else {
                    publisher.wait_for_ack(AckKind::Puback, id);
                }
            }
        }
    }
    broker.kill_and_restart();
    let mut late = client(&broker, "late");
    late.subscribe("k/#", 2);
    let mut seen = BTreeSet::new();
    for _ in 0..TOPICS {
        let received = late.recv_and_ack();
        let number: u16 = received.topic()[2..].parse().unwrap();
        assert_eq!((received.qos, received.retain), ((1 + number % 2) as u8, true));
        assert_eq!(received.properties.user(), [("n".to_owned(), number.to_string())]);
        seen.insert(number);
    }
    assert_eq!(seen.len(), usize::from(TOPICS));
}
