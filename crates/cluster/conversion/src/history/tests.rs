//! Late and repeated records, which a recording of a real cluster rarely contains.

use std::sync::Arc;

use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    AddressedCopy, AddressedRecord, Batch, BatchBuilder, CopyOrigin, DecisionKey, Epoch, GroupId,
    Incarnation, LogIncarnation, LogOffset, MessageKind, MessageView, MovedFrom, Position,
    Publisher, QueueKey, RunId, SourceQueue,
};

use super::{Destination, History, Tables};
use crate::format_1::commit::Commit;
use crate::format_1::members::Membership;
use crate::format_1::record::{Content, OldRecord};

const A: RunId = RunId::new(1);
const B: RunId = RunId::new(2);
const SESSION: Incarnation = Incarnation::new(1);
const GROUP: &str = "$share/g/t";

fn queue(name: &str) -> QueueKey {
    match name {
        GROUP | "" => QueueKey::DeviceGroup(name.into()),
        _ => QueueKey::Device(ClientId::new(name)),
    }
}

fn batch(epoch: u64, messages: usize) -> Arc<Batch> {
    let (client_id, epoch) = (ClientId::new("p"), Epoch::new(epoch));
    let publisher = Publisher { client_id, incarnation: Incarnation::NONE, epoch };
    let mut batch = BatchBuilder::new(Arc::new(publisher), 0);
    for _ in 0..messages {
        batch.push(&MessageView {
            kind: MessageKind::Publish,
            qos: QoS::AtLeastOnce,
            retain: false,
            packet_id: None,
            expiry_s: None,
            topic: "t",
            properties: &[],
            payload: b"x",
        });
    }
    batch.finish()
}

fn copy(to: &str, origin: CopyOrigin) -> Content {
    let delivery = Delivery { qos: QoS::AtLeastOnce, retain: false };
    let copy = AddressedCopy { delivery, subscription_ids: Arc::default(), origin };
    Content::Addressed(AddressedRecord::new(queue(to), SESSION, batch(1, 1), Arc::from([copy])))
}

fn pick(message: u32, to: &str) -> Content {
    let decision = DecisionKey::for_group(Position::default(), message, GroupId::of(GROUP));
    copy(to, CopyOrigin::Decided(decision))
}

/// A move out of the queue of the client `from`.
fn moved(seq: u64, epoch: u64, to: &str) -> Content {
    let epoch = Some(Epoch::new(epoch));
    let from = Arc::new(SourceQueue { queue: queue("from"), incarnation: SESSION, epoch });
    copy(to, CopyOrigin::Moved(MovedFrom { from, seq, group: GroupId::of(GROUP) }))
}

fn without_copies(to: &str, incarnation: Incarnation, epoch: u64) -> Content {
    Content::Addressed(AddressedRecord::new(queue(to), incarnation, batch(epoch, 0), Arc::from([])))
}

/// Applies the records from position 3 on. Also returns the name of each copy's queue.
fn replay(records: impl IntoIterator<Item = (RunId, Content)>) -> (History, Vec<String>) {
    let joined = [(A, "a"), (B, "b")]
        .map(|(run, node)| (run, Content::Membership(Membership::Joined { node: node.into() })));
    let records =
        joined.into_iter().chain(records).map(|(writer, content)| OldRecord { writer, content });
    let records: Vec<_> = (1..).map(LogOffset::new).zip(records).collect();
    let mut history =
        History::new(LogIncarnation::NONE, &Commit::default(), Tables::default()).unwrap();
    records.iter().for_each(|(position, record)| history.apply(*position, record));
    history.finish();
    let copies = records.iter().flat_map(|(at, record)| history.copies(*at, &record.content));
    let names = copies.map(|(to, _)| match to {
        Destination::Queue(queue, _) => queue.name().to_owned(),
        Destination::Group(filter) => panic!("{filter} has no members"),
    });
    let names = names.collect();
    (history, names)
}

#[test]
fn the_first_pick_or_refusal_counts() {
    let records = [(A, pick(0, "x")), (B, pick(0, "y")), (A, pick(1, "")), (B, pick(1, "z"))];
    assert_eq!(replay(records).1, ["x"]);
}

#[test]
fn a_failed_node_decides_nothing() {
    let fail = |node: &str, run| Content::Membership(Membership::Failed { node: node.into(), run });
    let records = [(A, fail("b", B)), (B, fail("a", A)), (B, pick(0, "x")), (A, pick(0, "y"))];
    assert_eq!(replay(records).1, ["y"]);
}

#[test]
fn a_repeated_or_fenced_move_has_no_effect() {
    let fence = without_copies("from", SESSION, 6);
    let records = [moved(1, 5, "w"), moved(1, 5, "x"), fence, moved(2, 5, "y"), moved(3, 6, "z")];
    let (history, queues) = replay(records.map(|content| (A, content)));
    assert_eq!(queues, ["w", "z"]);
    assert_eq!(history.moved(&(queue("from"), SESSION)), [1, 3]);
}

#[test]
fn a_member_does_not_get_a_copy_that_it_has_returned() {
    let records = [(A, pick(0, "from")), (A, moved(1 << 63 | 3 << 16, 1, GROUP))];
    assert_eq!(replay(records).1, [GROUP]);
}

#[test]
fn a_new_backlog_lacks_the_messages_of_a_deleted_one() {
    let deletion = || without_copies(GROUP, Incarnation::new(4), 0);
    let records = [pick(0, GROUP), deletion(), pick(1, GROUP), deletion()];
    let (history, queues) = replay(records.map(|content| (A, content)));
    assert_eq!(queues, [GROUP]);
    assert_eq!(history.backlog(GROUP), Some(&(queue(GROUP), Incarnation::new(6))));
}
