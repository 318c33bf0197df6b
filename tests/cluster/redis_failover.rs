//! Queues move to another Redis master while messages are appended: in a Sentinel failover, in a
//! Redis Cluster failover, and when hash slots are resharded. No message is lost or duplicated.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::QueueKey;
use sluice_storage_cluster::{Redis, RedisSettings};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST};

use crate::redis_helpers::{
    TIMEOUT, append, copy, device_queue, expected, id_range, records, retry, texts, try_all,
    try_texts, wait_until,
};
use crate::redis_server::{RedisCluster, RedisServer, Sentinel, send_command};

/// A Sentinel that fails over only on request, even on a busy machine.
fn manual_sentinel(master: &RedisServer) -> Sentinel {
    let sentinel = Sentinel::of(master);
    let command = ["SENTINEL", "SET", "queues", "down-after-milliseconds", "60000"];
    send_command(sentinel.port(), &command).expect("the Sentinel responds");
    sentinel
}

async fn fail_over(sentinel: &Sentinel) {
    let request = || send_command(sentinel.port(), &["SENTINEL", "FAILOVER", "queues"]);
    wait_until("a failover", async || request().is_some_and(|reply| reply.contains("OK"))).await;
}

fn has_role(server: &RedisServer, role: &str) -> bool {
    let info = server.try_command(&["INFO", "replication"]);
    info.is_some_and(|info| info.contains(&format!("role:{role}")))
}

fn with_short_timeout(settings: RedisSettings) -> RedisSettings {
    RedisSettings { read_timeout: Duration::from_secs(1), ..settings }
}

/// The master is killed while its replica lags behind. The node replays the missing writes on the
/// new master (docs/decisions/013).
#[tokio::test]
async fn sentinel_promotes_a_lagging_replica() {
    let mut master = RedisServer::start();
    let replica = RedisServer::replica_of(&master);
    let sentinel = Sentinel::of(&master);
    // The replica lags for as long as the appends take, which is long on a busy machine.
    let settings = RedisSettings { replica_lag: Duration::from_secs(120), ..sentinel.settings() };
    let redis = Redis::connect(with_short_timeout(settings)).await.unwrap();
    let queues = redis.queues();
    let queue = device_queue("c");
    queues.open(&queue, FIRST).await.unwrap();
    append(&*queues, &records(std::slice::from_ref(&queue), 0, 20)).await;
    replica.wait_until_in_sync_with(&master);
    replica.signal("STOP");
    // Write more than the socket buffers hold, so that the replica cannot get everything.
    let large = "x".repeat(64 * 1024);
    let late = (20..420).map(|offset| copy(&queue, offset, &format!("{offset} {large}")));
    append(&*queues, &late.collect::<Vec<_>>()).await;
    master.kill();
    replica.signal("CONT");
    append(&*queues, &records(std::slice::from_ref(&queue), 420, 440)).await;
    let found = retry("the queue", async || try_all(&*queues, &queue).await).await;
    let numbers: Vec<u64> =
        found.iter().map(|(_, text, _)| text.split(' ').next().unwrap().parse().unwrap()).collect();
    assert_eq!(numbers, (0..440).collect::<Vec<u64>>());
    wait_until("a passing health check", async || redis.problem().is_none()).await;
}

