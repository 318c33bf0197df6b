//! Authenticates a connecting client: checks whether it is blocked, then tries the authentication
//! providers in order. The settings for anonymous access apply if no provider is enabled, or if the
//! client sends no credentials and no provider accepts or rejects it.

mod enhanced;
pub(crate) mod scram;
pub(crate) mod unauthorized;

use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_mqtt::mount::Mount;
use sluice_telemetry::{Throttle, clock, metrics};

use super::blocks::Blocks;
use super::config::Config;
use super::credentials::credential::Credential;
use super::credentials::database_login::Login;
use super::credentials::identity::{AuthError, ConnectAttempt, Grant, Identity, PeerIdentity};
use super::credentials::store::CredentialStore;
use super::installation_key::InstallationKey;
use super::listeners::{Anonymous, ListenerAccess};
use super::login_database::recheck::RecheckQueue;
use super::passwords::Passwords;
use super::passwords::hashing::{Busy, Lane};
use super::providers::selection::{EnabledProviders, ProviderSelection};
use super::providers::{ANONYMOUS, AuthOutcome, BASIC, X509, basic, database};
use super::tenants::Memberships;
use super::tenants::fallback::Admitted;
use unauthorized::UnauthorizedClients;

static REJECTION_LOG: Throttle = Throttle::per_minute();
static OVERLOAD_LOG: Throttle = Throttle::per_minute();
static REMOTE_CLIENT_LOG: Throttle = Throttle::per_minute();

/// Why no provider has accepted a client.
#[derive(Default)]
struct Objections {
    details: Vec<String>,
    is_rejected: bool,
    is_unavailable: bool,
    is_unknown_user: bool,
    database_outage: Option<String>,
}

impl Objections {
    /// Whether no provider knows the client, or might know it.
    fn is_stranger(&self) -> bool {
        !self.is_rejected && !self.is_unavailable && self.database_outage.is_none()
    }
}

