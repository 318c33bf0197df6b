//! Test cases for `DurableQueues` and `TokenBucket` without crashes.
//!
//! `sent_below` is a sequence number. The messages below it may have been sent already, so the next
//! connection sends them with DUP=1.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{Appended, GroupId, QueueAppend, QueueEntry, QueueKey, StorageError};
use sluice_telemetry::{Direction, DropReason, dropped_so_far};

use super::harness::{
    FIRST, RECEIVED_AT_MS, SECOND, device_queue, entries_of, id_range, text, within_timeout,
};
use super::{Factory, Harness, Options};

/// Opens the queue with incarnation 1, publishes the texts, and appends them to the queue.
async fn fill_queue(harness: &mut Harness, queue: &QueueKey, texts: &[&str]) -> Vec<QueueEntry> {
    harness.open(queue, FIRST).await;
    harness.publish(texts).await;
    let mut entries: Vec<QueueEntry> = Vec::new();
    while entries.len() < texts.len() {
        let batch = harness.next().await;
        entries.extend(entries_of(&batch));
    }
    harness.enqueue(queue, FIRST, entries.clone()).await;
    entries
}

/// A cluster counts a drop a moment after it has taken effect.
async fn await_drops(reason: DropReason, total: u64) {
    let counted = async {
        while dropped_so_far(reason, Direction::Outbound) < total {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    within_timeout("drops to be counted", counted).await;
}

fn seqs(queue: &[(u64, String)]) -> Vec<u64> {
    queue.iter().map(|(seq, _)| *seq).collect()
}

/// DEV-8: sequence numbers start at 1 and increase by one. Appended entries are visible
/// immediately.
pub async fn entries_are_read_in_the_order_of_their_sequence_numbers(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let (queue, group) = (device_queue("c"), QueueKey::DeviceGroup(Arc::from("g")));
    let state = harness.open(&queue, FIRST).await;
    assert_eq!((state.incarnation.get(), state.next_seq, state.id_ranges.len()), (1, 1, 0));
    assert!(state.sent_below <= 1, "nothing was sent");
    harness.open(&group, FIRST).await;
    harness.publish(&["a", "b"]).await;
    let results = harness.route(&queue, FIRST).await;
    assert_eq!(results[0], Appended::Added { first_seq: 1, skipped: 0 });
    harness.publish(&["c"]).await;
    let entries = entries_of(&harness.next().await);
    let append_to = |queue: &QueueKey| QueueAppend {
        queue: queue.clone(),
        incarnation: FIRST,
        entries: entries.clone(),
    };
    let appends = vec![append_to(&queue), append_to(&device_queue("nobody")), append_to(&group)];
    let results = harness.stores.queues.append.append(appends).await.expect("the append succeeds");
    let expected = [
        Appended::Added { first_seq: 3, skipped: 0 },
        Appended::NoQueue,
        Appended::Added { first_seq: 1, skipped: 0 },
    ];
    assert_eq!(results, expected, "results are in the order of the appends");
    let page = harness.page(&queue, FIRST, 0, 10).await;
    assert_eq!(page.next_seq, 4);
    let found: Vec<(u64, String)> =
        page.messages.iter().map(|queued| (queued.seq, text(&queued.message))).collect();
    assert_eq!(found, [(1, "a".into()), (2, "b".into()), (3, "c".into())]);
    let (stored, original) = (&page.messages[2], &entries[0]);
    assert_eq!((stored.delivery, stored.has_pubrec), (original.delivery, false));
    assert_eq!(stored.subscription_ids, original.subscription_ids);
    assert_eq!(harness.queue(&group, FIRST).await, [(1, "c".to_owned())]);
    let depths = [&queue, &group, &device_queue("nobody")]
        .map(|key| harness.stores.queues.inspect.depth(key));
    assert_eq!(depths, [3, 1, 0]);
}

/// DEV-8: each message, identified by its `SourceId`, is added only once, even if an append mixes
/// new entries with old ones.
pub async fn each_message_is_added_once(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    let entries = fill_queue(&mut harness, &queue, &["a", "b", "c"]).await;
    let repeated = harness.enqueue(&queue, FIRST, entries.clone()).await;
    assert_eq!(repeated, Appended::Added { first_seq: 4, skipped: 3 });
    harness.publish(&["d"]).await;
    let fresh = entries_of(&harness.next().await);
    let overlap: Vec<QueueEntry> = entries[1..].iter().cloned().chain(fresh).collect();
    let appended = harness.enqueue(&queue, FIRST, overlap).await;
    assert_eq!(appended, Appended::Added { first_seq: 4, skipped: 2 });
    // Acknowledged entries are not added again either.
    harness.stores.queues.session.ack(&queue, FIRST, &[1, 2, 3, 4], 5);
    harness.enqueue(&queue, FIRST, entries).await;
    assert!(harness.queue(&queue, FIRST).await.is_empty());
    assert_eq!(harness.stores.queues.inspect.depth(&queue), 0);
}

pub async fn pages_respect_their_limits(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    let large = "x".repeat(1000);
    fill_queue(&mut harness, &queue, &[&large, &large, "y"]).await;
    let page = harness.page(&queue, FIRST, 1, 1).await;
    assert_eq!(page.messages.iter().map(|queued| queued.seq).collect::<Vec<_>>(), [2]);
    let queues = &harness.stores.queues;
    let page = queues.session.read(&queue, FIRST, 0, 10, 1).await.expect("the queue can be read");
    assert_eq!(page.messages.len(), 1, "at least one message");
    let page =
        queues.session.read(&queue, FIRST, 0, 10, 2500).await.expect("the queue can be read");
    assert!((2..=3).contains(&page.messages.len()), "about as many bytes as requested");
    let page =
        queues.session.read(&queue, FIRST, 3, 10, 2500).await.expect("the queue can be read");
    assert!(page.messages.is_empty() && page.next_seq == 4);
}

pub async fn messages_can_be_acknowledged_in_any_order(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    fill_queue(&mut harness, &queue, &["a", "b", "c", "d", "e"]).await;
    harness.stores.queues.session.ack(&queue, FIRST, &[4, 2], 5);
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [1, 3, 5]);
    harness.stores.queues.session.ack(&queue, FIRST, &[2, 77, 1], 5);
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [3, 5]);
    assert_eq!(harness.stores.queues.inspect.depth(&queue), 2);
    let state = harness.open(&queue, FIRST).await;
    assert_eq!((state.next_seq, state.sent_below), (6, 5), "`open` returns the last `sent_below`");
}

