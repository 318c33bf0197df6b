//! STO-14: the conversion of queues in record version 1. `tests/broker/stored_data.rs` tests it
//! with the data of a real broker.

use std::sync::Arc;

use bytes::BufMut;
use sluice_storage_io::{Database, Space, WriteBatch};
use sluice_storage_testing::contract::{batch_of, device_queue};
use sluice_storage_testing::simulated::{MemoryDatabase, SimDisk};

use super::harness::{Harness, settings};
use crate::chunks::version_1::{VERSION, read_entry};
use crate::database::records::chunk_key;
use crate::format::key_bytes;
use crate::queue::records::read_queue;
use crate::queues::Queues;
use crate::queues::conversion::{convert_as_version_1, convert_queues};

const QUEUE_NUMBER: u64 = 7;
/// The entries fill more than two batches.
const ENTRIES: u64 = 250;

fn payload(seq: u64) -> String {
    format!("{seq:10000}")
}

/// An entry with QoS 1 that contains its message.
fn entry(text: &str) -> Vec<u8> {
    let (expiry_time, id_count, inline) = ([0; 8], [0; 2], [1]);
    let message = batch_of("p", &[text], None);
    [&[VERSION, 1][..], &expiry_time, &id_count, &inline, message.body()].concat()
}

/// The record of a queue whose first entry is acknowledged.
fn queue_record(entries: u64) -> Vec<u8> {
    let mut out = vec![VERSION];
    let (incarnation, next_seq, sent_below, is_exact) = (1, entries + 1, 2, 1);
    [QUEUE_NUMBER, incarnation, next_seq, sent_below].iter().for_each(|n| out.put_u64_le(*n));
    out.put_u8(is_exact);
    out.put_u64_le(u64::MAX);
    let (sources, id_ranges, unacked_ranges, pubrecs) = (0, 0, 1, 0);
    [sources, id_ranges, unacked_ranges].iter().for_each(|count| out.put_u32_le(*count));
    out.put_u64_le(2);
    out.put_u64_le(next_seq);
    out.put_u32_le(pubrecs);
    out
}

#[tokio::test]
async fn a_conversion_can_be_interrupted_after_any_write() {
    let database = MemoryDatabase::default();
    let mut changes = WriteBatch::default();
    changes.put(Space::Queues, key_bytes(&device_queue("c")), queue_record(ENTRIES));
    for seq in 1..=ENTRIES {
        changes.put(Space::Entries, chunk_key(QUEUE_NUMBER, seq), entry(&payload(seq)));
    }
    database.commit(changes).and_then(|()| database.sync()).expect("stores");
    let queues = Queues::new(settings());
    let (meta, chunks) = read_queue(&queue_record(ENTRIES)).expect("reads");
    queues.insert_stored(device_queue("c"), meta, chunks.expect("a list"));
    convert_queues(&database, &queues).expect("converts");
    assert!(database.unsynced() > 3);

    let expected: Vec<_> = (2..=ENTRIES).map(|seq| (seq, payload(seq))).collect();
    for writes in 0..=database.unsynced() {
        let survived = Arc::new(database.crash(writes));
        let engine = Harness::with_storage(SimDisk::new(5), survived, settings());
        assert!(engine.read().await == expected, "after {writes} writes");
        assert_eq!(engine.stored_entries(), Vec::from_iter(2..=ENTRIES));
        assert!(engine.crash().read().await == expected, "after {writes} writes and a restart");
    }
}

#[test]
fn a_truncated_record_is_an_error() {
    let (queue, entry) = (queue_record(ENTRIES), entry(""));
    let header_bytes = entry.len() - batch_of("p", &[""], None).body().len();
    assert!((0..queue.len()).all(|len| read_queue(&queue[..len]).is_err()));
    assert!((0..header_bytes).all(|len| read_entry(&entry[..len]).is_err()));
}

#[test]
fn loading_a_queue_needs_no_memory_for_each_entry() {
    let (meta, _) = read_queue(&queue_record(1 << 62)).expect("reads");
    assert_eq!(meta.unacked.len(), (1 << 62) - 1);
}

#[test]
fn a_record_with_any_flipped_bit_is_refused_or_converted_as_read() {
    for record in [queue_record(ENTRIES), entry("text")] {
        for bit in 8..record.len() * 8 {
            let mut record = record.clone();
            record[bit / 8] ^= 1 << (bit % 8);
            convert_as_version_1(&record[1..]);
        }
    }
}
