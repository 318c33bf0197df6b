//! Several nodes behave like one broker: session take-over, Wills, retained messages, QoS and
//! shared subscriptions work across nodes. IDs such as CLU-1 refer to `docs/requirements.md`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use sluice_harness::services::services;
use sluice_harness::support::wire::{QOS_1, QOS_2};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Packet, Start, Will, wire};

/// Starts nodes `a`, `b`, … on one Kafka and one Redis. A warning or error in the log of a node
/// fails the test, unless it contains one of the texts in `allowed`.
pub(crate) fn nodes(count: usize, allowed: &[&str]) -> Vec<Broker> {
    nodes_with(count, &[], allowed)
}

/// Waits until a node that the others had given up has restarted itself this often, and is ready.
#[track_caller]
pub(crate) fn await_rejoin(node: &Broker, times: usize) {
    node.eventually("the node is back", |node| {
        let log = node.log();
        let runs = log.split("restarting to rejoin").skip(1);
        runs.filter(|run| run.contains("ready to accept connections")).count() >= times
    });
}

/// Like `nodes`, with settings for all nodes.
pub(crate) fn nodes_with(count: usize, settings: &[(&str, &str)], allowed: &[&str]) -> Vec<Broker> {
    let to_owned = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
    let settings: Vec<(String, String)> = settings.iter().map(to_owned).collect();
    nodes_with_own_settings(&vec![settings; count], allowed)
}

/// Like `nodes`, with separate settings for each node.
pub(crate) fn nodes_with_own_settings(
    settings: &[Vec<(String, String)>],
    allowed: &[&str],
) -> Vec<Broker> {
    nodes_from(&Start::new(), settings, allowed)
}

/// Like `nodes_with_own_settings`, with the options of `base`.
pub(crate) fn nodes_from(
    base: &Start,
    settings: &[Vec<(String, String)>],
    allowed: &[&str],
) -> Vec<Broker> {
    let prefix = services().prefix();
    let start = |(node, node_settings): (&str, &Vec<(String, String)>)| {
        // Tests that allow all warnings inject faults, so they need the broker's default timeouts
        // instead of the longer ones that other tests use.
        let start = match allowed.contains(&"WARN") {
            true => base.clone().default_timeouts(),
            false => base.clone(),
        };
        let start = start
            .env("TB_SERVICE_ID", node)
            .env("TB_KAFKA_PREFIX", &prefix)
            .env("CACHE_PREFIX", &prefix);
        let start = node_settings.iter().fold(start, |start, (name, value)| start.env(name, value));
        allowed.iter().fold(start, |start, text| start.allow_log(text)).start()
    };
    ["a", "b", "c"].into_iter().zip(settings).map(start).collect()
}

fn client(broker: &Broker, id: &str) -> Client {
    Client::connect(broker, &Connect::v5(id))
}

pub(crate) fn payloads(client: &mut Client, count: usize) -> Vec<String> {
    (0..count).map(|_| client.recv_and_ack().payload()).collect()
}

fn numbers(range: std::ops::Range<usize>) -> Vec<String> {
    range.map(|number| number.to_string()).collect()
}

/// ORD-1, ORD-5: subscribers on another node get messages in order, live and retained. After
/// a SUBACK, they get every message that any node accepts.
#[test]
fn messages_reach_subscribers_on_every_node() {
    let nodes = nodes(2, &[]);
    let mut publisher = client(&nodes[0], "publisher");
    publisher.retain("kept/1", "retained on a");
    for (round, qos) in [0, 1, 2].into_iter().enumerate() {
        let mut on_b = client(&nodes[1], "there");
        let topic = format!("t/{round}");
        on_b.subscribe(&topic, 2);
        (0..20).for_each(|number| _ = publisher.publish(&topic, number.to_string(), qos));
        assert_eq!(payloads(&mut on_b, 20), numbers(0..20));
        on_b.disconnect();
    }
    let mut on_b = client(&nodes[1], "there");
    on_b.subscribe("kept/#", 1);
    assert_eq!(on_b.recv_and_ack().payload(), "retained on a");
    on_b.retain("kept/1", "");
    on_b.disconnect();
    let mut on_a = client(&nodes[0], "here");
    on_a.subscribe("kept/#", 1);
    on_a.subscribe("t/end", 1);
    publisher.publish("t/end", "nothing before", 1);
    assert_eq!(on_a.recv_and_ack().payload(), "nothing before");
}

