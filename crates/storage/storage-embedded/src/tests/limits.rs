//! Tests limits for memory, queues and the log.
//!
//! A queue entry is *hot* while its message is in memory, and *cold* after that. The message is
//! evicted by the second checkpoint after it was queued, so many tests write two checkpoints in a
//! row.
//!
//! `close` reports that the connection has closed. Its last argument is the first message that was
//! not sent.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_storage::{
    BatchBuilder, Durability, LogIncarnation, LogItem, PacketIdRange, QueueKey, RetentionLimits,
    Row, Table,
};
use sluice_storage_testing::contract::{AppendOutcomes, FIRST, RecordedRows, batch_of};
use sluice_telemetry::{Direction, DropReason, clock, dropped_so_far};

use super::harness::{Harness, numbers, settings};

/// IN-8, INV-5: however far the consumer is behind, only a limited number of items is in memory.
/// The consumer reads the others from the log in order, including the rows of retained messages.
#[tokio::test]
async fn a_slow_consumer_reads_older_items_from_the_log() {
    let mut settings = settings();
    (settings.consumer_buffer_bytes, settings.consumer_buffer_items) = (4096, 1000);
    settings.batch_bytes = 2000;
    let mut engine = Harness::new(settings);
    let seen = Arc::new(RecordedRows::default());
    engine.stores.tables.observe(Table::Retained, Arc::<RecordedRows>::clone(&seen));
    for n in 0..500_u64 {
        engine.publish(&[&n.to_string()]).await;
        if n % 50 == 0 {
            let (key, value) = ("t".into(), Some(n.to_string().into()));
            let rows = vec![Row { table: Table::Retained, key, value }];
            engine.last_append_id += 1;
            let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
            engine.stores.tables.put(rows, Durability::Durable, callback, engine.last_append_id);
            engine.outcomes.stored(engine.last_append_id).await;
        }
        let (bytes, items) = engine.embedded.checkpointer.consumer_buffer.buffered();
        assert!(bytes <= 4096 && items <= 1000, "{bytes} bytes, {items} items in memory");
    }
    let (lag_bytes, _) = engine.stores.log.lag();
    assert!(lag_bytes > 20_000);
    let mut received = 0_u64;
    while received < 500 {
        for (_, item) in engine.next().await.items {
            let LogItem::Publishes(batch) = item else { panic!("only publishes were appended") };
            assert_eq!(batch.view(0).payload, received.to_string().as_bytes());
            let applied = seen.rows().len() as u64;
            assert!(
                applied <= received.div_ceil(50),
                "a row after message {received} was applied too early"
            );
            assert!(
                applied + 1 >= received.div_ceil(50),
                "a row before message {received} was applied too late"
            );
            received += 1;
        }
    }
}

/// INV-5: queued messages are evicted from memory after checkpoints have stored them.
#[tokio::test]
async fn stored_messages_are_evicted_from_memory() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    for n in 1..=300_u64 {
        engine.publish(&[&n.to_string()]).await;
    }
    engine.route().await;
    let queues = Arc::clone(&engine.embedded.checkpointer.queues);
    assert!(queues.hot_bytes() > 10_000);
    engine.checkpoint();
    assert!(queues.hot_bytes() > 10_000, "new messages stay in memory for connected clients");
    engine.checkpoint();
    assert_eq!(queues.hot_bytes(), 0);
    assert_eq!(engine.read().await, numbers(1..301));
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[7, 1, 2], 8);
    engine.publish(&["301"]).await;
    engine.route().await;
    let expected: Vec<_> =
        numbers(1..302).into_iter().filter(|entry| ![1, 2, 7].contains(&entry.0)).collect();
    assert_eq!(engine.read().await, expected, "cold entries and hot ones");
}

