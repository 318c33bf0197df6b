//! Redis loses its newest writes, or all data. A node keeps its recent writes in memory and replays
//! them (docs/decisions/013). Each message must be restored exactly once, with its original
//! sequence number.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{Appended, QueueAppend, StorageError, Window};
use sluice_storage_cluster::{Redis, RedisSettings};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST};

use crate::redis_helpers::{
    FIRST_EPOCH, SECOND_EPOCH, THIRD_EPOCH, all, append, copy, device_queue, expected, id_range,
    records, retry, texts, wait_until,
};
use crate::redis_server::RedisServer;

fn settings(server: &RedisServer) -> RedisSettings {
    RedisSettings { read_timeout: Duration::from_secs(5), ..server.settings() }
}

/// DEV-8: appending the same records again changes nothing.
#[tokio::test]
async fn appends_are_idempotent() {
    let server = RedisServer::start();
    let redis = Redis::connect(settings(&server)).await.unwrap();
    let (first, second) = (device_queue("one"), device_queue("two"));
    let queues = redis.queues();
    for queue in [&first, &second] {
        queues.open(queue, FIRST).await.unwrap();
    }
    let records = records(&[first.clone(), second.clone()], 0, 40);
    for from in [0, 0, 13, 39, 2] {
        append(&*queues, &records[from..]).await;
    }
    assert_eq!(texts(&*queues, &first).await, expected(0, 2, 40));
    assert_eq!(texts(&*queues, &second).await, expected(1, 2, 40));
}

/// Redis restarts empty (docs/decisions/013). Queues keep their sequence numbers, and acknowledged
/// messages do not return.
#[tokio::test]
async fn recent_writes_are_restored_after_redis_restarts_empty() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let redis = Redis::connect(settings(&server)).await.unwrap();
    let (queue, removed, queues) = (device_queue("c"), device_queue("gone"), redis.queues());
    for queue in [&queue, &removed] {
        queues.open_with_epoch(queue, FIRST, FIRST_EPOCH).await.unwrap();
    }
    append(&*queues, &records(std::slice::from_ref(&queue), 0, 30)).await;
    queues.ack(&queue, FIRST, &[1, 2, 5], 6);
    queues.remove(&removed, FIRST);
    assert_eq!(texts(&*queues, &queue).await.len(), 27);
    let before = all(&*queues, &queue).await;
    for _ in 0..2 {
        server.kill();
        server.run();
        let found = retry("the queue", async || queues.read(&queue, FIRST, 0, 50, 1 << 20).await);
        assert_eq!(found.await.next_seq, 31);
        assert_eq!(all(&*queues, &queue).await, before);
    }
    append(&*queues, &records(std::slice::from_ref(&queue), 30, 40)).await;
    let found = all(&*queues, &queue).await;
    assert_eq!((found.len(), found.last().map(|last| last.0)), (37, Some(40)));
    let read = queues.read(&removed, FIRST, 0, 9, 99).await;
    assert!(matches!(read, Err(StorageError::Fenced)), "{read:?}");
}

/// The first call after a restart replays the recent writes. Its caller may cancel it before the
/// replay is complete. For example, the throughput quota cancels its calls after a second.
#[tokio::test]
async fn recent_writes_are_restored_even_if_a_call_is_cancelled() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let quota_windows = vec![Window { capacity: 1000, period: Duration::from_secs(1) }];
    let replica_lag = Duration::from_secs(600);
    let settings = RedisSettings { quota_windows, replica_lag, ..settings(&server) };
    let redis = Redis::connect(settings).await.unwrap();
    let (queue, queues, bucket) = (device_queue("c"), redis.queues(), redis.quota_bucket());
    queues.open(&queue, FIRST).await.unwrap();
    append(&*queues, &records(std::slice::from_ref(&queue), 0, 500)).await;
    server.kill();
    server.run();
    let mut time_limit = Duration::ZERO;
    wait_until("a token", async || {
        time_limit += time_limit / 4 + Duration::from_millis(1);
        matches!(tokio::time::timeout(time_limit, bucket.draw(1)).await, Ok(Ok(_)))
    })
    .await;
    let found = retry("the queue", async || queues.read(&queue, FIRST, 0, 1, 1 << 20).await).await;
    assert_eq!(texts(&*queues, &queue).await, expected(0, 1, 500), "{found:?}");
}