/// OUT-2: clients subscribe on one node while a retained message is replaced on another.
/// They get the retained value first, then all later ones, each once.
#[test]
fn a_new_subscriber_gets_each_value_once() {
    const ROUNDS: usize = 40;
    let nodes = nodes(2, &[]);
    let mut publisher = client(&nodes[0], "publisher");
    publisher.retain("k", "0");
    let is_done = AtomicU32::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut value = 0;
            while is_done.load(Ordering::Relaxed) == 0 {
                value += 1;
                publisher.retain("k", value.to_string());
            }
        });
        // Stops the publisher, even when an assertion fails.
        let _end = Defer(|| is_done.store(1, Ordering::Relaxed));
        for round in 0..ROUNDS {
            let mut subscriber = client(&nodes[1], &format!("s{round}"));
            subscriber.subscribe("k", (round % 3) as u8);
            let values = payloads(&mut subscriber, 4);
            let values: Vec<usize> = values.iter().map(|value| value.parse().unwrap()).collect();
            let expected: Vec<usize> = (values[0]..values[0] + 4).collect();
            assert_eq!(values, expected, "round {round}");
        }
    });
}

struct Defer<F: FnMut()>(F);

impl<F: FnMut()> Drop for Defer<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}

/// TKO-1, SES-6, SES-8, WIL-1: the new node has the client's session. The old connection gets
/// 0x8E, queued messages arrive once and in order, and the Will is published.
#[test]
fn a_session_moves_with_its_client() {
    let nodes = nodes(2, &[]);
    let mut watcher = client(&nodes[0], "watcher");
    watcher.subscribe("w", 1);
    let mover = Connect::v5("mover").persistent();
    let will = Will::new("w", "cut").qos(1);
    let mut old = Client::connect(&nodes[0], &mover.clone().will(will));
    assert!(!old.session_present);
    old.subscribe("q", 1);
    let mut publisher = client(&nodes[1], "publisher");
    for round in 0..4 {
        let (from, to) = (round * 10, round * 10 + 10);
        let mut new = Client::connect(&nodes[(round + 1) % 2], &mover);
        assert!(new.session_present, "round {round}");
        old.expect_disconnect(&[0x8E]);
        (from..to).for_each(|number| _ = publisher.publish("q", number.to_string(), 1));
        assert_eq!(payloads(&mut new, 10), numbers(from..to), "round {round}");
        new.ping();
        old = new;
    }
    assert_eq!(watcher.recv_and_ack().payload(), "cut");
    old.disconnect();
    (40..60).for_each(|number| _ = publisher.publish("q", number.to_string(), 1));
    let mut reconnected = Client::connect(&nodes[1], &mover);
    assert!(reconnected.session_present);
    assert_eq!(payloads(&mut reconnected, 20), numbers(40..60));
    reconnected.ping();
    reconnected.unsubscribe(&[b"q"]);
    reconnected.disconnect();
    let clean = Client::connect(&nodes[0], &Connect::v5("mover"));
    assert!(!clean.session_present, "a clean start ends the session on all nodes");
    clean.disconnect();
    assert!(!Client::connect(&nodes[1], &mover).session_present);
}

/// QOS-1: a publisher repeats its QoS 2 messages on another node.
#[test]
fn a_repeated_qos2_publish_is_delivered_once() {
    let nodes = nodes(2, &[]);
    let mut subscriber = client(&nodes[1], "subscriber");
    subscriber.subscribe("t", 2);
    let connect = Connect::v5("publisher").persistent();
    let publish = |client: &mut Client, dup: u8, id: u16, payload: &str| {
        client.send(&wire::publish(client.level, QOS_2 | dup << 3, "t", id, &[], payload));
        assert_eq!(client.wait_for_ack(AckKind::Pubrec, id), 0);
    };
    let mut publisher = Client::connect(&nodes[0], &connect);
    publish(&mut publisher, 0, 1, "one");
    publish(&mut publisher, 0, 2, "two");
    publisher.reset();
    let mut publisher = Client::connect(&nodes[1], &connect);
    assert!(publisher.session_present);
    publish(&mut publisher, 1, 1, "one");
    publish(&mut publisher, 1, 2, "two");
    for id in [1, 2] {
        publisher.send(&wire::ack(6, id));
        assert_eq!(publisher.wait_for_ack(AckKind::Pubcomp, id), 0);
    }
    publish(&mut publisher, 0, 1, "three");
    assert_eq!(payloads(&mut subscriber, 3), ["one", "two", "three"]);
    subscriber.expect_no_more(&nodes[0]);
}

