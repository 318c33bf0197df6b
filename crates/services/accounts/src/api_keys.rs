//! API keys, with which scripts use the REST API without a login.
//!
//! A key that another key has created ends with that *parent*. Its row is deleted with the parent's,
//! unless the deleting node did not know it. So every use of a key also checks its ancestors.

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

use super::account::{Privileges, Role};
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
#[derive(Debug, Serialize, Deserialize)]
pub struct ApiKey {
    name: String,
    role: Role,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    read_history: bool,
    created_by: String,
    created_ms: u64,
    expires_ms: Option<u64>,
    /// `None` if a person or an earlier release has created the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    parent: Option<KeyHash>,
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

    pub fn privileges(&self) -> Privileges {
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
fn lineage<'a>(keys: &'a Keys, key: &'a Arc<ApiKey>) -> impl Iterator<Item = &'a Arc<ApiKey>> {
    std::iter::successors(Some(key), |key| keys.get(&key.parent.as_ref()?.0)).take(keys.len())
}

fn is_orphan(keys: &Keys, key: &Arc<ApiKey>) -> bool {
    lineage(keys, key).all(|key| key.parent.is_some())
}

impl Accounts {
    pub fn api_keys(&self) -> Vec<Arc<ApiKey>> {
        let keys = self.api_keys.read();
        keys.values().filter(|key| !is_orphan(&keys, key)).cloned().collect()
    }

    pub(super) fn valid_api_key(&self, hash: &KeyHash) -> Option<Arc<ApiKey>> {
        let keys = self.api_keys.read();
        keys.get(&hash.0).filter(|key| !key.is_expired() && !is_orphan(&keys, key)).cloned()
    }

    /// The names of the selected keys, and the rows that delete them.
    fn deletions(&self, selects: impl Fn(&Keys, &Arc<ApiKey>) -> bool) -> (Vec<String>, Vec<Row>) {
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

    fn key_row(&self, hash: &str, key: &ApiKey) -> Row {
        let row = self.api_keys.row(hash, Some(key));
        let prefix = if key.owner.is_some() { TENANT_ROW } else { "" };
        Row { key: [prefix.as_bytes(), &row.key].concat().into(), ..row }
    }

    /// Returns the description, and the key itself. It expires no later than its `parent`.
    pub async fn create_api_key(
        &self,
        name: &str,
        privileges: Privileges,
        expires_ms: Option<u64>,
        created_by: &str,
        parent: Option<&KeyHash>,
        tenant: Option<&Tenant>,
    ) -> Result<(ApiKey, String), ManageError> {
        let (name, created_by) = (name.trim().to_owned(), created_by.to_owned());
        let (role, read_history) = (privileges.role(), privileges.has_history_grant());
        let (created_ms, parent) = (clock::wall_ms(), parent.cloned());
        let owner = tenant.map(Owner::new).transpose()?;
        let mut key =
            ApiKey { name, role, read_history, created_by, created_ms, expires_ms, parent, owner };
        key.check().map_err(ManageError::Invalid)?;
        let _guard = self.writes.lock().await;
        if let Some(hash) = &key.parent {
            let ended =
                || ManageError::Conflict("the API key of this request has just ended".into());
            let parent = self.valid_api_key(hash).ok_or_else(ended)?;
            key.expires_ms = expires_ms.into_iter().chain(parent.expires_ms).min();
        }
        let mut existing = self.api_keys();
        existing.retain(|other| other.owner == key.owner);
        if existing.iter().any(|other| other.name == key.name) {
            return Err(ManageError::Conflict("another API key has the same name".into()));
        }
        if existing.len() >= tenant.map_or(API_KEYS, |_| PER_TENANT) {
            return Err(ManageError::Conflict("the maximum number of API keys is reached".into()));
        }
        let secret = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random::<32>()));
        let (_, mut rows) = self.deletions(is_orphan);
        rows.push(self.key_row(&KeyHash::of(&secret).0, &key));
        self.security.writes.store(rows).await?;
        Ok((key, secret))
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