/// A node that takes over a session repeats the writes of the previous node. If that node is gone
/// when Redis restarts empty, the messages still get the same sequence numbers.
#[tokio::test]
async fn repeated_writes_restore_the_sequence_numbers() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let (first, second) = (
        Redis::connect(settings(&server)).await.unwrap(),
        Redis::connect(settings(&server)).await.unwrap(),
    );
    let (queue, queues) = (device_queue("c"), second.queues());
    first.queues().open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    let records = records(std::slice::from_ref(&queue), 0, 10);
    append(&*first.queues(), &records).await;
    append(&*queues, &records).await;
    // An empty append must not affect the replay. The dispatcher sends one when a write only has to
    // remove moved messages from their old queues.
    let empty = QueueAppend { queue: queue.clone(), incarnation: FIRST, entries: Vec::new() };
    queues.append(vec![empty]).await.unwrap();
    let before = all(&*queues, &queue).await;
    assert_eq!(before.len(), 10);
    drop(first);
    server.kill();
    server.run();
    retry("the queue", async || queues.read(&queue, FIRST, 0, 50, 1 << 20).await).await;
    assert_eq!(all(&*queues, &queue).await, before);
}

/// A node resumes after a pause, and repeats writes that its successor (the node that took over the
/// session) made long ago. The late node cannot know the sequence numbers of these messages, so its
/// replay appends them to the end of the queue. In this test, Redis loses these messages and all
/// later ones, so they get their original numbers.
#[tokio::test]
async fn late_writes_keep_their_sequence_numbers() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let (successor, late) = (
        Redis::connect(settings(&server)).await.unwrap(),
        Redis::connect(settings(&server)).await.unwrap(),
    );
    let (queue, queues) = (device_queue("c"), late.queues());
    let entries = |from, to| records(std::slice::from_ref(&queue), from, to);
    successor.queues().open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    append(&*successor.queues(), &entries(0, 5)).await;
    server.command(&["save"]);
    append(&*successor.queues(), &entries(5, 10)).await;
    append(&*queues, &entries(5, 7)).await;
    let before = all(&*queues, &queue).await;
    drop(successor);
    server.kill();
    server.run();
    retry("the queue", async || queues.read(&queue, FIRST, 0, 50, 1 << 20).await).await;
    assert_eq!(all(&*queues, &queue).await, before[..7]);
}

/// When entries move to another queue, every node removes them from the old one. A node that later
/// takes over the session repeats their original appends. Replaying the removal and then the
/// appends must not bring the entries back.
#[tokio::test]
async fn moved_entries_do_not_come_back() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let (first, second) = (
        Redis::connect(settings(&server)).await.unwrap(),
        Redis::connect(settings(&server)).await.unwrap(),
    );
    let (queue, queues) = (device_queue("c"), second.queues());
    let records = records(std::slice::from_ref(&queue), 0, 5);
    first.queues().open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    append(&*first.queues(), &records).await;
    queues.remove_entries(&queue, FIRST, &[2, 3]).await.unwrap();
    append(&*queues, &records).await;
    let before = all(&*queues, &queue).await;
    drop(first);
    server.kill();
    server.run();
    retry("the queue", async || queues.read(&queue, FIRST, 0, 50, 1 << 20).await).await;
    assert_eq!((before.len(), all(&*queues, &queue).await), (3, before));
}

/// A connection uses the packet IDs that an earlier connection has reserved, so the new
/// connection's node must restore that reservation if Redis loses it.
#[tokio::test]
async fn packet_ids_of_an_earlier_connection_are_restored() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let (first, second) = (
        Redis::connect(settings(&server)).await.unwrap(),
        Redis::connect(settings(&server)).await.unwrap(),
    );
    let (queue, queues) = (device_queue("c"), second.queues());
    let (range, outcomes) = (id_range(1, 40, 16), Arc::new(AppendOutcomes::default()));
    first.queues().open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    append(&*first.queues(), &records(std::slice::from_ref(&queue), 0, 3)).await;
    first.queues().reserve_ids(&queue, FIRST, range, Arc::clone(&outcomes) as _, 1);
    outcomes.stored(1).await;
    drop(first);
    assert_eq!(
        queues.open_with_epoch(&queue, FIRST, SECOND_EPOCH).await.unwrap().id_ranges,
        [range]
    );
    server.kill();
    server.run();
    let state =
        retry("the queue", async || queues.open_with_epoch(&queue, FIRST, THIRD_EPOCH).await).await;
    assert_eq!(state.id_ranges, [range]);
}

