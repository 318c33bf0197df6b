//! Logs a connecting client in: has the judge decide, issues the grant, and records a refusal.

mod enhanced;
pub(crate) mod scram;
pub(crate) mod unauthorized;

use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_mqtt::mount::Mount;
use sluice_telemetry::{Throttle, clock, metrics};

use super::config::Config;
use super::credentials::database_login::Login;
use super::credentials::identity::{AuthError, Cause, ConnectAttempt, Grant, Identity};
use super::credentials::store::CredentialStore;
use super::installation_key::InstallationKey;
use super::judge::evidence::Evidence;
use super::judge::{Judge, Verdict};
use super::login_database::recheck::RecheckQueue;
use super::passwords::Passwords;
use super::passwords::hashing::{Busy, Lane};
use super::providers::selection::ProviderSelection;
use super::providers::witness::Witness;
use super::providers::{ANONYMOUS, X509};
use super::tenants::Memberships;
use unauthorized::UnauthorizedClients;

static REJECTION_LOG: Throttle = Throttle::per_minute();
static OVERLOAD_LOG: Throttle = Throttle::per_minute();
static REMOTE_CLIENT_LOG: Throttle = Throttle::per_minute();

/// Issues the grants of connecting clients.
pub struct Admission {
    config: Arc<Config>,
    memberships: Arc<Memberships>,
    credentials: Arc<CredentialStore>,
    passwords: Arc<Passwords>,
    providers: Arc<ProviderSelection>,
    judge: Arc<Judge>,
    installation_key: Arc<InstallationKey>,
    database_clients: Arc<RecheckQueue>,
    unauthorized: UnauthorizedClients,
}

impl Admission {
    pub(crate) fn new(
        config: Arc<Config>,
        memberships: Arc<Memberships>,
        credentials: Arc<CredentialStore>,
        passwords: Arc<Passwords>,
        providers: Arc<ProviderSelection>,
        judge: Arc<Judge>,
        installation_key: Arc<InstallationKey>,
    ) -> Self {
        Self {
            config,
            memberships,
            credentials,
            passwords,
            providers,
            judge,
            installation_key,
            database_clients: Arc::default(),
            unauthorized: UnauthorizedClients::default(),
        }
    }

    pub(crate) fn database_clients(&self) -> &Arc<RecheckQueue> {
        &self.database_clients
    }

    pub fn unauthorized(&self) -> &UnauthorizedClients {
        &self.unauthorized
    }

