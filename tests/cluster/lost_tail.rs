//! Kafka loses its unsynced tail in a power cut. The cluster reports the loss, starts, and loses no
//! later message.

use std::time::Duration;

use sluice_harness::services::Services;
use sluice_harness::support::wire::QOS_1;
use sluice_harness::support::{AckKind, Broker, Client, Connect, Level, Start, wire};

use crate::power_cut::{Synced, own_services};

/// What happens to the node at the power cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Killed,
    /// It has just shut down cleanly.
    Stopped,
    Running,
}

/// The logs still contain all that these topics can lose.
const REDUNDANT: [&str; 3] = ["tbmq.msg.all.checkpoint", "tbmq.client.session", "tbmq.sys.state"];

fn start(services: &Services, case: usize) -> Broker {
    let settings = services.settings().into_iter();
    let start = settings.fold(Start::new(), |start, (name, value)| start.env(&name, value));
    start.env("TB_KAFKA_PREFIX", format!("{case}.")).allow_log("WARN").allow_log("ERROR").start()
}

fn subscriber(node: &Broker) -> Client {
    Client::connect(node, &Connect::v5("device").persistent())
}

fn publish(node: &Broker, text: &str, count: u16) {
    let mut client = Client::connect(node, &Connect::v5("publisher").persistent());
    for id in 1..=count {
        client.send(&wire::publish(Level::V5, QOS_1, "t", id, &[], format!("{text} {id}")));
        client.expect_acks(AckKind::Puback, [id]);
    }
    client.disconnect();
}

/// INV-2.
#[test]
fn a_cluster_reports_a_lost_tail_and_loses_no_later_message() {
    cut_power(&[("tbmq.", Fate::Killed), ("tbmq.msg.all-", Fate::Stopped)]);
}

mod long {
    use super::{Fate, cut_power};

    #[test]
    #[ignore = "slow: use `tests/run cluster-long`"]
    fn any_topic_can_lose_its_tail() {
        cut_power(&[
            ("tbmq.msg.all.queue", Fate::Stopped),
            ("tbmq.msg.all.checkpoint", Fate::Stopped),
            ("tbmq.client.session", Fate::Stopped),
            ("tbmq.sys.state", Fate::Stopped),
            ("tbmq.msg.all.publish", Fate::Stopped),
            ("tbmq.msg.all", Fate::Stopped),
            ("tbmq.", Fate::Running),
        ]);
    }
}

/// Each case is a cluster of its own. Its text begins the names of the partitions that lose data.
fn cut_power(cases: &[(&str, Fate)]) {
    let services = own_services();
    let mut nodes: Vec<Broker> = (0..cases.len()).map(|case| start(&services, case)).collect();
    for node in &mut nodes {
        let mut device = subscriber(node);
        device.subscribe("t", 1);
        device.disconnect();
        publish(node, "synced", 10);
        node.stop();
    }
    let synced = Synced::now(&services);
    for node in &mut nodes {
        node.start_again();
        publish(node, "unsynced", 100);
    }
    // Every two seconds, a node notes in the control log and in Redis how far it has read.
    std::thread::sleep(Duration::from_secs(5));
    for (node, (_, fate)) in nodes.iter_mut().zip(cases) {
        match fate {
            Fate::Killed => node.kill(),
            Fate::Stopped => node.stop(),
            Fate::Running => {}
        }
    }
    synced.cut_power(&services, |partition| {
        (0..).zip(cases).any(|(case, (lost, _))| partition.starts_with(&format!("{case}.{lost}")))
    });

    for (mut node, case) in nodes.into_iter().zip(cases) {
        eprintln!("{case:?}");
        if case.1 == Fate::Running {
            assert_eq!(node.await_exit().code(), Some(1));
        }
        node.start_again();
        let may_lose_messages = !REDUNDANT.contains(&case.0);
        if may_lose_messages {
            node.eventually("the loss is reported", |node| {
                let (status, health) = node.get("/actuator/health");
                status == 200 && health.contains("DEGRADED") && health.contains("Kafka has lost")
            });
            assert!(node.log().lines().any(|line| line.contains("ERROR") && line.contains("lost")));
        }
        publish(&node, "later", 150);
        node.kill_and_restart();
        assert_delivered(&node, may_lose_messages);
    }
}

fn assert_delivered(node: &Broker, may_lose_messages: bool) {
    let mut device = subscriber(node);
    assert!(device.session_present);
    let payloads = std::iter::repeat_with(|| device.recv_and_ack().payload());
    let mut safe =
        payloads.filter(|payload| !(may_lose_messages && payload.starts_with("unsynced")));
    let unsynced = if may_lose_messages { 0 } else { 100 };
    for (text, count) in [("synced", 10), ("unsynced", unsynced), ("later", 150)] {
        (1..=count).for_each(|id| assert_eq!(safe.next().unwrap(), format!("{text} {id}")));
    }
}
