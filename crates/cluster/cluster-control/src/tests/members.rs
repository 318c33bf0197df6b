//! Failure detection, fencing and isolation (CLU-1, CLU-3).

use std::time::Duration;

use sluice_cluster_services::memory::{LinkFaults, Servers, Traffic};
use sluice_cluster_services::{LogId, NewRecord, write};
use tokio::runtime::{Builder, Handle};

use super::node::{Node, sleep_ms};
use crate::reader::decode_record;
use crate::record::{Body, ControlRecord, decode};

/// How often a run was relieved of its partitions.
fn moves(servers: &Servers) -> usize {
    let records = servers.records(LogId::CONTROL);
    records
        .iter()
        .filter(|it| matches!(decode_record(it).unwrap().record.body, Body::Relieve(_)))
        .count()
}

#[tokio::test(start_paused = true)]
async fn partitions_move_after_two_seconds_and_sessions_after_six() {
    let (a, b) = Node::pair(&Servers::new(1)).await;
    b.block(Traffic::ALL);
    for (ms, expected) in
        [(1000, (false, true)), (1000, (true, true)), (3000, (true, true)), (1000, (true, false))]
    {
        sleep_ms(ms).await;
        assert_eq!((a.works_on_all(), a.peers().members().is_alive("b")), expected);
    }
    b.block(&[Traffic::ControlReads]);
    b.put("late").await;
    assert_eq!(a.value(), b"", "the rows of a failed node do not count");
    b.block(&[]);
    assert!(b.peers().fenced().await.contains("timed out") && b.peers().may_rejoin());
}

#[tokio::test(start_paused = true)]
async fn partitions_move_at_once_after_a_clean_stop() {
    let (a, b) = Node::pair(&Servers::new(1)).await;
    b.stop(Duration::from_secs(1)).await.unwrap();
    a.read_back().await.unwrap();
    assert!(a.works_on_all() && !b.peers().is_fenced());
}

