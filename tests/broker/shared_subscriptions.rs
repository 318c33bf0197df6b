//! Shared subscriptions (SHR-9, SHR-10, SHR-12, SHR-13), and how messages are distributed among
//! members (SHR-1 … SHR-3).

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use sluice_harness::shared_groups::publish;
use sluice_harness::support::{
    Broker, Client, Connect, Level, Random, Start, TIMEOUT, matches, prop, wire,
};

const QUIET: Duration = Duration::from_millis(150);

fn client(broker: &Broker, id: &str) -> Client {
    Client::connect(broker, &Connect::v5(id))
}

fn received_topics(client: &mut Client, count: usize) -> Vec<String> {
    let mut topics: Vec<String> =
        client.drain_at_least(count, QUIET).iter().map(|publish| publish.topic()).collect();
    topics.sort();
    topics
}

/// SHR-1, section 4.8.2: each message goes to one member of a group, in turn. Other groups and
/// plain subscriptions also receive it.
#[test]
fn members_take_turns() {
    let broker = Broker::start();
    let mut members: Vec<Client> = (0..4).map(|n| client(&broker, &format!("m{n}"))).collect();
    for member in &mut members {
        assert_eq!(member.subscribe("$share/g/t", 2), 2);
    }
    let mut other = client(&broker, "other group");
    other.subscribe("$share/h/t", 2);
    let mut plain = client(&broker, "plain");
    plain.subscribe("t", 2);
    let mut publisher = client(&broker, "publisher");
    for number in 0..120 {
        publisher.publish("t", number.to_string(), number % 3);
    }
    let mut all_numbers: Vec<u8> = Vec::new();
    for member in &mut members {
        let received: Vec<u8> = member
            .drain_at_least(30, QUIET)
            .iter()
            .map(|publish| publish.payload().parse().unwrap())
            .collect();
        assert_eq!(received.len(), 30, "a quarter of the messages");
        assert!(received.is_sorted());
        all_numbers.extend(received);
    }
    all_numbers.sort_unstable();
    assert!(all_numbers.into_iter().eq(0..120));
    assert_eq!(other.drain_at_least(120, QUIET).len(), 120, "another group receives all messages");
    assert_eq!(plain.drain_at_least(120, QUIET).len(), 120);
}

/// SHR-1: a member that unsubscribes or disconnects receives nothing more. Without members,
/// messages are counted as having no subscribers.
#[test]
fn members_that_left_receive_nothing() {
    let broker = Broker::start();
    let mut members: Vec<Client> = (0..4).map(|n| client(&broker, &format!("m{n}"))).collect();
    for member in &mut members {
        member.subscribe("$share/g/t", 1);
    }
    let mut publisher = client(&broker, "publisher");
    members[0].unsubscribe(&[b"$share/g/t"]);
    members.remove(1).disconnect();
    members.remove(1).reset();
    broker.eventually("two members are disconnected", |broker| {
        broker.metric("connectedSessions") == Some(3.0)
    });
    for _ in 0..10 {
        publisher.publish("t", "m", 1);
    }
    assert_eq!(members[1].drain_at_least(10, QUIET).len(), 10);
    members[0].expect_no_more(&broker);
    members[1].unsubscribe(&[b"$share/g/t"]);
    let before = broker.dropped("No subscribers");
    for _ in 0..10 {
        publisher.publish("t", "m", 1);
    }
    broker.eventually("ten messages had no subscribers", |broker| {
        broker.dropped("No subscribers") == before + 10
    });
}

/// SHR-2: a member that does not read stays in the rotation: its messages wait, or are dropped and
/// counted if they cannot wait. The same applies if it is the only member.
#[test]
fn a_stalled_member_misses_only_its_own_messages() {
    const MESSAGES: usize = 400;
    let broker = Start::new()
        .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
        .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
        .env("NETTY_SO_SEND_BUFFER", 8)
        .env("MQTT_FLOW_CONTROL_DELAYED_QUEUE_MAX_SIZE", 0)
        .start();
    let mut slow =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("slow"));
    let mut fast = client(&broker, "fast");
    for member in [&mut slow, &mut fast] {
        member.subscribe("$share/g/t", 1);
    }
    let mut publisher = client(&broker, "publisher");
    let mut publish = |count: usize| {
        for number in 0..count {
            publisher.publish("t", format!("{number:<4096}"), 1);
        }
        publisher.ping();
    };
    for _ in 0..MESSAGES / 2 {
        publish(2);
        fast.recv_and_ack();
    }
    fast.expect_silence(QUIET);
    let dropped = broker.dropped("Channel not writable");
    assert!(
        dropped > 0 && broker.metric("nonWritableClients") == Some(1.0),
        "the slow member must be unwritable"
    );
    fast.disconnect();
    broker.await_metric("connectedSessions", 2.0);
    publish(10);
    broker.await_dropped("Channel not writable", dropped + 10);
    assert_eq!(broker.dropped("No subscribers"), 0);
    let received = slow.drain_at_least(MESSAGES / 2 - dropped, QUIET);
    assert_eq!(received.len() + dropped, MESSAGES / 2, "delivered or counted as dropped");
    broker.await_dropped("Channel not writable", dropped + 10);
}

