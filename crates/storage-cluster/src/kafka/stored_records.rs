//! Tests that records written by earlier releases can still be read.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use rdkafka::message::Headers;
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::cluster::{Members, MembershipRecord};
use sluice_storage::{
    AddressedCopy, Batch, CopyOrigin, DataFormat, DecisionKey, Epoch, GroupId, Incarnation,
    LogIncarnation, LogItem, LogOffset, MovedFrom, Position, QueueKey, Row, RunId, SourceQueue,
    Table,
};
use sluice_storage_testing::compatibility;
use sluice_storage_testing::contract::batch_of;

use super::format::{
    Commit, PinnedProperties, RecordHeader, RecordKind, decode_messages, decode_rows, decode_state,
    decode_value, encode_addressed, encode_publishes_with_retained, encode_rows, encode_state,
    encode_value, retained_rows,
};

fn copy(origin: CopyOrigin) -> [AddressedCopy; 1] {
    [AddressedCopy {
        delivery: Delivery { qos: QoS::ExactlyOnce, retain: true },
        subscription_ids: Arc::from([7, 268_435_455]),
        origin,
    }]
}

fn decided_origin() -> CopyOrigin {
    let position = Position { partition: 0, offset: LogOffset::MAX };
    CopyOrigin::Decided(DecisionKey::for_group(position, 3, GroupId::new(u64::MAX)))
}

fn moved_origin() -> CopyOrigin {
    let queue = QueueKey::DeviceGroup(Arc::from("group"));
    let from = Arc::new(SourceQueue {
        queue,
        incarnation: Incarnation::new(4),
        epoch: Some(Epoch::new(8)),
    });
    CopyOrigin::Moved(MovedFrom { from, seq: 6, group: GroupId::new(5) })
}

fn rows() -> Vec<Row> {
    let row = |table, value: Option<&'static [u8]>| Row {
        table,
        key: Bytes::from_static(b"key"),
        value: value.map(Bytes::from_static),
    };
    vec![row(Table::Sessions, Some(b"value")), row(Table::Retained, None)]
}

fn commit() -> Commit {
    let mut members = Members::default();
    members.apply(
        LogOffset::new(9),
        RunId::new(5),
        &MembershipRecord::Joined { node: "a".into(), commit: LogOffset::new(3) },
    );
    Commit {
        position: LogOffset::new(12),
        tables_written_below: LogOffset::new(11),
        members,
        state: vec![1, 2, 3],
    }
}

/// A named sample of each kind of record. The names are also in the stored files, so they cannot
/// change: `direct` is an `Addressed` record, and `retaining` a `PublishesWithRetained` record.
fn samples() -> Vec<(&'static str, Vec<u8>)> {
    let header = RecordHeader { kind: RecordKind::Rows, writer: RunId::new(7), number: u64::MAX };
    let header = header.to_headers().get(0).value.expect("has a value").to_vec();
    let batch = batch_of("publisher", &["first", "second"], Some(9));
    let single = batch_of("publisher", &["first"], None);
    let to = QueueKey::Application(ClientId::new("client"));
    let node = || "a".to_owned();
    vec![
        ("header", header),
        ("publishes", batch.body().to_vec()),
        ("retaining", encode_publishes_with_retained(&[1], &batch)),
        ("direct", encode_addressed(&to, Incarnation::new(5), &single, &copy(decided_origin())).1),
        ("moved", encode_addressed(&to, Incarnation::new(5), &single, &copy(moved_origin())).1),
        ("rows", encode_rows(&rows())),
        ("table_row", encode_value(b"value")),
        ("commit", encode_state(&commit())),
        (
            "pinned",
            encode_state(&PinnedProperties {
                incarnation: LogIncarnation::new(3),
                partitions: vec![("topic".into(), 12)],
            }),
        ),
        ("format", encode_state(&DataFormat::current().encode())),
        (
            "joined",
            encode_state(&MembershipRecord::Joined { node: node(), commit: LogOffset::new(4) }),
        ),
        ("left", encode_state(&MembershipRecord::Left { node: node() })),
        ("failed", encode_state(&MembershipRecord::Failed { node: node(), run: RunId::new(5) })),
        (
            "heartbeat",
            encode_state(&MembershipRecord::Heartbeat {
                node: node(),
                commit: LogOffset::new(6),
                tables_written_below: LogOffset::new(7),
            }),
        ),
    ]
}

fn describe_batch(batch: &Batch) -> String {
    let views: Vec<_> = (0..batch.len()).map(|index| batch.view(index)).collect();
    format!("{:?} {} {views:?}", batch.publisher(), batch.received_at_ms())
}

/// Decodes a sample, and returns its content as text.
fn describe_sample(name: &str, bytes: &[u8]) -> String {
    let kinds = BTreeMap::from([
        ("publishes", RecordKind::Publishes),
        ("retaining", RecordKind::PublishesWithRetained),
        ("direct", RecordKind::Addressed),
        ("moved", RecordKind::Moved),
    ]);
    if let Some(kind) = kinds.get(name) {
        let item = decode_messages(*kind, bytes).expect("can be read");
        let retained = match &item {
            LogItem::Publishes(batch) if *kind == RecordKind::PublishesWithRetained => {
                retained_rows(bytes, batch).expect("can be read")
            }
            LogItem::Publishes(_) | LogItem::Addressed(_) => Vec::new(),
        };
        return format!("{item:?} {} {retained:?}", describe_batch(item.batch()));
    }
    match name {
        "header" => format!("{:?}", RecordHeader::decode(bytes)),
        "rows" => format!("{:?}", decode_rows(bytes)),
        "table_row" => format!("{:?}", decode_value(bytes)),
        "commit" => format!("{:?}", decode_state::<Commit>(bytes)),
        "pinned" => format!("{:?}", decode_state::<PinnedProperties>(bytes)),
        // The text changes with each release, so check only that it is there.
        "format" => format!("{:?}", decode_state::<String>(bytes).map(|text| text.len() > 3)),
        _ => format!("{:?}", decode_state::<MembershipRecord>(bytes)),
    }
}

/// STO-14: every kind of record in the log, the state topic and the table topics.
#[test]
fn stored_records_can_be_read() {
    compatibility::check(Path::new("src/kafka/stored_records"), &samples(), |name, bytes| {
        let text = describe_sample(name, bytes);
        assert!(!text.contains("Err("), "{name}: {text}");
        text
    });
}
