//! Test cases for `PublishLog` and `LogConsumer`.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{
    AddressedCopy, AddressedRecord, CopyOrigin, DecisionKey, Durability, Epoch, GroupId,
    Incarnation, LogItem, MovedFrom, QueueKey, SourceQueue, Table,
};

use super::harness::{QOS1, batch_of, device_queue, messages, row, text};
use super::{Factory, Harness};

/// How long to wait before concluding that nothing arrives.
const SHORT_WAIT: Duration = Duration::from_millis(30);

/// IN-1, IN-2: appends of one publisher are stored, completed and consumed in the order of the
/// calls. Each completes exactly once, at a position below the end of the log.
pub async fn appends_complete_and_are_consumed_in_order(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let texts: Vec<String> = (0..200).map(|n| n.to_string()).collect();
    let append_ids: Vec<u64> =
        texts.iter().map(|text| harness.append(&[text], Durability::Durable)).collect();
    let mut last = None;
    for append_id in &append_ids {
        let position = harness.outcomes.stored(*append_id).await;
        assert!(Some(position) > last, "positions increase in the order of the calls");
        last = Some(position);
        assert!(position < harness.local_log().end(0), "stored records are below the end");
    }
    let completed: Vec<u64> = harness.outcomes.all().iter().map(|completed| completed.0).collect();
    assert_eq!(completed, append_ids, "each completes once, in the order of the calls");
    let (mut received, mut previous) = (Vec::new(), None);
    while received.len() < texts.len() {
        let batch = harness.next().await;
        for (position, _) in &batch.items {
            assert!(Some(*position) > previous, "positions increase within and between batches");
            previous = Some(*position);
        }
        assert!(batch.end > batch.items[batch.items.len() - 1].0);
        received.extend(messages(&batch).iter().map(|(_, message)| text(message)));
    }
    assert_eq!(received, texts);
}

/// Unsynced appends (QoS 0) keep their order when they are mixed with durable ones.
pub async fn unsynced_appends_keep_their_order(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let mut last = 0;
    for n in 0..20 {
        let durability = if n % 3 == 0 { Durability::Durable } else { Durability::Unsynced };
        last = harness.append(&[&n.to_string()], durability);
    }
    harness.outcomes.stored(last).await;
    let mut received = Vec::new();
    while received.len() < 20 {
        received.extend(messages(&harness.next().await).iter().map(|(_, message)| text(message)));
    }
    assert_eq!(received, (0..20).map(|n| n.to_string()).collect::<Vec<_>>());
}

/// Durable records that were reported as `Stored` survive a crash.
pub async fn durable_records_survive_a_crash(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    harness.publish(&["one", "two"]).await;
    harness.publish(&["three"]).await;
    harness.crash().await;
    assert_eq!(harness.drain().await, ["one", "two", "three"]);
    harness.crash().await;
    harness.publish(&["four"]).await;
    assert_eq!(harness.drain().await, ["one", "two", "three", "four"]);
}

/// No offset is used twice, even if a crash has removed the record.
pub async fn positions_increase_across_crashes(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let mut last = harness.publish(&["0"]).await;
    for n in 1..5 {
        harness.append(&["may be lost"], Durability::Unsynced);
        let end = harness.local_log().end(0);
        harness.crash().await;
        assert!(harness.local_log().end(0) >= end, "the end never decreases");
        let position = harness.publish(&[&n.to_string()]).await;
        assert!(position > last && position >= end, "{position:?} after {last:?}, {end:?}");
        last = position;
    }
}

/// A consumer starts after its last commit, and receives the state of that commit.
pub async fn a_consumer_continues_after_its_last_commit(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    assert!(harness.committed.state.is_empty(), "the first start finds no state");
    harness.publish(&["one"]).await;
    harness.drain().await;
    harness.commit("after one");
    harness.publish(&["two"]).await;
    harness.drain().await;
    harness.commit("after two");
    let last_commit = harness.read;
    harness.restart().await;
    assert_eq!(harness.committed.state, b"after two");
    assert!(harness.committed.position >= last_commit);
    harness.publish(&["three"]).await;
    assert_eq!(harness.drain().await, ["three"]);
}

/// After a crash, uncommitted messages are replayed with the same `SourceId`.
pub async fn uncommitted_messages_are_replayed_with_the_same_identity(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    harness.publish(&["one", "two"]).await;
    let first = messages(&harness.next().await);
    harness.crash().await;
    let replayed = messages(&harness.next().await);
    let sources = |messages: &[(_, _)]| messages.iter().map(|pair| pair.0).collect::<Vec<_>>();
    assert_eq!(sources(&first), sources(&replayed));
    assert_eq!(text(&replayed[1].1), "two");
}