#[tokio::test(start_paused = true)]
async fn a_new_run_replaces_the_old_one_but_not_the_other_way_round() {
    let servers = Servers::new(1);
    let old = Node::start(&servers, "a").await;
    let records_of_old = servers.records(LogId::CONTROL);
    let new = Node::start(&servers, "a").await;
    assert!(new.works_on_all());
    assert!(old.peers().fenced().await.contains("under this node's name"));
    assert!(!old.peers().may_rejoin());
    let writer = new.services().logs.writer(LogId::CONTROL);
    for late in records_of_old {
        write(&*writer, NewRecord::new(late.value)).await.unwrap();
    }
    new.read_back().await.unwrap();
    assert!(new.works_on_all());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_cannot_read_loses_its_partitions_for_a_while() {
    let (a, b) = Node::pair(&Servers::new(1)).await;
    b.block(&[Traffic::ControlReads]);
    sleep_ms(3000).await;
    assert!(a.works_on_all());
    sleep_ms(1000).await;
    assert!(a.peers().is_silent("b"));
    b.block(&[]);
    sleep_ms(4000).await;
    assert!(a.works_on_all() && !a.peers().is_silent("b"));
    sleep_ms(7000).await;
    assert!(!a.works_on_all());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_alone_loses_kafka_is_isolated() {
    for blocked in [Traffic::KAFKA, Traffic::ALL] {
        let (a, b) = Node::pair(&Servers::new(1)).await;
        b.block(blocked);
        sleep_ms(9000).await;
        assert!(b.problem().is_none() && !b.peers().is_isolated());
        sleep_ms(4000).await;
        assert!(b.problem().is_some() && b.peers().is_isolated() && a.problem().is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_kafka_moves_nothing_and_isolates_nobody() {
    let servers = Servers::new(1);
    let nodes: [Node; 2] = Node::pair(&servers).await.into();
    nodes.iter().for_each(|node| node.block(Traffic::KAFKA));
    sleep_ms(15_000).await;
    assert!(nodes.iter().all(|node| node.problem().is_none()), "Kafka may be electing a leader");
    sleep_ms(60_000).await;
    assert!(nodes.iter().all(|node| node.problem().is_some() && !node.peers().is_isolated()));
    nodes.iter().for_each(|node| node.block(&[]));
    sleep_ms(10_000).await;
    assert!(nodes.iter().all(|node| node.problem().is_none() && !node.peers().is_fenced()));
    assert_eq!(moves(&servers), 0);
}

#[tokio::test(start_paused = true)]
async fn waiters_share_the_records_that_they_read_back() {
    let servers = Servers::new(1);
    let (a, b) = Node::pair(&servers).await;
    b.block(&[Traffic::ControlReads]);
    a.put("x").await;
    let before = servers.end(LogId::CONTROL).get();
    let waiters: Vec<_> = (0..100).map(|_| b.read_back()).collect();
    b.block(&[]);
    for waiter in waiters {
        waiter.await.unwrap();
        assert_eq!(b.value(), b"x");
    }
    assert_eq!(servers.end(LogId::CONTROL).get() - before, 2);
}

#[tokio::test(start_paused = true)]
async fn a_node_that_reaches_only_the_control_log_gives_way_if_another_reaches_more() {
    let servers = Servers::new(1);
    let (a, b) = Node::pair(&servers).await;
    [&a, &b].iter().for_each(|node| node.block(&[Traffic::LogReads, Traffic::LogWrites]));
    sleep_ms(60_000).await;
    assert!(moves(&servers) == 0 && a.problem().or(b.problem()).is_none());
    a.block(&[]);
    for ms in [12_000, 60_000] {
        sleep_ms(ms).await;
        assert!(a.works_on_all() && b.problem().is_some() && b.peers().is_isolated());
        assert_eq!(moves(&servers), 1);
    }
    b.block(&[]);
    sleep_ms(3000).await;
    assert!(!a.works_on_all() && b.problem().is_none() && !b.peers().is_isolated());
}

#[tokio::test(start_paused = true)]
async fn a_node_that_gets_late_answers_keeps_its_clients_and_partitions() {
    for bounds_delay in [1900, 2100, 3000, 5000, 7900].map(Duration::from_millis) {
        let servers = Servers::new(1);
        let (_a, b) = Node::pair(&servers).await;
        b.connection.set_faults(LinkFaults { bounds_delay, ..LinkFaults::default() });
        for _ in 0..120 {
            sleep_ms(500).await;
            assert!(b.problem().is_none() && !b.peers().is_isolated(), "{bounds_delay:?}");
        }
        assert_eq!(moves(&servers), 0);
        b.block(&[Traffic::LogReads]);
        sleep_ms(20_000).await;
        assert!(b.peers().is_isolated(), "{bounds_delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn partitions_do_not_keep_moving_between_slow_nodes() {
    let servers = Servers::new(1);
    let (a, b) = Node::pair(&servers).await;
    for slow in [&a, &b].repeat(20) {
        slow.block(Traffic::ALL);
        sleep_ms(3000).await;
        slow.block(&[]);
        sleep_ms(2000).await;
    }
    assert_eq!(moves(&servers), 2);
    sleep_ms(61_000).await;
    drop(b);
    sleep_ms(2000).await;
    assert!(a.works_on_all());
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_main_runtime_hangs_is_replaced() {
    let servers = Servers::new(1);
    let healthy = Node::start_with_main_runtime(&servers, "a", &Handle::current()).await;
    // No thread drives this runtime.
    let stuck = Builder::new_current_thread().build().unwrap();
    let hung = Node::start_with_main_runtime(&servers, "b", stuck.handle()).await;
    sleep_ms(8000).await;
    assert!(!healthy.works_on_all(), "the runtime may only be busy");
    sleep_ms(10_000).await;
    assert!(healthy.works_on_all() && hung.peers().is_fenced());
    stuck.shutdown_background();
}

#[tokio::test(start_paused = true)]
async fn records_end_with_the_level_that_release_0_3_expects() {
    let servers = Servers::new(1);
    let _nodes = Node::pair(&servers).await;
    let last = servers.records(LogId::CONTROL).pop().unwrap();
    let ((_, _, level), _) = decode::<(ControlRecord, u64, u8)>(&last.value, "it").unwrap();
    assert_eq!(level, 1);
}
