//! APPLICATION clients that move to another node, or whose node fails (APP-1, APP-2).

use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::{Offset, TopicPartitionList};
use serde_json::json;
use sluice_harness::operator::{Operator, PASSWORD};
use sluice_harness::services::services;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Publish, Start, prop, wire};

use crate::redis_server::eventually;

/// Starts two nodes, with credentials for a DEVICE and an APPLICATION client. Also returns the
/// prefix of their topics.
fn nodes() -> (Vec<Broker>, String) {
    let prefix = services().prefix();
    let start = |node: &str| {
        Start::new()
            .env("TB_SERVICE_ID", node)
            .env("TB_KAFKA_PREFIX", &prefix)
            .env("CACHE_PREFIX", &prefix)
            .env("SECURITY_ADMIN_PASSWORD", PASSWORD)
            .env("SECURITY_MQTT_BASIC_ENABLED", "true")
            // After a test has killed a node, the other node may notice before the test ends.
            .allow_log("missed its heartbeats")
            .start()
    };
    let nodes: Vec<Broker> = ["a", "b"].into_iter().map(start).collect();
    let operator = Operator::login(&nodes[0]);
    operator.credential("dev", &json!({ "userName": "dev" }));
    operator.application_user();
    let other = Operator::login(&nodes[1]);
    nodes[1].eventually("the credential is known to every node", |_| {
        let list = other.get("/api/mqtt/client/credentials?pageSize=10").ok();
        list["totalElements"] == 2
    });
    (nodes, prefix)
}

fn app() -> Connect {
    Connect::v5("mover/1").user("app").persistent().with(prop::receive_maximum(10))
}

fn publish(publisher: &mut Client, numbers: std::ops::Range<usize>, qos: u8) {
    for number in numbers {
        publisher.publish("t", number.to_string(), qos);
    }
}

/// APP-2, TKO-1: unacknowledged messages are sent again with DUP and the same ID, QoS 2 exchanges
/// continue, and later messages follow in order, from either node.
#[test]
fn an_application_client_continues_on_another_node() {
    let (nodes, _) = nodes();
    let mut old = Client::connect(&nodes[0], &app());
    old.subscribe("t", 2);
    let mut publishers: Vec<Client> = (0..2)
        .map(|node| Client::connect(&nodes[node], &Connect::v5(format!("p{node}")).user("dev")))
        .collect();
    let mut next = 0;
    for round in 0..3 {
        publish(&mut publishers[round % 2], next..next + 2, 2);
        // PUBCOMP precedes routing, so the other publisher could overtake these messages.
        let mut sent: Vec<Publish> = (0..2).map(|_| old.expect_publish()).collect();
        publish(&mut publishers[(round + 1) % 2], next + 2..next + 20, 1);
        sent.extend((2..10).map(|_| old.expect_publish()));
        assert_eq!(sent[9].payload(), (next + 9).to_string(), "round {round}");
        old.send(&wire::ack(5, sent[1].id));
        assert_eq!(old.wait_for_ack(AckKind::Pubrel, sent[1].id), 0);
        let mut new = Client::connect(&nodes[(round + 1) % 2], &app());
        assert!(new.session_present, "round {round}");
        old.expect_disconnect(&[0x8E]);
        assert_eq!(new.wait_for_ack(AckKind::Pubrel, sent[1].id), 0);
        new.send(&wire::ack(7, sent[1].id));
        for (index, earlier) in sent.iter().enumerate().filter(|(index, _)| *index != 1) {
            let resent = new.expect_publish();
            assert_eq!((resent.payload(), resent.id), (earlier.payload(), earlier.id), "{index}");
            assert!(resent.dup, "{index} is sent again");
            match resent.qos {
                1 => new.send(&wire::ack(4, resent.id)),
                _ => {
                    new.send(&wire::ack(5, resent.id));
                    assert_eq!(new.wait_for_ack(AckKind::Pubrel, resent.id), 0);
                    new.send(&wire::ack(7, resent.id));
                }
            }
        }
        for number in next + 10..next + 20 {
            assert_eq!(new.recv_and_ack().payload(), number.to_string(), "round {round}");
        }
        new.ping();
        next += 20;
        old = new;
    }
}