    /// Decides whether a client may connect. An anonymous client without topic rules gets no grant.
    pub async fn admit(
        &self,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<(Option<Arc<Grant>>, Evidence), AuthError> {
        let witness = Witness::client();
        let granted = match self.judge.decide(attempt, None, &witness).await {
            Ok(verdict) if self.needs_no_grant(&verdict, attempt) => Ok(None),
            Ok(verdict) => self.grant(verdict, attempt).map(Some),
            Err(error) => Err(self.conceal_unknown_user(attempt, error).await),
        };
        match granted {
            Ok(grant) => Ok((grant, Evidence::new(attempt, witness.into_checks()))),
            Err(error) => Err(self.reject(&self.memberships.with_named_tenant(attempt), error)),
        }
    }

    /// The response time must not show whether a user name exists. So the password of an unknown user
    /// is hashed all the same, but only once no other provider has accepted the client.
    async fn conceal_unknown_user(
        &self,
        attempt: &ConnectAttempt<'_>,
        error: AuthError,
    ) -> AuthError {
        let is_unknown = error.cause == Cause::Providers { spared_a_hash: true };
        let Some(password) = attempt.password.filter(|_| is_unknown && attempt.username.is_some())
        else {
            return error;
        };
        let lane =
            self.passwords.lane(error.tenant.as_ref().map(|it| it.as_str()), Lane::Passwords);
        match self.passwords.pool().verify_unknown_user(lane, attempt.peer.address, password).await
        {
            Ok(_) => error,
            Err(Busy) => AuthError { tenant: error.tenant, ..AuthError::busy() },
        }
    }

    /// Returns the ID that replaces the one in CONNECT, if the listener uses user names as IDs.
    pub fn replacement_client_id(
        &self,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Option<String>, AuthError> {
        let listener = self.config.listener(&attempt.peer.listener);
        if !listener.uses_username_as_client_id {
            return Ok(None);
        }
        let attempt = &self.memberships.with_named_tenant(attempt);
        let cn = attempt.cn().filter(|_| listener.asks(&self.providers, X509));
        if let Some(name) = cn.or(attempt.username).filter(|name| !name.is_empty()) {
            return Ok(Some(name.to_owned()));
        }
        let detail = "the listener uses the user name as the client ID, but the client has none";
        let error = AuthError::new(ReasonCode::NotAuthorized, detail);
        Err(self.reject(attempt, error))
    }

    fn needs_no_grant(&self, verdict: &Verdict, attempt: &ConnectAttempt<'_>) -> bool {
        verdict.provider == ANONYMOUS
            && verdict.credential.is_none()
            && verdict.membership.mount.is_root()
            && !self.config.has_topic_service(attempt.peer.listener.name())
    }

    /// Later changes to the verdict's credential, or to the client's rows in the login database,
    /// update or revoke the grant.
    pub(crate) fn grant(
        &self,
        verdict: Verdict,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Arc<Grant>, AuthError> {
        let Verdict { provider, mut identity, credential, membership } = verdict;
        if let Some(credential) = &credential {
            identity = Identity { rules: credential.rules(identity.cn.as_deref()), ..identity };
        }
        let database_login = identity.database_login.take();
        let (id, address) = (attempt.client_id, attempt.peer.address);
        let tenant = membership.tenant.as_ref().map(|it| it.name().clone());
        let login = self.config.has_topic_service(attempt.peer.listener.name()).then(|| Login {
            tenant: membership.mount.tenant_name().map(Box::from),
            ..Login::unverified(id, identity.username.as_deref(), attempt.cn(), address)
        });
        let checks_rewritten = self.config.check_rewritten_topics;
        let grant = Grant::new(provider, identity, id, membership, checks_rewritten, login)
            .map_err(|error| AuthError { tenant, ..error })?;
        if let Some(login) = database_login {
            self.database_clients.push(&grant, login);
        }
        if let Some(credential) = &credential {
            self.credentials.watch(&grant, credential);
        }
        Ok(grant)
    }

    /// Records that an authenticated client was rejected because the session belongs to another
    /// identity.
    pub fn record_session_owner_mismatch(&self, attempt: &ConnectAttempt<'_>) {
        metrics::AUTHORIZATION_CONNECT.inc();
        let reason = "the session with this client ID belongs to another user";
        self.reject(attempt, AuthError::new(ReasonCode::NotAuthorized, reason));
    }

    /// Records that a client has closed its connection while [`Self::admit`] was waiting.
    pub fn record_abandoned(&self, attempt: &ConnectAttempt<'_>) -> AuthError {
        metrics::AUTHENTICATION_BUSY.inc();
        let error =
            AuthError::new(ReasonCode::ServerBusy, "the client gave up waiting for authentication");
        self.reject(&self.memberships.with_named_tenant(attempt), error)
    }

    /// Records a refusal under the client's global ID.
    fn reject(&self, attempt: &ConnectAttempt<'_>, error: AuthError) -> AuthError {
        let error = self.memberships.attribute(error, attempt.tenant);
        let client = error
            .tenant
            .as_ref()
            .map(Mount::tenant)
            .unwrap_or_default()
            .client_id(attempt.client_id);
        let client = client.as_str();
        match error.cause {
            Cause::Blocked(_) => {
                metrics::BLOCKED_REFUSED.inc();
                tracing::debug!(client, "rejecting blocked client");
                return error;
            }
            Cause::DatabaseOutage => metrics::LOGIN_DATABASE_REFUSALS.inc(),
            Cause::Remote => warn_about_remote_client(attempt),
            Cause::Suspended | Cause::Providers { .. } | Cause::Other => {}
        }
        if self.config.record_unauthorized && !error.is_database_outage() {
            let attempt = ConnectAttempt { client_id: client, ..*attempt };
            self.unauthorized.record(&attempt, &error.detail, clock::wall_ms());
        }
        let detail = &error.detail;
        // Overload has its own throttle, so that one device with a wrong password cannot hide it.
        let log =
            if error.reason == ReasonCode::ServerBusy { &OVERLOAD_LOG } else { &REJECTION_LOG };
        if let Some(suppressed) = log.ready() {
            tracing::warn!(client, detail, suppressed, "client rejected");
        } else {
            tracing::debug!(client, detail, "client rejected");
        }
        error
    }
}

fn warn_about_remote_client(attempt: &ConnectAttempt<'_>) {
    if REMOTE_CLIENT_LOG.ready().is_some() {
        tracing::warn!(
            web_page_or_proxy =
                attempt.peer.address.is_none_or(|it| it.to_canonical().is_loopback()),
            "rejecting remote client: enable an authentication provider \
             (SECURITY_MQTT_BASIC_ENABLED=true) or allow anonymous access for everyone \
             (SECURITY_ALLOW_ANONYMOUS=true)"
        );
    }
}
