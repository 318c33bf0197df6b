//! DEV-5: a DEVICE queue exceeds its limit while its reader keeps acknowledging.

use std::time::Duration;

use sluice_mqtt::PacketId;
use sluice_storage::burst::{ACK_TIMEOUT, FIRST_ACK_TIMEOUT};
use sluice_storage::{PacketIdRange, QueueKey};
use sluice_storage_testing::contract::{FIRST, device_queue};

use super::harness::{Harness, settings};
use crate::EmbeddedSettings;

const LIMIT: u64 = 10;

async fn connected() -> Harness {
    let settings = EmbeddedSettings { queue_limit: LIMIT, burst_bytes: Some(40_000), ..settings() };
    let engine = Harness::new(settings);
    engine.open_queue().await;
    engine
}

async fn add(engine: &mut Harness, hundreds: usize) {
    for _ in 0..hundreds {
        engine.publish(&["message"; 100]).await;
        engine.route().await;
    }
}

async fn depth_after(engine: &Harness, time: Duration) -> u64 {
    engine.checkpoint();
    tokio::time::advance(time).await;
    engine.checkpoint();
    engine.stores.queues.inspect.depth(&engine.queue)
}

#[tokio::test(start_paused = true)]
async fn a_stalled_reader_keeps_the_limit_until_it_acknowledges() {
    let mut engine = connected().await;
    add(&mut engine, 1).await;
    assert_eq!(depth_after(&engine, FIRST_ACK_TIMEOUT / 2).await, 100);
    assert_eq!(depth_after(&engine, FIRST_ACK_TIMEOUT / 2).await, LIMIT);
    add(&mut engine, 1).await;
    assert!(engine.read().await.iter().map(|(seq, _)| *seq).eq(191..=200));
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[191], 192);
    add(&mut engine, 1).await;
    assert_eq!(engine.read().await.len(), 109);
}

/// The budget holds fewer messages than the limit, so each burst ends before its timeout.
#[tokio::test(start_paused = true)]
async fn a_stalled_reader_cannot_begin_one_burst_after_another() {
    let mut engine = Harness::new(EmbeddedSettings {
        queue_limit: 500,
        burst_bytes: Some(10_000),
        ..settings()
    });
    engine.open_queue().await;
    add(&mut engine, 5).await;
    let mut depths = Vec::new();
    for _ in 0..8 {
        add(&mut engine, 1).await;
        depths.push(depth_after(&engine, FIRST_ACK_TIMEOUT / 4).await);
    }
    assert_eq!(depths, [600, 700, 500, 500, 500, 500, 500, 500]);
    engine.stores.queues.session.ack(&engine.queue, FIRST, &[801], 802);
    add(&mut engine, 1).await;
    assert_eq!(depth_after(&engine, Duration::ZERO).await, 599);
}

#[tokio::test(start_paused = true)]
async fn acknowledgements_prolong_a_burst_but_reconnects_do_not() {
    let mut engine = connected().await;
    add(&mut engine, 1).await;
    for seq in 1..=4 {
        engine.stores.queues.session.ack(&engine.queue, FIRST, &[seq], seq + 1);
        assert_eq!(depth_after(&engine, ACK_TIMEOUT / 2).await, 100 - seq);
    }
    engine.stores.queues.session.close(&engine.queue, FIRST, 5);
    engine.open_queue().await;
    assert_eq!(depth_after(&engine, ACK_TIMEOUT / 2).await, LIMIT);
}

#[tokio::test(start_paused = true)]
async fn a_backlog_exceeds_the_limit_only_while_members_take_messages() {
    let mut engine = connected().await;
    engine.queue = QueueKey::DeviceGroup("$share/g/t".into());
    engine.open_queue().await;
    add(&mut engine, 1).await;
    engine.stores.queues.append.remove_entries(&engine.queue, FIRST, &[1]).await.expect("removes");
    assert_eq!(depth_after(&engine, ACK_TIMEOUT / 2).await, 99);
    assert_eq!(depth_after(&engine, ACK_TIMEOUT / 2).await, LIMIT);
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_cannot_take_the_share_of_others() {
    let mut engine = connected().await;
    add(&mut engine, 20).await;
    let capacity = depth_after(&engine, Duration::ZERO).await;
    assert!((800..=1000).contains(&capacity), "{capacity}");
    for name in ["d", "e", "f"] {
        engine.queue = device_queue(name);
        engine.open_queue().await;
        add(&mut engine, 2).await;
    }
    engine.checkpoint();
    let [slow, others @ ..] =
        ["c", "d", "e", "f"].map(|name| engine.stores.queues.inspect.depth(&device_queue(name)));
    assert_eq!(others, [200; 3]);
    assert!((200..=400).contains(&slow), "{slow}");
}

#[tokio::test(start_paused = true)]
async fn a_crash_neither_ends_nor_begins_a_burst() {
    for (is_connected, is_stored) in [(true, true), (true, false), (false, false)] {
        let mut engine = connected().await;
        if !is_connected {
            engine.stores.queues.session.close(&engine.queue, FIRST, 1);
        }
        engine.checkpoint();
        add(&mut engine, 1).await;
        if is_stored {
            engine.checkpoint();
        }
        let mut engine = engine.crash();
        add(&mut engine, 1).await;
        let expected = if is_connected { 200 } else { LIMIT };
        assert_eq!(depth_after(&engine, ACK_TIMEOUT / 2).await, expected);
        assert_eq!(depth_after(&engine, ACK_TIMEOUT / 2).await, LIMIT);
    }
}

#[tokio::test(start_paused = true)]
async fn expired_messages_leave_first_when_a_reader_stalls() {
    let mut engine = connected().await;
    engine.publish(&["valid"]).await;
    engine.route().await;
    engine.publish(&["expired"; 100]).await;
    let batch = engine.next().await;
    engine.enqueue_with(&batch, Some(1)).await;
    assert_eq!(depth_after(&engine, Duration::ZERO).await, 101);
    assert_eq!(depth_after(&engine, FIRST_ACK_TIMEOUT).await, 1);
    assert_eq!(engine.read().await, [(1, "valid".to_owned())]);
}

/// INV-7: the count does not wait for the client's next connection.
#[tokio::test(start_paused = true)]
async fn entries_trimmed_during_a_read_are_counted_when_it_ends() {
    let mut engine = connected().await;
    add(&mut engine, 1).await;
    let (queues, key) = (&engine.embedded.checkpointer.queues, &engine.queue);
    let number = queues.shard(key).queues[key].meta().number;
    let range = PacketIdRange { first_seq: 1, first_id: PacketId::MIN, count: 100 };
    queues.shard(key).queues.get_mut(key).expect("exists").reserve(range);
    assert_eq!(depth_after(&engine, FIRST_ACK_TIMEOUT).await, LIMIT);
    let uncounted = || queues.shard(key).queues[key].lost_on_removal() - LIMIT;
    assert_eq!(uncounted(), 90);
    assert_eq!(queues.finish_page(key, number, &[90, 91], 5), Some(vec![(91, false)]));
    assert_eq!(uncounted(), 5, "the client can still acknowledge the messages that were sent");
}