/// APP-1, CLU-1: a node fails while its client is offline. The client gets the whole backlog from
/// another node, once and in order.
#[test]
fn a_backlog_survives_the_node_that_appended_it() {
    let (mut nodes, _) = nodes();
    let mut client = Client::connect(&nodes[0], &app());
    client.subscribe("t", 1);
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p").user("dev"));
    publish(&mut publisher, 0..5, 1);
    for number in 0..5 {
        assert_eq!(client.recv_and_ack().payload(), number.to_string());
    }
    client.ping();
    client.disconnect();
    publish(&mut publisher, 5..150, 1);
    nodes[0].kill();
    publish(&mut publisher, 150..200, 1);
    let mut client = Client::connect(&nodes[1], &app());
    assert!(client.session_present);
    let mut received: Vec<usize> = Vec::new();
    while received.last() != Some(&199) {
        received.push(client.recv_and_ack().payload().parse().unwrap());
    }
    // The killed node may not have stored the acknowledgements of the first five messages, so these
    // may be sent again.
    let first = received[0];
    assert!(first <= 5, "{received:?}");
    assert_eq!(received, (first..200).collect::<Vec<_>>());
}

/// SHR-4: a member leaves a node with a long queue, and empties the queue on another node. It must
/// also receive the group's backlog, which is a separate queue.
#[test]
fn a_member_that_moves_with_a_long_queue_receives_the_group_backlog() {
    let (nodes, _) = nodes();
    let mut publisher = Client::connect(&nodes[0], &Connect::v5("p").user("dev"));
    // Either node may own the group.
    for (from, to) in [(0, 1), (1, 0)] {
        let mut member = Client::connect(&nodes[from], &app());
        member.subscribe("t", 1);
        member.subscribe("$share/g/shared", 1);
        member.disconnect();
        publish(&mut publisher, 0..30, 1);
        publisher.publish("shared", "30", 1);
        let mut member = Client::connect(&nodes[to], &app());
        let received = (0..=30).map(|_| member.recv_and_ack().payload().parse::<usize>().unwrap());
        let own: Vec<_> = received.filter(|number| *number != 30).collect();
        assert_eq!(own, Vec::from_iter(0..30), "on node {to}");
        member.ping();
        member.disconnect();
    }
}

/// SHR-4: a large backlog overflows into a topic, and comes back in order, with later messages
/// behind it. The topic is deleted with the group.
#[test]
fn the_overflow_of_a_group_survives_a_crash_and_keeps_its_order() {
    let services = services();
    let (mut nodes, prefix) = nodes();
    let mut member = Client::connect(&nodes[1], &app());
    member.subscribe("$share/g/t", 1);
    member.disconnect();
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p").user("dev"));
    let payload = |number: usize| format!("{number}{}", " ".repeat(400_000));
    (0..40).for_each(|number| _ = publisher.publish("t", payload(number), 1));
    let topics = || application_topics(services.kafka(), &prefix);
    nodes[1].eventually("the group has a topic", |_| topics().len() == 2);
    nodes[0].kill();
    let mut member = Client::connect(&nodes[1], &app());
    for number in 0..50 {
        assert_eq!(member.recv_and_ack().payload().trim(), number.to_string());
        if number < 10 {
            publisher.publish("t", payload(40 + number), 1);
        }
    }
    member.disconnect();
    Client::connect(&nodes[1], &Connect::v5("mover/1").user("app")).disconnect();
    nodes[1].eventually("the topics are deleted", |_| topics().is_empty());
}

const KAFKA_TIMEOUT: Duration = Duration::from_secs(30);

/// A Kafka consumer with the group ID of APPLICATION sessions. It does not join the group.
fn group_client(servers: &str, prefix: &str) -> BaseConsumer {
    ClientConfig::new()
        .set("bootstrap.servers", servers)
        .set("group.id", format!("{prefix}application-persisted-msg-consumer-group"))
        .set("enable.auto.commit", "false")
        .create()
        .unwrap()
}

/// The topics of APPLICATION sessions.
pub(crate) fn application_topics(servers: &str, prefix: &str) -> Vec<String> {
    let metadata = group_client(servers, prefix).fetch_metadata(None, KAFKA_TIMEOUT).unwrap();
    let start = format!("{prefix}tbmq.msg.app.");
    let names = metadata.topics().iter().map(|topic| topic.name().to_owned());
    names.filter(|name| name.starts_with(&start)).collect()
}

/// Waits until there are exactly `count` topics. A busy Kafka lists a topic seconds after it has
/// confirmed its creation.
pub(crate) fn await_application_topics(servers: &str, prefix: &str, count: usize) -> Vec<String> {
    eventually(&format!("{count} application topics"), || {
        Some(application_topics(servers, prefix)).filter(|topics| topics.len() == count)
    })
}

