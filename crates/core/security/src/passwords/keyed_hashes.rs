//! Lets a client log in without Argon2 once its password has been seen (docs/decisions/035).
//!
//! For each such credential, the settings table has a row with an HMAC of the password. The HMAC's
//! key, the *login key*, is in no table, so the rows are useless to someone who has only a backup.
//!
//! The rows are a cache. Each is bound to the credential's password hash, so a row that is outdated,
//! damaged or made with another key is ignored. They are not part of the credentials' rows: a login
//! on one node could otherwise undo a change or a deletion on another.
//!
//! The users of the login database have such rows too, bound to the hash that the database returns.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::RwLock;
use ring::hmac;
use sluice_storage::{Row, Table};
use subtle::ConstantTimeEq;

use super::hash_function::HashFunction;
use super::login_key::LoginKey;
use crate::credentials::credential::{Credential, random};

const ROW_PREFIX: &str = "keyed-hash/";
/// Begins the ID of a user in the login database.
pub(crate) const DATABASE_PREFIX: &str = "database/";
/// Users of the login database that have a keyed hash. Sluice does not see all deletions there, so
/// each further user replaces an arbitrary one, whose next login is slow.
const DATABASE_USERS: usize = 1_000_000;
const VERSION: u8 = 1;
/// The length of each truncated HMAC.
const TAG_BYTES: usize = 16;

/// What the keyed hash says about a password.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lookup {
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

pub(crate) struct KeyedHashes {
    login_key: OnceLock<hmac::Key>,
    /// Used if there is no login key. Its hashes stay in memory.
    process_key: hmac::Key,
    /// By credential ID.
    hashes: RwLock<HashMap<Arc<str>, KeyedHash, ahash::RandomState>>,
    /// The tags of the database's users, by binding. A query can find one row under many names, for
    /// example by ignoring case, and these must not each add a keyed hash.
    database_tags: RwLock<HashMap<[u8; TAG_BYTES], [u8; TAG_BYTES], ahash::RandomState>>,
}

impl KeyedHashes {
    pub(crate) fn new() -> Self {
        let process_key = hmac::Key::new(hmac::HMAC_SHA256, &random::<32>());
        let (hashes, database_tags) = Default::default();
        Self { login_key: OnceLock::new(), process_key, hashes, database_tags }
    }

    pub(crate) fn set_key(&self, key: &LoginKey) {
        self.login_key.get_or_init(|| hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()));
    }

    pub(crate) fn look_up(&self, credential: &Credential, password: &[u8]) -> Lookup {
        let known = self.hashes.read().get(&credential.id).copied();
        let pair =
            known.zip(credential.password_hash().and_then(|hash| self.compute(hash, password)));
        match pair.filter(|(known, given)| known.binding == given.binding) {
            Some((known, given)) if known.tag.ct_eq(&given.tag).into() => Lookup::Same,
            Some(_) => Lookup::Different,
            None => Lookup::Unknown,
        }
    }

    /// Remembers the credential's password, which the caller must have verified or hashed. Returns
    /// the row to store, if there is a login key and the password was not known.
    #[must_use]
    pub(crate) fn learn(&self, credential: &Credential, password: &[u8]) -> Option<Row> {
        if password.is_empty() || self.look_up(credential, password) == Lookup::Same {
            return None;
        }
        let hash = self.compute(credential.password_hash()?, password)?;
        self.hashes.write().insert(Arc::clone(&credential.id), hash);
        self.login_key
            .get()
            .map(|_| Row { value: Some(hash.encode()), ..tombstone(&credential.id) })
    }

    /// Whether this password has matched this hash from the login database before.
    pub(crate) fn knows_from_database(&self, password_hash: &str, password: &[u8]) -> bool {
        self.compute(password_hash, password).is_some_and(|given| {
            let tags = self.database_tags.read();
            tags.get(&given.binding).is_some_and(|tag| tag.ct_eq(&given.tag).into())
        })
    }

    /// Like [`Self::learn`]. The keyed hash replaces that of the user's earlier password.
    #[must_use]
    pub(crate) fn learn_from_database(
        &self,
        user: &str,
        password_hash: &str,
        password: &[u8],
    ) -> Vec<Row> {
        // bcrypt ignores the end of a long password, so several can match one hash.
        let is_new = |hash: &KeyedHash| !self.database_tags.read().contains_key(&hash.binding);
        let Some(hash) = self.compute(password_hash, password).filter(is_new) else {
            return Vec::new();
        };
        let mut rows = Vec::new();
        if self.database_tags.read().len() >= DATABASE_USERS {
            let hashes = self.hashes.read();
            rows.extend(
                hashes.keys().find(|id| id.starts_with(DATABASE_PREFIX)).map(|id| tombstone(id)),
            );
        }
        let digest = HashFunction::Sha256.digest(user.as_bytes());
        let id =
            format!("{DATABASE_PREFIX}{}", base16ct::lower::encode_string(&digest[..TAG_BYTES]));
        rows.push(Row { value: Some(hash.encode()), ..tombstone(&id) });
        rows.iter().for_each(|row| self.set(&row.key, row.value.as_deref()));
        if self.login_key.get().is_some() { rows } else { Vec::new() }
    }

    /// Returns the rows that delete the hashes of all credential IDs for which `keep` is false.
    pub(crate) fn tombstones(&self, keep: impl Fn(&str) -> bool) -> Vec<Row> {
        self.hashes.read().keys().filter(|id| !keep(id)).map(|id| tombstone(id)).collect()
    }

    /// Applies a row of the settings table. Ignores rows that belong to other components.
    pub(crate) fn set(&self, key: &[u8], value: Option<&[u8]>) {
        let Some(id) = key.strip_prefix(ROW_PREFIX.as_bytes()) else { return };
        let id = String::from_utf8_lossy(id);
        let new = value.and_then(KeyedHash::decode);
        let mut hashes = self.hashes.write();
        let old = match new {
            Some(hash) => hashes.insert(Arc::from(&*id), hash),
            None => hashes.remove(&*id),
        };
        if id.starts_with(DATABASE_PREFIX) {
            let mut tags = self.database_tags.write();
            if let Some(old) = old {
                tags.remove(&old.binding);
            }
            tags.extend(new.map(|hash| (hash.binding, hash.tag)));
        }
    }

    fn compute(&self, password_hash: &str, password: &[u8]) -> Option<KeyedHash> {
        let key = self.login_key.get().unwrap_or(&self.process_key);
        let sign = |parts: &[&[u8]]| {
            let mut context = hmac::Context::with_key(key);
            parts.iter().for_each(|part| context.update(part));
            context.sign().as_ref().first_chunk().copied()
        };
        // The password hash contains a salt, so equal passwords get different tags.
        let binding = sign(&[b"hash:", password_hash.as_bytes()])?;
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

pub(crate) fn tombstone(credential_id: &str) -> Row {
    Row { table: Table::Settings, key: format!("{ROW_PREFIX}{credential_id}").into(), value: None }
}