/// SHR-2: if all members are slow and none has a persistent session, QoS 1 messages wait in memory,
/// as they do for a plain subscription.
#[test]
fn messages_wait_in_memory_if_all_members_are_slow() {
    const MESSAGES: usize = 200;
    let broker = Start::new()
        .env("NETTY_WRITE_BUFFER_HIGH_WATER_MARK", 64)
        .env("NETTY_WRITE_BUFFER_LOW_WATER_MARK", 32)
        .env("NETTY_SO_SEND_BUFFER", 8)
        .start();
    let mut slow =
        Client::open_with_small_buffer(&broker, Level::V5).handshake(&Connect::v5("slow"));
    slow.subscribe("$share/g/t", 1);
    let mut publisher = client(&broker, "publisher");
    for number in 0..MESSAGES {
        publisher.publish("t", format!("{number:<4096}"), 1);
    }
    broker.await_metric("nonWritableClients", 1.0);
    assert_eq!(slow.drain_at_least(MESSAGES, QUIET).len(), MESSAGES);
}

/// SHR-3: while all members of a persistent group are offline, messages are queued and survive a
/// crash. Each goes to one member.
#[test]
fn a_persistent_group_queues_messages_while_it_is_offline() {
    let mut broker = Broker::start();
    let connects = ["a", "b"].map(|id| Connect::v5(id).persistent());
    for connect in &connects {
        let mut member = Client::connect(&broker, connect);
        member.subscribe("$share/g/t", 1);
        member.disconnect();
    }
    let mut publisher = client(&broker, "publisher");
    for number in 0..20 {
        publisher.publish("t", number.to_string(), 1);
    }
    broker.kill_and_restart();
    let mut received: Vec<usize> = Vec::new();
    for connect in &connects {
        let mut member = Client::connect(&broker, connect);
        let messages = member.drain_until(QUIET, |count| received.len() + count >= 20);
        received.extend(messages.iter().map(|publish| publish.payload().parse::<usize>().unwrap()));
    }
    received.sort_unstable();
    assert!(received.into_iter().eq(0..20), "each message went to one member");
}

/// SHR-9, MQTT-4.7.1-1, -2, MQTT-4.7.2-1: filters of shared subscriptions match in the same way as
/// others.
#[test]
fn wildcards_match_in_shared_subscriptions() {
    let broker = Broker::start();
    let filters = ["$share/g/s/#", "$share/g/+/x", "$share/g/#", "$share/g/s/+/y", "$share/g/+"];
    let mut members: Vec<(&str, Client)> =
        filters.iter().map(|filter| (*filter, client(&broker, filter))).collect();
    for (filter, member) in &mut members {
        assert_eq!(member.subscribe(*filter, 1), 1);
    }
    let published = ["s", "s/a", "s/x", "y/x", "s/a/y", "/x", "a"];
    let mut publisher = client(&broker, "publisher");
    for topic in published {
        publisher.publish(topic, "m", 1);
    }
    assert!(publisher.publish("$SYS/x", "m", 1) >= 0x80);
    for (filter, mut member) in members {
        let plain = filter.strip_prefix("$share/g/").unwrap();
        let mut expected: Vec<&str> =
            published.into_iter().filter(|topic| matches(plain, topic)).collect();
        expected.sort_unstable();
        assert_eq!(received_topics(&mut member, expected.len()), expected, "{filter}");
    }
}

