//! The faults.

use sluice_harness::load::latency::seconds;

use super::hosts::{cut, repair};
use super::stage::{RESUME_TIMEOUT, Stage};
use crate::redis_server::eventually;

/// Makes the leader of the control log fail, and waits until the other brokers serve all clients.
fn fail_leader(stage: &Stage, fail: impl FnOnce(usize)) -> usize {
    let failed = eventually("the control log has a leader", || stage.leader(0));
    let began = stage.now();
    fail(failed);
    let witness = (failed + 1) % stage.kafka_hosts.len();
    eventually("Kafka elects a leader", || stage.leader(witness).filter(|new| *new != failed));
    let election = seconds(stage.now() - began);
    let resumed = stage.await_service(began, RESUME_TIMEOUT);
    eprintln!(
        "RESULT Kafka had a new leader after {election:.1} s, and served after {resumed:.1} s"
    );
    failed
}

/// Its peers and the nodes still send to it.
fn silence(stage: &Stage, broker: usize) {
    let others = stage.kafka_hosts.iter().chain(&stage.node_hosts).chain([&stage.bridge]);
    cut(&stage.kafka_hosts[broker], others);
}

#[test]
fn nodes_follow_kafka_to_a_new_leader_when_a_host_falls_silent() {
    let stage = Stage::start(3, "default");
    fail_leader(&stage, |broker| silence(&stage, broker));
    repair();
    stage.finish();
}

mod long {
    use std::time::Duration;

    use sluice_harness::support::wire::{DUP, QOS_1};
    use sluice_harness::support::{AckKind, Client, Connect, Level, wire};

    use super::super::hosts::break_links;
    use super::super::users::Users;
    use super::*;
    use crate::nodes::await_rejoin;

    /// Every user of Kafka works while the fault lasts, and after it.
    fn check_failed_broker(fail: impl Fn(&Stage, usize), end: impl Fn(&Stage, usize)) {
        let stage = Stage::start(3, "default");
        let mut users = Users::new(&stage);
        let failed = fail_leader(&stage, |broker| fail(&stage, broker));
        let resumed = stage.now();
        eprintln!("RESULT after that: {}", users.check(&stage));
        eprintln!("RESULT meanwhile, messages waited {:.1} s", stage.longest_delay(resumed));
        let ended = stage.now();
        end(&stage, failed);
        std::thread::sleep(Duration::from_secs(15));
        users.check(&stage);
        eprintln!("RESULT its return delayed messages by {:.1} s", stage.longest_delay(ended));
        assert!(stage.nodes.iter().all(|node| !node.log().contains("restarting")));
        stage.finish();
    }

    #[test]
    fn a_kafka_host_is_silent() {
        check_failed_broker(silence, |_, _| repair());
    }

    #[test]
    fn a_kafka_broker_is_frozen() {
        let signal = |action| {
            move |stage: &Stage, broker| {
                stage.services.control(action, &format!("kafka{}", broker + 1))
            }
        };
        check_failed_broker(signal("stop"), signal("cont"));
    }

    #[test]
    fn a_kafka_broker_loses_its_peers() {
        let isolate = |stage: &Stage, broker| cut(&stage.kafka_hosts[broker], &stage.kafka_hosts);
        check_failed_broker(isolate, |_, _| repair());
    }

    /// The busiest connections of a node die one by one. Then all its connections to Kafka and Redis
    /// die at once.
    #[test]
    fn dead_connections_are_replaced() {
        let stage = Stage::start(3, "default");
        let mut users = Users::new(&stage);
        for link in stage.kafka_links(0).into_iter().take(8) {
            let began = stage.now();
            break_links(&[link]);
            std::thread::sleep(Duration::from_secs(2));
            stage.await_service(began, RESUME_TIMEOUT);
            eprintln!(
                "RESULT one connection delayed messages by {:.1} s",
                stage.longest_delay(began)
            );
        }
        let redis = stage.services.port("REDIS_PORT");
        for node in 0..stage.nodes.len() {
            let mut links = stage.node_hosts[node].links();
            links.retain(|link| link.to.port() == redis);
            links.extend(stage.kafka_links(node));
            let began = stage.now();
            break_links(&links);
            stage.await_service(began, RESUME_TIMEOUT);
            let (count, delay) = (links.len(), stage.longest_delay(began));
            eprintln!(
                "RESULT {count} connections delayed messages by {delay:.1} s; then {}",
                users.check(&stage)
            );
        }
        stage.finish();
    }

    /// The kernel of a stopped broker still acknowledges packets, until large requests have filled
    /// its buffers.
    #[test]
    fn a_slow_kafka_keeps_its_connections() {
        let stage = Stage::start(1, "default");
        let mut users = Users::new(&stage);
        let mut publisher = Client::connect(&stage.nodes[0], &Connect::v5("large"));
        for _ in 0..3 {
            stage.services.control("stop", "kafka1");
            let message = wire::publish(Level::V5, 0, "large", 0, &[], vec![0; 60_000]);
            publisher.send(&message.repeat(10));
            std::thread::sleep(Duration::from_secs(12));
            stage.services.control("cont", "kafka1");
            stage.await_service(stage.now(), RESUME_TIMEOUT);
        }
        users.check(&stage);
        for log in stage.nodes.iter().map(|node| node.log()) {
            assert!(!log.contains("got no answer") && !log.contains("request to Kafka has failed"));
        }
        stage.finish();
    }

    /// A short cut ends before the node is given up. After a longer one, it starts again by itself,
    /// even if the others have deleted records that it has not read.
    #[test]
    fn a_node_returns_from_a_cut_without_an_old_command() {
        let stage = Stage::start(3, "default");
        let [cut_off, other, _] = &stage.nodes;
        let mut subscriber = Client::connect(other, &Connect::v5("subscriber").persistent());
        subscriber.subscribe("valve", 1);
        let connect = Connect::v5("controller").persistent();
        for (rejoins, cut_for) in [0, 20, 200].into_iter().enumerate() {
            let mut old = Client::connect(cut_off, &connect);
            old.publish("valve", "before", 1);
            let open = |flags| wire::publish(Level::V5, flags, "valve", 7, &[], "open");
            let began = stage.now();
            cut(&stage.node_hosts[0], &stage.kafka_hosts);
            old.send(&open(QOS_1));
            let mut new = Client::connect(other, &connect);
            new.send(&open(QOS_1 | DUP));
            assert_eq!(new.wait_for_ack(AckKind::Puback, 7), 0);
            new.publish("valve", "close", 1);
            std::thread::sleep(Duration::from_secs(cut_for));
            let (repaired, delay) = (stage.now(), stage.longest_delay(began));
            repair();
            await_rejoin(cut_off, rejoins);
            eprintln!(
                "RESULT a cut delayed messages by {delay:.1} s; the node was back {:.1} s after it",
                seconds(stage.now() - repaired)
            );
            stage.await_service(stage.now(), RESUME_TIMEOUT);
            // The same client's message follows everything that the node still had to send.
            Client::connect(cut_off, &connect).publish("valve", "end", 1);
            let mut received = Vec::new();
            while received.last().is_none_or(|last| last != "end") {
                received.push(subscriber.recv_and_ack().payload());
            }
            received.dedup();
            assert_eq!(received, ["before", "open", "close", "end"]);
        }
        stage.finish();
    }
}