/// After a manual failover, or one caused by a short stall, the old master keeps accepting writes
/// until Sentinel turns it into a replica. A Sluice node must switch to the new master sooner,
/// because it does not keep its writes for replay that long.
#[tokio::test]
async fn no_message_is_lost_when_sentinel_replaces_a_running_master() {
    let master = RedisServer::start();
    let replica = RedisServer::replica_of(&master);
    let sentinel = manual_sentinel(&master);
    let redis = Redis::connect(sentinel.settings()).await.unwrap();
    let queues = redis.queues();
    let queue = device_queue("c");
    queues.open(&queue, FIRST).await.unwrap();
    replica.wait_until_in_sync_with(&master);
    fail_over(&sentinel).await;
    let mut sent = 0;
    while !has_role(&master, "slave") {
        assert!(sent < 1000, "the old master never became a replica");
        append(&*queues, &records(std::slice::from_ref(&queue), sent, sent + 1)).await;
        sent += 1;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    append(&*queues, &records(std::slice::from_ref(&queue), sent, sent + 1)).await;
    assert_eq!(texts(&*queues, &queue).await, expected(0, 1, sent + 1));
    wait_until("a passing health check", async || redis.problem().is_none()).await;
}

/// The queues are spread over all masters. After the failover, appends, acknowledgements and packet
/// ID reservations all reach the new master.
#[tokio::test]
async fn no_message_is_lost_when_a_cluster_master_fails() {
    let mut cluster = RedisCluster::start();
    let redis = Redis::connect(with_short_timeout(cluster.settings())).await.unwrap();
    let (queues, outcomes) = (redis.queues(), Arc::new(AppendOutcomes::default()));
    let keys: Vec<QueueKey> = (0..30).map(|n| device_queue(&format!("c{n}"))).collect();
    for queue in &keys {
        queues.open(queue, FIRST).await.unwrap();
    }
    append(&*queues, &records(&keys, 0, 300)).await;
    let held: Vec<String> =
        cluster.nodes[..3].iter().map(|node| node.command(&["DBSIZE"])).collect();
    assert!(held.iter().all(|count| count != "0"), "every master has queues: {held:?}");
    cluster.nodes[0].kill();
    for (append_id, queue) in (0_u64..).zip(&keys) {
        queues.ack(queue, FIRST, &[1], 2);
        queues.reserve_ids(queue, FIRST, id_range(2, 1, 16), Arc::clone(&outcomes) as _, append_id);
    }
    append(&*queues, &records(&keys, 300, 600)).await;
    for append_id in 0..30 {
        outcomes.stored(append_id).await;
    }
    for (number, queue) in (0_u64..).zip(&keys) {
        let expected = expected(number, 30, 600)[1..].to_vec();
        let label = format!("queue {number}");
        wait_until(&label, async || {
            try_texts(&*queues, queue).await.is_ok_and(|found| found == expected)
        })
        .await;
    }
    wait_until("a passing health check", async || redis.problem().is_none()).await;
}

#[tokio::test]
async fn queues_move_with_their_slots() {
    let cluster = RedisCluster::start();
    let redis = Redis::connect(with_short_timeout(cluster.settings())).await.unwrap();
    let queues = redis.queues();
    let keys: Vec<QueueKey> = (0..30).map(|n| device_queue(&format!("c{n}"))).collect();
    for queue in &keys {
        queues.open(queue, FIRST).await.unwrap();
    }
    append(&*queues, &records(&keys, 0, 150)).await;
    let moved = tokio::task::spawn_blocking(move || {
        cluster.reshard(0, 1, 2000);
        cluster
    });
    append(&*queues, &records(&keys, 150, 450)).await;
    let _cluster = moved.await.unwrap();
    append(&*queues, &records(&keys, 450, 600)).await;
    for (number, queue) in (0_u64..).zip(&keys) {
        let found = retry("a queue", async || try_texts(&*queues, queue).await).await;
        assert_eq!(found, expected(number, 30, 600), "queue {number}");
    }
}

/// STO-7: while a slot is migrating, its old master answers ASK but still owns the slot. If the
/// migration stalls, calls for that slot must fail at their deadline, and others must succeed.
#[tokio::test]
async fn a_stalled_migration_fails_only_the_calls_for_its_slot() {
    let cluster = RedisCluster::start();
    let redis = Redis::connect(with_short_timeout(cluster.settings())).await.unwrap();
    let (queue, queues) = (device_queue("c"), redis.queues());
    queues.open(&queue, FIRST).await.unwrap();
    let masters = &cluster.nodes[..3];
    let owner = masters.iter().position(|node| node.command(&["DBSIZE"]) == "1").unwrap();
    let source = &masters[owner];
    let target = masters[(owner + 1) % 3].command(&["CLUSTER", "MYID"]);
    let key = source.command(&["RANDOMKEY"]);
    let slot = source.command(&["CLUSTER", "KEYSLOT", &key]);
    // To the old master, a key that is missing has already migrated.
    assert_eq!(source.command(&["DEL", &key]), "1");
    assert_eq!(source.command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target]), "OK");

    // These calls have no deadline, and fill more than one pipeline.
    (0..300).for_each(|_| queues.remove(&queue, FIRST));
    let mut others = (0..99).map(|n| device_queue(&format!("c{n}")));
    let other = others.find(|other| queues.shard(other) == queues.shard(&queue)).unwrap();
    let opens = async { tokio::join!(queues.open(&queue, FIRST), queues.open(&other, FIRST)) };
    let (redirected, unrelated) = tokio::time::timeout(TIMEOUT, opens).await.expect("calls end");
    assert!(redirected.is_err());
    unrelated.unwrap();

    assert_eq!(source.command(&["CLUSTER", "SETSLOT", &slot, "STABLE"]), "OK");
    retry("the queue", async || queues.open(&queue, FIRST).await).await;
}