/// The offset that the consumer group has committed, or `None` if the request fails. Requests fail
/// until Kafka has chosen a coordinator for the group.
pub(crate) fn committed_offset(servers: &str, prefix: &str, topic: &str) -> Option<Offset> {
    let mut list = TopicPartitionList::new();
    list.add_partition(topic, 0);
    let committed = group_client(servers, prefix).committed_offsets(list, KAFKA_TIMEOUT).ok()?;
    committed.find_partition(topic, 0).map(|partition| partition.offset())
}

/// APP-1, APP-2: tools that monitor Kafka consumer lag can see the committed position. The topic is
/// deleted with its session.
#[test]
fn the_position_of_an_application_client_is_committed_to_kafka() {
    let (nodes, prefix) = nodes();
    let kafka = services().kafka();
    let mut client = Client::connect(&nodes[0], &app());
    client.subscribe("t", 1);
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p").user("dev"));
    publish(&mut publisher, 0..30, 1);
    for number in 0..30 {
        assert_eq!(client.recv_and_ack().payload(), number.to_string());
    }
    client.ping();
    client.disconnect();
    nodes[0].eventually("the position is committed", |_| {
        let topics = application_topics(kafka, &prefix);
        let [name] = topics.as_slice() else { panic!("one topic: {topics:?}") };
        // The client ID contains a slash, so the topic name uses its hash.
        assert_eq!(name.rsplit('.').nth(1).map(str::len), Some(64), "{name}");
        committed_offset(kafka, &prefix, name) == Some(Offset::Offset(30))
    });
    Client::connect(&nodes[1], &Connect::v5("mover/1").user("app")).disconnect();
    nodes[0].eventually("the topic is deleted with its session", |_| {
        application_topics(kafka, &prefix).is_empty()
    });
}

/// APP-1: topics left behind because Kafka was unavailable or a node failed are found and
/// deleted. Topics of existing sessions and of other programs are kept.
#[test]
fn topics_of_ended_sessions_are_deleted() {
    let (nodes, prefix) = nodes();
    let kafka = services().kafka();
    let mut offline = Client::connect(&nodes[0], &app());
    offline.subscribe("t", 1);
    offline.disconnect();
    let plain = Connect::v5("plain").user("app").persistent();
    let mut online = Client::connect(&nodes[1], &plain);
    online.subscribe("t", 1);
    let mut publisher = Client::connect(&nodes[1], &Connect::v5("p").user("dev"));
    publish(&mut publisher, 0..20, 1);
    let app = |rest: &str| format!("{prefix}tbmq.msg.app.{rest}");
    let digest = "0123456789abcdef".repeat(2);
    let orphans = [app("plain.1"), app("absent.5"), app(&format!("shared.g-t-{digest}.7"))];
    let others = [app("absent"), app("shared.5"), app("shared.a.b")];
    let session_topics = await_application_topics(kafka, &prefix, 2);
    let admin: AdminClient<DefaultClientContext> =
        ClientConfig::new().set("bootstrap.servers", kafka).create().unwrap();
    let new_topic = |name| NewTopic::new(name, 1, TopicReplication::Fixed(1));
    let topics: Vec<NewTopic<'_>> =
        orphans.iter().chain(&others).map(|name| new_topic(name.as_str())).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let done = runtime.block_on(admin.create_topics(&topics, &AdminOptions::new())).unwrap();
    assert!(done.iter().all(Result::is_ok), "{done:?}");
    let operator = Operator::login(&nodes[0]);
    let mut removed: Vec<String> = Vec::new();
    nodes[0].eventually("the orphans are deleted", |_| {
        let removed_topics = operator.delete("/api/app/remove-topics").ok();
        removed.extend(
            removed_topics
                .as_array()
                .unwrap()
                .iter()
                .map(|topic| topic.as_str().unwrap().to_owned()),
        );
        orphans.iter().all(|orphan| removed.contains(orphan))
    });
    assert!(removed.iter().all(|topic| orphans.contains(topic)), "{removed:?}");
    nodes[0].eventually("Kafka has deleted the topics", |_| {
        let mut left = application_topics(kafka, &prefix);
        let mut expected: Vec<String> = session_topics.iter().chain(&others).cloned().collect();
        left.sort_unstable();
        expected.sort_unstable();
        left == expected
    });
    let mut offline = Client::connect(&nodes[1], &self::app());
    for client in [&mut offline, &mut online] {
        for number in 0..20 {
            assert_eq!(client.recv_and_ack().payload(), number.to_string());
        }
    }
}