/// INV-5: a queue does not keep the buffer that it needed for a burst of messages.
#[tokio::test]
async fn a_queue_shrinks_its_buffer_after_a_burst() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    engine.publish(&vec!["burst"; 3000]).await;
    engine.route().await;
    engine.checkpoint();
    engine.publish(&["later"]).await;
    engine.route().await;
    engine.checkpoint();
    let queues = &engine.embedded.checkpointer.queues;
    let capacity = queues.shard(&engine.queue).queues[&engine.queue].hot_capacity();
    assert!(capacity < 100, "the buffer has space for {capacity} entries");
    assert_eq!(engine.read().await.len(), 3001);
}

/// INV-4: appends do not wait for checkpoints, even if these fail. Memory stays limited, because
/// queues evict messages that they can read back from the log.
#[tokio::test]
async fn appends_never_wait_for_a_checkpoint() {
    let mut settings = settings();
    settings.max_queue_memory_bytes = 5_000;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    engine.checkpoint();
    engine.database.fail(true);
    for n in 1..=400_u64 {
        engine.publish(&[&n.to_string()]).await;
        let routed = tokio::time::timeout(Duration::from_secs(20), engine.route()).await;
        routed.expect("appends must not wait for a checkpoint");
        // New messages stay in memory up to twice the limit. The last append may exceed that.
        assert!(engine.embedded.checkpointer.queues.hot_bytes() <= 2 * 5_000 + 500);
    }
    assert_eq!(engine.read().await, numbers(1..401));
    engine.database.fail(false);
    engine.checkpoint();
    let engine = engine.crash();
    assert_eq!(engine.read().await, numbers(1..401), "after a crash");
}

/// Entries that are acknowledged before a checkpoint are never written to the database.
#[tokio::test]
async fn acknowledged_entries_are_never_stored() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    for n in 1..=10_u64 {
        engine.publish(&[&n.to_string()]).await;
    }
    engine.route().await;
    engine.stores.queues.session.ack(&engine.queue, FIRST, &(1..=9).collect::<Vec<_>>(), 10);
    engine.checkpoint();
    assert_eq!(engine.stored_entries(), [10]);
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[10], 11);
    engine.checkpoint();
    assert!(engine.stored_entries().is_empty());
}

/// DEV-5: the queue limit also applies to entries that are no longer in memory.
#[tokio::test]
async fn the_limit_also_drops_stored_messages() {
    let mut settings = settings();
    settings.queue_limit = 5;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    for n in 1..=5_u64 {
        engine.publish(&[&n.to_string()]).await;
    }
    engine.route().await;
    engine.checkpoint();
    engine.checkpoint();
    engine.publish(&["6", "7"]).await;
    engine.route().await;
    assert_eq!(engine.read().await, numbers(3..8));
    engine.checkpoint();
    let mut engine = engine.crash();
    assert_eq!(engine.read().await, numbers(3..8));
    engine.publish(&["8", "9", "10", "11", "12"]).await;
    engine.route().await;
    engine.checkpoint();
    assert_eq!(engine.stored_entries(), [8, 9, 10, 11, 12]);
}

/// Adds 1500 messages of 1000 bytes to the queue. About 1000 of them fit into 1 MiB.
async fn queue_large_messages(engine: &mut Harness) {
    let payload = "x".repeat(1000);
    for _ in 0..150 {
        engine.publish(&[payload.as_str(); 10]).await;
    }
    engine.route().await;
}

/// INT-4: a lower size limit removes the oldest messages, and not the whole queue.
#[tokio::test]
async fn lowering_the_limit_of_an_integration_keeps_the_newest_messages() {
    let mut engine = Harness::new(settings());
    engine.queue = QueueKey::Application(ClientId::new("$integration/1"));
    engine.open_queue().await;
    let queues = Arc::clone(&engine.embedded.checkpointer.queues);
    queues.set_retention_bytes(&engine.queue, FIRST, 1 << 30);
    queue_large_messages(&mut engine).await;
    // Only the last ten messages are unsent.
    engine.stores.queues.integration.set_position(&engine.queue, FIRST, 1491);
    let limits = RetentionLimits { max_bytes: 1 << 20, max_age: Duration::MAX };
    engine
        .stores
        .queues
        .integration
        .apply_retention(&engine.queue, FIRST, limits)
        .await
        .expect("applies");
    engine.publish(&["new"]).await;
    engine.route().await;
    assert_eq!(queues.progress(&engine.queue, FIRST).expect("exists").lost, 0);
    let kept = engine.read().await.len();
    assert!((900..1050).contains(&kept), "{kept} messages are left");
}

