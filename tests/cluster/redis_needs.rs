//! The checks of what a node needs from Redis. The tests run the commands that the checks suggest.

use std::process::Command;

use sluice_storage_cluster::{Redis, RedisKind, RedisPassword, RedisSettings, UnmetNeed};

use crate::redis_server::{DOCUMENTED_RIGHTS, RedisCluster, RedisServer, Sentinel};

/// Asserts that exactly these needs are unmet.
async fn unmet<const N: usize>(redis: &Redis, ids: [&str; N]) -> [UnmetNeed; N] {
    let needs = redis.needs().check().await.unwrap();
    assert_eq!(needs.iter().map(UnmetNeed::id).collect::<Vec<_>>(), ids, "{needs:?}");
    needs.try_into().unwrap()
}

fn correct(need: &UnmetNeed) {
    let output = Command::new("sh").args(["-c", need.remedy()]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), "OK", "{need}");
}

#[tokio::test]
async fn a_policy_that_evicts_all_keys_is_reported() {
    let server = RedisServer::start();
    let redis = Redis::connect(server.settings()).await.unwrap();
    for (policy, limit) in [("lru", "1gb"), ("lfu", "0"), ("random", "1gb")] {
        server.apply(&format!("CONFIG SET maxmemory {limit} maxmemory-policy volatile-{policy}"));
        unmet(&redis, []).await;
        server.apply(&format!("CONFIG SET maxmemory-policy allkeys-{policy}"));
        let [need] = unmet(&redis, ["redis-eviction"]).await;
        assert!(!need.destroys_data());
        correct(&need);
        unmet(&redis, []).await;
    }
}

#[tokio::test]
async fn missing_permissions_are_found_without_a_write() {
    let server = RedisServer::with(&["--appendonly", "yes", "--rename-command", "CONFIG", ""]);
    server.apply(&format!(r"ACL SETUSER it's on >secret ~\[a\]* {DOCUMENTED_RIGHTS}"));
    let settings = RedisSettings {
        username: Some("it's".into()),
        password: Some(RedisPassword::new("secret")),
        prefix: "[a]".into(),
        ..server.settings()
    };
    let redis = Redis::connect(settings).await.unwrap();
    unmet(&redis, []).await;
    for rules in ["-hmget", "-time -xadd", "-@write", "-evalsha", "-script", "resetkeys ~other*"] {
        server.apply(&format!("ACL SETUSER it's {rules}"));
        let [need] = unmet(&redis, ["redis-permissions"]).await;
        assert!(!need.to_string().contains("secret"), "{need}");
        correct(&need);
        unmet(&redis, []).await;
    }
    assert!(server.command(&["INFO", "persistence"]).contains("rdb_changes_since_last_save:0\r"));
}

#[tokio::test]
async fn a_disabled_command_is_reported() {
    let server = RedisServer::with(&["--appendonly", "yes", "--rename-command", "HLEN", ""]);
    let redis = Redis::connect(server.settings()).await.unwrap();
    let [need] = unmet(&redis, ["redis-permissions"]).await;
    assert!(need.problem().contains("does not support HLEN"), "{need}");
}

#[tokio::test]
async fn neither_persistence_nor_wait_is_needed() {
    let server = RedisServer::with(&["--appendonly", "no", "--rename-command", "WAIT", ""]);
    server.apply("CONFIG SET repl-diskless-sync-delay 0");
    let redis = Redis::connect(server.settings()).await.unwrap();
    unmet(&redis, []).await;
    let _replica = RedisServer::replica_of(&server);
    unmet(&redis, []).await;
}

#[tokio::test]
async fn every_master_of_a_cluster_is_checked() {
    let cluster = RedisCluster::without_failover();
    let redis = Redis::connect(cluster.settings()).await.unwrap();
    for master in &cluster.nodes[..3] {
        master.apply("CONFIG SET maxmemory-policy allkeys-lru");
        master.apply("ACL SETUSER default -hset -cluster|slots");
        let needs = unmet(&redis, ["redis-eviction", "redis-permissions"]).await;
        assert!(needs[1].remedy().ends_with("'+hset' '+cluster|slots'"), "{needs:?}");
        needs.iter().for_each(correct);
        unmet(&redis, []).await;
    }

    let misconfigured = Redis::connect(cluster.nodes[0].settings()).await.unwrap();
    let [need] = unmet(&misconfigured, ["redis-mode"]).await;
    assert!(need.remedy().contains("REDIS_CONNECTION_TYPE=cluster"), "{need}");
}

#[tokio::test]
async fn a_wrong_connection_type_is_named() {
    let server = RedisServer::start();
    let sentinel = Sentinel::start(&server);
    let connect = |kind| Redis::connect(RedisSettings { kind, ..RedisSettings::default() });

    let kind = RedisKind::Cluster { nodes: vec![server.address()], max_redirects: 1 };
    let [need] = unmet(&connect(kind).await.unwrap(), ["redis-mode"]).await;
    assert!(need.remedy().contains("REDIS_CONNECTION_TYPE=standalone"), "{need}");

    let (master, sentinels) = ("queues".into(), vec![server.address()]);
    for (kind, mode) in [
        (RedisKind::Sentinel { master, sentinels, username: None, password: None }, "standalone"),
        (RedisKind::Standalone(sentinel.address()), "sentinel"),
    ] {
        let error = connect(kind).await.map(drop).unwrap_err().to_string();
        assert!(error.contains(&format!("REDIS_CONNECTION_TYPE={mode}")), "{error}");
    }
}
