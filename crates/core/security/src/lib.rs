//! Authenticates clients and administrators, and decides which topics a client may use.
//!
//! At CONNECT and AUTH, a session passes in what is known about the client and its connection. It
//! receives a [`Grant`] (the client's identity and permissions), or an error with the reason code.
//! The session checks the grant for each published message and each subscription. Credentials,
//! *blocks* (bans on clients) and administrator accounts are stored in tables, which administrators
//! change through this crate. Administrators log in here and receive tokens.
//!
//! Passwords, tokens and keys never appear in log lines or metrics, and stored secrets are never
//! sent in a response, except as part of a backup. Slow password hashes never run on a network thread
//! (a Tokio worker that serves connections). The session, not this crate, exchanges packets with
//! the client.
//!
//! Credential types and JSON formats follow those of TBMQ, another MQTT broker.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | security | 1 | applies changes to credentials and blocked clients, and removes expired entries |
//! | the provider's name | 1 per provider | does background work, such as refreshing the keys for JSON Web Tokens |
//! | OpenID Connect | 1 if configured | refreshes the keys of the identity provider |
//! | hashing threads | one fewer than the processors, but at least 1 (`security.password-hashing.threads`) | check passwords and signatures |

mod access_explanation;
mod accounts;
mod admission;
mod blocked;
mod client_passwords;
mod client_selector;
mod config;
mod credential;
mod credential_import;
mod credential_store;
mod credentials_file;
mod credentials_file_sync;
pub mod definition;
mod durable_put;
mod enhanced;
mod expression;
mod filter_expression;
mod hashing;
mod identity;
mod imported_hashes;
mod keyed_hashes;
mod listener_access;
mod login_key;
mod management;
#[cfg(test)]
mod management_tests;
mod open_access;
mod provider_management;
mod provider_selection;
mod providers;
pub mod raw_value_key;
mod rules;
#[cfg(test)]
mod rules_reference_tests;
#[cfg(test)]
mod rules_tests;
mod scram;
mod signatures;
mod template;
mod unauthorized;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sluice_storage::{
    Durability, Position, Row, StorageError, Table, TableObserver, TableStore, WarnOnFailure,
};
use sluice_telemetry::{clock, task};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use accounts::Accounts;
use blocked::BlockList;
use credential_store::CredentialStore;
use credentials_file_sync::Fingerprint;
use hashing::HashingPool;
use keyed_hashes::KeyedHashes;
use provider_selection::ProviderSelection;
use unauthorized::UnauthorizedClients;

pub use access_explanation::{AccessDecision, AccessQuery};
pub use accounts::{
    Account, AccountChange, ApiKey, Caller, FirstAdministrator, OidcConfig, OidcError, OidcLogin,
    OidcRedirect, Privileges, Role, Tokens, check_account_name,
};
pub use blocked::{Block, BlockType, MatchTarget};
pub use client_selector::{ClientMatcher, ClientSelector};
pub use config::{AccountsConfig, Config, FastLogin, HashingConfig};
pub use credential::{
    Basic, Certificate, ClientType, Credential, CredentialKey, CredentialValue, Scram, ScramHash,
};
pub use credential_import::{
    CheckedCredential, CredentialChange, ImportReport, ImportedCredential, ImportedPassword,
};
pub use credentials_file::check_credentials_file;
pub use filter_expression::expressions_for;
pub use identity::{
    AuthError, ClientCertificate, ConnectAttempt, Grant, PeerIdentity, owner_of_certificate,
    owner_of_user,
};
pub use listener_access::{Anonymous, ListenerAccess};
pub use login_key::LoginKey;
pub use management::{CredentialDraft, ManageError, check_password_length};
pub use open_access::OpenAccess;
pub use provider_selection::{EnabledProviders, ProviderState};
pub use providers::stored::{Configurable, StoredProvider};
pub use providers::{ConfiguredProvider, provider_settings, read_providers};
pub use rules::{Action, AuthRules, Operation, Permissions, PlaceholderValues, Rule, as_filter};
pub use scram::ScramExchange;
pub use unauthorized::UnauthorizedClient;

/// How often expired blocks and old entries in the list of refused clients are removed.
const PURGE_INTERVAL: Duration = Duration::from_secs(60);

/// Authentication and access control. All sessions and the admin API share one instance.
pub struct Security {
    config: Config,
    tables: Arc<dyn TableStore>,
    pool: HashingPool,
    credentials: Arc<CredentialStore>,
    keyed_hashes: Arc<KeyedHashes>,
    fingerprint: Arc<Fingerprint>,
    /// The IDs of the credentials that this process has read from the credentials file.
    file_credentials: parking_lot::Mutex<HashSet<Arc<str>>>,
    blocked: Arc<BlockList>,
    accounts: Arc<Accounts>,
    providers: Arc<ProviderSelection>,
    unauthorized: UnauthorizedClients,
    /// Serializes administrative changes on this node, so that each sees the previous one's result.
    writes: Mutex<()>,
    /// Signals that existing connections must be rechecked, because a credential, a block or the
    /// selection of providers has changed.
    permissions_changed: watch::Sender<()>,
}

/// Forwards rows of the settings table to the components that share it.
struct SettingsObserver {
    accounts: Arc<Accounts>,
    providers: Arc<ProviderSelection>,
    keyed_hashes: Arc<KeyedHashes>,
    fingerprint: Arc<Fingerprint>,
    /// The observer for settings that belong to other crates.
    others: Arc<dyn TableObserver>,
}

