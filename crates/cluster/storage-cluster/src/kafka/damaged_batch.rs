//! Stores a damaged record batch, for tests. No producer sends such a batch, so this module writes
//! the request itself. The mock cluster does not verify checksums.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::BufMut;

/// The current format version of a batch. The checksum does not cover it.
const VERSION: u8 = 2;
/// A record without key or value.
const RECORD: &[u8] = &[12, 0, 0, 0, 1, 1, 0];

/// Appends a batch with a wrong checksum to partition 0 of `topic`. `broker` is the address of the
/// only mock broker.
pub(super) fn store_damaged_batch(broker: &str, topic: &str) {
    store(broker, topic, &encode_batch(0, VERSION, RECORD, |_| 0));
}

/// Appends a batch whose format version is overwritten with `version`, followed by a valid batch
/// with the offset `next`. A consumer receives both in one fetch response.
pub(super) fn store_wrong_version(broker: &str, topic: &str, version: u8, next: u64) {
    // The mock cluster checks only the first batch's version, so begin with an empty batch that has
    // the correct version.
    let batches = [(VERSION, &[][..]), (version, RECORD), (VERSION, RECORD)]
        .map(|(version, record)| encode_batch(next, version, record, crc32c::crc32c));
    store(broker, topic, &batches.concat());
}

fn encode_batch(offset: u64, version: u8, record: &[u8], checksum: fn(&[u8]) -> u32) -> Vec<u8> {
    let mut content = Vec::new();
    content.put_bytes(0, 22); // attributes, last offset delta, timestamps
    content.put_bytes(0xFF, 14); // no producer ID, epoch or sequence number
    content.put_i32(1); // number of records
    content.put_slice(record);

    let mut batch = Vec::new();
    batch.put_u64(offset);
    batch.put_u32(9 + content.len() as u32); // length of the rest
    batch.put_i32(0); // leader epoch
    batch.put_u8(version);
    batch.put_u32(checksum(&content));
    batch.put_slice(&content);
    batch
}

/// The mock cluster assigns an offset only to the first batch, and leaves the rest unchanged.
fn store(broker: &str, topic: &str, batches: &[u8]) {
    let mut request = Vec::new();
    request.put_i16(0); // Produce
    request.put_i16(3); // version
    request.put_i32(1); // correlation ID
    request.put_i16(-1); // no client ID
    request.put_i16(-1); // no transactional ID
    request.put_i16(1); // acks
    request.put_i32(10_000); // timeout in milliseconds
    request.put_i32(1); // number of topics
    request.put_u16(topic.len() as u16);
    request.put_slice(topic.as_bytes());
    request.put_i32(1); // number of partitions
    request.put_i32(0); // partition
    request.put_u32(batches.len() as u32);
    request.put_slice(batches);

    let mut stream = TcpStream::connect(broker).expect("connects to the mock cluster");
    let length = (request.len() as u32).to_be_bytes();
    stream.write_all(&[&length[..], &request].concat()).expect("sends the request");
    stream.read_exact(&mut [0; 4]).expect("receives a response");
}
