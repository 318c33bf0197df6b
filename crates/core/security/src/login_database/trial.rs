//! Looks a client up in the login database for an administrator, without connecting it.

use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;

use super::outage::UNUSABLE;
use crate::config::Config;
use crate::credentials::certificate::ClientCertificate;
use crate::credentials::identity::{ConnectAttempt, PeerIdentity};
use crate::credentials::store::CredentialStore;
use crate::errors::ManageError;
use crate::passwords::Passwords;
use crate::passwords::hashing::Busy;
use crate::providers::database::{NAME, ShownRow};
use crate::providers::selection::ProviderSelection;
use crate::providers::stored::Configurable;
use crate::providers::witness::Witness;
use crate::providers::{AuthOutcome, Authenticator};
use crate::rules::permissions::AuthRules;
use crate::tenants::Memberships;

/// The values that a client would connect with.
#[derive(Clone, Copy, Default)]
pub struct TrialClient<'a> {
    /// The global ID.
    pub client_id: &'a str,
    pub username: Option<&'a str>,
    /// `None`: the password is not checked.
    pub password: Option<&'a str>,
    pub address: Option<IpAddr>,
    pub common_name: Option<&'a str>,
}

/// What the database says about a client. It contains no hash and no salt.
#[derive(Debug)]
pub struct DatabaseAnswer {
    pub(crate) client_id: String,
    pub verdict: Verdict,
    pub login_row: Option<ShownRow>,
    pub is_superuser: bool,
    /// The row that each of the ordered rules comes from.
    pub(crate) rule_rows: Vec<Arc<ShownRow>>,
    /// Malformed rules, and what became of them.
    pub warnings: Vec<String>,
}

/// The client's rules, or the reason why it has none.
#[derive(Debug)]
pub enum Verdict {
    Accepted(AuthRules),
    Refused(String),
    Unknown(String),
    Unavailable(String),
}

/// The database provider in a configuration that need not be enabled, or even stored.
pub struct DatabaseTrial<'a> {
    trials: &'a DatabaseTrials,
    provider: Arc<dyn Authenticator>,
}

/// Asks the login database on behalf of administrators.
pub struct DatabaseTrials {
    config: Arc<Config>,
    memberships: Arc<Memberships>,
    credentials: Arc<CredentialStore>,
    passwords: Arc<Passwords>,
    providers: Arc<ProviderSelection>,
}

impl DatabaseTrials {
    pub(crate) fn new(
        config: Arc<Config>,
        memberships: Arc<Memberships>,
        credentials: Arc<CredentialStore>,
        passwords: Arc<Passwords>,
        providers: Arc<ProviderSelection>,
    ) -> Self {
        Self { config, memberships, credentials, passwords, providers }
    }

    /// Without a `configuration`, the stored one or the settings apply.
    pub async fn begin(
        &self,
        configuration: Option<Value>,
    ) -> Result<DatabaseTrial<'_>, ManageError> {
        let provider = match configuration {
            Some(configuration) => {
                self.providers.build(Configurable::Database, configuration).await?.1
            }
            None => self.providers.configured(NAME).ok_or_else(|| {
                ManageError::Invalid("the database provider is not configured".into())
            })?,
        };
        Ok(DatabaseTrial { trials: self, provider })
    }

    /// Looks the client up with each ID that it would have on a listener that uses the database.
    pub async fn answers(
        &self,
        client: TrialClient<'_>,
    ) -> Result<Vec<DatabaseAnswer>, ManageError> {
        let mut answers: Vec<DatabaseAnswer> = Vec::new();
        let Some(provider) = self.providers.database() else { return Ok(answers) };
        let trial = DatabaseTrial { trials: self, provider };
        let mount = self.memberships.mount_of(client.client_id);
        for listener in self.config.listeners.values() {
            let replacement = client.username.filter(|_| listener.uses_username_as_client_id);
            let client_id =
                replacement.or(mount.own_client_id(client.client_id)).unwrap_or_default();
            if listener.uses(NAME) && answers.iter().all(|known| known.client_id != client_id) {
                let global = mount.client_id(client_id);
                answers.push(
                    trial.look_up(TrialClient { client_id: global.as_str(), ..client }).await?,
                );
            }
        }
        Ok(answers)
    }
}

impl DatabaseTrial<'_> {
    /// Runs the queries for a user that does not exist.
    pub async fn check_connection(&self) -> Result<(), String> {
        self.provider.database().await.ok_or(UNUSABLE)?.check_connection().await
    }

    pub async fn look_up(&self, client: TrialClient<'_>) -> Result<DatabaseAnswer, ManageError> {
        let TrialClient { client_id, username, password, address, common_name } = client;
        let certificate = common_name.map(|name| Arc::new(ClientCertificate::named(name)));
        let peer = &PeerIdentity { address, certificate, ..PeerIdentity::default() };
        let password = password.map(str::as_bytes);
        let DatabaseTrials { config, memberships, credentials, passwords, .. } = self.trials;
        let mount = memberships.mount_of(client_id);
        let client_id = mount.own_client_id(client_id).unwrap_or(client_id);
        let attempt =
            ConnectAttempt { client_id, username, password, peer, tenant: mount.tenant_name() };
        let database = self.provider.database().await;
        let database = database.ok_or_else(|| ManageError::Invalid(UNUSABLE.into()))?;
        let (listener, witness) = (config.listener(&peer.listener), Witness::client());
        let context = listener.login_context(&attempt, credentials, passwords, &witness);
        let trial = database.trial(&attempt, password.is_some(), &context).await;
        let trial = trial.map_err(|Busy| ManageError::Busy)?;
        Ok(DatabaseAnswer {
            client_id: client_id.to_owned(),
            verdict: match trial.outcome {
                AuthOutcome::Success(identity, _) => Verdict::Accepted(identity.rules),
                AuthOutcome::Failure(reason) => Verdict::Refused(reason),
                AuthOutcome::Skipped(reason) => Verdict::Unknown(reason),
                AuthOutcome::Unavailable(reason) => Verdict::Unavailable(reason),
            },
            login_row: trial.login_row,
            is_superuser: trial.is_superuser,
            rule_rows: trial.rule_rows,
            warnings: trial.warnings,
        })
    }
}
