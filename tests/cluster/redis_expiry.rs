//! A full queue in Redis drops expired messages first (DEV-5), and stays cheap to use.

use std::ops::Range;
use std::sync::Arc;

use sluice_storage::{BatchBuilder, MessageRef, QueueAppend};
use sluice_storage_cluster::{Redis, RedisSettings};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST};

use crate::redis_helpers::{all, copy, device_queue, id_range, wait_until};
use crate::redis_server::RedisServer;

const NEVER: u64 = 1 << 40;

async fn open(server: &RedisServer, queue_limit: u64) -> Redis {
    let redis = Redis::connect(RedisSettings { queue_limit, ..server.settings() }).await.unwrap();
    redis.queues().open(&device_queue("c"), FIRST).await.unwrap();
    redis
}

/// Appends the messages with these sequence numbers in one call.
async fn append(redis: &Redis, seqs: Range<u64>, now_ms: u64, expires_at_ms: u64) {
    let queue = device_queue("c");
    let mut entries: Vec<_> = seqs.flat_map(|seq| copy(&queue, seq, "m").entries).collect();
    for entry in &mut entries {
        let publisher =
            Arc::new(sluice_storage::Publisher::clone(entry.message.batch().publisher()));
        let mut builder = BatchBuilder::new(publisher, now_ms);
        builder.push(&entry.message.view());
        entry.message = MessageRef::new(builder.finish(), 0);
        entry.expires_at_ms = Some(expires_at_ms);
    }
    redis.queues().append(vec![QueueAppend { queue, incarnation: FIRST, entries }]).await.unwrap();
}

async fn seqs(redis: &Redis) -> Vec<u64> {
    all(&*redis.queues(), &device_queue("c")).await.into_iter().map(|(seq, ..)| seq).collect()
}

#[tokio::test]
async fn messages_that_expire_in_a_full_queue_are_dropped_first() {
    let server = RedisServer::start();
    let redis = open(&server, 4).await;
    append(&redis, 1..3, 1000, NEVER).await;
    append(&redis, 3..5, 1000, 2000).await;
    append(&redis, 5..6, 1000, NEVER).await;
    assert_eq!(seqs(&redis).await, [2, 3, 4, 5]);
    // The second append repeats the first, like a replay after a failover.
    for _ in 0..2 {
        append(&redis, 6..8, 3000, NEVER).await;
        assert_eq!(seqs(&redis).await, [2, 5, 6, 7]);
    }
    redis.queues().ack(&device_queue("c"), FIRST, &[2, 3, 5], 6);
    assert_eq!(seqs(&redis).await, [6, 7]);
    append(&redis, 8..10, 3000, NEVER).await;
    assert_eq!(seqs(&redis).await, [6, 7, 8, 9]);
}

#[tokio::test]
async fn a_queue_that_fills_up_again_is_searched_again() {
    let server = RedisServer::start();
    let redis = open(&server, 4).await;
    append(&redis, 1..2, 1000, NEVER).await;
    append(&redis, 2..3, 1000, 4000).await;
    append(&redis, 3..5, 1000, 2000).await;
    for (seq, now_ms) in [(5, 3000), (6, 3000), (7, 5000)] {
        append(&redis, seq..seq + 1, now_ms, NEVER).await;
    }
    assert_eq!(seqs(&redis).await, [1, 5, 6, 7]);
}

#[tokio::test]
async fn a_message_from_a_node_with_a_fast_clock_does_not_empty_a_queue() {
    const HOUR_MS: u64 = 3_600_000;
    let server = RedisServer::start();
    let redis = open(&server, 4).await;
    let now_ms = sluice_telemetry::clock::wall_ms();
    append(&redis, 1..5, now_ms, now_ms + HOUR_MS).await;
    append(&redis, 5..6, now_ms + 2 * HOUR_MS, now_ms + 3 * HOUR_MS).await;
    assert_eq!(seqs(&redis).await, [2, 3, 4, 5]);
}

/// Message 1 was sent, and message 2 has a reserved packet ID, so it may have been sent, too.
#[tokio::test]
async fn expired_messages_that_may_have_been_sent_stay() {
    let server = RedisServer::start();
    let redis = open(&server, 4).await;
    let (queues, queue) = (redis.queues(), device_queue("c"));
    append(&redis, 1..5, 1000, 2000).await;
    let outcomes = Arc::new(AppendOutcomes::default());
    queues.reserve_ids(&queue, FIRST, id_range(1, 1, 2), Arc::clone(&outcomes) as _, 1);
    wait_until("the reservation", async || !outcomes.all().is_empty()).await;
    // There is no message 99, so this only records that message 1 was sent.
    queues.ack(&queue, FIRST, &[99], 2);
    assert_eq!(seqs(&redis).await, [1, 2, 3, 4]);
    append(&redis, 5..6, 3000, NEVER).await;
    assert_eq!(seqs(&redis).await, [1, 2, 5]);
}