/// A stored message identifies its group by the XXH3 hash of the group's filter. A second group
/// with the same hash would get the messages of the first.
#[test]
fn a_filter_with_the_hash_of_another_group_is_refused() {
    let [first, colliding] = [('a', 'b'), ('b', 'a')].map(|(first, other)| {
        let [start, middle, end] = [81, 59, 128].map(|length| "x".repeat(length));
        format!("$share/{start}paaa{first}{middle}9BWR{other}{end}/t")
    });
    let hash = |filter: &str| xxhash_rust::xxh3::xxh3_64(filter.as_bytes());
    assert_eq!(hash(&first), hash(&colliding));
    let broker = Broker::start();
    let mut member = client(&broker, "member");
    assert_eq!(member.subscribe(&first, 1), 1);
    let mut other = client(&broker, "other");
    assert_eq!(other.subscribe(&colliding, 1), 0x8F);
    assert_eq!(other.subscribe(&first, 1), 1);
}

#[test]
fn no_local_on_a_shared_subscription_is_refused() {
    let broker = Broker::start();
    let mut client = client(&broker, "s");
    client.send(&wire::subscribe(Level::V5, 1, &[], &[(b"$share/g/t", 0x04)]));
    client.expect_disconnect(&[0x82]);
}

/// SHR-12, MQTT-3.10.4-1: a shared and a plain subscription with the same filter are independent:
/// both receive the message, and each is removed separately.
#[test]
fn shared_and_plain_subscriptions_are_independent() {
    let broker = Broker::start();
    let mut publisher = client(&broker, "publisher");
    let filters: [&[u8]; 2] = [b"t/x", b"$share/g/t/x"];
    for first in 0..2 {
        for removed in 0..2 {
            let mut client = client(&broker, "s");
            client.subscribe(filters[first], 1);
            client.subscribe(filters[1 - first], 1);
            publisher.publish("t/x", "m", 1);
            assert_eq!(
                client.drain_at_least(2, QUIET).len(),
                2,
                "one message for each subscription"
            );
            assert_eq!(client.unsubscribe(&[filters[removed]]), [0]);
            assert_eq!(client.unsubscribe(&[filters[removed]]), [0x11]);
            publisher.publish("t/x", "m", 1);
            assert_eq!(client.drain_at_least(1, QUIET).len(), 1);
            assert_eq!(client.unsubscribe(&[filters[1 - removed]]), [0]);
            publisher.publish("t/x", "m", 1);
            client.expect_no_more(&broker);
            client.disconnect();
        }
    }
}

/// SHR-12: after random SUBSCRIBEs and UNSUBSCRIBEs with shared and plain filters, the number of
/// deliveries matches a model.
#[test]
fn random_shared_subscriptions_match_the_model() {
    const FILTERS: [&str; 4] = ["t/x", "t/+", "$share/g/t/x", "$share/h/t/x"];
    let broker = Broker::start();
    let mut random = Random::seeded(12);
    let mut clients: Vec<Client> = (0..3).map(|n| client(&broker, &format!("c{n}"))).collect();
    let mut model: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    let mut publisher = client(&broker, "publisher");
    for round in 0..150 {
        for _ in 0..4 {
            let (index, filter) = (random.below(3), *random.pick(&FILTERS));
            let members = model.entry(filter).or_default();
            if random.below(2) == 0 {
                clients[index].subscribe(filter, 1);
                members.retain(|member| *member != index);
                members.push(index);
            } else {
                let known = members.contains(&index);
                let code = clients[index].unsubscribe(&[filter.as_bytes()])[0];
                assert_eq!(code, if known { 0 } else { 0x11 });
                members.retain(|member| *member != index);
            }
        }
        publisher.publish("t/x", round.to_string(), 1);
        let is_subscribed =
            |filter: &str, index: usize| model.get(filter).is_some_and(|m| m.contains(&index));
        let plain = (0..3)
            .filter(|index| is_subscribed("t/x", *index) || is_subscribed("t/+", *index))
            .count();
        let groups = FILTERS[2..]
            .iter()
            .filter(|filter| model.get(**filter).is_some_and(|members| !members.is_empty()))
            .count();
        let mut received = 0;
        let deadline = Instant::now() + TIMEOUT;
        while received < plain + groups && Instant::now() < deadline {
            for client in &mut clients {
                while let Some(publish) = client.recv_and_ack_within(Duration::from_millis(2)) {
                    assert_eq!(publish.payload(), round.to_string());
                    received += 1;
                }
            }
        }
        assert_eq!(received, plain + groups, "round {round}");
    }
}

