//! A message for many shared groups is stored once, and cannot stop a node by filling its disk.

use std::fs;
use std::time::Duration;

use sluice_harness::operator::{self, Operator};
use sluice_harness::scenarios::explain::stage::explain;
use sluice_harness::support::{Broker, Client, Connect};

use crate::backup::{back_up, restart_from, succeeds};
use crate::repair::repair;

const GROUPS: usize = 40;
const PAYLOAD_BYTES: usize = 200_000;

fn session(id: &str) -> Connect {
    Connect::v5(id).persistent()
}

fn join(broker: &Broker, connect: &Connect, groups: usize) -> Client {
    let mut member = Client::connect(broker, connect);
    for group in 0..groups {
        assert_eq!(member.subscribe(format!("$share/g{group}/t"), 1), 1);
    }
    member
}

fn publish(broker: &Broker, topic: &str, payload: &[u8]) -> u8 {
    Client::connect(broker, &Connect::v5("publisher")).publish(topic, payload, 1)
}

fn payload() -> Vec<u8> {
    (0..PAYLOAD_BYTES).map(|index| (index % 251) as u8).collect()
}

fn expect_a_copy_for_each_group(member: &mut Client) {
    let payload = payload();
    (0..GROUPS).for_each(|_| assert!(member.recv_and_ack().payload == payload));
    member.expect_silence(Duration::from_millis(200));
}

/// How often the payload would fit into what this run of the broker has written to its log.
fn payloads_written(broker: &Broker) -> usize {
    broker.metric("publishLogAppendedBytes_total").unwrap() as usize / PAYLOAD_BYTES
}

#[test]
fn every_group_gets_a_large_message_after_a_restart() {
    let mut broker = Broker::start();
    join(&broker, &session("member"), GROUPS).disconnect();
    assert_eq!(publish(&broker, "t", &payload()), 0);
    broker.restart();
    expect_a_copy_for_each_group(&mut Client::connect(&broker, &session("member")));
}

#[test]
fn a_message_is_written_once_for_all_backlogs_and_not_again_for_their_members() {
    let mut broker = operator::setup().start();
    join(&broker, &session("member"), GROUPS).disconnect();
    publish(&broker, "t", &payload());
    let is_waiting = |broker: &Broker| {
        let answer = explain(&Operator::login(broker), "topic=t");
        let recipients = answer["recipients"].as_array().unwrap();
        recipients.iter().filter(|it| it["outcome"] == "WAITING").count() == GROUPS
    };
    broker.eventually("the message waits in every backlog", is_waiting);
    broker.eventually("the message is written", |broker| payloads_written(broker) > 0);
    assert_eq!(payloads_written(&broker), 1);
    broker.kill_and_restart();
    broker.eventually("the message still waits", is_waiting);
    expect_a_copy_for_each_group(&mut Client::connect(&broker, &session("member")));
    assert_eq!(payloads_written(&broker), 0);
}

#[test]
fn a_message_is_not_written_again_when_members_return_it() {
    for first in [session("first"), Connect::v5("first")] {
        let broker = Broker::start();
        join(&broker, &session("second"), GROUPS).disconnect();
        let mut member = join(&broker, &first, GROUPS);
        publish(&broker, "t", &payload());
        member.expect_publish();
        // A clean start ends the session.
        Client::connect(&broker, &Connect::v5("first")).disconnect();
        expect_a_copy_for_each_group(&mut Client::connect(&broker, &session("second")));
        assert_eq!(payloads_written(&broker), 1);
    }
}

mod embedded {
    use super::*;

    fn format(broker: &Broker) -> String {
        fs::read_to_string(broker.data().join("FORMAT")).unwrap()
    }

    #[test]
    fn a_start_raises_the_format_and_links_survive_a_backup_and_a_repair() {
        let mut broker = operator::setup().start();
        assert!(format(&broker).starts_with("3 "));
        broker.stop();
        fs::write(broker.data().join("FORMAT"), "1 0.2.0\n").unwrap();
        broker.start_again();
        assert!(format(&broker).starts_with("3 "));

        join(&broker, &session("member"), GROUPS).disconnect();
        publish(&broker, "t", &payload());
        broker.settle();
        let file = broker.folder().join("backup");
        succeeds(&back_up(&broker, &file));
        restart_from(&file, &mut broker);
        assert!(format(&broker).starts_with("3 "));

        broker.stop();
        fs::write(broker.data().join("FORMAT"), "damaged").unwrap();
        succeeds(&repair(&broker.data(), &[]));
        broker.start_again();
        assert!(format(&broker).starts_with("3 "));
        expect_a_copy_for_each_group(&mut Client::connect(&broker, &session("member")));
    }
}

