//! Redis is unavailable, hangs, refuses writes or has lost its script. Also tests ACLs and TLS.

use std::assert_matches;
use std::time::Duration;

use sluice_storage::{StorageError, Window};
use sluice_storage_cluster::{Redis, RedisAddress, RedisKind, RedisSettings, RedisTls};

use crate::redis_contract::{assert_contract, get, put, with_quota};
use crate::redis_helpers::{TIMEOUT, retry, wait_until};
use crate::redis_server::{DOCUMENTED_RIGHTS, RedisServer};

/// STO-7: the health check reports the outage, and the node reconnects by itself.
#[tokio::test]
async fn calls_fail_within_their_time_limit_while_redis_is_down_or_hangs() {
    for hangs in [false, true] {
        let mut server = RedisServer::start();
        let redis = Redis::connect(server.settings()).await.unwrap();
        put(&redis, "a", "kept").await.unwrap();
        assert_eq!(redis.problem(), None);
        if hangs {
            server.signal("STOP")
        } else {
            server.kill()
        }
        let calls = futures_util::future::join_all((0..20).map(|_| get(&redis, "a")));
        for outcome in tokio::time::timeout(TIMEOUT, calls).await.unwrap() {
            assert_matches!(outcome, Err(StorageError::Unavailable(_)));
        }
        assert!(redis.quota_bucket().draw(1).await.is_ok(), "there is no rate limit");
        wait_until("a failing health check", async || redis.problem().is_some()).await;
        if hangs {
            server.signal("CONT")
        } else {
            server.run()
        }
        assert_eq!(retry("a read", async || get(&redis, "a").await).await.unwrap(), "kept");
        wait_until("a passing health check", async || redis.problem().is_none()).await;
    }
}

/// STO-7.
#[tokio::test]
async fn a_refused_write_is_a_temporary_error() {
    let server = RedisServer::start();
    let redis = Redis::connect(server.settings()).await.unwrap();
    for (command, refuse, accept) in
        [("CONFIG SET min-replicas-to-write", "1", "0"), ("ACL SETUSER default", "-hset", "+hset")]
    {
        server.apply(&format!("{command} {refuse}"));
        let refused = put(&redis, "a", "value").await;
        assert_matches!(refused, Err(StorageError::Unavailable(_)), "{command}");
        server.apply(&format!("{command} {accept}"));
        put(&redis, "a", "value").await.unwrap();
    }
}

/// STO-7.
#[tokio::test]
async fn a_suspended_replica_delays_no_write() {
    let master = RedisServer::with(&["--repl-diskless-sync-delay", "0"]);
    let replica = RedisServer::replica_of(&master);
    let redis = Redis::connect(master.settings()).await.unwrap();
    replica.signal("STOP");
    assert_contract(&*redis.cache()).await;
    assert!(!master.command(&["INFO", "commandstats"]).contains("cmdstat_wait"));
}

#[tokio::test]
async fn missing_scripts_are_loaded_again() {
    let server = RedisServer::start();
    let redis = Redis::connect(with_quota(server.settings())).await.unwrap();
    for expected in [6, 4] {
        assert_eq!(redis.quota_bucket().draw(6).await.unwrap(), expected);
        server.apply("SCRIPT FLUSH");
    }
}

/// The node only writes to masters.
#[tokio::test]
async fn a_replica_is_rejected() {
    let master = RedisServer::start();
    let replica = RedisServer::replica_of(&master);
    let refused = Redis::connect(replica.settings()).await.map(|_| ()).unwrap_err();
    assert!(refused.to_string().contains("not a master"), "{refused}");
}

#[tokio::test]
async fn an_acl_user_needs_only_the_documented_rights() {
    let server = RedisServer::start();
    server.apply(&format!("ACL SETUSER broker on >secret ~sluice:* {DOCUMENTED_RIGHTS}"));
    server.command(&["ACL", "SETUSER", "default", "off"]);
    let prefix = "sluice:".into();
    let settings = RedisSettings { prefix, ..server.settings() };
    assert!(Redis::connect(settings.clone()).await.is_err(), "the default user is disabled");
    let settings = RedisSettings {
        username: Some("broker".into()),
        password: Some(sluice_storage_cluster::RedisPassword::new("secret")),
        quota_windows: vec![Window { capacity: 10, period: Duration::from_secs(1) }],
        ..settings
    };
    let redis = Redis::connect(settings).await.unwrap();
    assert_contract(&*redis.cache()).await;
    assert_eq!(redis.quota_bucket().draw(3).await.unwrap(), 3);
}

#[tokio::test]
async fn tls_verifies_both_certificates() {
    let (server, folder) = RedisServer::with_tls();
    let kind =
        RedisKind::Standalone(RedisAddress { host: "localhost".into(), port: server.port() });
    let client = Some((folder.join("me.pem"), folder.join("me.key")));
    let tls = RedisTls { ca: Some(folder.join("ca.pem")), client };
    let settings = RedisSettings { kind, tls: Some(tls.clone()), ..RedisSettings::default() };
    let redis = Redis::connect(settings.clone()).await.unwrap();
    assert_contract(&*redis.cache()).await;
    let without_certificate = RedisTls { client: None, ..tls.clone() };
    let refused = RedisSettings { tls: Some(without_certificate), ..settings.clone() };
    assert!(Redis::connect(refused).await.is_err(), "a client without a certificate");
    let untrusted = RedisTls { ca: Some(folder.join("me.pem")), ..tls };
    let refused = RedisSettings { tls: Some(untrusted), ..settings };
    assert!(Redis::connect(refused).await.is_err(), "a server with an untrusted certificate");
    std::fs::remove_dir_all(folder).unwrap();
}
