//! Decides who may use the console and the REST API.
//!
//! A *login*, by password or by OpenID Connect, yields signed tokens. It stores nothing, so
//! administrators can log in while storage is unavailable. A logout is stored until the login's
//! tokens have expired. Scripts use API keys instead. All stored state is in the settings table, so
//! it applies to all nodes and is part of backups.

mod account;
mod api_keys;
mod first_start;
mod login_limit;
mod logins;
mod logouts;
mod management;
mod oidc;
mod password_strength;
mod stored_map;
#[cfg(test)]
mod tests;
mod tokens;

use std::sync::Arc;

use sluice_storage::{Row, StorageError};
use sluice_telemetry::task;
use tokio::task::JoinHandle;

use self::login_limit::LoginLimit;
use self::logouts::Logouts;
use self::oidc::Oidc;
use self::stored_map::StoredMap;
use self::tokens::SigningKey;
use crate::config::AccountsConfig;

pub use self::account::{Account, Privileges, Role, check_account_name};
pub use self::api_keys::ApiKey;
pub use self::first_start::FirstAdministrator;
pub use self::logins::Caller;
pub use self::management::AccountChange;
pub use self::oidc::{OidcConfig, OidcError, OidcLogin, OidcRedirect};
pub use self::tokens::Tokens;

pub(crate) struct Accounts {
    by_name: StoredMap<Account>,
    /// For each account, the revision that has a weak password. A login can write this, so it is
    /// not in the account's row, where it could undo a change on another node.
    weak_revisions: StoredMap<u64>,
    /// Keyed by the hash of the key.
    api_keys: StoredMap<ApiKey>,
    logouts: Logouts,
    signing_key: SigningKey,
    login_limit: LoginLimit,
    oidc: Option<Arc<Oidc>>,
}

impl Accounts {
    pub(crate) fn new(config: &AccountsConfig) -> Self {
        Self {
            by_name: StoredMap::new("account"),
            weak_revisions: StoredMap::new("weak-password"),
            api_keys: StoredMap::new("api-key"),
            logouts: Logouts::new(),
            signing_key: SigningKey::new(config.signing_key.clone()),
            login_limit: LoginLimit::default(),
            oidc: config.oidc.clone().map(Oidc::new).map(Arc::new),
        }
    }

    /// Applies a row of the settings table. Ignores rows that belong to other components.
    pub(crate) fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        let key = String::from_utf8_lossy(key);
        self.by_name.set(&key, value)?;
        self.weak_revisions.set(&key, value)?;
        self.api_keys.set(&key, value)?;
        self.logouts.set(&key, value)?;
        self.signing_key.set(&key, value)
    }

    pub(crate) fn start(&self) -> Option<JoinHandle<()>> {
        Some(task::spawn("OpenID Connect", self.oidc.clone()?.refresh_keys()))
    }

    /// The random key that all nodes share. It signs tokens, unless another key is configured.
    /// SCRAM also derives the fake salts of unknown users from it.
    pub(crate) fn generated_key(&self) -> Option<Arc<[u8]>> {
        self.signing_key.generated()
    }

    pub(crate) fn tombstones_for_expired(&self, now_ms: u64) -> Vec<Row> {
        self.logouts.tombstones_for_expired(now_ms)
    }
}