pub async fn calls_with_another_incarnation_have_no_effect(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    let entries = fill_queue(&mut harness, &queue, &["a", "b"]).await;
    harness.publish(&["c"]).await;
    let fresh = entries_of(&harness.next().await);
    assert_eq!(harness.enqueue(&queue, SECOND, fresh).await, Appended::NoQueue);
    assert_eq!(harness.enqueue(&device_queue("d"), FIRST, entries).await, Appended::NoQueue);
    harness.stores.queues.session.ack(&queue, SECOND, &[1], 9);
    harness.stores.queues.session.remove(&queue, SECOND);
    harness.mark_received(&queue, SECOND, &[1]).await;
    harness.reserve(&queue, SECOND, id_range(1, 1, 9)).await;
    let read = harness.stores.queues.session.read(&queue, SECOND, 0, 9, 9999).await;
    assert_matches!(read, Err(StorageError::Fenced), "a reader with another incarnation is fenced");
    let state = harness.open(&queue, FIRST).await;
    assert_eq!((state.next_seq, state.id_ranges.len()), (3, 0));
    let page = harness.page(&queue, FIRST, 0, 9).await;
    assert_eq!(
        page.messages.iter().map(|queued| queued.has_pubrec).collect::<Vec<_>>(),
        [false, false]
    );
}

/// DEV-8: a clean start empties the queue, and its messages are counted as `Session ended`.
pub async fn a_new_incarnation_empties_the_queue(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    fill_queue(&mut harness, &queue, &["a", "b"]).await;
    let before = dropped_so_far(DropReason::SessionEnded, Direction::Outbound);
    let state = harness.open(&queue, SECOND).await;
    assert_eq!((state.incarnation.get(), state.next_seq), (2, 1));
    await_drops(DropReason::SessionEnded, before + 2).await;
    assert!(harness.queue(&queue, SECOND).await.is_empty());
    harness.publish(&["c"]).await;
    harness.route(&queue, SECOND).await;
    assert_eq!(harness.queue(&queue, SECOND).await, [(1, "c".to_owned())]);
    assert_eq!(
        harness.open(&queue, SECOND).await.next_seq,
        2,
        "opening the same incarnation again keeps the queue"
    );
}

