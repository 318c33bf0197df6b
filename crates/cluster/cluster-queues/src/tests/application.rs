//! APPLICATION queues, with their topics in memory.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use sluice_cluster_control::Checkpoint;
use sluice_cluster_services::RecordNumber;
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    Epoch, LogIncarnation, MessageRef, Position, QueueEntry, QueueKey, QueuedMessage, SourceId,
    StorageError,
};
use sluice_storage_testing::contract::{FIRST, SECOND, batch_of, text};
use tokio::time::{Instant, sleep};

use super::harness::{Cluster, EPOCH, Node, QUEUE_LOG, pass, random};
use crate::application::{DeliveryStates, ReaderId, TopicState, Topics};
use crate::{ExportedSessions, Import, Recipient, SessionCopy};

const DELIVERY: Delivery = Delivery { qos: QoS::AtLeastOnce, retain: false };

fn queue(client: &str) -> QueueKey {
    QueueKey::Application(ClientId::new(client))
}

fn copy(client: &str) -> Recipient {
    let client_id = ClientId::new(client);
    Recipient::Application(SessionCopy {
        client_id,
        incarnation: FIRST,
        delivery: DELIVERY,
        subscription_ids: vec![],
    })
}

fn number_in(queued: &QueuedMessage) -> u64 {
    text(&queued.message).trim().parse().unwrap()
}

fn message(number: u64) -> QueuedMessage {
    QueuedMessage {
        seq: 0,
        message: MessageRef::new(batch_of("p", &[&format!("{number:60000}")], None), 0),
        delivery: DELIVERY,
        subscription_ids: Arc::from([]),
        expires_at_ms: None,
        group: None,
        has_pubrec: false,
    }
}

/// The messages of all groups.
async fn exported(node: &Node) -> Vec<u64> {
    node.queues.flush().await;
    let (mut found, sessions) = (Vec::new(), ExportedSessions::new());
    let exported = node.queues.export(&sessions, |_, queued, _| {
        found.push(number_in(queued));
        Ok::<_, StorageError>(())
    });
    exported.await.unwrap();
    found
}

async fn open(node: &Node, client: &str) {
    node.handles.session.open_with_epoch(&queue(client), FIRST, EPOCH).await.unwrap();
}

async fn numbers(node: &Node, client: &str) -> Vec<u64> {
    let page = node.handles.session.read(&queue(client), FIRST, 0, 10_000, 1 << 30).await;
    page.unwrap().messages.iter().map(number_in).collect()
}

/// Publishes 24 MB, and waits for the owner after each megabyte, as a dispatcher does.
async fn flood(cluster: &mut Cluster, node: &Node, clients: &[&str]) -> Duration {
    let started = Instant::now();
    for number in 0..400 {
        let copies = clients.iter().map(|client| copy(client)).collect();
        let last = cluster.servers.records(QUEUE_LOG).pop().unwrap();
        cluster.append(node, QUEUE_LOG, &format!("{number:60000}"), copies).await;
        if number % 16 == 15 {
            node.queues.wait_applied(0, RecordNumber::at(last.position).next()).await;
        }
    }
    started.elapsed()
}

/// APP-2.
#[tokio::test(start_paused = true)]
async fn a_topic_gets_each_message_once_while_owners_crash_or_overlap() {
    for seed in 0..12 {
        let (mut cluster, mut below) = (Cluster::new(seed), random(seed));
        cluster.settings.checkpoint_bytes = 1 << below(14);
        let (mut owner, node) = (cluster.owner(&["a"]).await, cluster.node(&[]).await);
        open(&node, "a").await;
        let _second = if seed % 2 == 0 { Some(cluster.second_owner().await) } else { None };
        for number in 0..40 {
            cluster.topics.set_delay(&queue("a"), Duration::from_millis(below(1500)));
            cluster.append(&node, QUEUE_LOG, &number.to_string(), vec![copy("a")]).await;
            sleep(Duration::from_millis(below(300))).await;
            if below(10) == 0 {
                drop(owner);
                owner = cluster.owner(&[]).await;
            }
        }
        pass(15).await;
        assert_eq!(numbers(&node, "a").await, Vec::from_iter(0..40), "seed {seed}");
        assert_eq!(node.sink.0.borrow()["a"].end, 41, "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_topic_slows_the_dispatchers_and_drops_nothing() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["a"]).await;
    open(&node, "a").await;
    // One append takes about a megabyte.
    cluster.topics.set_delay(&queue("a"), Duration::from_secs(1));
    let time = flood(&mut cluster, &node, &["a"]).await;
    assert!(time > Duration::from_secs(10), "{time:?}");
    pass(15).await;
    assert_eq!(numbers(&node, "a").await, Vec::from_iter(0..400));
}

/// INV-4.
#[tokio::test(start_paused = true)]
async fn nobody_waits_for_a_stalled_topic() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["stalled", "other"]).await;
    open(&node, "stalled").await;
    open(&node, "other").await;
    cluster.topics.set_delay(&queue("stalled"), Duration::from_mins(1));
    let time = flood(&mut cluster, &node, &["stalled", "other"]).await;
    assert!(time < Duration::from_secs(5), "{time:?}");
    pass(1).await;
    assert_eq!(numbers(&node, "other").await, Vec::from_iter(0..400));
    assert_eq!(node.handles.inspect.summary(&queue("stalled"), FIRST).await.unwrap().messages, 400);

    cluster.topics.set_delay(&queue("stalled"), Duration::ZERO);
    pass(65).await;
    assert_eq!(numbers(&node, "stalled").await, Vec::from_iter(0..400));
}

