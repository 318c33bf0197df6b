//! The contracts of `Cache` and of the token bucket on a real Redis.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use sluice_cluster_services::Cache;
use sluice_storage::{StorageError, Window};
use sluice_storage_cluster::{Redis, RedisSettings};

use crate::redis_server::{RedisCluster, RedisServer};

/// Uses every call of an empty cache, and leaves it empty.
pub(crate) async fn assert_contract(cache: &dyn Cache) {
    let keys: Vec<Bytes> = (0..1200_u16).map(|key| key.to_be_bytes().to_vec().into()).collect();
    let shelves = ["a", "A", "", "}", "%7D", "{a}", "a b", "é"];
    for shelf in shelves {
        cache
            .put(shelf, keys.iter().map(|key| (key.clone(), shelf.into())).collect())
            .await
            .unwrap();
        cache.put(shelf, Vec::new()).await.unwrap();
    }
    for shelf in shelves {
        cache.remove(shelf, keys[..1].to_vec()).await.unwrap();
        assert_eq!(cache.count(shelf).await.unwrap(), 1199);
        let values = cache.get(shelf, keys.clone()).await.unwrap();
        assert_eq!((&values[0], &values[1..]), (&None, &vec![Some(shelf.into()); 1199][..]));
        assert_eq!(cache.get(shelf, keys[..1].to_vec()).await.unwrap(), [None]);
        assert!(cache.get(shelf, Vec::new()).await.unwrap().is_empty());
        let (mut found, mut cursor) = (BTreeSet::new(), Some(0));
        while let Some(from) = cursor {
            let (page, next) = cache.keys(shelf, from).await.unwrap();
            found.extend(page);
            cursor = (next != 0).then_some(next);
        }
        assert!(found.iter().eq(&keys[1..]));
        assert!(cache.memory(shelf).await.unwrap().used_bytes > 0);
        cache.remove(shelf, keys.clone()).await.unwrap();
        assert_eq!(cache.keys(shelf, 0).await.unwrap(), (vec![], 0));
    }
}

/// Sets the only key that [`get`] reads.
pub(crate) async fn put(redis: &Redis, shelf: &str, value: &str) -> Result<(), StorageError> {
    redis.cache().put(shelf, vec![("key".into(), value.to_owned().into())]).await
}

pub(crate) async fn get(redis: &Redis, shelf: &str) -> Result<Option<Bytes>, StorageError> {
    Ok(redis.cache().get(shelf, vec!["key".into()]).await?.remove(0))
}

/// Ten tokens, which are not refilled during a test.
pub(crate) fn with_quota(settings: RedisSettings) -> RedisSettings {
    let quota_windows = vec![Window { capacity: 10, period: Duration::from_hours(24) }];
    RedisSettings { quota_windows, ..settings }
}

/// STO-6.
#[tokio::test]
async fn shelves_are_separate_and_leave_no_keys() {
    let (server, cluster) = (RedisServer::start(), RedisCluster::without_failover());
    for settings in [server.settings(), cluster.settings()] {
        assert_contract(&*Redis::connect(settings).await.unwrap().cache()).await;
    }
    for master in cluster.nodes[..3].iter().chain([&server]) {
        assert_eq!(master.command(&["DBSIZE"]), "0");
    }
}

#[tokio::test]
async fn a_full_redis_refuses_only_new_values() {
    let server = RedisServer::start();
    let redis = Redis::connect(server.settings()).await.unwrap();
    put(&redis, "a", "kept").await.unwrap();
    assert_eq!(redis.cache().memory("a").await.unwrap().max_bytes, None);
    server.apply("CONFIG SET maxmemory 1");
    let redis = Redis::connect(server.settings()).await.unwrap();
    let cache = redis.cache();
    assert_matches!(put(&redis, "a", "new").await, Err(StorageError::Unavailable(_)));
    assert_eq!(cache.memory("a").await.unwrap().max_bytes, Some(1));
    assert_eq!(get(&redis, "a").await.unwrap().unwrap(), "kept");
    cache.remove("a", cache.keys("a", 0).await.unwrap().0).await.unwrap();
    assert_eq!(cache.count("a").await.unwrap(), 0);
}

/// QUO-1.
#[tokio::test]
async fn the_token_bucket_is_limited() {
    let server = RedisServer::start();
    let redis = Redis::connect(with_quota(server.settings())).await.unwrap();
    let bucket = redis.quota_bucket();
    for expected in [6, 4, 0] {
        assert_eq!(bucket.draw(6).await.unwrap(), expected);
    }
    bucket.refund(99).await.unwrap();
    assert_eq!(bucket.draw(99).await.unwrap(), 10);
}
