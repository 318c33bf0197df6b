//! What a connection sees, and what that costs.

use std::assert_matches;
use std::sync::Arc;

use sluice_cluster_services::Topic;
use sluice_cluster_services::memory::Traffic;
use sluice_mqtt::{ClientId, PacketId};
use sluice_storage::{AppendOutcome, PacketIdRange, StorageError};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, device_queue};
use sluice_telemetry::{Direction, DropReason, dropped_so_far};

use super::harness::{Cluster, EPOCH, PAYLOAD_LOG, QUEUE_LOG, pass};
use crate::Recipient;

#[tokio::test(start_paused = true)]
async fn a_burst_needs_no_read_and_no_saved_payload() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["c"]).await;
    node.open("c").await;
    assert!(node.page("c", 0, 1).await.messages.is_empty());
    for _ in 0..50 {
        cluster.publish(&node, &["c"], "m").await;
    }
    node.sink.0.wait_for(|heard| (heard.get("c")?.offered == 50).then_some(())).await;
    for seq in 1..=50 {
        assert_eq!(node.page("c", seq - 1, 1).await.messages[0].seq, seq);
        node.ack("c", seq);
    }
    pass(5).await;
    assert_eq!(
        (cluster.logged("Read"), cluster.logged("Ack")),
        (1, 50),
        "one read accompanies Open"
    );
    assert_eq!(cluster.logged("Requests"), 3, "one opens, one acknowledges, and one counts");
    assert_eq!(cluster.servers.records(PAYLOAD_LOG), []);
}

#[tokio::test(start_paused = true)]
async fn a_short_backlog_arrives_in_one_round_trip() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["c"]).await;
    cluster.publish(&node, &["c"], "m").await;
    pass(5).await;
    node.open("c").await;
    let end = cluster.servers.end(QUEUE_LOG);
    assert_eq!(node.page("c", 0, 9).await.messages.len(), 1);
    assert_eq!(cluster.servers.end(QUEUE_LOG), end);
}

#[tokio::test(start_paused = true)]
async fn messages_that_are_pushed_during_a_read_need_no_further_read() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["c"]).await;
    cluster.publish(&node, &["c"], "listed").await;
    node.open("c").await;
    cluster.publish(&node, &["c"], "pushed").await;
    pass(1).await;
    for seq in 1..=2 {
        assert_eq!(node.page("c", seq - 1, 1).await.messages[0].seq, seq);
    }
    assert_eq!(cluster.logged("Read"), 1, "one read accompanies Open");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_is_far_behind_gets_no_payloads_pushed() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["c"]).await;
    node.open("c").await;
    let texts: Vec<_> = (10..70).map(|number| number.to_string().repeat(50_000)).collect();
    for text in &texts {
        cluster.publish(&node, &["c"], text).await;
    }
    pass(3).await;
    let heard = node.sink.0.borrow()["c"];
    assert_eq!((heard.offered, heard.end), (42, 61), "4 MiB are pushed");
    assert!(node.drain("c").await == texts, "pages that are larger than a record arrive whole");
}

#[tokio::test(start_paused = true)]
async fn the_pages_of_a_long_backlog_grow() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["c"]).await;
    let texts: Vec<_> = (100..225).map(|number| number.to_string().repeat(33_000)).collect();
    for text in &texts {
        cluster.publish(&node, &["c"], text).await;
    }
    node.open("c").await;
    assert!(node.drain("c").await == texts);
    assert!(cluster.logged("Read") < 16, "pages of 512 KiB need 25 reads");
}

#[tokio::test(start_paused = true)]
async fn a_broadcast_that_fills_the_downlink_is_still_pushed_to_all() {
    let (mut cluster, names) = (Cluster::new(1), Vec::from_iter((0..99).map(|n| n.to_string())));
    let clients = Vec::from_iter(names.iter().map(String::as_str));
    let (owner, node) = (cluster.owner(&clients).await, cluster.node(&[]).await);
    for client in &clients {
        node.open(client).await;
    }
    owner.block(&[Traffic::LogWrites]);
    let text = "x".repeat(200_000);
    for client in &clients[..25] {
        cluster.publish(&node, &[client], &text).await;
    }
    cluster.publish(&node, &clients, &text).await;
    pass(1).await;
    owner.block(&[]);
    pass(1).await;
    assert_eq!(node.sink.0.borrow().values().map(|heard| heard.offered).sum::<usize>(), 25 + 99);
}

