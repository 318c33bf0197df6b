//! Lets a client log in without Argon2 once its password has been seen (docs/decisions/035).
//!
//! For each such credential, the settings table has a row with an HMAC of the password. The HMAC's
//! key, the *login key*, is in no table, so the rows are useless to someone who has only a backup.
//!
//! The rows are a cache. Each is bound to the credential's password hash, so a row that is outdated,
//! damaged or made with another key is ignored. They are not part of the credentials' rows: a login
//! on one node could otherwise undo a change or a deletion on another.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::RwLock;
use ring::hmac;
use sluice_storage::{Row, Table};
use subtle::ConstantTimeEq;

use super::credential::{Credential, random};
use super::login_key::LoginKey;

const ROW_PREFIX: &str = "keyed-hash/";
const VERSION: u8 = 1;
/// The length of each truncated HMAC.
const TAG_BYTES: usize = 16;

/// What the keyed hash says about a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lookup {
    Same,
    Different,
    /// The credential has no keyed hash for its current password and this login key.
    Unknown,
}

#[derive(Clone, Copy)]
struct KeyedHash {
    /// Identifies the login key and the password hash.
    binding: [u8; TAG_BYTES],
    tag: [u8; TAG_BYTES],
}

pub(super) struct KeyedHashes {
    login_key: OnceLock<hmac::Key>,
    /// Used if there is no login key. Its hashes stay in memory.
    process_key: hmac::Key,
    /// By credential ID.
    hashes: RwLock<HashMap<Arc<str>, KeyedHash, ahash::RandomState>>,
}

impl KeyedHashes {
    pub(super) fn new() -> Self {
        let process_key = hmac::Key::new(hmac::HMAC_SHA256, &random::<32>());
        Self { login_key: OnceLock::new(), process_key, hashes: RwLock::default() }
    }

    pub(super) fn set_key(&self, key: &LoginKey) {
        self.login_key.get_or_init(|| hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()));
    }

    pub(super) fn look_up(&self, credential: &Credential, password: &[u8]) -> Lookup {
        let known = self.hashes.read().get(&credential.id).copied();
        let pair = known.zip(self.compute(credential, password));
        match pair.filter(|(known, given)| known.binding == given.binding) {
            Some((known, given)) if known.tag.ct_eq(&given.tag).into() => Lookup::Same,
            Some(_) => Lookup::Different,
            None => Lookup::Unknown,
        }
    }

    /// Remembers the credential's password, which the caller must have verified or hashed. Returns
    /// the row to store, if there is a login key and the password was not known.
    #[must_use]
    pub(super) fn learn(&self, credential: &Credential, password: &[u8]) -> Option<Row> {
        if password.is_empty() || self.look_up(credential, password) == Lookup::Same {
            return None;
        }
        let hash = self.compute(credential, password)?;
        self.hashes.write().insert(Arc::clone(&credential.id), hash);
        self.login_key
            .get()
            .map(|_| Row { value: Some(hash.encode()), ..tombstone(&credential.id) })
    }

    /// Returns the rows that delete the hashes of all credential IDs for which `keep` is false.
    pub(super) fn tombstones(&self, keep: impl Fn(&str) -> bool) -> Vec<Row> {
        self.hashes.read().keys().filter(|id| !keep(id)).map(|id| tombstone(id)).collect()
    }

    /// Applies a row of the settings table. Ignores rows that belong to other components.
    pub(super) fn set(&self, key: &[u8], value: Option<&[u8]>) {
        let Some(id) = key.strip_prefix(ROW_PREFIX.as_bytes()) else { return };
        let id = String::from_utf8_lossy(id);
        match value.and_then(KeyedHash::decode) {
            Some(hash) => self.hashes.write().insert(id.into(), hash),
            None => self.hashes.write().remove(&*id),
        };
    }

    fn compute(&self, credential: &Credential, password: &[u8]) -> Option<KeyedHash> {
        let key = self.login_key.get().unwrap_or(&self.process_key);
        let sign = |parts: &[&[u8]]| {
            let mut context = hmac::Context::with_key(key);
            parts.iter().for_each(|part| context.update(part));
            context.sign().as_ref().first_chunk().copied()
        };
        // The password hash contains a salt, so equal passwords get different tags.
        let binding = sign(&[b"hash:", credential.password_hash()?.as_bytes()])?;
        Some(KeyedHash { binding, tag: sign(&[b"password:", &binding, password])? })
    }
}

impl KeyedHash {
    fn encode(&self) -> Bytes {
        [&[VERSION][..], &self.binding, &self.tag].concat().into()
    }

    fn decode(value: &[u8]) -> Option<Self> {
        let (binding, tag) = value.strip_prefix(&[VERSION])?.split_first_chunk()?;
        Some(Self { binding: *binding, tag: tag.try_into().ok()? })
    }
}

pub(super) fn tombstone(credential_id: &str) -> Row {
    Row { table: Table::Settings, key: format!("{ROW_PREFIX}{credential_id}").into(), value: None }
}
