//! Checks the passwords of clients, and keeps their [keyed hashes](super::keyed_hashes) up to date.

use std::net::IpAddr;
use std::sync::Arc;

use sluice_storage::Row;

use super::Security;
use super::config::FastLogin;
use super::credential::Credential;
use super::durable_put::put_cache_rows;
use super::hashing::{Busy, Lane};
use super::keyed_hashes::{DATABASE_PREFIX, Lookup};
use super::login_key::LoginKey;
use super::providers::{BASIC, database};

impl Security {
    /// Makes keyed hashes valid after a restart, and on all nodes that have this key. Call it once,
    /// before [`Self::prepare`].
    pub fn set_login_key(&self, key: &LoginKey) {
        self.keyed_hashes.set_key(key);
    }

    /// Whether a provider that checks password hashes is enabled, or tenants may have passwords.
    pub fn checks_passwords(&self) -> bool {
        [BASIC, database::NAME].iter().any(|name| self.enabled_providers().contains(name))
            || !self.tenants.is_empty()
    }

    /// Returns the first of `candidates` that has this password, or requires none.
    pub(super) async fn first_with_password<'a>(
        &self,
        address: Option<IpAddr>,
        candidates: &'a [Arc<Credential>],
        password: Option<&[u8]>,
    ) -> Result<Option<&'a Arc<Credential>>, Busy> {
        let mut candidates = candidates.iter().filter(|candidate| {
            candidate.password_hash().is_some() || !self.config.require_password
        });
        let Some(password) = password else {
            return Ok(candidates.find(|candidate| candidate.password_hash().is_none()));
        };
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
        let lane = self.lane(credential.tenant(), Lane::Passwords);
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
    pub(super) async fn check_database_password(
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
        let (user, hash) = (user.to_owned(), hash.to_owned());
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

    /// Returns the rows that store a credential. `password` is its plain password, if known.
    pub(super) fn credential_rows(
        &self,
        credential: &Credential,
        password: Option<&str>,
    ) -> Vec<Row> {
        let learn = |password: &str| self.keyed_hashes.learn(credential, password.as_bytes());
        [credential.row()].into_iter().chain(password.and_then(learn)).collect()
    }

    /// Deletes all keyed hashes if fast logins are off. Otherwise, deletes those without a
    /// credential, which remain if a login coincides with the credential's deletion.
    pub(super) fn delete_unused_keyed_hashes(&self) {
        let is_on = self.config.fast_login != FastLogin::Off;
        let is_used =
            |id: &str| id.starts_with(DATABASE_PREFIX) || self.credentials.get(id).is_some();
        let rows = self.keyed_hashes.tombstones(|id| is_on && is_used(id));
        put_cache_rows(&*self.tables, &rows);
    }
}