/// INV-2.
#[tokio::test(start_paused = true)]
async fn every_node_reports_the_lost_tail_of_a_topic() {
    let mut cluster = Cluster::new(1);
    let nodes = [cluster.owner(&["a"]).await, cluster.node(&[]).await];
    cluster.topics.report_loss(&queue("a"));
    cluster.append(&nodes[0], QUEUE_LOG, "0", vec![copy("a")]).await;
    pass(1).await;
    for Node { control, .. } in &nodes {
        assert!(control.damage().is_some() && !control.peers().is_fenced());
    }
}

/// APP-1: no node has removed either queue.
#[tokio::test(start_paused = true)]
async fn the_topic_of_an_ended_or_replaced_session_is_deleted() {
    let mut cluster = Cluster::new(1);
    let clients = ["ended", "replaced", "stays"];
    let node = cluster.owner(&clients).await;
    cluster.append(&node, QUEUE_LOG, "0", clients.map(copy).into()).await;
    pass(1).await;
    assert_eq!(cluster.topics.list().len(), 3);
    node.put_session("ended", None).await;
    node.handles.session.open_with_epoch(&queue("replaced"), SECOND, Epoch::new(2)).await.unwrap();
    pass(60).await;
    assert_eq!(cluster.topics.list(), [(queue("stays"), FIRST)]);
}

/// APP-2.
#[tokio::test(start_paused = true)]
async fn only_the_newest_reader_can_save() {
    let mut cluster = Cluster::new(1);
    let nodes = [cluster.owner(&["a"]).await, cluster.node(&[]).await];
    let [old, new] = nodes.each_ref().map(|node| node.queues.applications().client());
    let reader =
        |epoch| ReaderId { queue: queue("a"), incarnation: FIRST, epoch: Epoch::new(epoch) };
    old.claim(&reader(1)).await.unwrap();
    old.save(&reader(1), vec![1], 1).await.unwrap();
    assert_eq!(new.claim(&reader(2)).await.unwrap().delivery, [1]);
    new.save(&reader(2), vec![2], 1).await.unwrap();
    assert_matches!(old.save(&reader(1), vec![3], 1).await, Err(StorageError::Fenced));
    assert_matches!(old.claim(&reader(1)).await, Err(StorageError::Fenced));
    assert_eq!(old.claim(&reader(3)).await.unwrap().delivery, [2]);
}

/// STO-13.
#[tokio::test(start_paused = true)]
async fn a_restored_group_overflows_and_is_exported_in_order() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&[]).await;
    let group = QueueKey::ApplicationGroup("$share/g/t".into());
    cluster.topics.set_delay(&group, Duration::from_secs(1));
    for number in 0..200 {
        node.queues.restore_to_group(&group, message(number), None).await.unwrap();
    }
    let export = async || (exported(&node).await, cluster.topics.list().len());
    assert_eq!(export().await, (Vec::from_iter(0..200), 1));
    node.queues.clear_groups();
    pass(1).await;
    assert_eq!(export().await, (Vec::new(), 0));
}

/// An earlier release has left two messages in the topic of a group that is otherwise empty. The
/// partition has no owner yet.
async fn short_overflow() -> (Cluster, Node, QueueKey) {
    let mut cluster = Cluster::new(1);
    let node = cluster.node(&[]).await;
    let group = QueueKey::ApplicationGroup("$share/g/t".into());
    let topic = TopicState { queue: group.clone(), incarnation: FIRST, delivery: vec![], end: 3 };
    let old = [0, 1].map(|index| QueueEntry {
        source: SourceId {
            incarnation: LogIncarnation::new(1),
            position: Position::default(),
            index,
        },
        message: message(index.into()).message,
        delivery: DELIVERY,
        subscription_ids: Arc::default(),
        expires_at_ms: None,
        group: None,
    });
    cluster.topics.append(&topic, &old).await.unwrap();
    cluster.topics.set_delay(&group, Duration::from_secs(1));
    let mut import = Import::default();
    import.add_topic(topic, EPOCH);
    let first = Checkpoint {
        state: import.encode(),
        control_position: node.control.position(),
        ..Checkpoint::default()
    };
    node.control.save_checkpoint(QUEUE_LOG, first).await.unwrap();
    (cluster, node, group)
}

/// STO-13: the backup finds the messages in the topic, and then again in the group.
#[tokio::test(start_paused = true)]
async fn an_overflow_that_ends_during_a_backup_is_exported_once() {
    let (mut cluster, node, _) = short_overflow().await;
    cluster.topics.set_read_delay(Duration::from_secs(2));
    let _owner = cluster.owner(&[]).await;
    pass(1).await;
    assert_eq!(exported(&node).await, [0, 1]);
    assert_eq!(cluster.topics.list(), []);
}

/// SHR-4.
#[tokio::test(start_paused = true)]
async fn an_overflow_ends_although_messages_keep_arriving() {
    let (mut cluster, node, group) = short_overflow().await;
    let mut owners = Vec::new();
    for number in 2..30 {
        node.queues.restore_to_group(&group, message(number), None).await.unwrap();
        sleep(Duration::from_millis(200)).await;
        if number == 5 {
            owners.push(cluster.owner(&[]).await);
        }
    }
    assert_eq!(cluster.topics.list(), []);
    assert_eq!(exported(&node).await, Vec::from_iter(0..30));
}
