//! The state is a function of the log.

use std::collections::BTreeSet;

use bytes::Bytes;
use sluice_cluster_control::Address;
use sluice_cluster_services::{Layout, Record, Topic};
use sluice_mqtt::{ClientId, PacketId};
use sluice_storage::{Epoch, Incarnation, LogOffset, PacketIdRange};
use sluice_telemetry::DropReason;

use super::harness::{copies, device, random};
use crate::device::{AckReason, Change, RemoveReason, Request};
use crate::effects::{Output, Size};
use crate::partition::{Partition, Upkeep};
use crate::payloads::PayloadId;
use crate::record::{Content, Header, Limits};
use crate::{codec, requests};

const CLIENTS: [&str; 2] = ["a", "b"];
const STEPS: u64 = 300;

/// The records are at even positions, which leaves room for repeats.
fn record(step: u64, content: Content, body: &[u8]) -> Record {
    let limits = Limits { messages: 3 + step % 5, bytes: 150, ttl_ms: step * 37 % 900 };
    let (writer, now_ms) = (Address::default(), 1_000_000 + step);
    let header = Header { writer, now_ms, control: LogOffset::ZERO, limits, content };
    Record {
        position: LogOffset::new(2 * step),
        key: Bytes::new(),
        value: header.with_body(body).value,
    }
}

fn request(
    step: u64,
    client: &str,
    incarnation: Incarnation,
    epoch: Epoch,
    change: Change,
) -> Record {
    let request = Request { client_id: ClientId::new(client), incarnation, epoch, change };
    record(step, Content::Requests { serial: step }, &requests::encode(&request, step))
}

/// Returns a log at whose end all sessions have ended, and its number of copies.
fn random_log(seed: u64, has_acks: bool) -> (Vec<Record>, u64) {
    let (mut below, mut log, mut count) = (random(seed), Vec::new(), 0);
    for step in 1..STEPS {
        let incarnation = Incarnation::new(1 + (step + below(10)) / 100);
        let (seq, epoch) = (below(step % 100 / 2 + 2), Epoch::new(1 + (step + below(10)) / 30));
        let upkeep =
            |new| record(step, Content::Requests { serial: step }, &requests::encode(&new, 0));
        let change = match below(24) {
            0 | 1 => Change::Open,
            2 => Change::Read { after: seq, max_messages: 3, max_bytes: 99 },
            3 | 4 => Change::ReserveIds(
                PacketIdRange { first_seq: seq, first_id: PacketId::MIN, count: 9 }.into(),
            ),
            5 => Change::Received(vec![seq]),
            6..9 => {
                let seqs = if has_acks { vec![seq + 2, seq] } else { Vec::new() };
                Change::Ack { seqs, sent_below: seq, reason: AckReason::Settled }
            }
            9 => Change::Close { sent_below: seq },
            10 => Change::Disconnect,
            11 => Change::Expire,
            12 => {
                log.push(upkeep(Upkeep::Trim(Size { messages: 2, bytes: 99 })));
                continue;
            }
            13 => {
                // The payload may be free already, as it is for an owner that lags.
                let position = LogOffset::new(2 * step.saturating_sub(below(20)));
                log.push(upkeep(Upkeep::Lost(BTreeSet::from([PayloadId::new(position, 0)]))));
                continue;
            }
            _ => {
                let recipients = CLIENTS.map(|client| device(client, incarnation)).to_vec();
                let mut body = Vec::new();
                codec::put(&mut body, &copies(step, &"x".repeat(below(30) as usize), recipients));
                log.push(record(step, Content::Copies, &body));
                count += CLIENTS.len() as u64;
                continue;
            }
        };
        log.push(request(step, CLIENTS[below(2) as usize], incarnation, epoch, change));
    }
    for client in CLIENTS {
        for change in [Change::Open, Change::Remove(RemoveReason::SessionEnded)] {
            log.push(request(
                log.len() as u64 + 1,
                client,
                Incarnation::new(9),
                Epoch::MAX,
                change,
            ));
        }
    }
    (log, count)
}

#[test]
fn checkpoints_batch_ends_and_repeated_records_change_nothing() {
    for seed in 0..20 {
        let ((log, _), mut below) = (random_log(seed, true), random(!seed));
        let (mut plain, mut disturbed) = (Partition::default(), Partition::default());
        let (mut expected, mut output) = (Output::default(), Output::default());
        for (index, record) in log.iter().enumerate() {
            plain.apply(record, &mut expected).unwrap();
            disturbed.apply(record, &mut output).unwrap();
            match below(6) {
                0 => disturbed = Partition::decode(&disturbed.encode()).unwrap(),
                1 => disturbed.end_batch(&mut output),
                2 => {
                    let earlier = log[below(index as u64 + 1) as usize].clone();
                    let repeat = Record { position: record.position.next(), ..earlier };
                    disturbed.apply(&repeat, &mut output).unwrap();
                }
                _ => assert_eq!(disturbed.encode(), plain.encode(), "seed {seed}"),
            }
        }
        assert_eq!(format!("{output:?}"), format!("{expected:?}"), "seed {seed}");
        assert_eq!((plain.payloads().len(), output.freed.len()), (0, output.added.len()));
    }
}

#[test]
fn a_split_gives_each_queue_and_each_drop_to_one_partition() {
    let (parent, layout) = (Topic::Queue.partition(0), Layout { publish: 1, queue: 7 });
    let (log, mut whole) = (random_log(1, true).0, Partition::default());
    for record in &log {
        whole.apply(record, &mut Output::default()).unwrap();
        let part = |log| {
            let mut part = Partition::decode(&whole.encode()).unwrap();
            part.split(parent, record.position, layout, log);
            Partition::decode(&part.encode()).unwrap()
        };
        let parts: Vec<_> = layout.logs(Topic::Queue).map(part).collect();
        for id in whole.payloads().ids() {
            let holders = parts.iter().map(|part| part.payloads().holders_of(id));
            assert_eq!(holders.sum::<u32>(), whole.payloads().holders_of(id));
            assert!(id.position() < parts[1].continued(LogOffset::new(1)));
        }
        assert!(parts[1..].iter().all(|part| part.drops().is_empty()));
    }
}

#[test]
fn every_unacknowledged_copy_is_counted_once() {
    for seed in 0..50 {
        let ((log, count), mut state) = (random_log(seed, false), Partition::default());
        for record in &log {
            state.apply(record, &mut Output::default()).unwrap();
        }
        let dropped = DropReason::ALL.map(|reason| state.drops().total(reason));
        assert_eq!(dropped.iter().sum::<u64>(), count, "seed {seed}");
    }
}

/// Stored data mirrors the types, and during a rolling upgrade two releases apply the same log. If
/// this test fails, the change needs a new version in `codec`, and must still read the old one.
#[test]
fn the_stored_format_and_its_meaning_are_unchanged() {
    let (mut state, mut stored) = (Partition::default(), Vec::new());
    for record in random_log(1, true).0 {
        state.apply(&record, &mut Output::default()).unwrap();
        stored.extend([record.value, state.encode()]);
    }
    assert_eq!(xxhash_rust::xxh3::xxh3_64(&stored.concat()), 16_516_254_578_921_559_333);
}

#[test]
fn an_unknown_version_is_an_error() {
    let mut later = record(1, Content::Copies, &[]);
    later.value = [&[2], &later.value[1..]].concat().into();
    assert!(Partition::default().apply(&later, &mut Output::default()).is_err());
    assert!(Partition::decode(&later.value).is_err());
}
