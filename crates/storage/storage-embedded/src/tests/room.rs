//! Queues that would fill the disk. The tests publish only what a node would admit.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_storage::{Position, QueueKey, RetentionLimits, TenantDirectory, TenantStorage};
use sluice_storage_io::{Database, Space};
use sluice_storage_testing::contract::{FIRST, device_queue};

use super::harness::Harness;
use super::small_disk::{DISK_BYTES, MESSAGE_BYTES, settle, small_engine, small_engine_with};

/// As many as the disk has room for without any reserve.
const DISK_MESSAGES: u64 = DISK_BYTES / MESSAGE_BYTES;

fn storage(engine: &Harness) -> Arc<TenantStorage> {
    Arc::clone(engine.stores.queues.session.tenant_storage().unwrap())
}

fn with_tenants(engine: &Harness) -> Arc<TenantStorage> {
    let storage = storage(engine);
    let (has_tenants, quota) = (Box::new(|| true), Box::new(|_: &str| Some(u64::MAX)));
    storage.set_directory(TenantDirectory { has_tenants, quota });
    storage
}

fn is_closed(engine: &Harness, queue: &QueueKey) -> bool {
    storage(engine).closed_for(queue.name(), Some(true)).is_some()
}

fn is_named_first(engine: &Harness, queue: &QueueKey) -> bool {
    let shortages = storage(engine).shortages();
    shortages.values().flatten().filter_map(|it| it.largest.first()).any(|it| it == queue.name())
}

async fn open(engine: &Harness, name: &str) -> QueueKey {
    let queue = device_queue(name);
    engine.stores.queues.session.open(&queue, FIRST).await.expect("opens");
    queue
}

async fn publish(engine: &mut Harness, queue: &QueueKey) {
    engine.queue = queue.clone();
    engine.publish(&[&"m".repeat(MESSAGE_BYTES as usize)]).await;
    engine.route().await;
    settle(engine, &*engine.database).await;
}

/// Returns the number of messages until the queue is closed.
async fn fill(engine: &mut Harness, queue: &QueueKey) -> u64 {
    let (mut count, mut is_warned) = (0, false);
    while !is_closed(engine, queue) {
        is_warned |= is_named_first(engine, queue);
        publish(engine, queue).await;
        count += 1;
    }
    assert!(is_warned, "a warning names the queue first");
    count
}

async fn wait(engine: &Harness, seconds: u64) {
    for _ in 0..seconds * 10 / 3 {
        settle(engine, &*engine.database).await;
    }
}

/// INV-2, INV-4
#[tokio::test(start_paused = true)]
async fn a_queue_is_closed_when_it_has_most_of_the_disk_and_loses_nothing() {
    let mut engine = small_engine().await;
    let (small, large) = (engine.queue.clone(), open(&engine, "large").await);
    publish(&mut engine, &small).await;
    let count = fill(&mut engine, &large).await;
    assert!(count > DISK_MESSAGES / 2, "{count} messages");
    for _ in 0..DISK_MESSAGES / 4 {
        publish(&mut engine, &device_queue("nobody")).await;
    }
    assert!(!is_closed(&engine, &small));

    let mut engine = engine.crash();
    wait(&engine, 1).await;
    assert!(is_named_first(&engine, &large));
    engine.queue = large.clone();
    assert_eq!(engine.read().await.len() as u64, count);
    engine.stores.queues.session.remove(&large, FIRST);
    wait(&engine, 20).await;
    assert!(storage(&engine).shortages().is_empty());
    assert!(engine.database.bytes(Space::Relocated) < 3 * MESSAGE_BYTES);
    engine.queue = small;
    assert_eq!(engine.read().await.len(), 1);
}

/// The old queue is too large to be rewritten, and keeps the oldest messages from being deleted.
#[tokio::test(start_paused = true)]
async fn delivered_messages_are_freed_behind_a_queue_that_has_half_of_the_disk() {
    let mut engine = small_engine().await;
    let old = engine.queue.clone();
    for _ in 0..DISK_MESSAGES / 2 {
        publish(&mut engine, &old).await;
    }
    for round in 0..4 {
        let passing = open(&engine, &format!("passing-{round}")).await;
        for _ in 0..DISK_MESSAGES / 8 {
            publish(&mut engine, &passing).await;
        }
        engine.stores.queues.session.remove(&passing, FIRST);
        wait(&engine, 10).await;
    }
    assert!(engine.database.bytes(Space::Relocated) < DISK_BYTES / 8 * 5);
    assert_eq!(engine.crash().read().await.len() as u64, DISK_MESSAGES / 2);
}

