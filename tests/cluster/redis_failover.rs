//! The cache follows its master: in a Sentinel failover, in a Redis Cluster failover, and when hash
//! slots are resharded.

use sluice_storage_cluster::Redis;

use crate::redis_contract::{get, put};
use crate::redis_helpers::{retry, wait_until};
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

/// Writes to enough shelves to reach every master.
async fn fill(redis: &Redis, value: &str) {
    for shelf in 0..30 {
        retry("a write", async || put(redis, &shelf.to_string(), value).await).await;
    }
}

async fn assert_filled(redis: &Redis, value: &str) {
    for shelf in 0..30 {
        let found = retry("a read", async || get(redis, &shelf.to_string()).await).await;
        assert_eq!(found.unwrap(), value);
    }
    wait_until("a passing health check", async || redis.problem().is_none()).await;
}

#[tokio::test]
async fn a_node_finds_the_replica_that_sentinel_promotes() {
    let mut master = RedisServer::start();
    let replica = RedisServer::replica_of(&master);
    let sentinel = Sentinel::of(&master);
    let redis = Redis::connect(sentinel.settings()).await.unwrap();
    fill(&redis, "before").await;
    replica.wait_until_in_sync_with(&master);
    master.kill();
    assert_filled(&redis, "before").await;
}

/// After a manual failover, the old master keeps accepting writes until Sentinel turns it into a
/// replica. Here, Sentinel cannot do that.
#[tokio::test]
async fn a_node_leaves_a_running_master_that_sentinel_has_replaced() {
    let master = RedisServer::start();
    master.apply("ACL SETUSER default -slaveof -replicaof");
    let replica = RedisServer::replica_of(&master);
    let sentinel = manual_sentinel(&master);
    let redis = Redis::connect(sentinel.settings()).await.unwrap();
    fill(&redis, "before").await;
    fail_over(&sentinel).await;
    wait_until("a read from the new master", async || {
        get(&redis, "0").await.is_ok()
            && replica
                .try_command(&["INFO", "commandstats"])
                .is_some_and(|info| info.contains("cmdstat_hmget"))
    })
    .await;
}

#[tokio::test]
async fn a_node_finds_the_successor_of_a_cluster_master() {
    let mut cluster = RedisCluster::start();
    let redis = Redis::connect(cluster.settings()).await.unwrap();
    fill(&redis, "before").await;
    assert!(cluster.nodes[..3].iter().all(|master| master.command(&["DBSIZE"]) != "0"));
    cluster.nodes[0].kill();
    fill(&redis, "after").await;
    assert_filled(&redis, "after").await;
}

#[tokio::test]
async fn shelves_move_with_their_slots() {
    let cluster = RedisCluster::without_failover();
    let redis = Redis::connect(cluster.settings()).await.unwrap();
    // This shelf has slot 2, and the lowest slots move.
    put(&redis, "2292", "value").await.unwrap();
    cluster.reshard(0, 1, 3);
    assert_eq!(get(&redis, "2292").await.unwrap().unwrap(), "value");
    assert!(cluster.nodes[0].command(&["INFO", "errorstats"]).contains("MOVED"));
}
