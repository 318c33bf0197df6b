//! Stores a record batch with a wrong checksum, for tests. No producer sends such a batch, so this
//! module writes the request itself. The mock cluster does not verify checksums.

use std::io::{Read, Write};
use std::net::TcpStream;

use bytes::BufMut;

/// Appends the batch to partition 0 of `topic`. `broker` is the address of the only mock broker.
pub(super) fn store_damaged_batch(broker: &str, topic: &str) {
    let mut batch = Vec::new();
    batch.put_i64(0); // base offset
    batch.put_i32(56); // length of the rest
    batch.put_i32(0); // leader epoch
    batch.put_u8(2); // format version
    batch.put_u32(0); // the wrong checksum
    batch.put_bytes(0, 22); // attributes, last offset delta, timestamps
    batch.put_bytes(0xFF, 14); // no producer ID, epoch or sequence number
    batch.put_i32(1); // number of records
    batch.put_slice(&[12, 0, 0, 0, 1, 1, 0]); // a record without key or value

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
    request.put_u32(batch.len() as u32);
    request.put_slice(&batch);

    let mut stream = TcpStream::connect(broker).expect("connects to the mock cluster");
    let length = (request.len() as u32).to_be_bytes();
    stream.write_all(&[&length[..], &request].concat()).expect("sends the request");
    stream.read_exact(&mut [0; 4]).expect("receives a response");
}