/// INV-4. The quiet tenant has the largest queue.
#[tokio::test(start_paused = true)]
async fn the_queues_of_the_tenant_that_stores_the_most_are_closed() {
    let mut engine = small_engine().await;
    let storage = with_tenants(&engine);
    let quiet = open(&engine, "$tenant/quiet/c").await;
    for _ in 0..5 {
        publish(&mut engine, &quiet).await;
    }
    for number in 0.. {
        let name = format!("$tenant/noisy/{number}");
        if storage.closed_for(&name, Some(false)).is_some() {
            break;
        }
        let noisy = open(&engine, &name).await;
        publish(&mut engine, &noisy).await;
    }
    assert!(storage.stored_bytes("noisy") > DISK_BYTES / 2);
    assert_eq!(storage.closed_for(quiet.name(), Some(false)), None);
    publish(&mut engine, &quiet).await;
    assert_eq!(engine.read().await.len(), 6);
}

/// The queues differ in length, and are longer than the number of samples after a start.
#[tokio::test(start_paused = true)]
async fn a_message_in_many_queues_counts_once_also_after_a_restart() {
    let mut engine = small_engine().await;
    let mut queues = Vec::new();
    for number in 0..4 {
        queues.push(open(&engine, &format!("$tenant/acme/{number}")).await);
        for _ in 0..20 {
            engine.publish(&[&"m".repeat(10_000)]).await;
        }
        let mut end = Position::default();
        while end < engine.stores.local_log.as_ref().unwrap().end(0) {
            let batch = engine.next().await;
            for queue in &queues {
                engine.queue = queue.clone();
                engine.enqueue(&batch).await;
            }
            end = batch.end;
            engine.consumer.routed(end);
            engine.consumer.commit(end, &mut Vec::new);
        }
    }
    for _ in 0..2 {
        let storage = with_tenants(&engine);
        wait(&engine, 10).await;
        assert_eq!(storage.stored_bytes("acme") / 10_000, 80);
        engine = engine.crash();
    }
}

#[tokio::test(start_paused = true)]
async fn an_integration_gives_up_only_what_it_has_sent() {
    let mut engine = small_engine().await;
    let queue = QueueKey::Application(ClientId::new("$integration/1"));
    engine.queue = queue.clone();
    engine.open_queue().await;
    let queues = Arc::clone(&engine.stores.queues.integration);
    let limits = RetentionLimits { max_bytes: 1 << 30, max_age: Duration::MAX };
    queues.apply_retention(&queue, FIRST, limits).await.expect("applies");
    let count = fill(&mut engine, &queue).await;
    let full = queues.apply_retention(&queue, FIRST, limits).await.expect("applies");
    assert_eq!((full.lost, full.next_seq - full.first_seq), (0, count));

    let checkpointer = &engine.embedded.checkpointer;
    let log = crate::queues::log::log_range(&checkpointer.wal);
    checkpointer.queues.set_position(&queue, FIRST, full.next_seq - 10, &log);
    wait(&engine, 20).await;
    let left = queues.apply_retention(&queue, FIRST, limits).await.expect("applies");
    assert_eq!((left.lost, left.next_seq - left.position), (0, 10));
    assert!(left.position - left.first_seq < count / 2 && !is_closed(&engine, &queue));
}

/// INV-4. The client has left with one message in flight.
#[tokio::test(start_paused = true)]
async fn with_drop_when_full_the_largest_queue_drops_its_oldest_messages() {
    const MESSAGES: u64 = 2 * DISK_MESSAGES;
    let mut engine = small_engine_with(|all| all.drop_when_full = true).await;
    engine.publish(&["of another client"]).await;
    engine.route().await;
    let offline = open(&engine, "offline").await;
    engine.stores.queues.session.close(&offline, FIRST, 2);
    for _ in 0..MESSAGES {
        publish(&mut engine, &offline).await;
        assert!(!storage(&engine).is_refusing());
    }
    let seqs: Vec<u64> = engine.read().await.into_iter().map(|(seq, _)| seq).collect();
    assert!(seqs.len() as u64 > DISK_MESSAGES / 5, "{seqs:?}");
    assert_eq!(seqs, Vec::from_iter([1].into_iter().chain(seqs[1]..=MESSAGES)));
    assert_eq!(engine.stores.log.damage(), None);
    assert_eq!(engine.crash().read().await, [(1, "of another client".to_owned())]);
}