/// If Redis has lost a connection's epoch, it cannot fence an earlier connection, and accepts a
/// late reservation of packet IDs from it. The newer connection's reservation must take precedence.
#[tokio::test]
async fn a_late_reservation_does_not_change_the_packet_ids_of_a_newer_connection() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    // A `replica_lag` of zero disables the replay, so the earlier connection always reaches the
    // restarted Redis first.
    let settings = RedisSettings { replica_lag: Duration::ZERO, ..settings(&server) };
    let earlier = Redis::connect(settings.clone()).await.unwrap();
    let newer = Redis::connect(settings).await.unwrap();
    let (queue, outcomes) = (device_queue("c"), Arc::new(AppendOutcomes::default()));
    earlier.queues().open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    append(&*earlier.queues(), &records(std::slice::from_ref(&queue), 0, 3)).await;
    server.command(&["save"]);
    newer.queues().open_with_epoch(&queue, FIRST, SECOND_EPOCH).await.unwrap();
    server.kill();
    server.run();

    let (late, range) = (id_range(1, 1, 16), id_range(3, 1, 16));
    earlier.queues().reserve_ids(&queue, FIRST, late, Arc::clone(&outcomes) as _, 1);
    outcomes.stored(1).await;
    newer.queues().reserve_ids(&queue, FIRST, range, Arc::clone(&outcomes) as _, 2);
    outcomes.stored(2).await;
    // After the earlier connection has ended, its node sends the reservation without an epoch, so
    // Redis cannot fence it.
    earlier.queues().close(&queue, FIRST, 1);
    earlier.queues().reserve_ids(&queue, FIRST, late, Arc::clone(&outcomes) as _, 3);
    outcomes.stored(3).await;
    assert_eq!(
        newer.queues().open_with_epoch(&queue, FIRST, THIRD_EPOCH).await.unwrap().id_ranges,
        [range]
    );
}

#[tokio::test]
async fn a_read_restores_the_epoch_that_redis_has_lost() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let settings = RedisSettings { replica_lag: Duration::ZERO, ..settings(&server) };
    let earlier = Redis::connect(settings.clone()).await.unwrap();
    let newer = Redis::connect(settings).await.unwrap();
    let (queue, earlier_queues, newer_queues) =
        (device_queue("c"), earlier.queues(), newer.queues());
    earlier_queues.open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    server.command(&["save"]);
    newer_queues.open_with_epoch(&queue, FIRST, SECOND_EPOCH).await.unwrap();
    server.kill();
    server.run();
    retry("the queue", async || earlier_queues.read(&queue, FIRST, 0, 9, 99).await).await;
    retry("the queue", async || newer_queues.read(&queue, FIRST, 0, 9, 99).await).await;
    let read = earlier_queues.read(&queue, FIRST, 0, 9, 99).await;
    assert!(matches!(read, Err(StorageError::Fenced)), "{read:?}");
}

/// FLO-10: a connection sends messages, and then Redis loses all record of that connection. An
/// earlier connection reports afterwards that it has sent none of the messages. They must still be
/// resent with DUP=1.
#[tokio::test]
async fn a_send_position_is_not_final_if_redis_may_have_lost_a_newer_connection() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let earlier = Redis::connect(settings(&server)).await.unwrap();
    let newer = Redis::connect(settings(&server)).await.unwrap();
    let (queue, queues) = (device_queue("c"), earlier.queues());
    let outcomes = Arc::new(AppendOutcomes::default());
    queues.open_with_epoch(&queue, FIRST, FIRST_EPOCH).await.unwrap();
    append(&*queues, &records(std::slice::from_ref(&queue), 0, 3)).await;
    queues.reserve_ids(&queue, FIRST, id_range(1, 1, 16), Arc::clone(&outcomes) as _, 1);
    outcomes.stored(1).await;
    newer.queues().open_with_epoch(&queue, FIRST, SECOND_EPOCH).await.unwrap();
    newer.queues().mark_sent(&queue, FIRST, 4);
    drop(newer);
    server.kill();
    server.run();

    retry("the queue", async || queues.read(&queue, FIRST, 0, 50, 1 << 20).await).await;
    queues.close(&queue, FIRST, 1);
    let sent_below = queues.open_with_epoch(&queue, FIRST, THIRD_EPOCH).await.unwrap().sent_below;
    assert!(sent_below >= 4, "only the messages below {sent_below} get DUP");
}

