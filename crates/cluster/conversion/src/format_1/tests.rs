//! STO-14: a sample of each kind of record, as the release 0.1.0 wrote it.

use std::assert_matches;

use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{CopyOrigin, Epoch, GroupId, LogOffset, RunId, Table};

use super::commit::Commit;
use super::entry::EntryDecoder;
use super::fuzzing::decode_as_format_1;
use super::members::Membership;
use super::record::{Content, OldRecord};

const SAMPLES: &str =
    concat!(include_str!("stored_records/0.1.0.txt"), include_str!("stored_entries/0.1.0.txt"));

fn sample(name: &str) -> Vec<u8> {
    let hex = SAMPLES.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')).unwrap();
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}

fn content(kind: u8, name: &str) -> Content {
    let mut header = sample("header");
    header[1] = kind;
    let record = OldRecord::decode(&header, &sample(name)).unwrap();
    assert_eq!(record.writer, RunId::new(7));
    record.content
}

#[test]
fn messages_and_rows_can_be_read() {
    let Content::Publishes { batch, retained } = content(1, "publishes") else { panic!() };
    assert_eq!((batch.len(), batch.view(0).expiry_s, retained.len()), (2, Some(9), 0));
    let Content::Publishes { retained, .. } = content(8, "retaining") else { panic!() };
    assert_eq!((retained.len(), retained[0].view().payload), (1, &b"second"[..]));
    let Content::Rows(rows) = content(3, "rows") else { panic!() };
    let rows: Vec<_> = rows.into_iter().map(|row| (row.table, row.value)).collect();
    assert_eq!(rows, [(Table::Sessions, Some("value".into())), (Table::Retained, None)]);
}

#[test]
fn addressed_copies_can_be_read() {
    let Content::Addressed(record) = content(2, "direct") else { panic!() };
    assert_eq!(record.to().to_string(), "application client");
    let decision = record.copies()[0].decision().unwrap();
    assert_eq!((decision.position.offset, decision.index), (LogOffset::MAX, 3));
    let Content::Addressed(record) = content(9, "moved") else { panic!() };
    let CopyOrigin::Moved(moved) = &record.copies()[0].origin else { panic!() };
    assert_eq!((moved.seq, moved.group), (6, GroupId::new(5)));
    assert_eq!((moved.from.queue.name(), moved.from.epoch), ("group", Some(Epoch::new(8))));
}

#[test]
fn commits_and_members_can_be_read() {
    let commit = Commit::decode(&sample("commit")[1..]).unwrap();
    assert_eq!((commit.position.get(), commit.tables_written_below.get()), (12, 11));
    assert_eq!(commit.members.alive().collect::<Vec<_>>(), [("a", RunId::new(5))]);
    for (name, expected) in [
        ("joined", Membership::Joined { node: "a".into() }),
        ("left", Membership::Left { node: "a".into() }),
        ("failed", Membership::Failed { node: "a".into(), run: RunId::new(5) }),
        ("heartbeat", Membership::Heartbeat { node: "a".into(), commit: LogOffset::new(6) }),
    ] {
        assert_matches!(content(7, name), Content::Membership(read) if read == expected);
    }
}

#[test]
fn queue_entries_can_be_read() {
    let decode = |name| EntryDecoder::default().decode(3, &sample(name)).unwrap();
    let plain = decode("plain");
    assert_eq!((plain.expires_at_ms, plain.group), (Some(1_800_000_000_000), None));
    assert_eq!(plain.delivery, Delivery { qos: QoS::ExactlyOnce, retain: true });
    let full = decode("all_fields");
    assert_eq!(*full.subscription_ids, [7, 268_435_455]);
    assert_eq!((full.group, full.message.view().expiry_s), (Some(GroupId::new(u64::MAX)), Some(9)));
    assert_eq!(full.message.view().payload, b"payload");
}

#[test]
fn damaged_samples_cause_no_panic() {
    for intact in [sample("moved"), sample("all_fields"), sample("commit").split_off(1)] {
        assert!(decode_as_format_1(&intact) > decode_as_format_1(&[]));
        for at in 0..intact.len() {
            decode_as_format_1(&intact[..at]);
            for byte in [0, 1, 0x7f, 0xff] {
                decode_as_format_1(&[&intact[..at], &[byte], &intact[at + 1..]].concat());
            }
        }
    }
}
