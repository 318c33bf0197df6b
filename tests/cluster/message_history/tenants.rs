//! The size limit takes from the tenant with the most (QTA-9).

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use sluice_harness::services::services;
use sluice_storage::{History, HistoryError, HistoryPolicy, Seek, TenantDirectory};
use sluice_storage_cluster::Kafka;
use sluice_telemetry::clock::wall_ms;

use super::node::{Node, PUBLISHERS, read_below};
use super::{LOG, end, first, policy, until};
use crate::kafka_logs::settings;

/// An eighth of it holds about 400 messages.
const MAX_BYTES: u64 = 8 << 20;

async fn start(kafka: &Kafka, run: u64) -> Node {
    let node = Node::join(kafka, run, HistoryPolicy { max_bytes: MAX_BYTES, ..policy() }).await;
    let exists = |name: &str| ["quiet", "busy", "noisy"].contains(&name).then_some(u64::MAX);
    let directory = TenantDirectory { has_tenants: Box::new(|| true), quota: Box::new(exists) };
    node.stores.queues.session.tenant_storage().unwrap().set_directory(directory);
    node.work().await;
    node
}

fn history_of(node: &Node, prefix: &str) -> Arc<dyn History> {
    node.stores.history.for_filter(&format!("{prefix}#")).unwrap()
}

/// The tenant's messages, which must be the same in both directions.
async fn kept(node: &Node, prefix: &'static str) -> Vec<u32> {
    let history = history_of(node, prefix);
    let read = async |place| {
        let from = history.seek(place).await.unwrap();
        read_below(&*history, prefix, &from, place == Seek::End).await.unwrap()
    };
    let numbers = read(Seek::Oldest).await;
    assert_eq!(read(Seek::End).await, numbers);
    numbers
}

/// Publishes until Kafka has deleted every earlier message.
async fn flood(kafka: &Kafka, node: &Node, published: &mut u32) {
    let logs = Vec::from_iter(kafka.layout().logs(LOG.topic));
    let mut ends = Vec::new();
    for log in &logs {
        ends.push(end(kafka, *log).await);
    }
    for (log, end) in logs.into_iter().zip(ends) {
        for round in 0.. {
            if first(kafka, log).await >= end {
                break;
            }
            assert!(round < 200, "the history is not being deleted");
            node.publish_below("noisy/", *published..*published + 400).await;
            node.cluster.router().wait_until_routed().await.unwrap();
            *published += 400;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

#[tokio::test]
async fn a_flood_leaves_each_tenant_its_share() {
    let kafka = Kafka::open(settings(services())).unwrap();
    let (node, mut noise) = (start(&kafka, 10).await, 0);
    let beginning = node.stores.history.seek(Seek::End).await.unwrap();
    node.publish_below("quiet/", 0..30).await;
    node.publish_below("busy/", 0..600).await;
    flood(&kafka, &node, &mut noise).await;
    let middle_ms = wall_ms();
    node.publish_below("quiet/", 30..60).await;
    drop(node);

    let node = start(&kafka, 20).await;
    flood(&kafka, &node, &mut noise).await;
    node.publish_below("quiet/", 60..70).await;
    assert_eq!(kept(&node, "quiet/").await, Vec::from_iter(0..70));
    let quiet = history_of(&node, "quiet/");
    let middle = quiet.seek(Seek::Time(middle_ms)).await.unwrap();
    for (from, numbers) in [(&beginning, 0..70), (&middle, 30..70)] {
        let found = read_below(&*quiet, "quiet/", from, false).await.unwrap();
        assert_eq!(found, Vec::from_iter(numbers));
    }

    // A tenant above its share keeps its newest messages, and its readers learn of the loss.
    let busy = kept(&node, "busy/").await;
    assert!((130..300).contains(&busy.len()), "{busy:?}");
    for publisher in 0..PUBLISHERS {
        let own = |number: &u32| number % PUBLISHERS == publisher;
        let found = Vec::from_iter(busy.iter().copied().filter(own));
        assert!(Vec::from_iter((0..600).filter(own)).ends_with(&found), "{busy:?}");
    }
    let overtaken = read_below(&*history_of(&node, "busy/"), "busy/", &beginning, false).await;
    assert_matches!(overtaken, Err(HistoryError::Gone));

    node.stores.history.set_policy(HistoryPolicy { max_age_ms: 1, ..policy() });
    until("the age applies to spared messages", async || {
        matches!(read_below(&*quiet, "quiet/", &beginning, false).await, Err(HistoryError::Gone))
    })
    .await;
}
