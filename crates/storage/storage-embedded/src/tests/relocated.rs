//! Tests relocation: before a log segment is removed, the messages in it that queues still need are
//! copied to the database.

use std::time::Duration;

use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{QueueAppend, QueueKey, QueuePointer, RetentionLimits};
use sluice_storage_io::{Database, Space};
use sluice_storage_testing::contract::{FIRST, device_queue, text};

use super::harness::{Harness, entries, numbers, settings};
use crate::queues::log::log_range;

const QUEUES: usize = 50;
const MESSAGES: u64 = 60;

fn queues() -> Vec<QueueKey> {
    (0..QUEUES).map(|number| device_queue(&format!("client-{number}"))).collect()
}

/// Adds all messages of the log to these queues, and commits.
async fn route_to(engine: &mut Harness, queues: &[QueueKey]) {
    let end = engine.stores.local_log.as_ref().unwrap().end(0);
    loop {
        let batch = engine.next().await;
        let append = |queue: &QueueKey| QueueAppend {
            queue: queue.clone(),
            incarnation: FIRST,
            entries: entries(&batch),
        };
        engine
            .stores
            .queues
            .append
            .append(queues.iter().map(append).collect())
            .await
            .expect("appends");
        engine.consumer.commit(batch.end, &mut Vec::new);
        if batch.end >= end {
            return;
        }
    }
}

/// The sequence number and text of each message in the queue, without leading zeros in the text.
async fn texts(engine: &Harness, queue: &QueueKey) -> Vec<(u64, String)> {
    let (mut after, mut messages) = (0, Vec::new());
    loop {
        let page = engine
            .stores
            .queues
            .session
            .read(queue, FIRST, after, 100, 1 << 20)
            .await
            .expect("reads");
        let Some(last) = page.messages.last() else { return messages };
        after = last.seq;
        messages.extend(page.messages.iter().map(|queued| {
            let text = text(&queued.message);
            (queued.seq, text.trim_start_matches('0').to_owned())
        }));
    }
}

fn stored_bytes(engine: &Harness) -> u64 {
    engine.database.bytes(Space::Entries) + engine.database.bytes(Space::Relocated)
}

/// Adds `MESSAGES` messages of 500 bytes to the queues, and then fills the log far above its limit.
async fn fill_queues_and_log(engine: &mut Harness, queues: &[QueueKey]) {
    for queue in queues {
        engine.stores.queues.session.open(queue, FIRST).await.expect("opens");
    }
    for n in 1..=MESSAGES {
        engine.publish(&[&format!("{n:0500}")]).await;
    }
    route_to(engine, queues).await;
    engine.checkpoint();
    let filler = "x".repeat(500);
    for _ in 0..200 {
        engine.publish(&[&filler]).await;
    }
    route_to(engine, &[]).await;
    engine.checkpoint();
    engine.checkpoint();
}

/// IN-8: a message that many queues need is copied only once.
#[tokio::test]
async fn a_message_in_many_queues_is_relocated_once() {
    let mut settings = settings();
    settings.max_log_bytes = 20 << 10;
    let mut engine = Harness::new(settings);
    let queues = queues();
    fill_queues_and_log(&mut engine, &queues).await;
    let wal = engine.embedded.checkpointer.wal.clone();
    assert!(wal.segments().len() <= 3, "{} segments are left", wal.segments().len());
    let payload = MESSAGES * 500;
    let stored = stored_bytes(&engine);
    assert!(stored < 2 * payload, "{stored} bytes are stored for {payload}");
    let engine = engine.crash();
    for queue in &queues {
        assert_eq!(texts(&engine, queue).await, numbers(1..MESSAGES + 1), "{queue}");
    }
}

/// IN-8: if relocation fails, the segment is kept, and the next checkpoint tries again.
#[tokio::test]
async fn a_failed_relocation_is_retried_before_its_segment_is_removed() {
    let mut settings = settings();
    settings.max_log_bytes = 20 << 10;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    for n in 1..=MESSAGES {
        engine.publish(&[&format!("{n:0500}")]).await;
    }
    engine.route().await;
    let first = engine.embedded.checkpointer.wal.first();
    engine.database.fail_space(Some(Space::Relocated));
    engine.embedded.checkpoint().expect_err("the copy fails");
    engine.database.fail_space(None);
    engine.checkpoint();
    assert!(engine.embedded.checkpointer.wal.first() > first, "no segment was removed");
    let engine = engine.crash();
    assert_eq!(texts(&engine, &engine.queue).await, numbers(1..MESSAGES + 1));
}

