//! Checks the passwords of clients, and keeps their [keyed hashes](keyed_hashes) up to date.

pub(crate) mod django;
pub(crate) mod hash_function;
pub(crate) mod hashing;
pub(crate) mod imported_hashes;
pub(crate) mod keyed_hashes;
pub(crate) mod login_key;
pub(crate) mod pbkdf2_hash;

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;

use sluice_storage::TableStore;
use sluice_tenants::Tenants;

use super::credentials::credential::Credential;
use super::credentials::store::CredentialStore;
use super::durable_put::put_cache_rows;
use hashing::{Busy, HashingConfig, HashingPool, Lane};
use keyed_hashes::{DATABASE_PREFIX, KeyedHashes, Lookup};
use login_key::LoginKey;

/// Hashes and verifies passwords, and remembers the results.
pub struct Passwords {
    pool: HashingPool,
    keyed_hashes: Arc<KeyedHashes>,
    require_password: bool,
    tables: Arc<dyn TableStore>,
    tenants: Arc<Tenants>,
}

impl Passwords {
    pub(crate) fn new(
        hashing: &HashingConfig,
        require_password: bool,
        tables: Arc<dyn TableStore>,
        tenants: Arc<Tenants>,
    ) -> Self {
        let (pool, keyed_hashes) = (HashingPool::new(hashing), Arc::new(KeyedHashes::new()));
        Self { pool, keyed_hashes, require_password, tables, tenants }
    }

    /// The threads for slow hashes. Other crates use them too, so that one limit applies to all.
    pub fn pool(&self) -> &HashingPool {
        &self.pool
    }

    pub(crate) fn keyed_hashes(&self) -> &Arc<KeyedHashes> {
        &self.keyed_hashes
    }

    /// Only a tenant that exists has a lane, or a client could multiply its share.
    pub(crate) fn lane(&self, tenant: Option<&str>, otherwise: Lane) -> Lane {
        tenant.filter(|name| self.tenants.get(name).is_some()).map_or(otherwise, Lane::of_tenant)
    }

    /// Makes keyed hashes valid after a restart, and on all nodes that have this key. Call it once,
    /// before `Security::prepare`.
    pub fn set_login_key(&self, key: &LoginKey) {
        self.keyed_hashes.set_key(key);
    }

    /// Whether a credential without a password refuses its clients.
    pub(crate) fn are_required(&self) -> bool {
        self.require_password
    }

    /// Returns the first of `candidates` that has this password, or requires none.
    pub(crate) async fn first_with_password<'a>(
        &self,
        address: Option<IpAddr>,
        candidates: &'a [Arc<Credential>],
        password: &[u8],
    ) -> Result<Option<&'a Arc<Credential>>, Busy> {
        let mut different = Vec::new();
        for candidate in candidates {
            if candidate.password_hash().is_none() {
                return Ok(Some(candidate));
            }
            match self.keyed_hashes.look_up(candidate, password) {
                Lookup::Same => return Ok(Some(candidate)),
                Lookup::Different => different.push(candidate),
                Lookup::Unknown => {
                    if self.check_and_learn(address, candidate, password).await? {
                        return Ok(Some(candidate));
                    }
                }
            }
        }
        // Only the password hash can refuse a client. A wrong password therefore takes as long as
        // an unknown user, and the response time does not show which users exist.
        for candidate in different {
            if self.check_and_learn(address, candidate, password).await? {
                return Ok(Some(candidate));
            }
        }
        Ok(None)
    }

    /// The job itself records a correct password. Its work is thus not lost if the client gives up:
    /// the client's next attempt succeeds at once.
    async fn check_and_learn(
        &self,
        address: Option<IpAddr>,
        credential: &Arc<Credential>,
        password: &[u8],
    ) -> Result<bool, Busy> {
        let check = credential.password_hash().and_then(|hash| self.pool.check(hash, password));
        let Some(check) = check else { return Ok(false) };
        let (keyed_hashes, tables) = (Arc::clone(&self.keyed_hashes), Arc::clone(&self.tables));
        let lane = check.lane(self.lane(credential.tenant(), Lane::Passwords));
        let credential = Arc::clone(credential);
        let job = move || {
            // Another client with the same credential may have been ahead in the queue.
            if keyed_hashes.look_up(&credential, check.password()) == Lookup::Same {
                return true;
            }
            let is_correct = check.run();
            if is_correct && let Some(row) = keyed_hashes.learn(&credential, check.password()) {
                put_cache_rows(&*tables, &[row]);
            }
            is_correct
        };
        self.pool.run(lane, address, job).await
    }

    /// Checks a password against the hash that the login database has just returned for `user`.
    pub(crate) async fn check_database_password(
        &self,
        lane: Lane,
        address: Option<IpAddr>,
        user: &str,
        hash: &str,
        password: &[u8],
    ) -> Result<bool, Busy> {
        if self.keyed_hashes.knows_from_database(hash, password) {
            return Ok(true);
        }
        let Some(check) = self.pool.check(hash, password) else { return Ok(false) };
        let (keyed_hashes, tables) = (Arc::clone(&self.keyed_hashes), Arc::clone(&self.tables));
        let (user, hash, lane) = (user.to_owned(), hash.to_owned(), check.lane(lane));
        let job = move || {
            let password = check.password();
            let is_correct = keyed_hashes.knows_from_database(&hash, password) || check.run();
            if is_correct {
                put_cache_rows(&*tables, &keyed_hashes.learn_from_database(&user, &hash, password));
            }
            is_correct
        };
        self.pool.run(lane, address, job).await
    }

    /// Deletes all keyed hashes if fast logins are off. Otherwise, deletes those without a
    /// credential or its record, which remain if a login coincides with the credential's deletion.
    pub(crate) fn delete_unused_keyed_hashes(&self, is_on: bool, credentials: &CredentialStore) {
        let records = credentials.deletions().all();
        let of_records: HashSet<&str> =
            records.iter().filter_map(|it| Some(&**it.keyed_hash_id()?)).collect();
        let is_used = |id: &str| {
            id.starts_with(DATABASE_PREFIX)
                || credentials.get(id).is_some()
                || of_records.contains(id)
        };
        let rows = self.keyed_hashes.tombstones(|id| is_on && is_used(id));
        put_cache_rows(&*self.tables, &rows);
    }
}