/// DEV-8: after the session has ended, a queue with the same name is empty.
pub async fn a_removed_queue_is_empty(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    fill_queue(&mut harness, &queue, &["a"]).await;
    let before = dropped_so_far(DropReason::SessionEnded, Direction::Outbound);
    harness.stores.queues.session.remove(&queue, FIRST);
    // A later `open` sees an empty queue, even with the same incarnation.
    let state = harness.open(&queue, FIRST).await;
    assert_eq!(state.next_seq, 1);
    await_drops(DropReason::SessionEnded, before + 1).await;
    assert_eq!(harness.stores.queues.inspect.depth(&queue), 0);
}

/// DEV-5: above the limit, the oldest messages are dropped and counted as `Queue limit exceeded`.
pub async fn the_oldest_messages_are_dropped_above_the_limit(factory: &dyn Factory) {
    let options = Options { queue_limit: 3, ..Options::default() };
    let mut harness = Harness::with(factory, options).await;
    let queue = device_queue("c");
    let before = dropped_so_far(DropReason::QueueLimitExceeded, Direction::Outbound);
    fill_queue(&mut harness, &queue, &["a", "b", "c", "d", "e"]).await;
    await_drops(DropReason::QueueLimitExceeded, before + 2).await;
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [3, 4, 5]);
    harness.publish(&["f"]).await;
    harness.route(&queue, FIRST).await;
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [4, 5, 6]);
    assert_eq!(harness.stores.queues.inspect.depth(&queue), 3);
}

/// ADM-12: the number and the age of the waiting messages are known, even after acknowledgements in
/// any order.
pub async fn the_summary_reports_size_and_age(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    let queues = harness.stores.queues.clone();
    assert!(queues.inspect.summary(&queue, FIRST).await.is_err(), "there is no queue");
    let mut entries = fill_queue(&mut harness, &queue, &["a", "b"]).await;
    entries.extend(fill_queue(&mut harness, &queue, &["c"]).await);
    for (acked, oldest_seq) in
        [(None, Some(1)), (Some(2), Some(1)), (Some(1), Some(3)), (Some(3), None)]
    {
        if let Some(seq) = acked {
            queues.session.ack(&queue, FIRST, &[seq], 4);
        }
        let summary = queues.inspect.summary(&queue, FIRST).await.expect("the queue exists");
        let received_at_ms = |seq: usize| entries[seq - 1].message.batch().received_at_ms();
        assert_eq!(
            summary.oldest_ms,
            oldest_seq.map(received_at_ms),
            "after acknowledging {acked:?}"
        );
        assert_eq!(summary.messages, queues.inspect.depth(&queue));
    }
    assert_eq!(queues.inspect.depth(&queue), 0);
    assert!(
        queues.inspect.summary(&queue, SECOND).await.is_err(),
        "the queue has another incarnation"
    );
}

/// DEV-5: the queue limit never drops a message whose PUBREC has arrived, because its QoS 2
/// exchange must finish.
pub async fn messages_with_a_pubrec_are_never_dropped(factory: &dyn Factory) {
    let options = Options { queue_limit: 3, ..Options::default() };
    let mut harness = Harness::with(factory, options).await;
    let queue = device_queue("c");
    fill_queue(&mut harness, &queue, &["a", "b", "c"]).await;
    harness.mark_received(&queue, FIRST, &[1]).await;
    harness.publish(&["d", "e"]).await;
    harness.route(&queue, FIRST).await;
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [1, 4, 5]);
}

