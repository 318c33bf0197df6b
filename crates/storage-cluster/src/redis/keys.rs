//! The keys of queues in Redis.
//!
//! A key contains a hash of the client ID or group name instead of the ID itself, which may be long
//! or contain braces. All keys of a queue have the same hash tag, so Redis Cluster puts them in the
//! same hash slot. The Lua scripts also compare the ID itself, or the full digest of a long ID, so
//! that two IDs with the same hash tag never share a queue.

use sha2::{Digest, Sha256};
use sluice_storage::QueueKey;
use sluice_telemetry::{Direction, DropReason, FullQueue, record_dropped};

/// If an ID is longer than this, the scripts compare its digest instead, so that calls stay small.
const MAX_INLINE_ID_BYTES: usize = 64;
const BASE64_DIGITS: &[u8; 64] =
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
/// The length of a hash tag: 128 bits, at six bits per base64 digit.
const TAG_DIGITS: usize = 22;
pub(super) const SLOTS: u16 = 16_384;

/// The keys of one queue, and the value with which scripts verify that they have the right queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RedisKeys {
    /// The hash tag as a number: the first half of the ID's digest.
    pub(super) tag: u128,
    pub(super) slot: u16,
    /// The start of all keys of the queue: `<prefix>{<hash tag>}`.
    stem: Vec<u8>,
    /// A byte for the kind of the queue, followed by the ID or its digest. Scripts compare this
    /// with the value stored in the queue.
    pub(super) identity: Vec<u8>,
    /// Provides the full ID (client ID or group name) if `identity` only contains its digest. A
    /// `QueueKey` shares the ID instead of copying it. This saves memory, because an ID can be
    /// 64 KiB long and every `RecentWrite` holds a `RedisKeys`.
    queue_with_long_id: Option<QueueKey>,
}

/// One of the keys of a queue; `lua/core.lua` describes their values.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeyKind {
    /// The state of the queue. For a queue whose messages are in Kafka, this is the delivery state
    /// (`lua/delivery_state.lua`).
    Meta,
    List,
    /// Unacknowledged entries that were moved out of the list, for example because out-of-order
    /// acknowledgements had left too many gaps in it.
    Spilled,
    /// Contains [`RedisKeys::long_id`].
    Id,
}

impl KeyKind {
    fn letter(self) -> u8 {
        match self {
            Self::Meta => b'm',
            Self::List => b'l',
            Self::Spilled => b'p',
            Self::Id => b'i',
        }
    }
}

impl RedisKeys {
    pub(super) fn new(prefix: &str, queue: &QueueKey) -> Self {
        // The kind byte also tells whether `identity` contains the ID or only its digest.
        let (short_kind, long_kind, id) = match queue {
            QueueKey::Device(id) => (b'c', b'C', id.as_str().as_bytes()),
            QueueKey::DeviceGroup(name) => (b'g', b'G', name.as_bytes()),
            QueueKey::Application(id) => (b'a', b'A', id.as_str().as_bytes()),
            QueueKey::ApplicationGroup(name) => (b's', b'S', name.as_bytes()),
        };
        let mut hash = Sha256::new();
        hash.update([short_kind]);
        hash.update(id);
        let digest: [u8; 32] = hash.finalize().into();
        let (identity, queue_with_long_id) = if id.len() <= MAX_INLINE_ID_BYTES {
            ([&[short_kind], id].concat(), None)
        } else {
            ([&[long_kind], &digest[..]].concat(), Some(queue.clone()))
        };
        let mut first_half = [0; 16];
        first_half.copy_from_slice(&digest[..16]);
        let tag = u128::from_be_bytes(first_half);
        let digits = base64_digits(tag);
        let slot = slot(&digits);
        let mut stem = Vec::with_capacity(prefix.len() + TAG_DIGITS + 3);
        stem.extend_from_slice(prefix.as_bytes());
        stem.push(b'{');
        stem.extend_from_slice(&digits);
        stem.push(b'}');
        Self { tag, slot, stem, identity, queue_with_long_id }
    }

    /// The ID, if `identity` only contains its digest.
    pub(super) fn long_id(&self) -> Option<&[u8]> {
        self.queue_with_long_id.as_ref().map(|queue| queue.name().as_bytes())
    }

    /// Whether the queue is the backlog of a shared group of DEVICE clients.
    pub(super) fn is_backlog(&self) -> bool {
        matches!(self.identity[0], b'g' | b'G')
    }

    /// Counts dropped messages of this queue.
    pub(super) fn count_dropped(&self, reason: DropReason, count: u64) {
        let id = String::from_utf8_lossy(self.long_id().unwrap_or(&self.identity[1..]));
        record_dropped(reason, Direction::Outbound, &id, "", count);
        if reason == DropReason::QueueLimitExceeded && count > 0 {
            FullQueue::Device.warn(&id);
        }
    }

    pub(super) fn key(&self, kind: KeyKind) -> Vec<u8> {
        let mut key = Vec::with_capacity(self.stem.len() + 1);
        key.extend_from_slice(&self.stem);
        key.push(kind.letter());
        key
    }
}

fn base64_digits(tag: u128) -> [u8; TAG_DIGITS] {
    let mut digits = [0; TAG_DIGITS];
    for (index, digit) in digits.iter_mut().enumerate() {
        *digit = BASE64_DIGITS[(tag >> (6 * index)) as usize & 63];
    }
    digits
}

/// The slot of a hash tag: its CRC16 (XMODEM) modulo 16 384.
pub(super) fn slot(tag: &[u8]) -> u16 {
    let mut crc: u16 = 0;
    for byte in tag {
        crc ^= u16::from(*byte) << 8;
        for _ in 0..8 {
            crc = if crc & 0x8000 != 0 { crc << 1 ^ 0x1021 } else { crc << 1 };
        }
    }
    crc % SLOTS
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Arc;

    use sluice_mqtt::ClientId;

    use super::*;

    /// TOP-11.
    #[test]
    fn different_ids_have_different_keys() {
        let long = "x".repeat(65_535);
        let similar = format!("{}y", &long[1..]);
        let ids = [
            "", " ", "a", "A", "a b", "a{b}", "{a}b", "{}", "a{", "}", "a:b", "a%2Fb", "../x", "é",
            "e\u{301}", "a\u{0}", "c", "ca", &long, &similar,
        ];
        let mut seen = HashSet::new();
        for id in ids {
            let client = RedisKeys::new("p", &QueueKey::Device(ClientId::new(id)));
            let group = RedisKeys::new("p", &QueueKey::DeviceGroup(Arc::from(id)));
            let application = RedisKeys::new("p", &QueueKey::Application(ClientId::new(id)));
            let shared = RedisKeys::new("p", &QueueKey::ApplicationGroup(Arc::from(id)));
            for keys in [client, group, application, shared] {
                let key = keys.key(KeyKind::Meta);
                assert_eq!(key.len(), 26);
                assert!(keys.identity.len() <= 1 + MAX_INLINE_ID_BYTES);
                let hash_tag = &key[2..24];
                assert!(hash_tag.iter().all(|byte| BASE64_DIGITS.contains(byte)));
                assert_eq!(keys.slot, slot(hash_tag));
                assert!(seen.insert(key), "{id:?} has the key of another id");
            }
        }
    }

    /// The examples of the Redis Cluster specification.
    #[test]
    fn slots_match_the_specification() {
        assert_eq!(slot(b"123456789"), 0x31C3);
        assert_eq!(slot(b"user1000"), 3443);
    }
}
