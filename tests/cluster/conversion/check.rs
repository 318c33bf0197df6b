//! Checks with real clients that a cluster has all the data of `fill.rs`, once and in order.

use std::fs;

use serde_json::{Value, json};
use sluice_harness::operator::Operator;
use sluice_harness::support::wire::{DUP, QOS_2};
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Publish, wire};

use super::fill::{MEMBERS, OPEN_ID, ROUNDS, open_publishers, session, subscribers};

const ALL: usize = ROUNDS[2].end;
const MESSAGE_EXPIRY: u8 = 0x02;
/// Follows the recorded messages, so that a repeated one is noticed without waiting.
const END: &str = "end";

fn numbers(numbers: impl IntoIterator<Item = usize>) -> Vec<String> {
    numbers.into_iter().map(|number| number.to_string()).collect()
}

fn payloads(messages: &[Publish]) -> Vec<String> {
    messages.iter().map(Publish::payload).collect()
}

/// Resumes a session on any node.
fn resume(nodes: &[Broker], id: &str) -> Client {
    let node = id.bytes().map(usize::from).sum::<usize>() % nodes.len();
    let client = Client::connect(&nodes[node], &session(id));
    assert!(client.session_present, "{id}");
    client
}

fn until_end(client: &mut Client) -> Vec<Publish> {
    let messages = std::iter::repeat_with(|| client.recv_and_ack());
    messages.take_while(|message| message.payload() != END).collect()
}

pub(super) fn check(nodes: &[Broker]) {
    let mut source = Client::connect(&nodes[0], &Connect::v5("source"));
    for topic in ["plant/rpm", "work", "scattered"] {
        source.publish(topic, END, 1);
    }
    check_partly_delivered(nodes);
    check_groups(nodes);
    check_open_exchanges(nodes);
    check_tables(nodes, &mut source);
    check_wills(nodes);
    check_integration(nodes, &mut source);
    for reason in ["Storage damaged", "Queue limit exceeded"] {
        assert!(nodes.iter().all(|node| node.dropped(reason) == 0), "{reason}");
    }
}

fn check_partly_delivered(nodes: &[Broker]) {
    for id in subscribers().into_iter().chain(["worker".into()]) {
        let mut client = resume(nodes, &id);
        client.wait_for_ack(AckKind::Pubrel, 2);
        client.send(&wire::ack(7, 2));
        let messages = until_end(&mut client);
        assert_eq!(payloads(&messages), numbers([2].into_iter().chain(4..ALL)), "{id}");
        let repeated = messages.iter().filter(|message| message.dup).map(|message| message.id);
        assert_eq!(repeated.collect::<Vec<_>>(), [3, 5], "{id}");
        for Publish { qos, properties, .. } in messages {
            assert_eq!((qos, properties.subscription_ids()), (2, vec![7]), "{id}");
            assert_eq!(properties.user(), [("a".into(), "b".into())], "{id}");
            assert!(properties.number(MESSAGE_EXPIRY).is_some(), "{id}");
        }
    }
    let messages = until_end(&mut resume(nodes, "scattered"));
    assert_eq!(payloads(&messages), ["first", "round 0", "round 1", "round 2"]);
    assert_eq!((messages[0].dup, messages[0].id), (true, 1));
}

fn check_groups(nodes: &[Broker]) {
    for id in MEMBERS {
        assert_eq!(payloads(&until_end(&mut resume(nodes, id))), numbers(0..ALL), "{id}");
    }
    // When a member's session ends, its message goes back to the group.
    let mut successor = Client::connect(&nodes[0], &Connect::v5("successor"));
    successor.subscribe("$share/pool/job", 1);
    Client::connect(&nodes[0], &Connect::v5("quitter")).disconnect();
    assert_eq!(successor.recv_and_ack().payload(), "job");
}

fn check_open_exchanges(nodes: &[Broker]) {
    let mut subscriber = resume(nodes, "once");
    let mut received = Vec::new();
    for id in open_publishers() {
        let mut client = resume(nodes, &id);
        for (flags, payload) in [(QOS_2 | DUP, "repeated"), (QOS_2, END)] {
            client.send(&wire::publish(Level::V5, flags, "once", OPEN_ID, &[], payload));
            client.wait_for_ack(AckKind::Pubrec, OPEN_ID);
            client.send(&wire::ack(6, OPEN_ID));
            client.wait_for_ack(AckKind::Pubcomp, OPEN_ID);
        }
        received.extend(until_end(&mut subscriber));
    }
    assert_eq!(payloads(&received), numbers(0..ROUNDS.len()));
}

fn check_tables(nodes: &[Broker], source: &mut Client) {
    let mut blocked = Client::open(&nodes[0], Level::V5);
    blocked.send(&Connect::v5("blocked").bytes());
    blocked.expect_connect_refused(&[0x8A]);
    assert!(!Client::connect(&nodes[0], &session("ended")).session_present);

    let mut left = resume(nodes, "left");
    left.subscribe("left", 1);
    source.publish("left", END, 1);
    assert_eq!(payloads(&until_end(&mut left)), numbers(0..ROUNDS[2].start));
    let joined = until_end(&mut resume(nodes, "joined"));
    assert_eq!((joined[0].topic().as_str(), joined[0].retain), ("state/kept", true));
    assert_eq!(payloads(&joined[1..]), numbers(ROUNDS[2].clone()));

    source.subscribe("state/deleted", 1);
    for (topic, payload) in [("state/replaced", "new"), ("state/kept", "old")] {
        source.subscribe(topic, 1);
        let message = source.recv_and_ack();
        assert_eq!((message.topic(), message.payload()), (topic.into(), payload.into()));
    }
}

fn check_wills(nodes: &[Broker]) {
    let mut heir = resume(nodes, "heir");
    let mut wills = vec![heir.recv_and_ack(), heir.recv_and_ack()];
    // A Will precedes the messages of the client's next connection.
    for id in ["lost", "connected", "delayed"] {
        Client::connect(&nodes[0], &Connect::v5(id)).publish("will/end", END, 1);
        wills.extend(until_end(&mut heir));
    }
    assert_eq!(payloads(&wills), ["lost", "connected", "delayed"]);
}

fn check_integration(nodes: &[Broker], source: &mut Client) {
    source.subscribe("integration", 1);
    let path = source.recv_and_ack().payload();
    if path == "none" {
        return;
    }
    Operator::login(&nodes[0]).post(&format!("{path}/resume"), &json!({})).ok();
    let written = || {
        let folders = nodes.iter().flat_map(|node| fs::read_dir(node.folder().join("files/n")));
        let files = folders.flatten().flat_map(|file| fs::read_to_string(file?.path()));
        let lines: String = files.collect();
        let messages = lines.lines().flat_map(serde_json::from_str::<Value>);
        messages.map(|message| message["payload"].to_string().replace('"', "")).collect::<Vec<_>>()
    };
    nodes[0].eventually("the integration has caught up", |_| written().contains(&END.into()));
    assert_eq!(written(), [numbers(ROUNDS[1].start..ALL), vec![END.into()]].concat());
}