/// INT-4: messages that arrive while the clock is set back look too old. The age limit must not
/// remove the valid messages before them.
#[tokio::test]
async fn the_age_limit_stops_at_the_first_valid_message() {
    let mut engine = Harness::new(settings());
    engine.queue = QueueKey::Application(ClientId::new("$integration/1"));
    engine.open_queue().await;
    let (old_ms, now_ms) = (1, clock::wall_ms());
    let times = [old_ms, old_ms, old_ms, now_ms, old_ms, old_ms, now_ms, now_ms];
    for (n, received_at_ms) in (1_u64..).zip(times) {
        let template = batch_of("p", &[&n.to_string()], None);
        let mut batch = BatchBuilder::new(Arc::clone(template.publisher()), received_at_ms);
        batch.push(&template.view(0));
        let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
        engine.stores.log.append(batch.finish(), Durability::Durable, callback, n);
        engine.outcomes.stored(n).await;
    }
    engine.route().await;
    let limits = RetentionLimits { max_bytes: 1 << 20, max_age: Duration::from_hours(1) };
    let progress =
        engine.stores.queues.integration.apply_retention(&engine.queue, FIRST, limits).await;
    assert_eq!(progress.expect("applies").lost, 3);
    assert_eq!(engine.read().await, numbers(4..9));
}

/// APP-3: if a queue had no size limit, a new limit removes only its oldest messages.
#[tokio::test]
async fn a_new_size_limit_keeps_the_newest_messages() {
    let key = QueueKey::Application(ClientId::new("a"));
    let mut settings = settings();
    settings.application_bytes = None;
    let mut engine = Harness::new(settings);
    engine.queue = key.clone();
    engine.open_queue().await;
    queue_large_messages(&mut engine).await;
    engine.checkpoint();
    engine.settings.application_bytes = Some(1 << 20);
    let mut engine = engine.crash();
    engine.queue = key;
    engine.publish(&["new"]).await;
    engine.route().await;
    let kept = engine.read().await.len();
    assert!((900..1050).contains(&kept), "{kept} messages are left");
}

/// APP-3: a lower size limit removes the oldest unsent messages, and not the whole backlog.
#[tokio::test]
async fn lowering_the_limit_of_an_application_client_keeps_the_newest_messages() {
    let key = QueueKey::Application(ClientId::new("a"));
    let mut engine = Harness::new(settings());
    engine.queue = key.clone();
    engine.open_queue().await;
    queue_large_messages(&mut engine).await;
    engine.stores.queues.session.close(&key, FIRST, 2);
    engine.checkpoint();
    engine.settings.application_bytes = Some(1 << 20);
    let mut engine = engine.crash();
    engine.queue = key;
    for _ in 0..2 {
        engine.publish(&["x".repeat(1000).as_str(); 200]).await;
        engine.route().await;
        let kept = engine.read().await;
        assert!((900..1050).contains(&kept.len()), "{} messages are left", kept.len());
        assert_eq!(kept[0].0, 1, "the message that was sent stays");
    }
}