/// SHR-1: each message goes to exactly one member. The members are on two nodes, and only some have
/// persistent sessions.
#[test]
fn a_shared_subscription_has_members_on_every_node() {
    let nodes = nodes(2, &[]);
    let mut members = vec![
        client(&nodes[0], "m0"),
        client(&nodes[1], "m1"),
        Client::connect(&nodes[0], &Connect::v5("m2").persistent()),
        Client::connect(&nodes[1], &Connect::v5("m3").persistent()),
    ];
    members.iter_mut().for_each(|member| _ = member.subscribe("$share/g/t", 2));
    let mut publishers = [client(&nodes[0], "p0"), client(&nodes[1], "p1")];
    for number in 0..60 {
        publishers[number % 2].publish("t", number.to_string(), (number % 3) as u8);
    }
    // Collect the messages of all members.
    let mut received = Vec::new();
    for member in &mut members {
        let actual: Vec<String> = member
            .drain_at_least(1, Duration::from_secs(1))
            .iter()
            .map(|publish| publish.payload())
            .collect();
        assert!(!actual.is_empty(), "every member gets messages");
        received.extend(actual);
    }
    received.sort_by_key(|number| number.parse::<usize>().unwrap());
    assert_eq!(received, numbers(0..60));
}

/// CLU-1, CLU-3, SES-6, WIL-11: the sessions of a killed node continue on other nodes with all
/// acknowledged messages, once and in order. Its clients' Wills are published.
#[test]
fn no_message_is_lost_when_a_node_is_killed() {
    let allowed = ["missed its heartbeats"];
    let mut nodes = nodes(3, &allowed);
    let mut watcher = client(&nodes[1], "watcher");
    watcher.subscribe("w", 1);
    let offline = Connect::v5("away").persistent();
    let mut offline_client = Client::connect(&nodes[0], &offline);
    offline_client.subscribe("q", 1);
    offline_client.disconnect();
    let online = Connect::v5("here").persistent();
    let mut online_client =
        Client::connect(&nodes[0], &online.clone().will(Will::new("w", "gone").qos(1)));
    online_client.subscribe("q", 1);
    let mut publisher = client(&nodes[1], "publisher");
    (0..50).for_each(|number| _ = publisher.publish("q", number.to_string(), 1));
    assert_eq!(payloads(&mut online_client, 50), numbers(0..50));
    online_client.ping();
    nodes[0].kill();
    (50..100).for_each(|number| _ = publisher.publish("q", number.to_string(), 1));
    assert_eq!(watcher.recv_and_ack().payload(), "gone");
    (100..120).for_each(|number| _ = publisher.publish("q", number.to_string(), 1));
    let mut reconnected = Client::connect(&nodes[2], &online);
    assert!(reconnected.session_present);
    // The killed node may not have stored the client's last acknowledgements, so some of the first
    // 50 messages may be sent again.
    let mut received = vec![reconnected.recv_and_ack()];
    while received.last().is_some_and(|last| last.payload() != "119") {
        received.push(reconnected.recv_and_ack());
    }
    let acknowledged =
        received.iter().take_while(|publish| publish.payload().parse::<u32>().unwrap() < 50);
    let repeated = acknowledged.count();
    assert!(received[..repeated].iter().all(|publish| publish.dup));
    let received: Vec<String> =
        received[repeated..].iter().map(|publish| publish.payload()).collect();
    assert_eq!(received, numbers(50..120));
    reconnected.ping();
    let mut reconnected = Client::connect(&nodes[1], &offline);
    assert!(reconnected.session_present);
    assert_eq!(payloads(&mut reconnected, 120), numbers(0..120));
    reconnected.ping();
    reconnected.expect_silence(Duration::from_millis(100));
    nodes[0].start_again();
    let mut reconnected = Client::connect(&nodes[0], &offline);
    publisher.publish("q", "after", 1);
    assert_eq!(reconnected.recv_and_ack().payload(), "after");
}