/// An idle queue has no recent writes to replay. The next append reports that the queue is missing.
/// `restore` then recreates it, and its sequence numbers continue.
#[tokio::test]
async fn a_lost_idle_queue_keeps_its_sequence_numbers() {
    let mut server = RedisServer::with(&["--appendonly", "no"]);
    let replica_lag = Duration::from_millis(1);
    let redis = Redis::connect(RedisSettings { replica_lag, ..settings(&server) }).await.unwrap();
    let (queue, other, queues) = (device_queue("c"), device_queue("other"), redis.queues());
    for queue in [&queue, &other] {
        queues.open_with_epoch(queue, FIRST, FIRST_EPOCH).await.unwrap();
    }
    append(&*queues, &records(std::slice::from_ref(&queue), 0, 5)).await;
    queues.ack(&queue, FIRST, &[1, 2, 3, 4, 5], 6);
    tokio::time::sleep(Duration::from_millis(20)).await;
    append(&*queues, &[copy(&other, 5, "5")]).await;
    server.kill();
    server.run();
    let next = vec![copy(&queue, 6, "6")];
    let append = async || queues.append(next.clone()).await;
    assert_eq!(retry("an append", append).await, [Appended::NoQueue]);
    queues.restore(&queue, FIRST).await.unwrap();
    assert_eq!(append().await.unwrap(), [Appended::Added { first_seq: 6, skipped: 0 }]);
    assert_eq!(all(&*queues, &queue).await, [(6, "6".to_owned(), false)]);
}

/// docs/decisions/013: a replica that lags behind is promoted. The node replays the writes
/// that the replica has missed: appends, and the creation and removal of queues.
#[tokio::test]
async fn a_promoted_replica_gets_the_missing_writes() {
    let mut master = RedisServer::start();
    let mut replica = RedisServer::replica_of(&master);
    let redis = Redis::connect(settings(&master)).await.unwrap();
    let queues = redis.queues();
    let (old, removed) = (device_queue("old"), device_queue("gone"));
    for queue in [&old, &removed] {
        queues.open(queue, FIRST).await.unwrap();
    }
    append(&*queues, &records(std::slice::from_ref(&old), 0, 10)).await;
    replica.wait_until_in_sync_with(&master);
    // Stop replication.
    replica.signal("STOP");
    let fresh = device_queue("fresh");
    queues.open(&fresh, FIRST).await.unwrap();
    queues.remove(&removed, FIRST);
    append(&*queues, &records(&[old.clone(), fresh.clone()], 10, 30)).await;
    let before = (all(&*queues, &old).await, all(&*queues, &fresh).await);
    assert_eq!((before.0.len(), before.1.len()), (20, 10));
    // Promote the replica.
    master.kill();
    replica.kill();
    replica.replace(&master);
    append(&*queues, &records(&[old.clone(), fresh.clone()], 30, 40)).await;
    let found = all(&*queues, &old).await;
    assert_eq!(found[..20], before.0[..], "the messages or their sequence numbers changed");
    assert_eq!(found.len(), 25);
    let found = all(&*queues, &fresh).await;
    assert_eq!(found[..10], before.1[..]);
    assert_eq!(found.len(), 15);
    wait_until("the removal", async || {
        matches!(queues.read(&removed, FIRST, 0, 9, 99).await, Err(StorageError::Fenced))
    })
    .await;
}

/// MQTT-4.3.3, docs/decisions/013: PUBREL is not sent before a replica has stored the PUBREC. After
/// a failover, the node then sends PUBREL with the same packet ID, not PUBLISH.
#[tokio::test]
async fn a_pubrec_and_reserved_packet_ids_survive_a_failover() {
    let mut master = RedisServer::start();
    let mut replica = RedisServer::replica_of(&master);
    let redis = Redis::connect(settings(&master)).await.unwrap();
    let (queues, outcomes) = (redis.queues(), Arc::new(AppendOutcomes::default()));
    let queue = device_queue("c");
    queues.open(&queue, FIRST).await.unwrap();
    append(&*queues, &records(std::slice::from_ref(&queue), 0, 4)).await;
    queues.reserve_ids(&queue, FIRST, id_range(1, 40, 16), Arc::clone(&outcomes) as _, 1);
    outcomes.stored(1).await;
    replica.wait_until_in_sync_with(&master);
    replica.signal("STOP");
    let late_count = || sluice_telemetry::metrics::REDIS_REPLICA_LATE.get();
    let before = late_count();
    queues.mark_received(&queue, FIRST, &[2], Arc::clone(&outcomes) as _, 2);
    wait_until("a WAIT that times out", async || late_count() > before).await;
    assert_eq!(outcomes.all().len(), 1, "no PUBREL before a replica has the PUBREC");
    replica.signal("CONT");
    outcomes.stored(2).await;
    master.kill();
    replica.kill();
    replica.replace(&master);
    let found = retry("the queue", async || queues.read(&queue, FIRST, 0, 9, 999).await).await;
    let has_pubrec: Vec<bool> = found.messages.iter().map(|entry| entry.has_pubrec).collect();
    assert_eq!(has_pubrec, [false, true, false, false]);
    let state = queues.open(&queue, FIRST).await.unwrap();
    assert_eq!(state.id_ranges, [id_range(1, 40, 16)]);
    assert!(state.sent_below >= 5, "all four messages must count as possibly sent");
}
