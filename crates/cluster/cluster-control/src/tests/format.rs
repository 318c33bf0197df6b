//! The records and the saved state of every release must keep their meaning.

use std::path::Path;

use bytes::Bytes;
use sluice_cluster_services::{Layout, LogId, RecordNumber};
use sluice_storage::{LogIncarnation, LogOffset, Row, RunId, Table};
use sluice_storage_testing::compatibility;

use super::node::LAYOUT;
use crate::record::{
    Body, ControlRecord, Loss, Progress, SavedUpTo, Spread, StoredCheckpoint, StoredState, decode,
    encode,
};
use crate::state::ClusterState;
use crate::tables::SavedState;

/// The name, the run and the body of each record.
fn records() -> Vec<(&'static str, u64, Body)> {
    let (at, log) = (LogOffset::new, LogId::RETAINED);
    let join = |node: &str| Body::Join { node: node.into(), layout: LAYOUT, read_to: at(1) };
    let progress =
        Progress { lag_records: 1, lag_bytes: 2, stored_bytes: 3, ..Progress::default() };
    let row = |value| Row { table: Table::Blocked, key: "key".into(), value };
    let state = StoredState::Chunks {
        first: RecordNumber::new(2),
        last: RecordNumber::new(3),
        checksum: 4,
    };
    let stored = StoredCheckpoint { position: at(9), control_position: at(5), state };
    vec![
        ("found", 1, Body::Found { incarnation: LogIncarnation::new(7), layout: LAYOUT }),
        ("join", 1, join("a")),
        ("ready", 1, Body::Ready),
        ("second-join", 2, join("b")),
        ("second-ready", 2, Body::Ready),
        ("third-join", 3, join("c")),
        ("relieve", 1, Body::Relieve(RunId::new(3))),
        ("fail", 1, Body::Fail(RunId::new(3))),
        ("leave", 3, Body::Leave),
        (
            "heartbeat",
            1,
            Body::Heartbeat {
                read_to: at(4),
                progress: vec![(log, progress)],
                unreachable: Some(log),
            },
        ),
        ("probe", 1, Body::Probe),
        ("rows", 2, Body::Rows(vec![row(Some("value".into())), row(None)])),
        ("checkpoint", 2, Body::Checkpoint(log, stored)),
        ("settle", 1, Body::Settle { previous: at(0) }),
        ("saved", 1, Body::Saved(SavedUpTo { control: at(3), retained: at(8) })),
        ("lost", 1, Body::Lost(Loss { log, position: at(6), seen_by: at(1), found_at_ms: 99 })),
        ("seen", 2, Body::Seen(vec![(log, at(11))])),
        ("messages", 0, Body::Messages("batch".into())),
    ]
}

#[test]
fn stored_records_of_earlier_releases_are_read() {
    let mut state = ClusterState::new(LogIncarnation::new(7), LAYOUT, LogOffset::ZERO);
    let mut samples = Vec::new();
    for (sequence, (name, run, body)) in (1..).zip(records()) {
        let record = ControlRecord { run: RunId::new(run), sequence, body };
        state.apply(LogOffset::new(sequence), &record);
        samples.push((name, encode(&record)));
    }
    let grown = state.grown(Layout { queue: 2 * LAYOUT.queue, ..LAYOUT }, [].into());
    samples.push(("grown-state", SavedState::new(grown).encode().into()));
    samples.push(("state", SavedState::new(state.clone()).encode().into()));
    let body = Body::Spread(Spread { share: "key".into(), filter: "a/#".into(), parts: 3 });
    let mut spread = ControlRecord { run: RunId::new(4), sequence: 1, body };
    samples.push(("spread", encode(&spread)));
    let join = Body::Join { node: "d".into(), layout: LAYOUT, read_to: LogOffset::ZERO };
    state.apply(LogOffset::new(98), &ControlRecord { body: join, ..spread.clone() });
    spread.sequence += 1;
    assert!(state.apply(LogOffset::new(99), &spread));
    let saved = SavedState::new(state.clone()).encode();
    assert_eq!(SavedState::decode(&saved).unwrap().cluster.spreads, state.spreads);
    samples.push(("spread-state", saved.into()));
    compatibility::check(Path::new("src/tests/stored_records"), &samples, |name, bytes| {
        let bytes = Bytes::copy_from_slice(bytes);
        match name {
            "state" | "grown-state" | "spread-state" => {
                format!("{:?}", SavedState::decode(&bytes).unwrap())
            }
            _ => format!("{:?}", decode::<ControlRecord>(&bytes, name).unwrap()),
        }
    });
}

#[test]
fn an_unknown_version_is_an_error() {
    let mut bytes = encode(&1_u8);
    bytes[0] += 1;
    assert!(decode::<u8>(&bytes.into(), "test").unwrap_err().to_string().contains("version 3"));
}
