//! API keys, with which scripts use the REST API without a login.
//!
//! A key gets its access from a *source*: an account, or the *parent* key that has created it.
//! Every use follows these sources, so a key never has more access than its account has now. The
//! deletion of a source also deletes the rows of its keys, as far as the deleting node knows them.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use sluice_security::{ManageError, random};
use sluice_storage::Row;
use sluice_telemetry::clock;
use sluice_tenants::Tenant;

use super::account::{Account, Privileges, Role};
use super::owner::{Owner, PER_TENANT, full_name};
use crate::Accounts;

/// Lets people and secret scanners recognize a key.
const PREFIX: &str = "sluice_";
/// Precedes the key of the row if an API key belongs to a tenant.
pub(super) const TENANT_ROW: &str = "tenant-";
/// The operator's API keys, including expired ones. Further ones are refused.
const API_KEYS: usize = 1000;
const NAME_CHARS: usize = 100;
/// The end of the year 9999. Clients cannot show later times.
const LATEST_EXPIRY_MS: u64 = 253_402_300_799_999;

/// The description of a key. The key itself is not stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ApiKey {
    name: String,
    role: Role,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    read_history: bool,
    created_by: String,
    created_ms: u64,
    expires_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<KeyHash>,
    /// `None` if the key has a parent, or a release up to 0.3.0 has created it.
    #[serde(skip_serializing_if = "Option::is_none")]
    account: Option<AccountId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<Owner>,
}

impl ApiKey {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// `None` for a key of the operator.
    pub fn tenant(&self) -> Option<&str> {
        self.owner.as_ref().map(Owner::name)
    }

    pub fn belongs_to(&self, tenant: &Tenant) -> bool {
        self.owner.as_ref().is_some_and(|owner| owner.is(tenant))
    }

    /// The most that the key can have.
    fn privileges(&self) -> Privileges {
        Privileges::new(self.role, self.read_history)
    }

    pub fn created_by(&self) -> &str {
        &self.created_by
    }

    pub fn created_ms(&self) -> u64 {
        self.created_ms
    }

    /// `None`: never.
    pub fn expires_ms(&self) -> Option<u64> {
        self.expires_ms
    }

    pub fn is_expired(&self) -> bool {
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= clock::wall_ms())
    }

    fn check(&self) -> Result<(), String> {
        let name = &self.name;
        if !(1..=NAME_CHARS).contains(&name.chars().count()) || name.contains(char::is_control) {
            return Err(format!("the name must have 1 to {NAME_CHARS} printable characters"));
        }
        if self.is_expired() || self.expires_ms > Some(LATEST_EXPIRY_MS) {
            return Err(
                "the expiration time must be in the future, and before the year 10000".into()
            );
        }
        Ok(())
    }
}

/// Tells an account from a later one with the same name.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct AccountId {
    username: String,
    created_ms: u64,
}

impl AccountId {
    /// Fails if the key would reach beyond the account's tenant.
    fn for_key(account: &Account, key: &ApiKey) -> Result<Self, ManageError> {
        if account.owner.is_some() && account.owner != key.owner {
            let reason = "the account of a tenant can only have keys of that tenant";
            return Err(ManageError::Invalid(reason.into()));
        }
        Ok(Self { username: account.username.clone(), created_ms: account.created_ms })
    }
}