/// DEV-5: a message that is in flight when its connection ends stays until it is acknowledged. It
/// does not count towards the limit. The client knows its packet ID, and continues the exchange on
/// its next connection.
pub async fn messages_in_flight_at_disconnect_are_never_dropped(factory: &dyn Factory) {
    let options = Options { queue_limit: 3, ..Options::default() };
    let mut harness = Harness::with(factory, options).await;
    let queue = device_queue("c");
    fill_queue(&mut harness, &queue, &["a", "b", "c"]).await;
    harness.reserve(&queue, FIRST, id_range(1, 1, 9)).await;
    // The connection has sent entries 1 to 3. The client acknowledges 2, and the connection ends.
    harness.stores.queues.session.ack(&queue, FIRST, &[2], 4);
    harness.stores.queues.session.close(&queue, FIRST, 4);
    // This read waits for the acknowledgements. Otherwise, the next append could overtake them in
    // Redis.
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [1, 3]);
    harness.publish(&["d", "e"]).await;
    harness.route(&queue, FIRST).await;
    for (text, expected) in [("f", [1, 3, 4, 5, 6]), ("g", [1, 3, 5, 6, 7]), ("h", [1, 3, 6, 7, 8])]
    {
        harness.publish(&[text]).await;
        harness.route(&queue, FIRST).await;
        assert_eq!(seqs(&harness.queue(&queue, FIRST).await), expected);
    }
    harness.stores.queues.session.ack(&queue, FIRST, &[1, 3], 8);
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [6, 7, 8]);
}

/// DEV-5: an open connection can report messages as sent without acknowledging any. The queue limit
/// never drops these messages, even if they fill the whole queue. The connection may send more
/// messages after its report, so the next `open` must treat those as sent too.
pub async fn messages_marked_as_sent_are_never_dropped(factory: &dyn Factory) {
    let options = Options { queue_limit: 2, ..Options::default() };
    let mut harness = Harness::with(factory, options).await;
    let queue = device_queue("c");
    assert_eq!(harness.stores.queues.session.message_limit(&queue), Some(2));
    fill_queue(&mut harness, &queue, &["a", "b"]).await;
    harness.reserve(&queue, FIRST, id_range(1, 1, 9)).await;
    harness.stores.queues.session.mark_sent(&queue, FIRST, 3);
    // A call with another incarnation has no effect.
    harness.stores.queues.session.mark_sent(&queue, SECOND, 5);
    // This read waits for `mark_sent`. Otherwise, the next append could overtake it in Redis.
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [1, 2]);
    harness.publish(&["c", "d", "e"]).await;
    harness.route(&queue, FIRST).await;
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [1, 2, 4, 5]);
    assert!(harness.open(&queue, FIRST).await.sent_below >= 6, "4 and 5 may have been sent");
}

/// MQTT-4.3.3-6: after a PUBREC, `has_pubrec` is set until the message is acknowledged.
pub async fn a_pubrec_marks_its_message_as_received(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    fill_queue(&mut harness, &queue, &["a", "b", "c"]).await;
    harness.mark_received(&queue, FIRST, &[2, 99]).await;
    let page = harness.page(&queue, FIRST, 0, 9).await;
    let has_pubrec: Vec<bool> = page.messages.iter().map(|queued| queued.has_pubrec).collect();
    assert_eq!(has_pubrec, [false, true, false]);
    harness.stores.queues.session.ack(&queue, FIRST, &[2], 3);
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [1, 3]);
}

/// A range of packet IDs (docs/decisions/016) is reported by `open` as long as it covers an
/// unacknowledged message, or a sequence number that has not been used yet.
pub async fn packet_id_ranges_are_kept_until_acknowledged(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    fill_queue(&mut harness, &queue, &["a", "b", "c", "d"]).await;
    harness.reserve(&queue, FIRST, id_range(1, 65_535, 2)).await;
    harness.reserve(&queue, FIRST, id_range(3, 2, 4)).await;
    let state = harness.open(&queue, FIRST).await;
    assert_eq!(state.id_ranges, [id_range(1, 65_535, 2), id_range(3, 2, 4)]);
    assert!(state.sent_below >= 5, "messages with reserved packet IDs may have been sent");
    harness.stores.queues.session.ack(&queue, FIRST, &[1, 2], 4);
    assert_eq!(harness.open(&queue, FIRST).await.id_ranges, [id_range(3, 2, 4)]);
    harness.stores.queues.session.ack(&queue, FIRST, &[3, 4], 5);
    assert_eq!(
        harness.open(&queue, FIRST).await.id_ranges,
        [id_range(3, 2, 4)],
        "the range also covers 5 and 6"
    );
}

