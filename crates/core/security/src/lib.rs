//! Authenticates clients, and decides which topics a client may use.
//!
//! At CONNECT and AUTH, a session passes in what is known about the client and its connection. It
//! receives a [`Grant`] (the client's identity and permissions), or an error with the reason code.
//! The session checks the grant for each published message and each subscription. Credentials and
//! *blocks* (bans on clients) are stored in tables, which the admin API changes through this crate.
//!
//! Passwords, tokens and keys never appear in log lines or metrics, and stored secrets are never
//! sent in a response, except as part of a backup. Slow password hashes never run on a network thread
//! (a Tokio worker that serves connections). The session, not this crate, exchanges packets with
//! the client.
//!
//! The grant also has the client's tenant. `membership.rs` has the rule that decides it.
//!
//! Credential types and JSON formats follow those of TBMQ, another MQTT broker.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | security | 1 | applies changes to credentials and blocked clients, and removes expired entries |
//! | the provider's name | 1 per provider | does background work, such as refreshing the keys for JSON Web Tokens |
//! | login rechecks | 1 | applies changes in the login database to connected clients |
//! | login database | 1 | reports a problem while that database fails |
//! | hashing threads | one fewer than the processors, but at least 1 (`security.password-hashing.threads`) | check passwords and signatures |

mod access_explanation;
mod admission;
mod blocked;
mod changed_clients;
mod client_passwords;
mod client_selector;
mod config;
mod credential;
mod credential_import;
mod credential_store;
mod credentials_file;
mod credentials_file_sync;
mod database_login;
mod database_outage;
mod database_recheck;
mod database_trial;
pub mod definition;
mod delayed_sender;
mod durable_put;
mod enhanced;
mod expression;
mod filter_expression;
mod filter_index;
mod hash_function;
mod hashing;
mod identity;
mod imported_hashes;
mod installation_key;
pub mod json_row;
mod keyed_hashes;
mod listener_access;
mod login_key;
mod management;
#[cfg(test)]
mod management_tests;
mod membership;
mod mount_point;
mod open_access;
mod open_access_defaults;
mod pbkdf2_hash;
mod provider_management;
mod provider_selection;
mod providers;
pub mod raw_value_key;
mod requests;
mod rules;
#[cfg(test)]
mod rules_reference_tests;
#[cfg(test)]
mod rules_tests;
mod scram;
mod self_service;
mod shared_cache;
mod signatures;
mod template;
mod tenant_logins;
mod tenant_sources;
mod unauthorized;
mod write_locks;

use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use sluice_storage::{
    Durability, Position, Row, StorageError, Table, TableObserver, TableStore, WarnOnFailure,
};
use sluice_telemetry::{clock, task};
use sluice_tenants::Tenants;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use blocked::BlockList;
use credential_store::CredentialStore;
use credentials_file_sync::Fingerprint;
use database_recheck::RecheckQueue;
use installation_key::InstallationKey;
use keyed_hashes::KeyedHashes;
use provider_selection::ProviderSelection;
use unauthorized::UnauthorizedClients;
use write_locks::WriteLocks;

pub use access_explanation::{AccessDecision, AccessQuery};
pub use blocked::{Block, BlockType, MatchTarget};
pub use client_selector::{ClientMatcher, ClientSelector};
pub use config::{Config, FastLogin};
pub use credential::{
    Basic, Certificate, ClientType, Credential, CredentialKey, CredentialValue, Scram, ScramHash,
    Tenancy, random,
};
pub use credential_import::{
    CheckedCredential, CredentialChange, ImportReport, ImportedCredential, ImportedPassword,
};
pub use credentials_file::check_credentials_file;
pub use database_trial::{DatabaseAnswer, DatabaseTrial, TrialClient, Verdict};
pub use delayed_sender::{DelayedSender, SenderCheck};
pub use durable_put::put_cache_rows;
pub use filter_expression::expressions_for;
pub use hashing::{Busy, HashingConfig, HashingPool, Lane};
pub use identity::{
    AuthError, ClientCertificate, ConnectAttempt, Grant, PeerIdentity, owner_of_certificate,
    owner_of_user,
};
pub use imported_hashes::go_auth_hash;
pub use listener_access::{Anonymous, ListenerAccess};
pub use login_key::LoginKey;
pub use management::{CredentialDraft, ManageError, check_password_length};
pub use open_access::OpenAccess;
pub use provider_selection::{EnabledProviders, ProviderState};
pub use providers::database::check_database_configuration;
pub use providers::jwt::claims::find as find_claim;
pub use providers::jwt::decode_header;
pub use providers::jwt::key_set::{JwksKey, KeySet};
pub use providers::stored::{Configurable, StoredProvider};
pub use providers::{ConfiguredProvider, provider_settings, read_providers};
pub use requests::Requests;
pub use rules::{
    Action, AuthRules, MAX_RULES, Operation, Permissions, PlaceholderValues, Rule, as_filter,
};
pub use scram::ScramExchange;
pub use unauthorized::UnauthorizedClient;

/// How often expired blocks and old entries in the list of refused clients are removed.
const PURGE_INTERVAL: Duration = Duration::from_secs(60);

/// Authentication and access control. All sessions and the admin API share one instance.
pub struct Security {
    config: Config,
    tables: Arc<dyn TableStore>,
    tenants: Arc<Tenants>,
    pool: HashingPool,
    credentials: Arc<CredentialStore>,
    keyed_hashes: Arc<KeyedHashes>,
    fingerprint: Arc<Fingerprint>,
    /// The IDs of the credentials that this process has read from the credentials file.
    file_credentials: parking_lot::Mutex<HashSet<Arc<str>>>,
    blocked: Arc<BlockList>,
    installation_key: Arc<InstallationKey>,
    providers: Arc<ProviderSelection>,
    database_clients: RecheckQueue,
    unauthorized: UnauthorizedClients,
    writes: WriteLocks,
    /// Signals that existing connections must be rechecked, because a credential, a block or the
    /// selection of providers has changed.
    permissions_changed: watch::Sender<()>,
}