#[cfg(target_os = "linux")]
mod as_root {
    use sluice_harness::support::wire::{self, QOS_1};
    use sluice_harness::support::{AckKind, Level, Start};

    use super::*;
    use crate::volume::Volume;

    const NO_ROOM: &str = "Queue limit exceeded";

    /// Starts a broker in which the client `quiet` has a queued message.
    fn start(volume: &Volume, setup: Start) -> Broker {
        let warnings =
            ["disk", "cannot append to the publish log", "cannot store", "problem", "pausing"];
        let broker = warnings.into_iter().fold(volume.add_to(setup), Start::allow_log).start();
        let mut quiet = Client::connect(&broker, &session("quiet"));
        quiet.subscribe("quiet", 1);
        quiet.disconnect();
        assert_eq!(publish(&broker, "quiet", b"before"), 0);
        broker
    }

    fn expect_quiet_messages(broker: &Broker) {
        let mut quiet = Client::connect(broker, &session("quiet"));
        assert_eq!(quiet.recv_and_ack().payload, b"before");
        assert_eq!(quiet.recv_and_ack().payload, b"after");
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_message_whose_copies_would_exceed_the_volume_stops_nobody() {
        let volume = Volume::mount();
        let mut broker = start(&volume, operator::setup());
        join(&broker, &session("member"), 250).disconnect();
        assert_eq!(publish(&broker, "t", &payload().repeat(3)), 0);
        broker.kill_and_restart();
        assert_eq!(publish(&broker, "quiet", b"after"), 0);
        expect_quiet_messages(&broker);
        let mut member = Client::connect(&broker, &session("member"));
        (0..250).for_each(|_| assert_eq!(member.recv_and_ack().payload.len(), 3 * PAYLOAD_BYTES));
    }

    /// With this, the gate admits more than fits on the volume, and routing drops the rest.
    fn absorbing_bursts() -> Start {
        let start = operator::setup().env("QUEUE_DISPATCH_LAG_ALLOWED_SECONDS", 60);
        start.env("STORAGE_EMBEDDED_DROP_WHEN_FULL", true)
    }

    /// Publishes messages whose copies take 400 KB, because each record contains the name of its
    /// group. Returns the number of copies of the acknowledged messages.
    fn flood(broker: &Broker) -> usize {
        let mut member = Client::connect(broker, &session("member"));
        for group in 0..GROUPS {
            member.subscribe(format!("$share/{group:010000}/t"), 1);
        }
        member.disconnect();
        // Each message arrives on its own connection, and all of them at once.
        let connect = |id| Client::connect(broker, &Connect::v5(format!("publisher-{id}")));
        let mut publishers: Vec<_> = (0..300).map(connect).collect();
        broker.pause();
        let packet = wire::publish(Level::V5, QOS_1, "t", 1, &[], "m");
        publishers.iter_mut().for_each(|publisher| publisher.send(&packet));
        broker.resume();
        let reasons = publishers.iter_mut().map(|it| it.wait_for_ack(AckKind::Puback, 1));
        reasons.filter(|reason| *reason == 0).count() * GROUPS
    }

    fn overfill(broker: &Broker) -> usize {
        let copies = flood(broker);
        broker.eventually("copies are dropped", |broker| broker.dropped(NO_ROOM) > 0);
        copies
    }

    fn expect_recovery(broker: &Broker) {
        broker
            .eventually("messages are accepted", |broker| publish(broker, "quiet", b"after") == 0);
        expect_quiet_messages(broker);
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn the_gate_admits_no_more_copies_than_the_reserve_holds() {
        let volume = Volume::mount();
        let broker = start(&volume, operator::setup());
        flood(&broker);
        expect_recovery(&broker);
        assert_eq!(broker.dropped(NO_ROOM), 0);
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn each_copy_is_delivered_or_counted_if_not_all_fit() {
        let volume = Volume::mount();
        let broker = start(&volume, absorbing_bursts());
        let copies = overfill(&broker);
        let (mut member, mut received) = (Client::connect(&broker, &session("member")), 0);
        broker.eventually("every copy is delivered or counted", |broker| {
            received += member.drain(Duration::from_millis(200)).len();
            received + broker.dropped(NO_ROOM) >= copies
        });
        assert_eq!(received + broker.dropped(NO_ROOM), copies);
        expect_recovery(&broker);
    }

    #[test]
    #[ignore = "needs root: use `tests/run`"]
    fn a_full_node_starts_and_recovers_when_a_session_is_deleted() {
        let volume = Volume::mount();
        let mut broker = start(&volume, absorbing_bursts());
        overfill(&broker);
        broker.kill_and_restart();
        Operator::login(&broker).delete("/api/client-session/remove?clientId=member").ok();
        expect_recovery(&broker);
    }
}