/// A connection's last `ack`, which acknowledges nothing, reports the final `sent_below`. Messages
/// from there on are not marked as duplicates, even if they have reserved packet IDs.
pub async fn unsent_messages_are_not_marked_as_duplicates(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    fill_queue(&mut harness, &queue, &["a", "b", "c", "d"]).await;
    harness.reserve(&queue, FIRST, id_range(1, 1, 4)).await;
    harness.stores.queues.session.ack(&queue, FIRST, &[1], 3);
    harness.stores.queues.session.close(&queue, FIRST, 3);
    assert_eq!(harness.open(&queue, FIRST).await.sent_below, 3);
}

/// SHR-5: entries keep the hash that identifies their shared group. `remove_entries` removes the
/// entries that were moved to another queue, and does not change `sent_below`.
pub async fn moved_messages_leave_their_queue(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let queue = device_queue("c");
    harness.open(&queue, FIRST).await;
    harness.publish(&["a", "b", "c", "d", "e"]).await;
    let mut entries: Vec<QueueEntry> = Vec::new();
    while entries.len() < 5 {
        let batch = harness.next().await;
        entries.extend(entries_of(&batch));
    }
    entries[2].group = Some(GroupId::new(u64::MAX - 7));
    harness.enqueue(&queue, FIRST, entries.clone()).await;
    harness.reserve(&queue, FIRST, id_range(1, 1, 8)).await;
    // The connection ends after it has sent 1 and 2.
    harness.stores.queues.session.close(&queue, FIRST, 3);
    let page = harness.page(&queue, FIRST, 0, 9).await;
    let groups: Vec<Option<GroupId>> = page.messages.iter().map(|queued| queued.group).collect();
    assert_eq!(groups, [None, None, Some(GroupId::new(u64::MAX - 7)), None, None]);
    let queues = harness.stores.queues.clone();
    queues.append.remove_entries(&queue, SECOND, &[1]).await.expect("ignores another incarnation");
    queues
        .append
        .remove_entries(&queue, FIRST, &[3, 4, 77])
        .await
        .expect("the entries can be removed");
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [1, 2, 5]);
    assert_eq!(queues.inspect.depth(&queue), 3);
    // A replay does not restore the removed entries.
    harness.enqueue(&queue, FIRST, entries).await;
    assert_eq!(seqs(&harness.queue(&queue, FIRST).await), [1, 2, 5]);
    let state = harness.open(&queue, FIRST).await;
    assert_eq!((state.sent_below, state.next_seq), (3, 6), "`sent_below` has not changed");
    queues
        .append
        .remove_entries(&queue, FIRST, &[1, 2, 5])
        .await
        .expect("the entries can be removed");
    assert_eq!(harness.queue(&queue, FIRST).await, []);
}

/// DEV-6: the publisher's expiry takes precedence. Without one, the configured time to live starts
/// at the time of receipt.
pub async fn messages_without_an_expiry_get_the_configured_one(factory: &dyn Factory) {
    let options = Options { queue_ttl_ms: 5_000, ..Options::default() };
    let mut harness = Harness::with(factory, options).await;
    let queue = device_queue("c");
    harness.open(&queue, FIRST).await;
    harness.publish(&["a", "b"]).await;
    let mut entries = entries_of(&harness.next().await);
    entries[1].expires_at_ms = Some(77);
    harness.enqueue(&queue, FIRST, entries).await;
    let page = harness.page(&queue, FIRST, 0, 9).await;
    let expiries: Vec<Option<u64>> =
        page.messages.iter().map(|queued| queued.expires_at_ms).collect();
    assert_eq!(expiries, [Some(RECEIVED_AT_MS + 5_000), Some(77)]);
}

/// QUO-1: `draw` returns at most the available tokens. Giving tokens back never fills the bucket
/// beyond its capacity.
pub async fn the_token_bucket_is_limited(factory: &dyn Factory) {
    let options = Options { tokens: 10, ..Options::default() };
    let harness = Harness::with(factory, options).await;
    let bucket = &harness.stores.quota_bucket;
    assert_eq!(bucket.draw(4).await.expect("tokens can be drawn"), 4);
    assert_eq!(bucket.draw(100).await.expect("tokens can be drawn"), 6);
    assert_eq!(bucket.draw(1).await.expect("tokens can be drawn"), 0);
    bucket.refund(3).await.expect("tokens can be returned");
    assert_eq!(bucket.draw(100).await.expect("tokens can be drawn"), 3);
    bucket.refund(1000).await.expect("tokens can be returned");
    assert_eq!(bucket.draw(1000).await.expect("tokens can be drawn"), 10);
}