/// Applies the key and the value of a row in the settings table. Unlike a [`TableObserver`], it can
/// refuse a row, which makes [`Security::load`] fail.
pub type SettingsReader =
    Box<dyn Fn(&[u8], Option<&[u8]>) -> Result<(), StorageError> + Send + Sync>;

/// Forwards rows of the settings table to the components that share it.
struct SettingsObserver {
    /// Weak, because it holds the tables that hold this observer, and storage would never close.
    tenants: Weak<Tenants>,
    credentials: Arc<CredentialStore>,
    installation_key: Arc<InstallationKey>,
    providers: Arc<ProviderSelection>,
    keyed_hashes: Arc<KeyedHashes>,
    fingerprint: Arc<Fingerprint>,
    reader: SettingsReader,
    /// The observer for settings that belong to other crates.
    others: Arc<dyn TableObserver>,
}

impl SettingsObserver {
    /// Returns whether the row concerns the providers.
    fn set(&self, key: &[u8], value: Option<&[u8]>) -> Result<bool, StorageError> {
        if let Some(tenants) = self.tenants.upgrade() {
            tenants.set(key, value)?;
        }
        self.credentials.apply_setting(key, value)?;
        self.keyed_hashes.set(key, value);
        self.fingerprint.set(key, value);
        self.installation_key.set(key, value)?;
        (self.reader)(key, value)?;
        self.providers.set(key, value)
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
            tenants: Tenants::new(Arc::clone(&tables)),
            pool: HashingPool::new(&config.hashing),
            credentials: Arc::default(),
            keyed_hashes: Arc::new(KeyedHashes::new()),
            fingerprint: Arc::default(),
            file_credentials: parking_lot::Mutex::default(),
            blocked: Arc::default(),
            installation_key: Arc::default(),
            providers: Arc::new(providers),
            database_clients: RecheckQueue::default(),
            unauthorized: UnauthorizedClients::default(),
            writes: WriteLocks::default(),
            permissions_changed,
            config,
            tables,
        })
    }

    /// Loads the stored credentials, blocked clients and provider selection at startup. Does
    /// blocking I/O. `reader` and `others` apply the settings of other crates, and receive the rows
    /// of the settings table from now on.
    pub fn load(
        &self,
        reader: SettingsReader,
        others: Arc<dyn TableObserver>,
    ) -> Result<(), StorageError> {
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
            tenants: Arc::downgrade(&self.tenants),
            credentials: Arc::clone(&self.credentials),
            installation_key: Arc::clone(&self.installation_key),
            providers: Arc::clone(&self.providers),
            keyed_hashes: Arc::clone(&self.keyed_hashes),
            fingerprint: Arc::clone(&self.fingerprint),
            reader,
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

    /// Starts the background tasks, which the description of the crate lists.
    pub fn start(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let mut tasks = vec![
            task::spawn_essential("security", Arc::clone(self).apply_changes()),
            task::spawn_essential("login rechecks", Arc::clone(self).recheck_database_clients()),
            task::spawn("login database", Arc::clone(self).report_database_outages()),
        ];
        for name in self.providers.possible_names() {
            tasks.push(task::spawn(name, Arc::clone(self).run_provider(name)));
        }
        tasks
    }

    /// Applies changed credentials and new blocks to existing connections, even if the change was
    /// made on another node. Also removes expired entries every [`PURGE_INTERVAL`].
    async fn apply_changes(self: Arc<Self>) {
        let mut purges = interval_at(Instant::now() + PURGE_INTERVAL, PURGE_INTERVAL);
        purges.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut tenant_changes = self.tenants.changes();
        loop {
            tokio::select! {
                () = self.credentials.changes_added.notified() => {
                    self.apply_credential_changes().await;
                }
                () = self.blocked.added.notified() => self.recheck_connections(),
                Ok(()) = tenant_changes.changed() => self.recheck_connections(),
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
        let rows = self
            .blocked
            .tombstones_for_expired(now_ms, self.config.expired_blocks_ttl.as_millis() as u64);
        if !rows.is_empty() {
            let callback = Arc::new(WarnOnFailure("the deletion of expired blocks"));
            self.tables.put(rows, Durability::Durable, callback, 0);
        }
    }

    fn recheck_connections(&self) {
        self.permissions_changed.send_replace(());
    }

    /// Waits until grants may have changed, and returns their client IDs, to only one caller.
    pub async fn changed_clients(&self) -> Vec<Arc<str>> {
        Vec::from_iter(self.credentials.changed_clients.take().await)
    }

    /// Returns a receiver that is notified when existing connections must be rechecked.
    pub fn permission_changes(&self) -> watch::Receiver<()> {
        self.permissions_changed.subscribe()
    }

    /// The threads for slow hashes. Other crates use them too, so that one limit applies to all.
    pub fn hashing(&self) -> &HashingPool {
        &self.pool
    }

    /// The random key that all nodes share, once it is stored. SCRAM derives the fake salts of
    /// unknown users from it.
    pub fn installation_key(&self) -> Option<Arc<[u8]>> {
        self.installation_key.get()
    }

    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.tenants
    }

    pub fn config(&self) -> &Config {
        &self.config
    }
}
