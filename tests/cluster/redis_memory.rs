//! The memory that queues need in Redis: at most 1.3 times the payload, plus 100 bytes per message
//! and 500 bytes per queue, at any depth and after most messages were acknowledged.

use sluice_storage_cluster::Redis;
use sluice_storage_testing::contract::FIRST;

use crate::redis_helpers::{copy, device_queue};
use crate::redis_server::RedisServer;

/// The memory of all keys. The server's `used_memory` is unsuitable, because it also includes the
/// buffers of connections.
fn used_bytes(server: &RedisServer) -> u64 {
    const SUM: &str = "local sum = 0
        for _, key in ipairs(redis.call('KEYS', '*')) do
            sum = sum + redis.call('MEMORY', 'USAGE', key, 'SAMPLES', 0)
        end
        return sum";
    server.command(&["EVAL", SUM, "0"]).parse().unwrap()
}

/// Fills `queues` queues to `depth`, acknowledges the messages for which `is_acked` returns true,
/// and checks the memory.
async fn check_memory(queues: u64, depth: u64, payload: usize, is_acked: fn(u64) -> bool) {
    let server = RedisServer::with(&["--appendonly", "no"]);
    let redis = Redis::connect(server.settings()).await.unwrap();
    let store = redis.queues();
    let text = "x".repeat(payload);
    let key = |number: u64| device_queue(&format!("sensor-{number:06}"));
    let before = used_bytes(&server);
    for number in 0..queues {
        let queue = key(number);
        store.open(&queue, FIRST).await.unwrap();
        let copies = (0..depth).map(|offset| copy(&queue, offset, &text));
        let entries = copies.flat_map(|append| append.entries).collect();
        let append =
            sluice_storage::QueueAppend { queue: queue.clone(), incarnation: FIRST, entries };
        store.append(vec![append]).await.unwrap();
        let acked: Vec<u64> = (1..=depth).filter(|seq| is_acked(*seq)).collect();
        // Several acknowledgements per call.
        for chunk in acked.chunks(7) {
            store.ack(&queue, FIRST, chunk, depth);
        }
        store.read(&queue, FIRST, 0, 1, 1).await.unwrap();
    }
    let kept = (1..=depth).filter(|seq| !is_acked(*seq)).count() as u64;
    let cost = used_bytes(&server) - before;
    let messages = queues * kept;
    let allowed = messages * (payload as u64 * 13 / 10 + 100) + queues * 500;
    let (per_message, limit) = (cost / messages, allowed / messages);
    eprintln!(
        "{queues} x {kept} of {depth}, {payload} B: {per_message} B per message, {limit} allowed"
    );
    assert!(
        cost <= allowed,
        "{queues} queues of {kept}: {per_message} B per message, {limit} allowed"
    );
}

#[tokio::test]
async fn memory_is_limited_at_any_depth() {
    for payload in [16, 256, 1024] {
        check_memory(2000, 1, payload, |_| false).await;
        check_memory(1000, 3, payload, |_| false).await;
        check_memory(50, 1000, payload, |_| false).await;
    }
}

/// The acknowledged messages are at the start, in the middle or all over the queue.
#[tokio::test]
async fn acknowledged_messages_need_no_memory() {
    for payload in [16, 256, 1024] {
        check_memory(50, 1000, payload, |seq| seq % 10 != 0).await;
        check_memory(50, 1000, payload, |seq| seq <= 900).await;
        check_memory(50, 1000, payload, |seq| seq > 1 && seq <= 901).await;
        check_memory(1000, 10, payload, |seq| seq != 5).await;
    }
}
