//! Tests that records written by earlier releases can still be read.

use std::path::Path;

use rdkafka::message::Headers;
use sluice_storage::{DataFormat, LogIncarnation, RunId};
use sluice_storage_testing::compatibility;

use super::format::{
    RecordHeader, RecordKind, decode_state, decode_value, encode_state, encode_value,
};
use super::state::{PinnedProperties, Save};

/// A named sample of each kind of record. The names are also in the stored files.
fn samples() -> Vec<(&'static str, Vec<u8>)> {
    let header =
        RecordHeader { kind: RecordKind::TableRow, writer: RunId::new(7), number: u64::MAX };
    let partitions = vec![("topic".into(), 12)];
    let pinned = PinnedProperties { incarnation: LogIncarnation::new(3), partitions };
    vec![
        ("header", header.to_headers().get(0).value.expect("has a value").to_vec()),
        ("table_row", encode_value(b"value")),
        ("pinned", encode_state(&pinned)),
        ("format", encode_state(&DataFormat::cluster().encode())),
        ("save", encode_state(&Save { ends: [((2, 3), 4)].into(), state: vec![5, 6] })),
    ]
}

/// STO-14: every kind of record in the state topic and the table topics.
#[test]
fn stored_records_can_be_read() {
    let folder = Path::new("src/kafka/stored_records");
    compatibility::check(folder, &samples(), |name, bytes| match name {
        "header" => format!("{:?}", RecordHeader::decode(bytes).unwrap()),
        "table_row" => format!("{:?}", decode_value(bytes).unwrap()),
        "pinned" => format!("{:?}", decode_state::<PinnedProperties>(bytes).unwrap()),
        // The text changes with each release, so check only that it is there.
        "format" => format!("{:?}", decode_state::<String>(bytes).unwrap().len() > 3),
        _ => format!("{:?}", decode_state::<Save>(bytes).unwrap()),
    });
}
