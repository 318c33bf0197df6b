//! All nodes have the same tables, whenever they start (STO-1).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sluice_cluster_services::memory::{LinkFaults, Servers};
use sluice_cluster_services::{
    Layout, LogId, RecordNumber, SavedTables, Services, TableTopics, TableWriter,
};
use sluice_storage::{AppendOutcome, BoxFuture, StorageError};

use super::node::{Node, sleep_ms};

async fn saved_value(node: &Node) -> Option<Bytes> {
    node.services().tables.load().await.unwrap().rows.pop()?.row.value
}

#[tokio::test(start_paused = true)]
async fn the_table_topics_stay_at_the_floor_and_the_log_has_the_rest() {
    let servers = Servers::new(1);
    let (a, b) = Node::pair(&servers).await;
    a.put("1").await;
    a.raise_floor().await;
    a.put("2").await;
    sleep_ms(200_000).await;
    assert_eq!(saved_value(&a).await.unwrap(), "1");
    assert!(a.services().logs.bounds(LogId::CONTROL).await.unwrap().first > RecordNumber::FIRST);
    assert_eq!(Node::start(&servers, "c").await.value(), b"12");
    drop(a);
    sleep_ms(7000).await;
    b.raise_floor().await;
    assert_eq!(saved_value(&b).await.unwrap(), "12", "the next node has taken over");
}

#[tokio::test(start_paused = true)]
async fn a_row_that_was_in_doubt_never_follows_a_later_one() {
    for seed in 0..10 {
        let servers = Servers::new(seed);
        let a = Node::start(&servers, "a").await;
        let delay = Duration::from_millis(20);
        a.connection.set_faults(LinkFaults {
            delay,
            in_doubt_per_mille: 300,
            ..Default::default()
        });
        for number in 0..50 {
            match a.put([number]).await {
                AppendOutcome::Stored(_) => assert!(a.value().contains(&number)),
                AppendOutcome::NotStored => assert!(!a.value().contains(&number)),
                AppendOutcome::InDoubt => {}
            }
        }
        a.block(&[]);
        sleep_ms(100).await;
        a.raise_floor().await;
        assert!(a.value().is_sorted());
        assert_eq!(Node::start(&servers, "b").await.value(), a.value());
    }
}

/// Table topics that have lost their rows, but not their state.
struct Torn(Arc<dyn TableTopics>);

impl TableTopics for Torn {
    fn load(&self) -> BoxFuture<'_, Result<SavedTables, StorageError>> {
        Box::pin(async { Ok(SavedTables { rows: vec![], is_torn: true, ..self.0.load().await? }) })
    }

    fn take_over(
        &self,
    ) -> BoxFuture<'_, Result<(Box<dyn TableWriter>, Option<Bytes>), StorageError>> {
        self.0.take_over()
    }
}

#[tokio::test(start_paused = true)]
async fn rows_that_the_table_topics_have_lost_are_recovered_from_the_log() {
    let servers = Servers::new(1);
    let old = Node::start(&servers, "a").await;
    old.put("1").await;
    old.raise_floor().await;
    old.put("2").await;
    drop(old);
    let connection = servers.connect();
    let tables = Arc::new(Torn(connection.services().tables));
    let new = Node::start_on(Services { tables, ..connection.services() }, connection, "a").await;
    assert_eq!(new.value(), b"12");
    assert!(new.damage().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_new_layout_keeps_all_rows() {
    let servers = Servers::new(1);
    let old = Node::start(&servers, "a").await;
    old.put("1").await;
    old.stop(Duration::from_secs(1)).await.unwrap();
    let layout = Layout { publish: 5, queue: 2 };
    let (alone_at, checkpoints, rows) = (old.position(), [].into(), Vec::new());
    old.grow(crate::Growth { layout, alone_at, checkpoints, rows }).await.unwrap();
    let new = Node::start(&servers, "a").await;
    assert_eq!((new.layout(), new.value()), (layout, b"1".to_vec()));
}