#[tokio::test(start_paused = true)]
async fn a_run_that_has_ended_gets_no_pushes() {
    let mut cluster = Cluster::new(1);
    let (owner, node) = (cluster.owner(&["c"]).await, cluster.node(&[]).await);
    node.open("c").await;
    drop(node);
    pass(15).await;
    cluster.publish(&owner, &["c"], &"x".repeat(9000)).await;
    pass(1).await;
    let logs = owner.control.layout().logs(Topic::Downlink);
    assert!(logs.flat_map(|log| cluster.servers.records(log)).all(|sent| sent.value.len() < 9000));
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_deliver_what_the_byte_limit_has_dropped() {
    let mut cluster = Cluster::new(1);
    cluster.settings.limits.bytes = 250;
    let node = cluster.owner(&["c"]).await;
    node.open("c").await;
    for _ in 0..5 {
        cluster.publish(&node, &["c"], &"x".repeat(100)).await;
    }
    pass(1).await;
    let page = node.page("c", 0, 9).await;
    assert_eq!(Vec::from_iter(page.messages.iter().map(|queued| queued.seq)), [4, 5]);
}

#[tokio::test(start_paused = true)]
async fn an_earlier_connection_can_only_acknowledge() {
    let mut cluster = Cluster::new(1);
    let (old, new) = (cluster.owner(&["c"]).await, cluster.node(&[]).await);
    let (queue, session) = (device_queue("c"), &old.handles.session);
    cluster.publish(&old, &["c"], "before the queue is opened").await;
    old.open("c").await;
    let state = new.handles.session.open_with_epoch(&queue, FIRST, EPOCH.next()).await.unwrap();
    assert_eq!(state.next_seq, 2);
    let outcomes = Arc::<AppendOutcomes>::default();
    let range = PacketIdRange { first_seq: 1, first_id: PacketId::MIN, count: 9 };
    session.reserve_ids(&queue, FIRST, range, Arc::clone(&outcomes) as _, 1);
    assert_eq!(outcomes.outcome(1).await, AppendOutcome::NotStored);
    assert_matches!(session.open_with_epoch(&queue, FIRST, EPOCH).await, Err(StorageError::Fenced));
    old.ack("c", 1);
    assert_eq!(old.depth("c").await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn the_sweep_removes_orphans_and_expired_messages() {
    let mut cluster = Cluster::new(1);
    let node = cluster.owner(&["ended", "kept"]).await;
    node.put_session("ended", None).await;
    node.handles.session.remove(&device_queue("ended"), FIRST);
    node.queues.flush().await;
    cluster.publish(&node, &["ended", "kept"], "late").await;
    cluster.settings.limits.ttl_ms = 1;
    cluster.publish(&node, &["kept"], "expired").await;
    pass(2).await;
    assert_eq!(node.depth("ended").await, None);
    assert_eq!(node.drain("kept").await, ["late"]);
}

/// No other test of this crate drops messages for this reason.
#[tokio::test(start_paused = true)]
async fn a_second_owner_and_a_replay_count_no_drop_again() {
    let mut cluster = Cluster::new(1);
    let owners = (cluster.owner(&["c"]).await, cluster.second_owner().await);
    for _ in 0..3 {
        let refused = vec![Recipient::RateLimited(ClientId::new("c"))];
        cluster.append(&owners.0, QUEUE_LOG, "m", refused).await;
        pass(1).await;
    }
    drop(owners);
    cluster.owner(&[]).await.open("c").await;
    assert_eq!(dropped_so_far(DropReason::RateLimits, Direction::Outbound), 3);
}
