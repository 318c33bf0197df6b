//! How a node finds its masters: announced addresses, migrating slots, and the users of Sentinel.

use sluice_storage_cluster::{
    Redis, RedisAddress, RedisKind, RedisPassword, RedisSettings, RedisTls,
};

use crate::redis_contract::{assert_contract, get, put, with_quota};
use crate::redis_server::{
    DOCUMENTED_RIGHTS, RedisCluster, RedisServer, Sentinel, eventually, send_command,
};

async fn assert_works(settings: RedisSettings) {
    let redis = Redis::connect(settings).await.unwrap();
    assert_contract(&*redis.cache()).await;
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

#[tokio::test]
async fn a_shelf_is_usable_throughout_the_migration_of_its_slot() {
    let cluster = RedisCluster::without_failover();
    let redis = Redis::connect(cluster.settings()).await.unwrap();
    put(&redis, "a", "before").await.unwrap();
    let (source, target, key) = migrate_the_only_slot(&cluster);
    put(&redis, "a", "at the source").await.unwrap();
    source.apply(&format!("MIGRATE 127.0.0.1 {} {key} 0 5000", target.port()));
    assert_eq!(get(&redis, "a").await.unwrap().unwrap(), "at the source");
    put(&redis, "a", "at the target").await.unwrap();
    assert_eq!(get(&redis, "a").await.unwrap().unwrap(), "at the target");
}

#[tokio::test]
async fn a_call_with_one_key_follows_it_to_the_importing_master() {
    let cluster = RedisCluster::without_failover();
    let redis = Redis::connect(with_quota(cluster.settings())).await.unwrap();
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