/// Addressed copies are read in log order, with their recipient and delivery options unchanged,
/// even after a crash.
pub async fn addressed_copies_are_returned_unchanged(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    let copy = |ids: &[u32]| AddressedCopy {
        delivery: QOS1,
        subscription_ids: Arc::from(ids),
        origin: CopyOrigin::RetainedOrImported,
    };
    // One copy of a retained message, and one of a message that is moved from a group's queue. The
    // large numbers test the encoding; 268,435,455 is the highest subscription ID.
    let from = SourceQueue {
        queue: QueueKey::DeviceGroup(Arc::from("g/+")),
        incarnation: Incarnation::new(9),
        epoch: Some(Epoch::new(3)),
    };
    let moved_from =
        MovedFrom { from: Arc::new(from), seq: 1 << 40, group: GroupId::new(u64::MAX) };
    let moved = AddressedCopy { origin: CopyOrigin::Moved(moved_from), ..copy(&[1, 268_435_455]) };
    let copies: Arc<[AddressedCopy]> = Arc::from([copy(&[]), moved]);
    let before = harness.append(&["before"], Durability::Durable);
    let append_id = harness.next_append_id();
    let batch = batch_of("node", &["a", "b"], Some(9));
    let (to, callback) = (device_queue("c"), harness.callback());
    let record = AddressedRecord::new(to, Incarnation::new(5), batch, Arc::clone(&copies));
    harness.local_log().append_addressed(record, callback, append_id);
    harness.outcomes.stored(append_id).await;
    harness.outcomes.stored(before).await;
    for round in 0..2 {
        let mut items = Vec::new();
        while items.len() < 2 {
            items.extend(harness.next().await.items);
        }
        assert_matches!(items[0].1, LogItem::Publishes(_));
        let LogItem::Addressed(found) = &items[1].1 else {
            panic!("round {round}: {:?} is not an addressed copy", items[1].1);
        };
        assert_eq!(
            (found.to(), found.incarnation().get(), found.copies()),
            (&device_queue("c"), 5, &copies)
        );
        let payloads: Vec<&[u8]> = found.batch().views().map(|view| view.payload).collect();
        assert_eq!(payloads, [b"a", b"b"]);
        harness.crash().await;
    }
}

/// When the consumer opens, it learns which shared group members were chosen for messages after the
/// commit, and the positions of their copies. Earlier decisions are not returned.
pub async fn group_members_chosen_since_the_commit_are_restored(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    assert_eq!(harness.committed.decided, []);
    let first = harness.publish(&["a", "b"]).await;
    let mut stored_decisions = Vec::new();
    for index in 0..2 {
        let decision =
            DecisionKey::for_group(first, index, GroupId::new(u64::MAX - u64::from(index)));
        let ids = Arc::from([]);
        let copies = [AddressedCopy {
            delivery: QOS1,
            subscription_ids: ids,
            origin: CopyOrigin::Decided(decision),
        }];
        let (append_id, batch) = (harness.next_append_id(), batch_of("publisher", &["copy"], None));
        let (to, callback) = (device_queue("c"), harness.callback());
        let record = AddressedRecord::new(to, Incarnation::new(5), batch, Arc::from(copies));
        harness.local_log().append_addressed(record, callback, append_id);
        stored_decisions.push((harness.outcomes.stored(append_id).await, decision));
    }
    harness.crash().await;
    assert_eq!(harness.committed.decided, stored_decisions);
    while harness.read <= stored_decisions[1].0 {
        harness.next_or_empty().await;
    }
    harness.commit("all of it");
    harness.restart().await;
    assert_eq!(harness.committed.decided, []);
}

pub async fn a_second_consumer_of_a_partition_panics(factory: &dyn Factory) {
    let harness = Harness::new(factory).await;
    let log = Arc::clone(harness.local_log());
    let second = std::panic::AssertUnwindSafe(|| drop(log.consumer(0)));
    assert!(std::panic::catch_unwind(second).is_err());
}

/// IN-8: the lag includes records that are unread or being routed, but not committed ones.
pub async fn lag_includes_unprocessed_records(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    assert_eq!(harness.stores.log.lag().0, 0);
    harness.publish(&["one"]).await;
    assert!(harness.stores.log.lag().0 > 0, "the lag includes unread records");
    harness.drain().await;
    assert!(harness.stores.log.lag().0 > 0, "the lag includes records being routed");
    harness.commit("");
    assert_eq!(harness.stores.log.lag().0, 0);
    assert_eq!(harness.stores.log.problem(), None);
}

/// `next` is cancel safe, even while it applies updates to the table of retained messages.
pub async fn cancelling_next_loses_nothing(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    assert!(harness.next_within(SHORT_WAIT).await.is_none());
    harness.put(vec![row(Table::Retained, "t", Some("v"))], Durability::Durable).await;
    assert!(harness.next_within(SHORT_WAIT).await.is_none());
    harness.publish(&["one"]).await;
    assert_eq!(harness.drain().await, ["one"]);
}

/// The consumer reaches the end of a log that contains only table rows. So a caller that waits for
/// a row to be processed does not depend on a later PUBLISH.
pub async fn the_consumer_reaches_the_end_of_the_log(factory: &dyn Factory) {
    let mut harness = Harness::new(factory).await;
    for crashed in [false, true] {
        let table = if crashed { Table::Retained } else { Table::Subscriptions };
        harness.put(vec![row(table, "k", Some("v"))], Durability::Durable).await;
        if crashed {
            harness.crash().await;
        }
        let end = harness.local_log().end(0);
        while harness.read < end {
            assert!(harness.next_or_empty().await.items.is_empty());
        }
    }
}