/// TKO-6, WIL-11, CLU-7: other nodes take over the sessions of a suspended node. When that node
/// resumes, it closes its connections and joins again.
#[test]
fn a_suspended_node_rejoins_when_it_was_declared_dead() {
    let allowed = ["missed its heartbeats", "excluded this node"];
    let nodes = nodes(2, &allowed);
    let mut watcher = client(&nodes[1], "watcher");
    watcher.subscribe("w", 1);
    let connect = Connect::v5("x").persistent();
    let with_will = connect.clone().will(Will::new("w", "gone").qos(1));
    let mut old = Client::connect(&nodes[0], &with_will);
    old.subscribe("q", 1);
    old.ping();
    nodes[0].pause();
    assert_eq!(watcher.recv_and_ack().payload(), "gone", "node b declares node a failed");
    let mut new = Client::connect(&nodes[1], &connect);
    assert!(new.session_present);
    nodes[0].resume();
    old.expect_close();
    await_rejoin(&nodes[0], 1);
    let reports = |kind: &str| {
        let series = format!("sluiceProblems{{kind=\"{kind}\",severity=\"warning\"}}");
        nodes[0].metric(&series) >= Some(1.0)
    };
    nodes[0].eventually("the rejoin is reported", |_| reports("node-rejoined"));
    assert!(!reports("node-crashed"));
    let mut publisher = client(&nodes[0], "publisher");
    publisher.publish("q", "to the new one", 1);
    assert_eq!(new.recv_and_ack().payload(), "to the new one");
    watcher.ping();
    watcher.expect_silence(Duration::from_millis(100));
}

/// CLU-5, ORD-5: every client gets the messages that another node accepts after its SUBACK.
#[test]
fn many_clients_can_subscribe_to_wildcards_at_once() {
    const CLIENTS: usize = 150;
    let nodes = nodes(3, &[]);
    let connect = |number: usize| client(&nodes[number % 3], &format!("c{number}"));
    let mut clients: Vec<Client> = (0..CLIENTS).map(connect).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        let filters: Vec<String> = (0..5).map(|k| format!("c/{number}/{k}/+/#")).collect();
        let filters: Vec<(&[u8], u8)> =
            filters.iter().map(|filter| (filter.as_bytes(), 1)).collect();
        client.send(&wire::subscribe(client.level, 1, &[], &filters));
    }
    let mut publishers = [0, 1, 2].map(|node| client(&nodes[node], &format!("p{node}")));
    for (number, client) in clients.iter_mut().enumerate() {
        match client.recv() {
            Packet::Suback { codes, .. } => assert_eq!(codes, [1; 5]),
            other => panic!("{other:?}"),
        }
        let publisher = &mut publishers[(number + 1) % 3];
        let publish = |k: u16| {
            let (topic, payload) = (format!("c/{number}/{k}/x/y"), k.to_string());
            wire::publish(Level::V5, QOS_1, topic, k + 1, &[], payload)
        };
        publisher.send(&(0..5).flat_map(publish).collect::<Vec<u8>>());
        publisher.expect_acks(AckKind::Puback, 1..=5);
    }
    for client in &mut clients {
        assert_eq!(payloads(client, 5), numbers(0..5));
    }
}

/// SES-6: after a clean shutdown of its node, a session continues on another one.
#[test]
fn sessions_move_when_a_node_shuts_down() {
    let mut nodes = nodes(2, &[]);
    let connect = Connect::v5("x").persistent();
    let mut old = Client::connect(&nodes[0], &connect);
    old.subscribe("q", 1);
    old.ping();
    let mut publisher = client(&nodes[1], "publisher");
    nodes[0].stop();
    (0..20).for_each(|number| _ = publisher.publish("q", number.to_string(), 1));
    let mut new = Client::connect(&nodes[1], &connect);
    assert!(new.session_present);
    assert_eq!(payloads(&mut new, 20), numbers(0..20));
}
