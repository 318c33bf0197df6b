//! How a node finds its masters: announced addresses, migrating slots, and the users of Sentinel.

use std::time::Duration;

use sluice_storage::Window;
use sluice_storage_cluster::{
    Redis, RedisAddress, RedisKind, RedisPassword, RedisSettings, RedisTls,
};
use sluice_storage_testing::contract::FIRST;

use crate::redis_helpers::{copy, device_queue, texts};
use crate::redis_server::{
    DOCUMENTED_RIGHTS, RedisCluster, RedisServer, Sentinel, eventually, send_command,
};

/// Uses enough queues to reach every master.
async fn assert_works(settings: RedisSettings) {
    let redis = Redis::connect(settings).await.unwrap();
    let queues = redis.queues();
    for queue in (0..30).map(|n| device_queue(&format!("c{n}"))) {
        queues.open(&queue, FIRST).await.unwrap();
        queues.append(vec![copy(&queue, 0, "m")]).await.unwrap();
        assert_eq!(texts(&*queues, &queue).await, ["m"]);
    }
    assert_eq!(redis.needs().check().await.unwrap(), []);
}

#[tokio::test]
async fn masters_without_a_host_are_reached_at_the_configured_one() {
    let cluster = RedisCluster::without_failover();
    for node in &cluster.nodes {
        node.apply("CONFIG SET cluster-preferred-endpoint-type unknown-endpoint");
    }
    assert_works(cluster.settings()).await;
}

#[tokio::test]
async fn an_announced_address_may_have_a_certificate_for_the_configured_name() {
    let options =
        "--appendonly yes --cluster-enabled yes --tls-cluster yes --cluster-announce-ip 127.0.0.1";
    let options: Vec<_> = options.split(' ').collect();
    let (server, folder) = RedisServer::with_tls_and(&options, |server| {
        server.apply("CLUSTER ADDSLOTSRANGE 0 16383");
        eventually("a complete cluster", || {
            server.command(&["CLUSTER", "INFO"]).contains("cluster_state:ok").then_some(())
        });
    });
    let settings = |nodes| {
        let client = Some((folder.join("me.pem"), folder.join("me.key")));
        let tls = Some(RedisTls { ca: Some(folder.join("ca.pem")), client });
        let kind = RedisKind::Cluster { nodes, max_redirects: 1 };
        RedisSettings { kind, tls, ..RedisSettings::default() }
    };
    let named = RedisAddress { host: "localhost".into(), port: server.port() };
    assert_works(settings(vec![named])).await;
    let error = Redis::connect(settings(vec![server.address()])).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("not valid for name"), "{error}");
    std::fs::remove_dir_all(folder).unwrap();
}

/// Redis refuses calls for a queue with TRYAGAIN, because only some of its keys exist.
#[tokio::test]
async fn a_migrating_queue_does_not_hold_up_other_sessions() {
    let cluster = RedisCluster::without_failover();
    let redis = Redis::connect(cluster.settings()).await.unwrap();
    let (queue, queues) = (device_queue("c"), redis.queues());
    queues.open(&queue, FIRST).await.unwrap();
    migrate_the_only_slot(&cluster);

    // These calls have no deadline, and fill more than one pipeline.
    (0..300).for_each(|_| queues.remove(&queue, FIRST));
    let mut others = (0..99).map(|n| device_queue(&format!("c{n}")));
    let other = others.find(|other| queues.shard(other) == queues.shard(&queue)).unwrap();
    queues.open(&other, FIRST).await.unwrap();
}

#[tokio::test]
async fn a_call_with_one_key_follows_it_to_the_importing_master() {
    let cluster = RedisCluster::without_failover();
    let quota_windows = vec![Window { capacity: 10, period: Duration::from_secs(86_400) }];
    let redis =
        Redis::connect(RedisSettings { quota_windows, ..cluster.settings() }).await.unwrap();
    assert_eq!(redis.quota_bucket().draw(3).await.unwrap(), 3);
    let (source, target, key) = migrate_the_only_slot(&cluster);
    source.apply(&format!("MIGRATE 127.0.0.1 {} {key} 0 5000", target.port()));
    assert_eq!(redis.quota_bucket().draw(10).await.unwrap(), 7);
}

/// Begins to migrate the slot of the cluster's only key. Returns the source, target and key.
fn migrate_the_only_slot(cluster: &RedisCluster) -> (&RedisServer, &RedisServer, String) {
    let masters = &cluster.nodes[..3];
    let owner = masters.iter().position(|node| node.command(&["DBSIZE"]) == "1").unwrap();
    let (source, target) = (&masters[owner], &masters[(owner + 1) % 3]);
    let key = source.command(&["RANDOMKEY"]);
    let slot = source.command(&["CLUSTER", "KEYSLOT", &key]);
    let id = |node: &RedisServer| node.command(&["CLUSTER", "MYID"]);
    target.apply(&format!("CLUSTER SETSLOT {slot} IMPORTING {}", id(source)));
    source.apply(&format!("CLUSTER SETSLOT {slot} MIGRATING {}", id(target)));
    (source, target, key)
}

#[tokio::test]
async fn the_sentinels_and_the_master_have_their_own_users() {
    let master = RedisServer::start();
    master.apply(&format!("ACL SETUSER broker on >one ~* {DOCUMENTED_RIGHTS}"));
    // The Sentinel monitors the master as the default user.
    master.apply("ACL SETUSER default resetkeys");
    let sentinel = Sentinel::start(&master);
    for command in [
        "ACL SETUSER finder on >two +sentinel|master +sentinel|get-master-addr-by-name",
        "ACL SETUSER default off",
    ] {
        let words: Vec<_> = command.split(' ').collect();
        assert_eq!(send_command(sentinel.port(), &words).unwrap(), "OK");
    }
    let settings = |username| RedisSettings {
        kind: RedisKind::Sentinel {
            master: "queues".into(),
            sentinels: vec![sentinel.address()],
            username,
            password: Some(RedisPassword::new("two")),
        },
        username: Some("broker".into()),
        password: Some(RedisPassword::new("one")),
        ..RedisSettings::default()
    };
    assert!(Redis::connect(settings(None)).await.is_err(), "the default user is disabled");
    assert_works(settings(Some("finder".into()))).await;
}