/// APP-3, SHR-4: expired messages leave a queue that nobody reads, even without a size limit.
/// Messages that a connection has read or sent stay, because the connection may still deliver them,
/// or count them as dropped itself.
#[tokio::test(start_paused = true)]
async fn expired_messages_leave_an_application_queue_that_nobody_reads() {
    let expired = || dropped_so_far(DropReason::MessageExpired, Direction::Outbound);
    let group = QueueKey::ApplicationGroup(Arc::from("$share/g/t"));
    for key in [QueueKey::Application(ClientId::new("a")), group] {
        let mut settings = settings();
        (settings.application_bytes, settings.shared_bytes) = (None, None);
        let mut engine = Harness::new(settings);
        engine.queue = key.clone();
        engine.open_queue().await;
        engine.publish(&vec!["expired"; 3000]).await;
        let mut batch = engine.next().await;
        while batch.items.is_empty() {
            batch = engine.next().await;
        }
        let expires_at_ms = Some(1);
        engine.enqueue_with(&batch, expires_at_ms).await;
        engine.publish(&["valid"]).await;
        engine.route().await;
        engine.checkpoint();
        engine.checkpoint();
        let before = expired();
        engine.stores.queues.session.read(&key, FIRST, 0, 2, 1 << 20).await.expect("reads");
        // APPLICATION queues are scanned once per minute. The two messages that were read stay, and
        // so does the valid one.
        tokio::time::sleep(Duration::from_secs(61)).await;
        engine.checkpoint();
        assert_eq!(engine.stores.queues.inspect.depth(&key), 3, "{key}");
        assert!(engine.stored_entries().len() < 1000, "most expired entries left the database");
        // The connection closes after it has sent only the first message.
        engine.stores.queues.session.close(&key, FIRST, 2);
        tokio::time::sleep(Duration::from_secs(61)).await;
        engine.checkpoint();
        // Other tests change the counter, too, so only a lower bound is possible.
        assert!(expired() >= before + 2999);
        let mut engine = engine.crash();
        engine.queue = key;
        assert_eq!(engine.read().await, [(1, "expired".to_owned()), (3001, "valid".to_owned())]);
    }
}

/// DEV-5, DEV-6: expired messages are removed from a full queue before valid ones, in memory and on
/// disk.
#[tokio::test]
async fn expired_messages_leave_a_full_queue_first() {
    let expired = || dropped_so_far(DropReason::MessageExpired, Direction::Outbound);
    for cold in [false, true] {
        let mut settings = settings();
        settings.queue_limit = 100;
        let mut engine = Harness::new(settings);
        engine.open_queue().await;
        for n in 1..=100_u64 {
            engine.publish(&[&n.to_string()]).await;
            let mut batch = engine.next().await;
            while batch.items.is_empty() {
                batch = engine.next().await;
            }
            // Half of the first 40 messages and all after the 60th are expired.
            let is_expired = (n % 2 == 0 && n <= 40) || n > 60;
            engine.enqueue_with(&batch, is_expired.then(|| clock::wall_ms() - 1)).await;
        }
        let is_valid = |n: u64| n <= 60 && (n % 2 == 1 || n > 40);
        let mut expected: Vec<_> =
            numbers(1..101).into_iter().filter(|entry| is_valid(entry.0)).collect();
        if cold {
            engine.checkpoint();
            engine.checkpoint();
            assert_eq!(engine.embedded.checkpointer.queues.hot_bytes(), 0);
        }
        let before = expired();
        for n in 101..=160_u64 {
            engine.publish(&[&n.to_string()]).await;
        }
        engine.route().await;
        engine.checkpoint();
        expected.extend(numbers(101..161));
        assert_eq!(engine.read().await, expected, "cold: {cold}");
        assert!(expired() >= before + 60);
        engine.publish(&["161"]).await;
        engine.route().await;
        assert_eq!(engine.read().await[0].0, 3, "the limit drops the oldest message");
    }
}

/// INV-2: after many acknowledgements, a checkpoint starts early. Otherwise, a crash would restore
/// the acknowledged messages, and the subscriber would have to read them before any new ones.
#[tokio::test(start_paused = true)]
async fn acknowledgements_do_not_wait_for_the_regular_checkpoint() {
    let mut settings = settings();
    // A checkpoint starts early above 1/32 of this limit, that is, above 10 acknowledgements.
    settings.queue_limit = 320;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    for n in 1..=60_u64 {
        engine.publish(&[&n.to_string()]).await;
    }
    engine.route().await;
    engine.stores.queues.session.ack(&engine.queue, FIRST, &(1..=50).collect::<Vec<_>>(), 51);
    // The next regular checkpoint is an hour away.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let engine = engine.crash();
    assert_eq!(engine.read().await, numbers(51..61));
}

