//! Connects the parts, loads their rows, and starts their tasks.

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

use super::access_explanation::AccessExplainer;
use super::admission::Admission;
use super::blocks::Blocks;
use super::config::{Config, FastLogin};
use super::credentials::store::CredentialStore;
use super::errors::{ManageError, SecurityError};
use super::installation_key::InstallationKey;
use super::judge::Judge;
use super::login_database::outage::report_outages;
use super::login_database::trial::DatabaseTrials;
use super::passwords::Passwords;
use super::passwords::keyed_hashes::KeyedHashes;
use super::providers::editor::ProviderEditor;
use super::providers::jwt::signatures;
use super::providers::selection::ProviderSelection;
use super::providers::{BASIC, database};
use super::provisioning::file_rows::FileRows;
use super::provisioning::file_sync::CredentialsFile;
use super::provisioning::{CredentialEditor, DELETIONS_PER_WRITE};
use super::tenants::Memberships;
use super::writes::Writes;

/// How often expired blocks and old entries in the list of refused clients are removed.
pub(crate) const PURGE_INTERVAL: Duration = Duration::from_mins(1);

/// Authentication and access control. All sessions and the admin API share one instance.
pub struct Security {
    pub admission: Admission,
    pub blocks: Arc<Blocks>,
    pub credentials: Arc<CredentialStore>,
    pub credential_editor: Arc<CredentialEditor>,
    pub credentials_file: CredentialsFile,
    pub database_trials: DatabaseTrials,
    pub explainer: AccessExplainer,
    pub installation_key: Arc<InstallationKey>,
    pub judge: Arc<Judge>,
    pub memberships: Arc<Memberships>,
    pub passwords: Arc<Passwords>,
    pub providers: Arc<ProviderSelection>,
    pub provider_editor: ProviderEditor,
    pub writes: Arc<Writes>,
    config: Arc<Config>,
    tables: Arc<dyn TableStore>,
    tenants: Arc<Tenants>,
    /// Signals that all connections must be judged again, because a block, a tenant or a provider has
    /// changed.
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
    file_rows: Arc<FileRows>,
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
        self.file_rows.set(key, value);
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

impl Security {
    pub fn new(config: Config, tables: Arc<dyn TableStore>) -> Arc<Self> {
        signatures::use_ring();
        let config = Arc::new(config);
        let changed = watch::Sender::default();
        let tenants = Tenants::new(tables.clone());
        let writes = Arc::new(Writes::new(tables.clone()));
        let credentials = Arc::new(CredentialStore::default());
        let installation_key = Arc::new(InstallationKey::default());
        let passwords = Arc::new(Passwords::new(
            &config.hashing,
            config.require_password,
            tables.clone(),
            tenants.clone(),
        ));
        let providers = Arc::new(ProviderSelection::new(
            config.providers.clone(),
            config.scram,
            config.only_public_addresses,
            changed.clone(),
        ));
        let blocks = Arc::new(Blocks::new(tenants.clone(), writes.clone(), changed.clone()));
        let memberships = Arc::new(Memberships::new(
            config.clone(),
            tenants.clone(),
            credentials.clone(),
            providers.clone(),
        ));
        let credential_editor = Arc::new(CredentialEditor::new(
            config.clone(),
            credentials.clone(),
            passwords.clone(),
            providers.clone(),
            tenants.clone(),
            writes.clone(),
        ));
        let judge = Arc::new(Judge::new(
            config.clone(),
            memberships.clone(),
            credentials.clone(),
            passwords.clone(),
            providers.clone(),
            blocks.clone(),
        ));
        Arc::new(Self {
            admission: Admission::new(
                config.clone(),
                memberships.clone(),
                credentials.clone(),
                passwords.clone(),
                providers.clone(),
                judge.clone(),
                installation_key.clone(),
            ),
            credentials_file: CredentialsFile::new(
                config.credentials_file.clone(),
                credential_editor.clone(),
                credentials.clone(),
                passwords.clone(),
                writes.clone(),
                tables.clone(),
            ),
            database_trials: DatabaseTrials::new(
                config.clone(),
                memberships.clone(),
                credentials.clone(),
                passwords.clone(),
                providers.clone(),
            ),
            explainer: AccessExplainer::new(
                config.clone(),
                memberships.clone(),
                judge.clone(),
                providers.clone(),
            ),
            provider_editor: ProviderEditor::new(providers.clone(), writes.clone()),
            permissions_changed: changed,
            blocks,
            credentials,
            credential_editor,
            installation_key,
            judge,
            memberships,
            passwords,
            providers,
            writes,
            tenants,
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
        self.tables
            .load(Table::Blocked, &mut |_, _, value| collect(self.blocks.list().load(value)))?;
        let settings = SettingsObserver {
            tenants: Arc::downgrade(&self.tenants),
            credentials: Arc::clone(&self.credentials),
            installation_key: Arc::clone(&self.installation_key),
            providers: Arc::clone(&self.providers),
            keyed_hashes: Arc::clone(self.passwords.keyed_hashes()),
            file_rows: Arc::clone(self.credentials_file.rows()),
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
        self.tables.observe(Table::Blocked, Arc::clone(self.blocks.list()) as _);
        self.tables.observe(Table::Settings, Arc::new(settings));
        Ok(())
    }

    /// Creates the [`InstallationKey`], if it is missing.
    pub async fn prepare_installation_key(&self) -> Result<(), ManageError> {
        if self.installation_key.get().is_none() {
            self.writes.store(vec![InstallationKey::generate()]).await?;
        }
        Ok(())
    }

    /// Creates the installation key if it is missing, and loads the credentials file.
    pub async fn prepare(&self) -> Result<(), SecurityError> {
        self.prepare_installation_key().await?;
        let has_fast_logins = self.config.fast_login != FastLogin::Off;
        self.passwords.delete_unused_keyed_hashes(has_fast_logins, &self.credentials);
        self.credentials_file.load().await?;
        self.credential_editor.log_open_access(self.credentials.all().iter().map(Arc::as_ref));
        Ok(())
    }

    /// Starts the background tasks, which the description of the crate lists.
    pub fn start(self: &Arc<Self>) -> Vec<JoinHandle<()>> {
        let providers = || Arc::clone(&self.providers);
        let database_clients = Arc::clone(self.admission.database_clients());
        let rechecks = database_clients.run(providers(), Arc::clone(&self.credentials));
        let mut tasks = vec![
            task::spawn_essential("security", Arc::clone(self).apply_changes()),
            task::spawn_essential("login rechecks", rechecks),
            task::spawn("login database", report_outages(providers())),
        ];
        for name in self.providers.possible_names() {
            tasks.push(task::spawn(name, providers().run(name)));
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
                () = self.credentials.changes_added() => {
                    self.credential_editor.apply_credential_changes().await;
                }
                () = self.blocks.list().added.notified() => self.recheck_connections(),
                Ok(()) = tenant_changes.changed() => self.recheck_connections(),
                _ = purges.tick() => self.purge(),
            }
        }
    }

    fn purge(&self) {
        let now_ms = clock::wall_ms();
        self.admission.unauthorized().purge(now_ms);
        let rows = self
            .blocks
            .list()
            .tombstones_for_expired(now_ms, self.config.expired_blocks_ttl.as_millis() as u64);
        if !rows.is_empty() {
            let callback = Arc::new(WarnOnFailure("the deletion of expired blocks"));
            self.tables.put(rows, Durability::Durable, callback, 0);
        }
        for rows in self.credentials.deletions().tombstones_for_excess().chunks(DELETIONS_PER_WRITE)
        {
            let callback = Arc::new(WarnOnFailure("the removal of old deleted credentials"));
            self.tables.put(rows.to_vec(), Durability::Durable, callback, 0);
        }
    }

    fn recheck_connections(&self) {
        self.permissions_changed.send_replace(());
    }

    /// Whether a provider that checks password hashes is enabled, or tenants may have passwords.
    pub fn checks_passwords(&self) -> bool {
        [BASIC, database::NAME].iter().any(|name| self.providers.enabled().contains(name))
            || !self.tenants.is_empty()
    }

    /// Deletes the tenant's credentials, and the blocks of its client IDs and user names.
    pub async fn remove_tenant(&self, tenant: &str) -> Result<(), ManageError> {
        self.credential_editor.delete_all_of(Some(tenant)).await?;
        self.blocks.remove_tenant(tenant).await
    }

    /// Returns a receiver that is notified when all connections must be judged again. Changes that
    /// concern only some are in [`CredentialStore::changes`].
    pub fn permission_changes(&self) -> watch::Receiver<()> {
        self.permissions_changed.subscribe()
    }

    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.tenants
    }

    pub fn config(&self) -> &Config {
        &self.config
    }
}
