//! API keys, with which scripts use the REST API without a login.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use sluice_security::{ManageError, random};
use sluice_telemetry::clock;

use super::account::{Privileges, Role};
use crate::Accounts;

/// Lets people and secret scanners recognize a key.
const PREFIX: &str = "sluice_";
/// API keys, including expired ones. Further ones are refused.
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
}

impl ApiKey {
    pub fn name(&self) -> &str {
        &self.name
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

/// A key has 256 random bits, so it needs neither a slow hash nor a salt.
fn hash(secret: &str) -> String {
    URL_SAFE_NO_PAD.encode(digest(&SHA256, secret.as_bytes()))
}

impl Accounts {
    pub fn api_keys(&self) -> Vec<Arc<ApiKey>> {
        self.api_keys.all()
    }

    pub(super) fn valid_api_key(&self, secret: &str) -> Option<Arc<ApiKey>> {
        self.api_keys.get(&hash(secret)).filter(|key| !key.is_expired())
    }

    /// Returns the description, and the key itself.
    pub async fn create_api_key(
        &self,
        name: &str,
        privileges: Privileges,
        expires_ms: Option<u64>,
        created_by: &str,
    ) -> Result<(ApiKey, String), ManageError> {
        let (name, created_by) = (name.trim().to_owned(), created_by.to_owned());
        let (role, read_history) = (privileges.role(), privileges.has_history_grant());
        let created_ms = clock::wall_ms();
        let key = ApiKey { name, role, read_history, created_by, created_ms, expires_ms };
        key.check().map_err(ManageError::Invalid)?;
        let _guard = self.writes.lock().await;
        let existing = self.api_keys();
        if existing.iter().any(|other| other.name == key.name) {
            return Err(ManageError::Conflict("another API key has the same name".into()));
        }
        if existing.len() >= API_KEYS {
            return Err(ManageError::Conflict("the maximum number of API keys is reached".into()));
        }
        let secret = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random::<32>()));
        self.security.store(vec![self.api_keys.row(&hash(&secret), Some(&key))]).await?;
        Ok((key, secret))
    }

    /// Deletes all keys with this name. Two nodes may have created one each at the same moment.
    pub async fn delete_api_key(&self, name: &str) -> Result<(), ManageError> {
        let _guard = self.writes.lock().await;
        let keys = &self.api_keys;
        let rows: Vec<_> = keys
            .read()
            .iter()
            .filter(|(_, key)| key.name == name)
            .map(|(hash, _)| keys.row(hash, None))
            .collect();
        if rows.is_empty() { Err(ManageError::NotFound) } else { self.security.store(rows).await }
    }
}
