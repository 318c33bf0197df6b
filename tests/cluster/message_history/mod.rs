//! How long a real Kafka keeps the message history.

mod node;
mod tenants;

use std::assert_matches;
use std::time::{Duration, Instant};

use sluice_cluster_services::{LogId, NewRecord, RecordNumber, Topic, write};
use sluice_harness::services::services;
use sluice_storage::{HistoryError, HistoryPolicy, Seek};
use sluice_storage_cluster::Kafka;
use sluice_telemetry::clock::wall_ms;

use self::node::{Node, PAYLOAD_BYTES};
use crate::kafka_logs::{TIMEOUT, settings};

/// More than one page of each partition.
const BURST: u32 = 1600;
const LOG: LogId = Topic::Publish.partition(0);

fn policy() -> HistoryPolicy {
    HistoryPolicy {
        enabled: true,
        max_age_ms: 120_000,
        max_bytes: 64 << 20,
        ..HistoryPolicy::default()
    }
}

async fn until(what: &str, holds: impl AsyncFn() -> bool) {
    let started = Instant::now();
    while !holds().await {
        assert!(started.elapsed() < TIMEOUT, "timed out waiting until {what}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn first(kafka: &Kafka, log: LogId) -> RecordNumber {
    kafka.logs().bounds(log).await.unwrap().first
}

async fn end(kafka: &Kafka, log: LogId) -> RecordNumber {
    kafka.logs().bounds(log).await.unwrap().end
}

/// Publishes until the control log is deleted up to its current end. By then, the dispatchers have
/// settled later checkpoints, so nothing but the history needs the earlier messages.
async fn outlast_routing(kafka: &Kafka, node: &Node, published: &mut u32) {
    let (started, now) = (Instant::now(), end(kafka, LogId::CONTROL).await);
    while first(kafka, LogId::CONTROL).await <= now {
        assert!(started.elapsed() < TIMEOUT, "the control log is not being deleted");
        node.cluster.router().wait_until_routed().await.unwrap();
        node.publish(*published..*published + 20).await;
        *published += 20;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn kafka_keeps_routed_messages_through_a_crash_until_a_limit_is_reached() {
    let services = services();
    let kafka = Kafka::open(settings(services)).unwrap();
    let node = Node::start(&kafka, 10, policy()).await;
    let start = node.stores.history.seek(Seek::End).await.unwrap();
    node.publish(0..BURST).await;
    drop(node);

    let node = Node::start(&kafka, 20, policy()).await;
    let (history, restarted_ms, mut published) = (&node.stores.history, wall_ms(), BURST);
    let read_from = async |place| node.read(&history.seek(place).await?, place == Seek::End).await;
    outlast_routing(&kafka, &node, &mut published).await;
    assert_eq!(first(&kafka, LOG).await, RecordNumber::FIRST);
    assert_eq!(node.read(&start, false).await.unwrap(), Vec::from_iter(0..published));
    assert_eq!(read_from(Seek::End).await.unwrap(), Vec::from_iter(0..published));
    assert_eq!(
        read_from(Seek::Time(restarted_ms)).await.unwrap(),
        Vec::from_iter(BURST..published)
    );

    // The next burst alone fills the history.
    let max_bytes = u64::from(BURST) * PAYLOAD_BYTES as u64;
    node.publish(published..published + BURST).await;
    history.set_policy(HistoryPolicy { max_bytes, ..policy() });
    until("the size applies", async || first(&kafka, LOG).await > RecordNumber::FIRST).await;
    until("the start is gone", async || {
        matches!(node.read(&start, false).await, Err(HistoryError::Gone))
    })
    .await;
    let newest = Vec::from_iter(published + BURST / 2..published + BURST);
    until("only the newer messages are left", async || {
        read_from(Seek::End).await.is_ok_and(|kept| kept[0] >= BURST && kept.ends_with(&newest))
    })
    .await;

    let last = RecordNumber::new(end(&kafka, LOG).await.get() - 1);
    history.set_policy(HistoryPolicy { max_age_ms: 1, ..policy() });
    until("the age applies", async || first(&kafka, LOG).await >= last).await;

    history.set_policy(HistoryPolicy::default());
    assert_matches!(history.seek(Seek::Oldest).await, Err(HistoryError::Off));
}

/// STO-18: without another record, Kafka would keep the last segment.
#[tokio::test]
async fn idle_logs_get_fillers_that_their_readers_skip() {
    let kafka = Kafka::open(settings(services())).unwrap();
    let node = Node::start(&kafka, 10, HistoryPolicy::default()).await;
    node.publish(0..20).await;
    node.cluster.router().wait_until_routed().await.unwrap();
    let payloads = Topic::Payload.partition(0);
    let deletion = NewRecord { key: "key".into(), ..NewRecord::default() };
    write(&*kafka.logs().writer(payloads), deletion).await.unwrap();
    for log in [payloads, Topic::Downlink.partition(0)] {
        let before = end(&kafka, log).await;
        until("a filler follows", async || end(&kafka, log).await > before).await;
    }
    node.publish(20..40).await;
    node.cluster.router().wait_until_routed().await.unwrap();
}

#[tokio::test]
async fn a_seek_notices_a_deletion_at_once() {
    let services = services();
    let kafka = Kafka::open(settings(services)).unwrap();
    let node = Node::start(&kafka, 10, policy()).await;
    node.publish(0..20).await;
    // The next bookmark may have been taken before these messages.
    let kept = end(&kafka, LogId::BOOKMARKS).await.next();
    until("a bookmark follows", async || end(&kafka, LogId::BOOKMARKS).await > kept).await;
    let history = &node.stores.history;
    let deleted = history.seek(Seek::Oldest).await.unwrap();
    kafka.logs().trim(LogId::BOOKMARKS, kept).await.unwrap();
    let oldest = history.seek(Seek::Oldest).await.unwrap();
    assert_ne!(oldest, deleted);
    assert_eq!(node.read(&oldest, false).await.unwrap(), Vec::<u32>::new());
}