impl SettingsObserver {
    /// Returns whether the row concerns the providers.
    fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<bool, StorageError> {
        self.keyed_hashes.set(key, value);
        self.fingerprint.set(key, value);
        self.accounts.set(key, value).and(self.providers.set(key, value))
    }
}

impl TableObserver for SettingsObserver {
    fn apply(&self, position: Position, row: &Row) {
        match self.set(&row.key, row.value.as_deref()) {
            Ok(true) => self.providers.warn_about_missing(),
            Ok(false) => {}
            Err(error) => {
                tracing::error!(%error, "skipping a settings record that cannot be decoded")
            }
        }
        self.others.apply(position, row);
    }
}

/// The security settings cannot be applied.
#[derive(Debug, thiserror::Error)]
#[error("security: {0}")]
pub struct SecurityError(String);

impl Security {
    pub fn new(config: Config, tables: Arc<dyn TableStore>) -> Arc<Self> {
        signatures::use_ring();
        let permissions_changed = watch::Sender::default();
        let providers = ProviderSelection::new(&config, permissions_changed.clone());
        Arc::new(Self {
            pool: HashingPool::new(&config.hashing),
            credentials: Arc::default(),
            keyed_hashes: Arc::new(KeyedHashes::new()),
            fingerprint: Arc::default(),
            file_credentials: parking_lot::Mutex::default(),
            blocked: Arc::default(),
            accounts: Arc::new(Accounts::new(&config.accounts)),
            providers: Arc::new(providers),
            unauthorized: UnauthorizedClients::default(),
            writes: Mutex::default(),
            permissions_changed,
            config,
            tables,
        })
    }

    /// Loads the stored credentials, blocked clients, accounts and provider selection at startup.
    /// Does blocking I/O. `others` is the observer for the settings of other crates, and receives
    /// every row of the settings table.
    pub fn load(&self, others: Arc<dyn TableObserver>) -> Result<(), StorageError> {
        let mut first_error = Ok(());
        let mut collect = |result: Result<(), StorageError>| {
            if first_error.is_ok() {
                first_error = result;
            }
        };
        self.tables.load(Table::Credentials, &mut |_, _, value| {
            collect(self.credentials.load(value));
        })?;
        self.tables.load(Table::Blocked, &mut |_, _, value| collect(self.blocked.load(value)))?;
        let settings = SettingsObserver {
            accounts: Arc::clone(&self.accounts),
            providers: Arc::clone(&self.providers),
            keyed_hashes: Arc::clone(&self.keyed_hashes),
            fingerprint: Arc::clone(&self.fingerprint),
            others,
        };
        self.tables.load(Table::Settings, &mut |position, key, value| {
            collect(settings.set(key, Some(value)).map(drop));
            let [key, value] = [key, value].map(Bytes::copy_from_slice);
            let row = Row { table: Table::Settings, key, value: Some(value) };
            settings.others.apply(position, &row);
        })?;
        first_error?;
        self.providers.warn_about_missing();
        self.tables.observe(Table::Credentials, Arc::clone(&self.credentials) as _);
        self.tables.observe(Table::Blocked, Arc::clone(&self.blocked) as _);
        self.tables.observe(Table::Settings, Arc::new(settings));
        Ok(())
    }

    /// Starts the background tasks: one that applies changed credentials and new blocks to existing
    /// connections, and one per authentication provider.
    pub fn start(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let mut tasks = vec![task::spawn_essential("security", Arc::clone(self).apply_changes())];
        for name in self.providers.possible_names() {
            tasks.push(task::spawn(name, Arc::clone(self).run_provider(name)));
        }
        tasks.extend(self.accounts.start());
        tasks
    }

    /// Applies changed credentials and new blocks to existing connections, even if the change was
    /// made on another node. Also removes expired entries every [`PURGE_INTERVAL`].
    async fn apply_changes(self: Arc<Self>) {
        let mut purges = interval_at(Instant::now() + PURGE_INTERVAL, PURGE_INTERVAL);
        purges.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = self.credentials.changes_added.notified() => {
                    self.apply_credential_changes().await;
                }
                () = self.blocked.added.notified() => self.recheck_connections(),
                _ = purges.tick() => self.purge(),
            }
        }
    }

    /// Applies changed credentials to existing connections. Compiling their rules can be slow, so
    /// another thread does it.
    async fn apply_credential_changes(&self) {
        let credentials = Arc::clone(&self.credentials);
        let affects_connections =
            tokio::task::spawn_blocking(move || credentials.apply_changes()).await;
        if affects_connections.unwrap_or(true) {
            self.recheck_connections();
        }
    }

    fn purge(&self) {
        let now_ms = clock::wall_ms();
        self.unauthorized.purge(now_ms);
        let mut rows = self
            .blocked
            .tombstones_for_expired(now_ms, self.config.expired_blocks_ttl.as_millis() as u64);
        rows.extend(self.accounts.tombstones_for_expired(now_ms));
        if !rows.is_empty() {
            let callback = Arc::new(WarnOnFailure("the deletion of expired blocks and logouts"));
            self.tables.put(rows, Durability::Durable, callback, 0);
        }
    }

    fn recheck_connections(&self) {
        self.permissions_changed.send_replace(());
    }

    /// Returns a receiver that is notified when existing connections must be rechecked.
    pub fn permission_changes(&self) -> watch::Receiver<()> {
        self.permissions_changed.subscribe()
    }

    pub fn config(&self) -> &Config {
        &self.config
    }
}