/// SHR-13, MQTT-3.3.4-3: a message for a shared subscription carries only that subscription's
/// identifier, even if a plain subscription also matches. This holds for live and queued messages,
/// and after a restart.
#[test]
fn shared_messages_carry_the_subscription_identifier() {
    let mut broker = Broker::start();
    let session = Connect::v5("s").persistent();
    let mut client = Client::connect(&broker, &session);
    client.subscribe_with(&[(b"$share/g/t", 1)], &prop::subscription_id(7));
    client.subscribe_with(&[(b"t", 1)], &prop::subscription_id(8));
    let check = |client: &mut Client| {
        let mut ids: Vec<Vec<u32>> =
            (0..2).map(|_| client.recv_and_ack().properties.subscription_ids()).collect();
        ids.sort();
        assert_eq!(ids, [[7], [8]]);
    };
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "live", 1);
    check(&mut client);
    client.disconnect();
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "queued", 1);
    broker.restart();
    let mut client = Client::connect(&broker, &session);
    check(&mut client);
    Client::connect(&broker, &Connect::v5("publisher")).publish("t", "after", 1);
    check(&mut client);
    client.expect_silence(QUIET);
}

/// SHR-5, INV-2: after a crash, a persistent member receives the messages that a non-persistent
/// member had not acknowledged. Acknowledged messages are not repeated.
#[test]
fn a_kill_returns_the_messages_of_a_non_persistent_member() {
    const MESSAGES: usize = 100;
    let mut broker = Start::new().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", 50).start();
    let mut publisher = Client::connect(&broker, &Connect::v5("p"));
    let persistent = Connect::v5("persistent").persistent();
    let mut persistent_member = Client::connect(&broker, &persistent);
    persistent_member.subscribe("$share/g/t", 1);
    let mut reader = Client::connect(&broker, &Connect::v5("reads"));
    reader.subscribe("$share/g/t", 1);
    publish(&mut publisher, "t", 1, 0..MESSAGES);
    let take_share = |member: &mut Client| member.drain_at_least(MESSAGES / 2, QUIET).len();
    assert_eq!(take_share(&mut reader) + take_share(&mut persistent_member), MESSAGES);
    reader.disconnect();

    let slow = Connect::v5("slow").with(prop::receive_maximum(10));
    let mut slow = Client::connect(&broker, &slow);
    slow.subscribe("$share/g/t", 1);
    publish(&mut publisher, "t", 1, 0..MESSAGES);
    let first = slow.expect_publish();
    slow.send(&wire::ack(4, first.id));
    let received = take_share(&mut persistent_member);
    // Wait until the dispatcher has committed its position, and a checkpoint has stored it.
    std::thread::sleep(Duration::from_secs(2));
    broker.kill_and_restart();
    let mut persistent_member = Client::connect(&broker, &persistent);
    let returned = persistent_member.drain_at_least(MESSAGES / 2 - 1, 2 * QUIET).len();
    assert_eq!((received, returned), (MESSAGES / 2, MESSAGES / 2 - 1));
}

/// After a crash, unacknowledged messages that a non-persistent member took from the group's
/// backlog return to the group, whether or not a checkpoint was written in between.
#[test]
fn a_kill_returns_the_backlog_of_a_non_persistent_member() {
    for checkpoint_ms in [50, 600_000] {
        let start = Start::new().env("STORAGE_EMBEDDED_CHECKPOINT_INTERVAL_MS", checkpoint_ms);
        let mut broker = start.start();
        let persistent = Connect::v5("persistent").persistent();
        Client::connect(&broker, &persistent).subscribe("$share/g/t", 1);
        let mut publisher = Client::connect(&broker, &Connect::v5("p"));
        publish(&mut publisher, "t", 1, 0..100);
        let slow = Connect::v5("slow").with(prop::receive_maximum(10));
        let mut slow = Client::connect(&broker, &slow);
        slow.subscribe("$share/g/t", 1);
        (0..10).for_each(|_| _ = slow.expect_publish());
        std::thread::sleep(Duration::from_secs(1));
        broker.kill_and_restart();
        let received = Client::connect(&broker, &persistent).drain_at_least(100, 2 * QUIET);
        let mut payloads: Vec<String> = received.iter().map(|message| message.payload()).collect();
        payloads.sort_unstable();
        payloads.dedup();
        assert_eq!(payloads.len(), 100, "checkpoints every {checkpoint_ms} ms");
    }
}