/// Where a new key gets its access from.
#[derive(Clone, Copy)]
pub enum KeySource<'a> {
    Account(&'a Account),
    Parent(&'a KeyHash),
}

/// What a key may do now.
pub struct KeyAccess {
    pub privileges: Privileges,
    /// `None`: the key is from an earlier release, and its creator has no account.
    pub account: Option<Arc<Account>>,
}

/// Identifies a key. A key has 256 random bits, so it needs neither a slow hash nor a salt.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyHash(String);

impl KeyHash {
    pub(super) fn of(secret: &str) -> Self {
        Self(URL_SAFE_NO_PAD.encode(digest(&SHA256, secret.as_bytes())))
    }
}

/// By hash.
type Keys = BTreeMap<String, Arc<ApiKey>>;

/// A key, and then its ancestors up to the first missing one.
fn lineage<'a>(keys: &'a Keys, key: &'a ApiKey) -> impl Iterator<Item = &'a ApiKey> {
    let parent = |key: &&ApiKey| keys.get(&key.parent.as_ref()?.0).map(Arc::as_ref);
    std::iter::successors(Some(key), parent).take(keys.len() + 1)
}

fn source_has_ended() -> ManageError {
    ManageError::Conflict("the account or API key that grants the access has just ended".into())
}

impl Accounts {
    /// The keys whose source exists, including expired ones.
    pub fn api_keys(&self) -> Vec<(Arc<ApiKey>, KeyAccess)> {
        let keys = self.api_keys.read();
        keys.values().filter_map(|key| Some((Arc::clone(key), self.access(&keys, key)?))).collect()
    }

    pub(super) fn valid_api_key(&self, hash: &KeyHash) -> Option<(Arc<ApiKey>, KeyAccess)> {
        let keys = self.api_keys.read();
        let key = keys.get(&hash.0).filter(|key| !key.is_expired())?;
        Some((Arc::clone(key), self.access(&keys, key)?))
    }

    /// Limits a key to the access of its ancestors and its account. `None`: one of them is gone.
    fn access(&self, keys: &Keys, key: &ApiKey) -> Option<KeyAccess> {
        let root = lineage(keys, key).find(|key| key.parent.is_none())?;
        let account = match &root.account {
            Some(id) => {
                Some(self.account(&id.username).filter(|it| it.created_ms == id.created_ms)?)
            }
            None => self.creator(root),
        };
        let limits = lineage(keys, key).map(ApiKey::privileges);
        let limits = limits.chain(account.as_deref().map(Account::privileges));
        Some(KeyAccess { privileges: limits.reduce(Privileges::limited_to)?, account })
    }

    /// The account that has created a key of an earlier release, if it still exists.
    fn creator(&self, key: &ApiKey) -> Option<Arc<Account>> {
        let in_tenant = key.created_by.strip_prefix(&full_name(key.tenant(), ""));
        let names = in_tenant.into_iter().chain([key.created_by.as_str()]);
        names.filter_map(|name| self.account(name)).find(|account| {
            full_name(account.tenant(), &account.username) == key.created_by
                && account.created_ms <= key.created_ms
        })
    }

    /// The names of the selected keys, and the rows that delete them.
    fn deletions(&self, selects: impl Fn(&Keys, &ApiKey) -> bool) -> (Vec<String>, Vec<Row>) {
        let keys = self.api_keys.read();
        let selected = keys.iter().filter(|(_, key)| selects(&keys, key));
        selected
            .map(|(hash, key)| {
                (full_name(key.tenant(), &key.name), Row { value: None, ..self.key_row(hash, key) })
            })
            .unzip()
    }

    pub(super) fn key_deletions(&self, tenant: &Tenant) -> Vec<Row> {
        self.deletions(|_, key| key.belongs_to(tenant)).1
    }

    pub(super) fn key_deletions_of_account(&self, account: &Account) -> (Vec<String>, Vec<Row>) {
        self.deletions(|keys, key| {
            let of_key = self.access(keys, key).and_then(|access| access.account);
            of_key.is_some_and(|it| it.username == account.username)
        })
    }

    fn key_row(&self, hash: &str, key: &ApiKey) -> Row {
        let row = self.api_keys.row(hash, Some(key));
        let prefix = if key.owner.is_some() { TENANT_ROW } else { "" };
        Row { key: [prefix.as_bytes(), &row.key].concat().into(), ..row }
    }

    /// Returns the description, the access, and the key itself. It expires no later than its parent.
    pub async fn create_api_key(
        &self,
        name: &str,
        privileges: Privileges,
        expires_ms: Option<u64>,
        created_by: &str,
        source: KeySource<'_>,
        tenant: Option<&Tenant>,
    ) -> Result<(ApiKey, KeyAccess, String), ManageError> {
        let mut key = ApiKey {
            name: name.trim().to_owned(),
            role: privileges.role(),
            read_history: privileges.has_history_grant(),
            created_by: created_by.to_owned(),
            created_ms: clock::wall_ms(),
            expires_ms,
            parent: None,
            account: None,
            owner: tenant.map(Owner::new).transpose()?,
        };
        key.check().map_err(ManageError::Invalid)?;
        let _guard = self.writes.lock().await;
        match source {
            KeySource::Account(account) => key.account = Some(AccountId::for_key(account, &key)?),
            KeySource::Parent(hash) => {
                let (parent, _) = self.valid_api_key(hash).ok_or_else(source_has_ended)?;
                key.expires_ms = expires_ms.into_iter().chain(parent.expires_ms).min();
                key.parent = Some(hash.clone());
            }
        }
        let access = self.access(&self.api_keys.read(), &key).ok_or_else(source_has_ended)?;
        let mut existing = self.api_keys();
        existing.retain(|(other, _)| other.owner == key.owner);
        if existing.iter().any(|(other, _)| other.name == key.name) {
            return Err(ManageError::Conflict("another API key has the same name".into()));
        }
        if existing.len() >= tenant.map_or(API_KEYS, |_| PER_TENANT) {
            return Err(ManageError::Conflict("the maximum number of API keys is reached".into()));
        }
        let secret = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random::<32>()));
        let (_, mut rows) = self.deletions(|keys, key| self.access(keys, key).is_none());
        rows.push(self.key_row(&KeyHash::of(&secret).0, &key));
        self.security.writes.store(rows).await?;
        Ok((key, access, secret))
    }

    /// Makes `account` the source of a key. The keys that it has created stay with it.
    pub async fn transfer_api_key(
        &self,
        name: &str,
        tenant: Option<&str>,
        account: &Account,
    ) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let rows = self.transfer_rows(name, tenant, account)?;
        self.security.writes.store(rows).await
    }

    fn transfer_rows(
        &self,
        name: &str,
        tenant: Option<&str>,
        account: &Account,
    ) -> Result<Vec<Row>, ManageError> {
        let keys = self.api_keys.read();
        let mut rows = Vec::new();
        for (hash, key) in keys.iter() {
            if key.name == name && key.tenant() == tenant && self.access(&keys, key).is_some() {
                let account = Some(AccountId::for_key(account, key)?);
                let moved = ApiKey { account, parent: None, ..ApiKey::clone(key) };
                self.access(&keys, &moved).ok_or_else(source_has_ended)?;
                rows.push(self.key_row(hash, &moved));
            }
        }
        if rows.is_empty() { Err(ManageError::NotFound) } else { Ok(rows) }
    }

    /// Deletes all keys with this name, because two nodes may have created one each at the same
    /// moment, and their descendants. Returns the names of the deleted keys.
    pub async fn delete_api_key(
        &self,
        name: &str,
        tenant: Option<&str>,
    ) -> Result<Vec<String>, ManageError> {
        let _guard = self.writes.lock().await;
        let (names, rows) = self.deletions(|keys, key| {
            lineage(keys, key).any(|it| it.name == name && it.tenant() == tenant)
        });
        if rows.is_empty() {
            return Err(ManageError::NotFound);
        }
        self.security.writes.store(rows).await?;
        Ok(names)
    }
}