/// INV-2, DEV-5: entries that the client may have acknowledged before a crash do not push out new
/// ones. The limit still applies to the new ones.
#[tokio::test]
async fn entries_that_were_sent_before_a_crash_do_not_count_towards_the_limit() {
    let mut settings = settings();
    settings.queue_limit = 3;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    engine.publish(&["1", "2", "3"]).await;
    engine.route().await;
    // After a crash, every entry with a reserved packet ID counts as sent.
    let range = PacketIdRange { first_seq: 1, first_id: sluice_mqtt::PacketId::MIN, count: 100 };
    engine.last_append_id += 1;
    let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
    engine.stores.queues.session.reserve_ids(
        &engine.queue,
        FIRST,
        range,
        callback,
        engine.last_append_id,
    );
    engine.outcomes.stored(engine.last_append_id).await;
    engine.checkpoint();
    let mut engine = engine.crash();
    engine.publish(&["4", "5", "6", "7"]).await;
    engine.route().await;
    // The queue may exceed its limit until a checkpoint has searched it for expired entries.
    engine.checkpoint();
    assert_eq!(engine.read().await, [numbers(1..4), numbers(5..8)].concat());
}

/// INV-2, DEV-5: a crash restores QoS 2 entries with their PUBREC, but with an outdated send
/// position (`sent_below`). The limit cannot remove these entries, so they must not push out the
/// undelivered ones.
#[tokio::test]
async fn pubrecs_from_before_a_crash_do_not_count_towards_the_limit() {
    let mut settings = settings();
    settings.queue_limit = 3;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    engine.checkpoint();
    for n in 1..=5_u64 {
        engine.publish(&[&n.to_string()]).await;
        engine.route().await;
        // An `ack` would start an early checkpoint, which would save the send position.
        engine.stores.queues.session.mark_sent(&engine.queue, FIRST, n + 1);
        engine.last_append_id += 1;
        let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
        engine.stores.queues.session.mark_received(
            &engine.queue,
            FIRST,
            &[n],
            callback,
            engine.last_append_id,
        );
        engine.outcomes.stored(engine.last_append_id).await;
    }
    engine.publish(&["6", "7"]).await;
    engine.route().await;
    assert_eq!(engine.read().await, numbers(1..8), "before the crash");

    let mut engine = engine.crash();
    engine.route().await;
    // The queue may exceed its limit until a checkpoint has searched it for expired entries.
    engine.checkpoint();
    assert_eq!(engine.read().await, numbers(1..8), "after the replay");

    // The limit still applies to the other entries.
    engine.publish(&["8", "9"]).await;
    engine.route().await;
    engine.checkpoint();
    assert_eq!(engine.read().await, [numbers(1..6), numbers(7..10)].concat());
}

/// DEV-5: a full queue can remove a message in flight if the connection has not yet reported it as
/// sent. The message counts as dropped only when it can no longer be acknowledged.
#[tokio::test]
async fn a_trimmed_entry_in_flight_counts_as_dropped_only_if_never_acknowledged() {
    let count = || dropped_so_far(DropReason::QueueLimitExceeded, Direction::Outbound);
    let mut settings = settings();
    settings.queue_limit = 2;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    engine.publish(&["1", "2"]).await;
    engine.route().await;
    // Entries with a reserved packet ID may be in flight.
    let first_id = sluice_mqtt::PacketId::MIN;
    let range = PacketIdRange { first_seq: 1, first_id, count: 2 };
    engine.last_append_id += 1;
    let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
    engine.stores.queues.session.reserve_ids(
        &engine.queue,
        FIRST,
        range,
        callback,
        engine.last_append_id,
    );
    engine.outcomes.stored(engine.last_append_id).await;
    engine.publish(&["3", "4"]).await;
    engine.route().await;
    // Do not call `engine.read()` here: it tells the queue that nothing has been sent, so the
    // trimmed entries would count as dropped.
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[1], 3);
    // Querying the backlog must not count entry 2 as dropped.
    engine.stores.queues.inspect.summary(&engine.queue, FIRST).await.expect("the queue exists");
    // Other tests change the counter, too, so only a lower bound is possible.
    let before = count();
    // The client reconnects, so it can no longer acknowledge entry 2.
    engine.open_queue().await;
    assert!(count() > before, "entry 2 now counts as dropped");
    assert_eq!(engine.read().await, numbers(3..5));
}

