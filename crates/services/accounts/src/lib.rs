//! Decides who may use the console and the REST API.
//!
//! A *login*, by password or by OpenID Connect, yields signed tokens. It stores nothing, so
//! administrators can log in while storage is unavailable. A logout, and the last use of a rotating
//! refresh token, are stored until the login's tokens have expired. Scripts use API keys instead.
//! All stored state is in the settings table, so it applies to all nodes and is part of backups.
//! The key that signs tokens is in no backup.
//!
//! An account or a key can belong to a tenant, and then works only while that is active.
//!
//! Passwords are hashed on the threads of [`Security`], which also loads the settings table.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | accounts | 1 | removes expired logouts and renewals |
//! | OpenID Connect | 1 if configured | refreshes the keys of the identity provider |

mod account;
mod api_keys;
mod config;
mod first_start;
mod generated_password;
mod login_error;
mod login_limit;
mod logins;
mod logouts;
mod management;
mod oidc;
mod owner;
mod password_strength;
mod rotation;
mod stored_map;
#[cfg(test)]
mod tests;
mod tokens;

use std::sync::Arc;
use std::time::Duration;

use sluice_security::{Security, SettingsReader};
use sluice_storage::{Durability, StorageError, TableStore, WarnOnFailure};
use sluice_telemetry::{clock, task};
use tokio::sync::Mutex;
use tokio::task::JoinHandle;

use self::login_limit::LoginLimit;
use self::logouts::Logouts;
use self::oidc::Oidc;
use self::rotation::Renewals;
use self::stored_map::StoredMap;
use self::tokens::SigningKey;

pub use self::account::{Account, Privileges, Role, check_account_name};
pub use self::api_keys::{ApiKey, KeyAccess, KeyHash, KeySource};
pub use self::config::AccountsConfig;
pub use self::first_start::FirstAdministrator;
pub use self::login_error::LoginError;
pub use self::logins::{Caller, PasswordLogin, RefreshError};
pub use self::management::AccountChange;
pub use self::oidc::{OidcConfig, OidcError, OidcLogin, OidcRedirect};
pub use self::owner::full_name;
pub use self::rotation::RefreshTokens;
pub use self::tokens::Tokens;

/// How often expired logouts and renewals are removed.
const PURGE_INTERVAL: Duration = Duration::from_mins(1);

/// The accounts, API keys and logins of administrators and viewers.
pub struct Accounts {
    config: AccountsConfig,
    security: Arc<Security>,
    tables: Arc<dyn TableStore>,
    /// Serializes changes on this node, so that each sees the previous one's result.
    writes: Mutex<()>,
    /// The operator's accounts.
    by_name: StoredMap<Account>,
    /// The accounts of all tenants. If a name is in both maps, the operator's account counts.
    of_tenants: StoredMap<Account>,
    /// For each account, the revision that has a weak password. A login can write this, so it is
    /// not in the account's row, where it could undo a change on another node.
    weak_revisions: StoredMap<u64>,
    /// Keyed by the hash of the key.
    api_keys: StoredMap<ApiKey>,
    logouts: Logouts,
    renewals: Renewals,
    signing_key: SigningKey,
    login_limit: LoginLimit,
    oidc: Option<Arc<Oidc>>,
}

impl Accounts {
    pub fn new(
        config: AccountsConfig,
        security: &Arc<Security>,
        tables: Arc<dyn TableStore>,
    ) -> Arc<Self> {
        Arc::new(Self {
            by_name: StoredMap::new("account"),
            of_tenants: StoredMap::new("tenant-account"),
            weak_revisions: StoredMap::new("weak-password"),
            api_keys: StoredMap::new("api-key"),
            logouts: Logouts::new(),
            renewals: Renewals::new(),
            signing_key: SigningKey::new(Arc::clone(security)),
            login_limit: LoginLimit::default(),
            oidc: config.oidc.clone().map(Oidc::new).map(Arc::new),
            writes: Mutex::default(),
            security: Arc::clone(security),
            config,
            tables,
        })
    }

    /// Pass this to [`Security::load`], to load the accounts and keep them up to date.
    pub fn settings_reader(self: &Arc<Self>) -> SettingsReader {
        // The tables keep the reader, so a strong reference would form a cycle.
        let accounts = Arc::downgrade(self);
        Box::new(move |key, value| accounts.upgrade().map_or(Ok(()), |this| this.set(key, value)))
    }

    /// Applies a row of the settings table. Ignores rows that belong to other components.
    fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<(), StorageError> {
        let key = String::from_utf8_lossy(key);
        self.by_name.set(&key, value)?;
        self.of_tenants.set(&key, value)?;
        self.weak_revisions.set(&key, value)?;
        self.api_keys.set(key.strip_prefix(api_keys::TENANT_ROW).unwrap_or(&key), value)?;
        self.renewals.set(&key, value)?;
        self.logouts.set(&key, value)
    }

    pub fn start(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let mut tasks = vec![task::spawn_essential("accounts", Arc::clone(self).purge())];
        if let Some(oidc) = &self.oidc {
            tasks.push(task::spawn("OpenID Connect", Arc::clone(oidc).refresh_keys()));
        }
        tasks
    }

    async fn purge(self: Arc<Self>) {
        loop {
            tokio::time::sleep(PURGE_INTERVAL).await;
            let now_ms = clock::wall_ms();
            let logouts = self.logouts.tombstones_for_expired(now_ms);
            let renewals = self.renewals.tombstones_for_expired(now_ms);
            for rows in [logouts, renewals].into_iter().filter(|rows| !rows.is_empty()) {
                let callback = Arc::new(WarnOnFailure("the deletion of expired logins"));
                self.tables.put(rows, Durability::Durable, callback, 0);
            }
        }
    }
}
