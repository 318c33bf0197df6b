//! Administrative requests that rdkafka lacks, or cannot send to a chosen broker. Kafka's own tools
//! need seconds for each.

use std::io::{Read, Write};
use std::net::TcpStream;

use sha2::{Sha256, Sha512};
use sluice_harness::support::wire::{concat, text};

use super::wait_until;
use crate::kafka_logs::TIMEOUT;

/// The length of an array with one element.
const ONE: &[u8] = &[0, 0, 0, 1];
/// The same in the compact encoding of newer requests, whose structures end with tagged fields.
const COMPACT_ONE: &[u8] = &[2];
const COMPACT_EMPTY: &[u8] = &[1];
const NO_TAGS: &[u8] = &[0];
const FALSE: &[u8] = &[0];
const NO_ERROR: [u8; 2] = [0, 0];

/// The key and the version of a request.
type Api = (u8, u8);
const DESCRIBE_CONFIGS: Api = (32, 1);
const INCREMENTAL_ALTER_CONFIGS: Api = (44, 0);
const ALTER_CLIENT_QUOTAS: Api = (49, 0);
const ALTER_USER_SCRAM_CREDENTIALS: Api = (51, 0);
const DESCRIBE_PRODUCERS: Api = (61, 0);

/// Changes a setting of a topic, or else of all brokers, and waits until these servers know it.
pub(super) fn configure(servers: &[&str], topic: Option<&str>, key: &str, value: &str) {
    const SET: &[u8] = &[0];
    let kind = if topic.is_some() { 2 } else { 4 };
    let setting = concat(&[ONE, &[kind], &text(topic.unwrap_or("")), ONE, &text(key)]);
    alter(servers[0], INCREMENTAL_ALTER_CONFIGS, &[&setting, SET, &text(value), FALSE]);
    let entry = [text(key), text(value)].concat();
    for server in servers {
        wait_until(key, || {
            let answer = call(server, DESCRIBE_CONFIGS, &[&setting, FALSE]);
            answer.windows(entry.len()).any(|bytes| bytes == entry)
        });
    }
}

/// Sets or removes the produce quota of a `client-id` or a `user`.
pub(super) fn set_quota(server: &str, entity: (&str, &str), bytes_per_second: Option<u64>) {
    set_any_quota(server, entity, ("producer_byte_rate", bytes_per_second.map(|it| it as f64)));
}

pub(crate) fn set_any_quota(
    server: &str,
    (kind, name): (&str, &str),
    (key, rate): (&str, Option<f64>),
) {
    let (value, remove) = (rate.unwrap_or(0.0).to_be_bytes(), [u8::from(rate.is_none())]);
    let change = concat(&[ONE, &text(key), &value, &remove]);
    alter(server, ALTER_CLIENT_QUOTAS, &[ONE, ONE, &text(kind), &text(name), &change, FALSE]);
}

/// Adds a user for SCRAM-SHA-256 and SCRAM-SHA-512.
pub(super) fn add_scram_user(server: &str, user: &str, password: &str) {
    const ROUNDS: u32 = 4096;
    const SALT: &[u8] = b"salt";
    let (user, mut short, mut long) = (compact(user.as_bytes()), [0; 32], [0; 64]);
    pbkdf2::pbkdf2_hmac::<Sha256>(password.as_bytes(), SALT, ROUNDS, &mut short);
    pbkdf2::pbkdf2_hmac::<Sha512>(password.as_bytes(), SALT, ROUNDS, &mut long);
    for (mechanism, hash) in [(1, &short[..]), (2, &long[..])] {
        let secret = concat(&[&[mechanism], &ROUNDS.to_be_bytes(), &compact(SALT), &compact(hash)]);
        let request = [NO_TAGS, COMPACT_EMPTY, COMPACT_ONE, &user, &secret, NO_TAGS, NO_TAGS];
        let answer = call(server, ALTER_USER_SCRAM_CREDENTIALS, &request);
        // The tags, the throttle time and the length of an array precede the user.
        assert_eq!(answer[6 + user.len()..][..2], NO_ERROR);
    }
}

/// Whether this broker has a replica of the partition, and remembers no producer of it.
pub(super) fn knows_no_producer(server: &str, topic: &str, partition: u32) -> bool {
    let name = compact(topic.as_bytes());
    let log = concat(&[COMPACT_ONE, &name, COMPACT_ONE, &partition.to_be_bytes()]);
    let answer = call(server, DESCRIBE_PRODUCERS, &[NO_TAGS, &log, NO_TAGS, NO_TAGS]);
    // After the tags, the throttle time and the log: no error, no message, and an empty array.
    answer[5 + log.len()..].starts_with(&[0, 0, 0, 1])
}

/// For fewer than 127 bytes.
fn compact(bytes: &[u8]) -> Vec<u8> {
    concat(&[&[bytes.len() as u8 + 1], bytes])
}

fn alter(server: &str, api: Api, body: &[&[u8]]) {
    let answer = call(server, api, body);
    // The throttle time and the length of an array precede the error code.
    assert_eq!(answer[8..10], NO_ERROR, "{}", answer.escape_ascii());
}

/// Returns the answer without its correlation ID.
fn call(server: &str, (key, version): Api, body: &[&[u8]]) -> Vec<u8> {
    let request = concat(&[&[0, key, 0, version], &[0; 4], &text("test"), &concat(body)]);
    let mut stream = TcpStream::connect(server).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(&concat(&[&(request.len() as u32).to_be_bytes(), &request])).unwrap();
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut answer = vec![0; u32::from_be_bytes(length) as usize];
    stream.read_exact(&mut answer).unwrap();
    answer.split_off(4)
}