/// IN-8: a checkpoint or an integration reads the log's offset range before it locks a queue. If
/// the dispatcher adds a message in between, the queue entry contains the message itself instead of
/// a pointer into the log. Entries are stored in groups called *chunks*. When a chunk begins with
/// such an entry, relocation must still find the pointers in the previous chunk.
#[tokio::test]
async fn messages_are_relocated_if_the_next_chunk_begins_with_an_inline_message() {
    let mut settings = settings();
    settings.max_log_bytes = 20 << 10;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    // These messages fill exactly one chunk, and several segments.
    let messages: Vec<String> = (1..=512).map(|n| format!("{n:0150}")).collect();
    for batch in messages.chunks(32) {
        engine.publish(&batch.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }
    let outdated = log_range(&engine.embedded.checkpointer.wal);
    engine.publish(&["513"]).await;
    engine.route().await;
    // This adds the entries to chunks. Message 513 is outside the outdated range.
    engine.embedded.checkpointer.queues.set_position(&engine.queue, FIRST, 1, &outdated);
    engine.checkpoint();
    assert!(engine.database.bytes(Space::Relocated) > 0);
    let engine = engine.crash();
    assert_eq!(texts(&engine, &engine.queue).await, numbers(1..514));
}

/// A relocated message is deleted once it has been acknowledged in every queue, and not earlier.
#[tokio::test]
async fn relocated_messages_are_deleted_when_no_queue_needs_them() {
    let mut settings = settings();
    settings.max_log_bytes = 20 << 10;
    let mut engine = Harness::new(settings);
    let queues = queues();
    fill_queues_and_log(&mut engine, &queues).await;
    let seqs: Vec<u64> = (1..=MESSAGES).collect();
    let (last, others) = queues.split_last().expect("there are queues");
    for queue in others {
        engine.stores.queues.session.ack(queue, FIRST, &seqs, MESSAGES + 1);
    }
    engine.checkpoint();
    assert_eq!(texts(&engine, last).await, numbers(1..MESSAGES + 1));
    assert!(engine.database.bytes(Space::Relocated) > MESSAGES * 500);
    engine.stores.queues.session.ack(last, FIRST, &seqs, MESSAGES + 1);
    engine.checkpoint();
    assert_eq!(engine.database.bytes(Space::Relocated), 0);
    assert_eq!(engine.database.bytes(Space::Entries), 0);
}

/// INT-4: the log may exceed its limit by the size of an integration's queue. That queue's messages
/// are relocated only when other messages fill the log.
#[tokio::test]
async fn the_messages_of_an_integration_stay_in_the_log() {
    let mut settings = settings();
    settings.max_log_bytes = 80 << 10;
    let mut engine = Harness::new(settings);
    let queues = [QueueKey::Application(ClientId::new("$integration/1"))];
    engine.stores.queues.session.open(&queues[0], FIRST).await.expect("opens");
    for n in 1..=250 {
        engine.publish(&[&format!("{n:0500}")]).await;
    }
    route_to(&mut engine, &queues).await;
    engine.checkpoint();
    let mut engine = engine.crash();
    engine.checkpoint();
    assert_eq!(engine.database.bytes(Space::Relocated), 0);
    fill_queues_and_log(&mut engine, &[]).await;
    assert!(engine.database.bytes(Space::Relocated) > 0);
    assert_eq!(texts(&engine, &queues[0]).await, numbers(1..251));
}

/// INT-4: the queued messages of an integration that lags far behind are evicted from memory, and
/// none is lost.
#[tokio::test]
async fn a_lagging_integration_keeps_no_messages_in_memory() {
    let mut engine = Harness::new(settings());
    let queues = [QueueKey::Application(ClientId::new("$integration/1"))];
    engine.stores.queues.session.open(&queues[0], FIRST).await.expect("opens");
    let messages = numbers(1..21_000);
    for batch in messages.chunks(100) {
        engine.publish(&batch.iter().map(|(_, text)| text.as_str()).collect::<Vec<_>>()).await;
    }
    route_to(&mut engine, &queues).await;
    assert_eq!(engine.embedded.checkpointer.queues.hot_bytes(), 0);
    assert_eq!(texts(&engine, &queues[0]).await, messages);
}

/// INT-1, INT-4: `try_append_pointers` and `append` produce identical queues, even above the
/// queue's size limit and after a crash.
#[tokio::test]
async fn appending_pointers_has_the_same_result_as_appending_entries() {
    let mut engine = Harness::new(settings());
    let keys = ["$integration/1", "$integration/2"].map(ClientId::new).map(QueueKey::Application);
    let limits = RetentionLimits { max_bytes: 1 << 20, max_age: Duration::MAX };
    for key in &keys {
        engine.stores.queues.session.open(key, FIRST).await.expect("opens");
        engine
            .stores
            .queues
            .integration
            .apply_retention(key, FIRST, limits)
            .await
            .expect("applies");
    }
    route_to(&mut engine, &[]).await;
    let delivery = Delivery { qos: QoS::AtLeastOnce, retain: false };
    let pointers: Vec<_> =
        (0..100).map(|index| QueuePointer { item: 0, index, delivery }).collect();
    let messages = numbers(1..30_001);
    for part in messages.chunks(100) {
        engine.publish(&part.iter().map(|(_, text)| text.as_str()).collect::<Vec<_>>()).await;
        let batch = engine.next().await;
        let queues = &engine.stores.queues.append;
        let is_added = queues.try_append_pointers(&keys[1], FIRST, &batch, &pointers);
        // The threshold is `MAX_INTEGRATION_LAG_IN_MEMORY`.
        let (first_seq, _) = part[0];
        assert_eq!(is_added, first_seq > 20_000, "only if the integration lags behind");
        for key in if is_added { &keys[..1] } else { &keys[..] } {
            let append =
                QueueAppend { queue: key.clone(), incarnation: FIRST, entries: entries(&batch) };
            queues.append(vec![append]).await.expect("appends");
        }
        assert!(!queues.try_append_pointers(&keys[1], FIRST, &batch, &pointers), "already added");
        engine.consumer.commit(batch.end, &mut Vec::new);
    }
    let progress = |key| engine.embedded.checkpointer.queues.progress(key, FIRST).expect("exists");
    assert_eq!(progress(&keys[0]), progress(&keys[1]));
    let lost = progress(&keys[1]).lost as usize;
    assert!(lost > 0);
    assert_eq!(texts(&engine, &keys[1]).await, messages[lost..]);
    engine.checkpoint();
    assert_eq!(texts(&engine.crash(), &keys[1]).await, messages[lost..]);
}