#[tokio::test]
async fn appends_to_a_full_queue_do_not_search_all_of_it() {
    let server = RedisServer::start();
    let redis = open(&server, 5000).await;
    let reads = || -> u64 {
        let stats = server.command(&["INFO", "commandstats"]);
        let calls = stats.split_once("cmdstat_lrange:calls=").map_or("0", |(_, rest)| rest);
        calls.split(',').next().unwrap().parse().unwrap()
    };
    append(&redis, 1..5002, 1000, NEVER).await;
    // A complete search takes 313 reads.
    assert!(reads() < 150, "{}", reads());
    for seq in 5002..5102 {
        append(&redis, seq..seq + 1, seq, NEVER).await;
    }
    assert!(reads() < 1000, "{}", reads());
}

/// A full queue moves its sent, unacknowledged messages to a Redis hash. Acknowledgements must not
/// list its fields (HKEYS), because this would block Redis (INV-5).
#[tokio::test]
async fn late_acknowledgements_do_not_list_all_sent_messages() {
    let server = RedisServer::start();
    let redis = open(&server, 100).await;
    let (queues, queue) = (redis.queues(), device_queue("c"));
    append(&redis, 1..101, 1000, NEVER).await;
    let outcomes = Arc::new(AppendOutcomes::default());
    queues.reserve_ids(&queue, FIRST, id_range(1, 1, 100), Arc::clone(&outcomes) as _, 1);
    wait_until("the reservation", async || !outcomes.all().is_empty()).await;
    queues.mark_sent(&queue, FIRST, 101);
    assert_eq!(seqs(&redis).await.len(), 100);
    append(&redis, 101..102, 1000, NEVER).await;
    for seq in 1..50 {
        queues.ack(&queue, FIRST, &[seq], 101);
        let page = queues.read(&queue, FIRST, seq, 1, 1 << 20).await.unwrap();
        assert_eq!(page.messages[0].seq, seq + 1);
    }
    let stats = server.command(&["INFO", "commandstats"]);
    assert!(stats.contains("cmdstat_hdel") && !stats.contains("cmdstat_hkeys"), "{stats}");

    // Messages between large gaps are still found, and keep their packet IDs.
    let acked: Vec<u64> = (50..101).filter(|seq| ![60, 90].contains(seq)).collect();
    queues.ack(&queue, FIRST, &acked, 101);
    assert_eq!(seqs(&redis).await, [60, 90, 101]);
    assert_eq!(queues.open(&queue, FIRST).await.unwrap().id_ranges, [id_range(1, 1, 100)]);
}

/// Ranges of reserved packet IDs must not accumulate: every Lua script reads all of them, and their
/// number is stored in 16 bits.
#[tokio::test]
async fn an_unacknowledged_message_does_not_keep_later_id_ranges() {
    let server = RedisServer::start();
    let redis = open(&server, 1000).await;
    let (queues, queue) = (redis.queues(), device_queue("c"));
    let sum_of_strings = "local sum = 0 for _, key in ipairs(redis.call('KEYS', '*')) do \
        sum = sum + (tonumber(redis.pcall('STRLEN', key)) or 0) end return sum";
    let mut sizes: Vec<u64> = Vec::new();
    for first in (1..3000).step_by(300) {
        let outcomes = Arc::new(AppendOutcomes::default());
        queues.reserve_ids(&queue, FIRST, id_range(first, 1, 300), Arc::clone(&outcomes) as _, 1);
        wait_until("the reservation", async || !outcomes.all().is_empty()).await;
        append(&redis, first..first + 300, 1000, NEVER).await;
        let acked: Vec<u64> = (first.max(2)..first + 300).collect();
        queues.ack(&queue, FIRST, &acked, first + 300);
        assert_eq!(seqs(&redis).await, [1]);
        let reply = server.command(&["EVAL", sum_of_strings, "0"]);
        sizes.push(reply.trim_matches(|c: char| !c.is_ascii_digit()).parse().unwrap());
    }
    assert_eq!(sizes[9], sizes[2], "{sizes:?}");
    assert_eq!(queues.open(&queue, FIRST).await.unwrap().id_ranges, [id_range(1, 1, 300)]);
}