/// A shutdown waits for the pending calls of one master after another. Resharding can redirect a
/// call to a master that the shutdown has already waited for.
#[tokio::test]
async fn a_shutdown_waits_for_calls_whose_slots_have_moved() {
    let cluster = RedisCluster::start();
    let settings = RedisSettings { read_timeout: TIMEOUT, ..cluster.settings() };
    let redis = Redis::connect(settings).await.unwrap();
    let queues = redis.queues();
    // The first master has no queues of its own, so the shutdown initially has nothing to wait for
    // there.
    let keys = (0..60).map(|n| device_queue(&format!("c{n}")));
    let keys: Vec<QueueKey> = keys.filter(|queue| queues.shard(queue) != 0).collect();
    for queue in &keys {
        queues.open(queue, FIRST).await.unwrap();
    }
    append(&*queues, &records(&keys, 0, 60)).await;
    // This blocks the runtime, so the Redis client does not notice that the slots move.
    cluster.reshard(1, 0, 2000);
    assert_ne!(cluster.nodes[0].command(&["DBSIZE"]), "0", "some queues have moved");
    // Delay the moved calls, so that a shutdown that does not wait for them ends first.
    assert_eq!(cluster.nodes[0].command(&["CLIENT", "PAUSE", "2000", "WRITE"]), "OK");
    keys.iter().for_each(|queue| queues.remove(queue, FIRST));
    redis.stop(TIMEOUT).await.unwrap();
    for master in &cluster.nodes[..3] {
        assert_eq!(master.command(&["DBSIZE"]), "0");
    }
}

/// If a master has just lost its only replica, that replica may have become the new master. So a
/// reservation of packet IDs is not durable while only the old master has stored it.
#[tokio::test]
async fn a_replaced_master_does_not_confirm_durable_writes() {
    let master = RedisServer::start();
    let replica = RedisServer::replica_of(&master);
    let sentinel = manual_sentinel(&master);
    let redis = Redis::connect(sentinel.settings()).await.unwrap();
    let (queues, outcomes) = (redis.queues(), Arc::new(AppendOutcomes::default()));
    let queue = device_queue("c");
    queues.open(&queue, FIRST).await.unwrap();
    queues.reserve_ids(&queue, FIRST, id_range(1, 1, 16), Arc::clone(&outcomes) as _, 0);
    outcomes.stored(0).await;
    fail_over(&sentinel).await;
    wait_until("the promotion", async || has_role(&replica, "master")).await;
    queues.reserve_ids(&queue, FIRST, id_range(17, 17, 16), Arc::clone(&outcomes) as _, 1);
    outcomes.stored(1).await;
    let commands = replica.command(&["INFO", "commandstats"]);
    assert!(commands.contains("cmdstat_evalsha"), "the node has not written to the new master");
}
