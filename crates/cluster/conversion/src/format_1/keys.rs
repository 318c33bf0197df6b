//! The keys of a queue in Redis.

use sha2::{Digest, Sha256};
use sluice_storage::QueueKey;

const MAX_INLINE_NAME_BYTES: usize = 64;
const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

pub(crate) struct QueueKeys {
    /// Puts all keys of the queue into one hash slot.
    tag: String,
    /// Is stored with the queue: its kind, and its name or the digest of a long name.
    pub(crate) identity: Vec<u8>,
}

impl QueueKeys {
    pub(crate) fn new(queue: &QueueKey) -> Self {
        let kind = match queue {
            QueueKey::Device(_) => b'c',
            QueueKey::DeviceGroup(_) => b'g',
            QueueKey::Application(_) => b'a',
            QueueKey::ApplicationGroup(_) => b's',
        };
        let mut identity = [&[kind], queue.name().as_bytes()].concat();
        let digest: [u8; 32] = Sha256::digest(&identity).into();
        if queue.name().len() > MAX_INLINE_NAME_BYTES {
            identity = [&[kind.to_ascii_uppercase()], &digest[..]].concat();
        }
        let number = u128::from_be_bytes(std::array::from_fn(|index| digest[index]));
        let digit = |shift| char::from(DIGITS[(number >> shift) as usize & 63]);
        Self { tag: (0..u128::BITS).step_by(6).map(digit).collect(), identity }
    }

    /// The keys of the state, the list of entries, the hash of spilled entries, and a long name.
    pub(crate) fn names(&self, prefix: &str) -> [String; 4] {
        ['m', 'l', 'p', 'i'].map(|letter| format!("{prefix}{{{}}}{letter}", self.tag))
    }
}
