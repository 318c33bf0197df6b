//! Payloads that stay queued: in the cache, in the payload log, and when memory is short.

use std::time::Duration;

use sluice_cluster_services::RecordNumber;
use sluice_cluster_services::memory::{LinkFaults, Traffic};
use sluice_mqtt::QoS;
use sluice_storage_testing::contract::{FIRST, device_queue};

use super::harness::{Cluster, Node, PAYLOAD_LOG, QUEUE_LOG, device, pass};
use crate::Recipient;
use crate::effects::Size;
use crate::partition::Upkeep;
use crate::snapshot::Snapshot;

/// A client with three messages that are no longer in the owner's memory.
async fn backlog() -> (Cluster, Node) {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["c"]).await;
    for text in ["a", "b", "c"] {
        cluster.publish(&node, &["c"], text).await;
    }
    pass(40).await;
    assert_eq!(cluster.saved_payloads(), 3);
    (cluster, node)
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_is_stored_once_until_its_last_acknowledgement() {
    let (mut cluster, clients, text) = (Cluster::new(1), ["a", "b", "c"], "x".repeat(5000));
    let node = cluster.owner(&clients).await;
    cluster.publish(&node, &clients, &text).await;
    for client in clients {
        pass(3).await;
        assert_eq!((cluster.saved_payloads(), cluster.servers.cache_bytes() / 5000), (1, 1));
        assert_eq!(node.drain(client).await, [text.as_str()]);
    }
    pass(3).await;
    assert_eq!((cluster.saved_payloads(), cluster.servers.cache_bytes() / 5000), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn the_cache_is_refilled_and_cleaned_without_a_reader() {
    let (cluster, node) = backlog().await;
    let shelf = crate::owner::shelf_name(node.control.incarnation(), 0);
    let cached = async || node.control.services().cache.count(&shelf).await.unwrap();
    cluster.servers.save_cache();
    cluster.servers.empty_cache();
    pass(3).await;
    assert_eq!(cached().await, 3);
    node.drain("c").await;
    pass(3).await;
    cluster.servers.roll_back_cache();
    pass(35).await;
    assert_eq!(cached().await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_reader_does_not_wait_for_a_slow_refill() {
    for has_new_owner in [false, true] {
        let mut cluster = Cluster::new(1);
        cluster.settings.payload_bytes = 30_000;
        let mut node = cluster.owner(&["large", "early", "late"]).await;
        for client in ["early", "late"] {
            for number in 0..1000 {
                cluster.publish(&node, &["large"], &format!("{number:1000}")).await;
            }
            cluster.publish(&node, &[client], client).await;
        }
        pass(300).await;
        if has_new_owner {
            drop(node);
            node = cluster.owner(&[]).await;
            pass(30).await;
        }
        let delay = Duration::from_millis(200);
        node.connection.set_faults(LinkFaults { delay, ..LinkFaults::default() });
        cluster.servers.empty_cache();
        pass(3).await;
        for client in ["late", "early"] {
            assert_eq!(node.drain(client).await, [client]);
        }
        assert!(cluster.servers.cache_bytes() < 1_000_000, "the readers waited for the refill");
        pass(600).await;
        assert!(cluster.servers.cache_bytes() > 2_000_000, "the refill did not finish");
        assert_eq!((node.depth("large").await, node.control.damage()), (Some(2000), None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_backlog_is_delivered_while_the_cache_is_away() {
    let (_cluster, node) = backlog().await;
    node.block(&[Traffic::Cache]);
    assert_eq!(node.drain("c").await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn a_cache_that_others_have_filled_costs_no_message() {
    let (cluster, node) = backlog().await;
    cluster.servers.empty_cache();
    let other = vec![("key".into(), vec![0; 4000].into())];
    node.control.services().cache.put("other", other).await.unwrap();
    cluster.servers.limit_cache(Some(4000));
    pass(60).await;
    assert_eq!(node.drain("c").await, ["a", "b", "c"]);
}

#[tokio::test(start_paused = true)]
async fn a_payload_that_both_servers_have_lost_is_dropped_and_reported() {
    let (mut cluster, node) = backlog().await;
    cluster.servers.lose_tail(PAYLOAD_LOG, RecordNumber::new(3));
    cluster.servers.empty_cache();
    cluster.publish(&node, &["c"], "d").await;
    assert_eq!(node.drain("c").await, ["a", "b", "d"]);
    pass(2).await;
    assert!(node.control.damage().is_some());
}

/// Release bfd615f7 writes such a limit when Redis is full.
#[tokio::test(start_paused = true)]
async fn a_qos_2_exchange_outlasts_its_payload() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["c"]).await;
    let Recipient::Device(mut copy) = device("c", FIRST) else { unreachable!() };
    copy.delivery.qos = QoS::ExactlyOnce;
    cluster.append(&node, QUEUE_LOG, &"x".repeat(9000), vec![Recipient::Device(copy)]).await;
    node.handles.session.mark_sent(&device_queue("c"), FIRST, 2);
    node.queues.requests().send(0, &Upkeep::Trim(Size { messages: u64::MAX, bytes: 5000 }));
    pass(10).await;
    assert!(cluster.servers.cache_bytes() < 1000);
    assert!(node.page("c", 0, 1).await.messages[0].has_pubrec);
    cluster.publish(&node, &["c"], &"x".repeat(9000)).await;
    pass(10).await;
    assert_eq!(node.depth("c").await, Some(2), "the limit applies only once");
}

#[tokio::test(start_paused = true)]
async fn a_stale_owner_does_not_take_freed_payloads_for_lost() {
    let (mut cluster, node) = backlog().await;
    let stale = cluster.second_owner().await;
    pass(1).await;
    stale.block(&[Traffic::LogReads]);
    node.drain("c").await;
    cluster.publish(&node, &["c"], "d").await;
    pass(4).await;
    cluster.servers.compact(PAYLOAD_LOG);
    stale.block(&[]);
    pass(4).await;
    assert_eq!(node.control.damage(), None);
    assert_eq!(node.drain("c").await, ["d"]);
}

/// Gives one client 100 messages, of which `sent` are in flight, and clients in all partitions
/// 20 each. Returns how many the first keeps.
async fn flood(cluster: &mut Cluster, sent: u64) -> u64 {
    let (clients, text) = (["large", "a", "b", "c", "d", "e"], "x".repeat(1000));
    cluster.partitions = 3;
    let node = cluster.owner(&clients).await;
    for client in clients {
        for _ in 0..if client == "large" { 100 } else { 20 } {
            cluster.publish(&node, &[client], &text).await;
        }
    }
    node.handles.session.mark_sent(&device_queue("large"), FIRST, sent + 1);
    pass(30).await;
    for client in &clients[1..] {
        assert_eq!(node.depth(client).await, Some(20));
    }
    node.drain("large").await.len() as u64
}

#[tokio::test(start_paused = true)]
async fn a_full_cache_costs_no_message() {
    for sent in [0, 100] {
        let mut cluster = Cluster::new(1);
        cluster.servers.limit_cache(Some(100_000));
        assert_eq!(flood(&mut cluster, sent).await, 100);
    }
}

#[tokio::test(start_paused = true)]
async fn the_cache_follows_its_memory_limit() {
    let mut cluster = Cluster::new(1);
    cluster.settings.payload_bytes = 60_000;
    let node = cluster.owner(&["c"]).await;
    let texts: Vec<_> = (0..300).map(|number| format!("{number:1000}")).collect();
    for text in &texts {
        cluster.publish(&node, &["c"], text).await;
    }
    for max_bytes in [100_000, 200_000, 50_000] {
        cluster.servers.limit_cache(Some(max_bytes));
        pass(60).await;
        let percent = cluster.servers.cache_bytes() * 100 / max_bytes;
        assert!((85..95).contains(&percent), "{percent} % of {max_bytes}");
    }
    assert_eq!(cluster.saved_payloads(), texts.len());
    let snapshot = Snapshot::load(&node.control, QUEUE_LOG).await.unwrap();
    for page in Vec::from_iter(snapshot.payloads().ids()).chunks(50) {
        assert!(snapshot.messages(page).await.unwrap().iter().all(Option::is_some));
    }
    drop(node);
    assert!(cluster.owner(&[]).await.drain("c").await == texts);
}

/// INV-2. These messages were in the log before anybody could refuse them.
#[tokio::test(start_paused = true)]
async fn a_full_index_costs_no_message() {
    let mut cluster = Cluster::new(1);
    cluster.settings.index_bytes = 22_000;
    assert_eq!(flood(&mut cluster, 0).await, 100);
}