/// IN-8: a segment is kept until its messages are dispatched, even above the size limit. Then the
/// remaining queued messages are copied to the database, and the segments are removed.
#[tokio::test]
async fn segments_are_removed_when_they_are_no_longer_needed() {
    let mut settings = settings();
    settings.max_log_bytes = 20 << 10;
    let mut engine = Harness::new(settings);
    engine.open_queue().await;
    let filler = "x".repeat(500);
    for n in 1..=200_u64 {
        engine.publish(&[&n.to_string(), &filler]).await;
    }
    let wal = engine.embedded.checkpointer.wal.clone();
    let first = wal.first();
    engine.checkpoint();
    engine.checkpoint();
    assert_eq!(wal.first(), first, "nothing was dispatched, so no segment is removed");
    assert!(wal.segments().len() > 5);
    engine.route().await;
    // The large messages are acknowledged, so that only the small ones have to be copied.
    engine.stores.queues.session.ack(
        &engine.queue,
        FIRST,
        &(1..=200).map(|n| 2 * n).collect::<Vec<_>>(),
        1,
    );
    engine.checkpoint();
    assert!(wal.segments().len() <= 3, "{} segments are left", wal.segments().len());
    let expected: Vec<_> = (1..=200_u64).map(|n| (2 * n - 1, n.to_string())).collect();
    assert_eq!(engine.read().await, expected, "hot");
    engine.checkpoint();
    assert_eq!(engine.read().await, expected, "cold");
    let engine = engine.crash();
    assert_eq!(engine.read().await, expected, "after a crash");
}

/// A log that contains only table rows is truncated, too.
#[tokio::test]
async fn a_log_of_table_rows_is_truncated() {
    let mut engine = Harness::new(settings());
    engine.publish(&["one"]).await;
    engine.route().await;
    for n in 0..200_u64 {
        let value = Some("v".repeat(500).into());
        let rows = vec![Row { table: Table::Settings, key: n.to_string().into(), value }];
        engine.last_append_id += 1;
        let callback = Arc::<AppendOutcomes>::clone(&engine.outcomes);
        engine.stores.tables.put(rows, Durability::Durable, callback, engine.last_append_id);
        engine.outcomes.stored(engine.last_append_id).await;
    }
    assert!(engine.embedded.checkpointer.wal.segments().len() > 5);
    engine.checkpoint();
    assert_eq!(engine.embedded.checkpointer.wal.segments().len(), 1);
    let mut rows = 0;
    let engine = engine.crash();
    engine.stores.tables.load(Table::Settings, &mut |_, _, _| rows += 1).expect("loads");
    assert_eq!(rows, 200);
}

/// A queue cannot point into another incarnation of the log, so it stores a copy of such a message.
#[tokio::test]
async fn messages_of_another_log_are_stored_in_the_queue() {
    let mut engine = Harness::new(settings());
    engine.open_queue().await;
    engine.publish(&["here"]).await;
    let mut batch = engine.next().await;
    while batch.items.is_empty() {
        batch = engine.next().await;
    }
    batch.incarnation = LogIncarnation::new(batch.incarnation.get() + 1);
    batch.items[0].1 = LogItem::Publishes(batch_of("far", &["elsewhere"], None));
    engine.enqueue(&batch).await;
    engine.checkpoint();
    engine.checkpoint();
    assert_eq!(engine.read().await, [(1, "elsewhere".to_owned())]);
}