/// Decides which clients may connect, and issues their grants.
pub struct Admission {
    config: Arc<Config>,
    memberships: Arc<Memberships>,
    credentials: Arc<CredentialStore>,
    passwords: Arc<Passwords>,
    providers: Arc<ProviderSelection>,
    blocks: Arc<Blocks>,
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
        blocks: Arc<Blocks>,
        installation_key: Arc<InstallationKey>,
    ) -> Self {
        Self {
            config,
            memberships,
            credentials,
            passwords,
            providers,
            blocks,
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

    /// Decides whether a client may connect. Returns `Ok(None)` if it is accepted as an anonymous
    /// client without topic rules.
    pub async fn admit(
        &self,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Option<Arc<Grant>>, AuthError> {
        let named = &self.memberships.with_named_tenant(attempt);
        let deciding = self
            .memberships
            .deciding_credential(named)
            .map_err(|error| self.reject(named, error))?;
        let tenant = named.tenant.or_else(|| deciding.as_ref()?.tenant());
        let attempt = &ConnectAttempt { tenant, ..*named };
        let admitted = async {
            self.check_before_login(attempt)?;
            let result = self.authenticate(attempt).await;
            self.check_after_login(attempt, result.as_ref().ok().and_then(Option::as_deref))?;
            result.and_then(|grant| self.check_fallback(named, grant.as_deref()).map(|()| grant))
        };
        admitted.await.map_err(|error| self.reject(attempt, error))
    }

    fn check_fallback(
        &self,
        named: &ConnectAttempt<'_>,
        grant: Option<&Grant>,
    ) -> Result<(), AuthError> {
        let credential = grant.and_then(|grant| grant.credential.lock().clone());
        let admitted = Admitted {
            tenant: grant.and_then(Grant::tenant_name),
            credential: credential.as_deref(),
            is_anonymous: grant.is_none_or(|grant| grant.provider() == ANONYMOUS),
        };
        if !admitted.is_anonymous && credential.is_none() {
            return Ok(());
        }
        self.memberships.check_fallback(
            self.config.listener(&named.peer.listener),
            named,
            &admitted,
        )
    }

    fn check_before_login(&self, attempt: &ConnectAttempt<'_>) -> Result<(), AuthError> {
        // Equal names in a tenant are not blocked, and the login may yet lead into one.
        let is_certain = attempt.tenant.is_some() || !self.memberships.has_tenants();
        let block = self.blocks.block_of(
            self.memberships.global_id(attempt).as_str(),
            attempt.username,
            attempt.peer.address,
        );
        if block.is_some_and(|block| is_certain || block.is_of_address()) {
            metrics::BLOCKED_REFUSED.inc();
            return Err(AuthError::blocked());
        }
        self.memberships.check_named_tenant(attempt)
    }

    fn check_after_login(
        &self,
        attempt: &ConnectAttempt<'_>,
        grant: Option<&Grant>,
    ) -> Result<(), AuthError> {
        let is_blocked = || {
            let tenant = grant.map_or(attempt.tenant, Grant::tenant_name);
            let client_id = self.memberships.global_id(&ConnectAttempt { tenant, ..*attempt });
            self.blocks.is_blocked(client_id.as_str(), attempt.username, attempt.peer.address)
        };
        if (self.memberships.has_tenants() && is_blocked())
            || self.blocks.is_blocked_database_user(grant)
        {
            return Err(self
                .memberships
                .attribute(AuthError::blocked(), grant.and_then(Grant::tenant_name)));
        }
        Ok(())
    }

    async fn authenticate(
        &self,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Option<Arc<Grant>>, AuthError> {
        let providers = self.providers.enabled();
        let listener = self.config.listener(&attempt.peer.listener);
        if !listener.uses_any(&providers) {
            return self.admit_without_providers(listener, attempt).await;
        }
        let mut objections = Objections::default();
        if let Some(grant) = self.ask_providers(&providers, attempt, &mut objections).await? {
            return Ok(Some(grant));
        }
        // Check anonymous access last, because a client without a user name or password may match a
        // credential that consists of the client ID alone.
        if objections.is_stranger() && self.counts_as_anonymous(listener, attempt) {
            return self.anonymous_grant(listener, attempt);
        }
        Err(self.refusal(attempt, objections).await)
    }

    async fn admit_without_providers(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Option<Arc<Grant>>, AuthError> {
        if attempt.tenant.is_some() && listener.checks_tenant_passwords(&self.providers) {
            let context = listener.login_context(attempt, &self.credentials, &self.passwords);
            match basic::check(attempt, &context).await.map_err(|Busy| AuthError::busy())? {
                AuthOutcome::Success(identity, credential) => {
                    return self.grant(BASIC, *identity, attempt, credential).map(Some);
                }
                AuthOutcome::Failure(reason) | AuthOutcome::Unavailable(reason) => {
                    return Err(AuthError::new(ReasonCode::BadUserNameOrPassword, reason));
                }
                AuthOutcome::Skipped(_) => {}
            }
        }
        self.check_anonymous(attempt.peer)?;
        self.anonymous_grant(listener, attempt)
    }

    async fn ask_providers(
        &self,
        providers: &EnabledProviders,
        attempt: &ConnectAttempt<'_>,
        objections: &mut Objections,
    ) -> Result<Option<Arc<Grant>>, AuthError> {
        let listener = self.config.listener(&attempt.peer.listener);
        let context = listener.login_context(attempt, &self.credentials, &self.passwords);
        for provider in providers.ordered.iter().filter(|provider| listener.uses(provider.name)) {
            let name = provider.name;
            let checks_hashes = name == BASIC || name == database::NAME;
            let outcome = provider.authenticate(attempt, &context).await;
            match outcome.map_err(|Busy| AuthError::busy())? {
                AuthOutcome::Success(identity, credential) => {
                    return self.grant(name, *identity, attempt, credential).map(Some);
                }
                AuthOutcome::Failure(reason) => {
                    objections.details.push(format!("{name}: {reason}"));
                    // A definite rejection overrides an earlier provider that was unavailable.
                    objections.is_unavailable = false;
                    objections.is_rejected = true;
                    objections.is_unknown_user &= !checks_hashes;
                    break;
                }
                // A later provider could call the right password wrong. Or it could accept the
                // client with other rules, which would discard its queued messages.
                AuthOutcome::Unavailable(reason) if name == database::NAME => {
                    objections.database_outage = Some(format!("{name}: {reason}"));
                    break;
                }
                AuthOutcome::Unavailable(reason) => {
                    objections.is_unavailable = true;
                    objections.details.push(format!("{name}: {reason}"));
                }
                AuthOutcome::Skipped(reason) => {
                    objections.is_unknown_user |= checks_hashes;
                    objections.details.push(format!("{name}: {reason}"));
                }
            }
        }
        Ok(None)
    }

    async fn refusal(&self, attempt: &ConnectAttempt<'_>, objections: Objections) -> AuthError {
        let Objections { mut details, is_unavailable, is_unknown_user, database_outage, .. } =
            objections;
        if let Some(detail) = database_outage {
            metrics::LOGIN_DATABASE_REFUSALS.inc();
            return AuthError::database_outage(detail);
        }
        // The response time must not show whether a user name exists. For an unknown user, hash
        // the password all the same. Do this after trying the providers, so that it does
        // not delay clients that another provider accepts.
        if is_unknown_user
            && attempt.username.is_some()
            && let Some(password) = attempt.password
        {
            let lane = self.passwords.lane(attempt.tenant, Lane::Passwords);
            if self
                .passwords
                .pool()
                .verify_unknown_user(lane, attempt.peer.address, password)
                .await
                .is_err()
            {
                return AuthError::busy();
            }
        }
        let has_username_or_password = attempt.username.is_some() || attempt.password.is_some();
        let reason = match (is_unavailable, has_username_or_password) {
            // The client may be accepted later, so it must not be told that its password is wrong.
            (true, _) => ReasonCode::ServerUnavailable,
            (false, true) => ReasonCode::BadUserNameOrPassword,
            (false, false) => ReasonCode::NotAuthorized,
        };
        if details.is_empty() {
            details.push("only SCRAM is enabled, and the client did not request it".into());
        }
        AuthError::new(reason, details.join("; "))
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

    /// Whether a client that no provider has accepted or rejected may connect anonymously.
    fn counts_as_anonymous(&self, listener: &ListenerAccess, attempt: &ConnectAttempt<'_>) -> bool {
        let ConnectAttempt { username, password, peer, .. } = *attempt;
        self.config.anonymous_access(peer.listener.name()) == Anonymous::Allowed
            && (peer.certificate.is_none() || !listener.uses(X509))
            && (listener.accepts_unverified(username) || (username.is_none() && password.is_none()))
    }

    /// Applies the listener's rules for anonymous clients. If their credential has been deleted, the
    /// client is refused instead of getting all topics.
    fn anonymous_grant(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Option<Arc<Grant>>, AuthError> {
        let Some(name) = listener.credential_for_anonymous(attempt.username) else {
            let needs_grant = attempt.tenant.is_some()
                || listener.mount_point.is_some()
                || self.config.has_topic_service(attempt.peer.listener.name());
            let grant = || self.grant(ANONYMOUS, Identity::from_attempt(attempt), attempt, None);
            return needs_grant.then(grant).transpose();
        };
        let credential = self.credentials.find_by_name(None, name).ok_or_else(|| {
            let detail = format!("the credential {name:?} for anonymous clients does not exist");
            AuthError::new(ReasonCode::NotAuthorized, detail)
        })?;
        let identity =
            Identity { rules: credential.rules(attempt.cn()), ..Identity::from_attempt(attempt) };
        self.grant(ANONYMOUS, identity, attempt, Some(credential)).map(Some)
    }

    /// Decides whether a client may connect while no authentication provider is enabled. By
    /// default, only clients on this machine may connect.
    fn check_anonymous(&self, peer: &PeerIdentity) -> Result<(), AuthError> {
        let is_loopback = peer.address.is_none_or(|address| address.to_canonical().is_loopback());
        let reject = |reason: &str| Err(AuthError::new(ReasonCode::NotAuthorized, reason));
        match self.config.anonymous_access(peer.listener.name()) {
            Anonymous::Allowed => Ok(()),
            Anonymous::Loopback if is_loopback && !peer.may_be_remote => Ok(()),
            Anonymous::Refused => {
                reject("no authentication provider is enabled, and anonymous access is disabled")
            }
            Anonymous::Loopback => {
                // Either the client is remote, or its loopback address may belong to a browser or a
                // proxy that acts for a remote client.
                if REMOTE_CLIENT_LOG.ready().is_some() {
                    tracing::warn!(
                        web_page_or_proxy = is_loopback,
                        "rejecting remote client: enable an authentication provider \
                         (SECURITY_MQTT_BASIC_ENABLED=true) or allow anonymous access for everyone \
                         (SECURITY_ALLOW_ANONYMOUS=true)"
                    );
                }
                reject("no authentication provider is enabled, so only local clients may connect")
            }
        }
    }

    /// Creates the grant of an authenticated client. Later changes to `credential`, or to the
    /// client's rows in the login database, update or revoke the grant.
    fn grant(
        &self,
        provider: &'static str,
        mut identity: Identity,
        attempt: &ConnectAttempt<'_>,
        credential: Option<Arc<Credential>>,
    ) -> Result<Arc<Grant>, AuthError> {
        let database_login = identity.database_login.take();
        if let Some(credential) = &credential {
            identity.tenant = credential.tenant().map(str::to_owned);
        }
        let (tenant, checks_rewritten) =
            (identity.tenant.clone(), self.config.check_rewritten_topics);
        let has_service = self.config.has_topic_service(attempt.peer.listener.name());
        let grant = self
            .memberships
            .membership(attempt, &identity)
            .and_then(|it| {
                let (id, address) = (attempt.client_id, attempt.peer.address);
                let login = has_service.then(|| Login {
                    tenant: it.mount.tenant_name().map(Box::from),
                    ..Login::unverified(id, identity.username.as_deref(), attempt.cn(), address)
                });
                Grant::new(provider, identity, id, it, checks_rewritten, login)
            })
            .map_err(|error| self.memberships.attribute(error, tenant.as_deref()))?;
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
        if error.reason == ReasonCode::Banned {
            tracing::debug!(client, "rejecting blocked client");
            return error;
        }
        if self.config.record_unauthorized && !error.is_database_outage {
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
