//! What a tracer finds out about past copies. The simulation covers shared groups.

use sluice_mqtt::ClientId;
use sluice_storage::QueueKey;
use sluice_storage::facts::QueueFate;
use sluice_storage_testing::contract::{FIRST, device_queue};

use super::harness::{Cluster, EPOCH, Node, QUEUE_LOG, copies, device, pass};
use crate::effects::Output;
use crate::partition::Partition;
use crate::{Recipient, Tracer};

/// Follows the messages with these numbers for the client `a`, to the current end of the log.
fn tracer(cluster: &Cluster, node: &Node, numbers: impl IntoIterator<Item = u64>) -> Tracer {
    let names = numbers.into_iter().map(|it| (copies(it, "", Vec::new()).source, "a".into()));
    let mut tracer = Tracer::new(&node.queues, &[], names.collect(), false).unwrap();
    cluster.servers.records(QUEUE_LOG).iter().for_each(|record| tracer.apply(record).unwrap());
    tracer
}

async fn fates(cluster: &Cluster, node: &Node, count: u64) -> Vec<String> {
    pass(1).await;
    let mut fates = Vec::new();
    for fate in tracer(cluster, node, 1..=count).fates_in_queues().await.unwrap() {
        fates.push(match fate {
            QueueFate::Consumed { .. } => "Consumed".into(),
            QueueFate::Dropped { reason, .. } => format!("{reason:?}"),
            other @ (QueueFate::Waiting | QueueFate::Unknown(_)) => format!("{other:?}"),
        });
    }
    fates
}

fn checkpoint(cluster: &Cluster) -> bytes::Bytes {
    let mut state = Partition::default();
    for record in cluster.servers.records(QUEUE_LOG) {
        state.apply(&record, &mut Output::default()).unwrap();
    }
    state.encode()
}

#[tokio::test(start_paused = true)]
async fn each_copy_for_a_device_has_its_own_fate() {
    let mut cluster = Cluster::new(1);
    cluster.settings.limits.messages = 2;
    let node = cluster.owner(&["a", "b"]).await;
    for clients in [&["a", "b"][..], &["a", "b"], &["a"], &["b"]] {
        cluster.publish(&node, clients, "m").await;
    }
    cluster.append(&node, QUEUE_LOG, "m", vec![Recipient::RateLimited(ClientId::new("a"))]).await;
    node.open("a").await;
    node.ack("a", 2);
    let mut expected =
        ["QueueLimitExceeded", "Consumed", "Waiting", "Unknown(NotRecorded)", "RateLimits"];
    assert_eq!(fates(&cluster, &node, 5).await, expected);

    let mut waiting = tracer(&cluster, &node, [3]);
    cluster.publish(&node, &["a"], "m").await;
    assert!(waiting.skip_to(&checkpoint(&cluster)).unwrap());
    node.handles.session.remove(&device_queue("a"), FIRST);
    expected[2] = "SessionEnded";
    assert_eq!(fates(&cluster, &node, 5).await, expected);
    assert!(!waiting.skip_to(&checkpoint(&cluster)).unwrap());
}

#[tokio::test(start_paused = true)]
async fn a_copy_in_a_topic_waits_until_its_reader_has_passed_it() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["a"]).await;
    let (queue, session) = (QueueKey::Application(ClientId::new("a")), &node.handles.session);
    let Recipient::Device(copy) = device("a", FIRST) else { unreachable!() };
    for _ in 0..3 {
        cluster.append(&node, QUEUE_LOG, "m", vec![Recipient::Application(copy.clone())]).await;
    }
    assert_eq!(fates(&cluster, &node, 3).await, ["Waiting"; 3]);
    session.open_with_epoch(&queue, FIRST, EPOCH).await.unwrap();
    session.ack(&queue, FIRST, &[1], 4);
    assert_eq!(fates(&cluster, &node, 3).await, ["Consumed", "Waiting", "Waiting"]);
    session.ack(&queue, FIRST, &[3], 4);
    assert_eq!(fates(&cluster, &node, 3).await[2], "Unknown(NotRecorded)");
    session.ack(&queue, FIRST, &[2], 4);
    assert_eq!(fates(&cluster, &node, 3).await, ["Consumed"; 3]);
}
