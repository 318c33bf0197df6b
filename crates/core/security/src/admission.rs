//! Authenticates a connecting client: checks whether it is blocked, then tries the authentication
//! providers in order. The settings for anonymous access apply if no provider is enabled, or if the
//! client sends no credentials and no provider accepts or rejects it.

use std::net::IpAddr;
use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_telemetry::{Throttle, clock, metrics};

use super::Security;
use super::credential::Credential;
use super::hashing::{Busy, Lane};
use super::identity::{AuthError, ConnectAttempt, Grant, Identity, PeerIdentity};
use super::listener_access::{Anonymous, ListenerAccess};
use super::provider_selection::EnabledProviders;
use super::providers::{ANONYMOUS, AuthOutcome, BASIC, SCRAM, X509, database};

static REJECTION_LOG: Throttle = Throttle::per_minute();
static OVERLOAD_LOG: Throttle = Throttle::per_minute();
static REMOTE_CLIENT_LOG: Throttle = Throttle::per_minute();

impl EnabledProviders {
    /// Whether the listener uses any of them.
    pub(super) fn apply_to(&self, listener: &ListenerAccess) -> bool {
        (self.scram && listener.uses(SCRAM))
            || self.ordered.iter().any(|provider| listener.uses(provider.name))
    }

    /// Whether the client is anonymous, or its provider is still enabled.
    pub fn still_accept(&self, grant: &Grant) -> bool {
        grant.provider() == ANONYMOUS || self.contains(grant.provider())
    }
}

impl Security {
    /// Decides whether a client may connect. Returns `Ok(None)` if it is accepted as an anonymous
    /// client without topic rules.
    pub async fn admit(
        &self,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Option<Arc<Grant>>, AuthError> {
        self.check_blocked(attempt)?;
        let admitted = self.authenticate(attempt).await;
        let grant = admitted.inspect_err(|error| self.record_rejection(attempt, error))?;
        if self.is_blocked_database_user(grant.as_deref()) {
            return Err(AuthError::new(ReasonCode::Banned, "the client is blocked"));
        }
        Ok(grant)
    }

    pub(super) fn check_blocked(&self, attempt: &ConnectAttempt<'_>) -> Result<(), AuthError> {
        let ConnectAttempt { client_id, username, peer, .. } = attempt;
        if !self.is_blocked(client_id, *username, peer.address) {
            return Ok(());
        }
        tracing::debug!(client = client_id, "rejecting blocked client");
        Err(AuthError::new(ReasonCode::Banned, "the client is blocked"))
    }

    /// Whether this client is blocked. If so, increments the `BLOCKED_REFUSED` metric.
    pub fn is_blocked(
        &self,
        client_id: &str,
        username: Option<&str>,
        address: Option<IpAddr>,
    ) -> bool {
        let found = self.blocked.find(client_id, username, address, clock::wall_ms());
        if found.is_some() {
            metrics::BLOCKED_REFUSED.inc();
        }
        found.is_some()
    }

    async fn authenticate(
        &self,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Option<Arc<Grant>>, AuthError> {
        let providers = self.enabled_providers();
        let listener = self.config.listener(&attempt.peer.listener);
        if !providers.apply_to(listener) {
            self.check_anonymous(attempt.peer)?;
            return self.anonymous_grant(listener, attempt);
        }
        let mut details = Vec::new();
        let mut is_unavailable = false;
        let mut is_rejected = false;
        let mut is_unknown_user = false;
        for provider in providers.ordered.iter().filter(|provider| listener.uses(provider.name)) {
            let name = provider.name;
            let checks_hashes = name == BASIC || name == database::NAME;
            let outcome = provider.authenticate(attempt, self).await;
            match outcome.map_err(|Busy| AuthError::busy())? {
                AuthOutcome::Success(identity, credential) => {
                    return self.grant(name, *identity, attempt.client_id, credential).map(Some);
                }
                AuthOutcome::Failure(reason) => {
                    details.push(format!("{name}: {reason}"));
                    // A definite rejection overrides an earlier provider that was unavailable.
                    is_unavailable = false;
                    is_rejected = true;
                    is_unknown_user &= !checks_hashes;
                    break;
                }
                // A later provider could call the right password wrong. Or it could accept the
                // client with other rules, which would discard its queued messages.
                AuthOutcome::Unavailable(reason) if name == database::NAME => {
                    metrics::LOGIN_DATABASE_REFUSALS.inc();
                    return Err(AuthError::database_outage(format!("{name}: {reason}")));
                }
                AuthOutcome::Unavailable(reason) => {
                    is_unavailable = true;
                    details.push(format!("{name}: {reason}"));
                }
                AuthOutcome::Skipped(reason) => {
                    is_unknown_user |= checks_hashes;
                    details.push(format!("{name}: {reason}"));
                }
            }
        }
        // Check anonymous access last, because a client without a user name or password may match a
        // credential that consists of the client ID alone.
        if !is_rejected && !is_unavailable && self.counts_as_anonymous(listener, attempt) {
            return self.anonymous_grant(listener, attempt);
        }
        // The response time must not show whether a user name exists. For an unknown user, hash
        // the password all the same. Do this after trying the providers, so that it does
        // not delay clients that another provider accepts.
        if is_unknown_user
            && attempt.username.is_some()
            && let Some(password) = attempt.password
        {
            let verified = self
                .pool
                .verify_unknown_user(Lane::Passwords, attempt.peer.address, password)
                .await;
            verified.map_err(|Busy| AuthError::busy())?;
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
        Err(AuthError::new(reason, details.join("; ")))
    }

    pub(super) fn uses_provider(&self, listener: &ListenerAccess, name: &str) -> bool {
        listener.uses(name) && self.enabled_providers().contains(name)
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
        let cn = attempt.cn().filter(|_| self.uses_provider(listener, X509));
        if let Some(name) = cn.or(attempt.username).filter(|name| !name.is_empty()) {
            return Ok(Some(name.to_owned()));
        }
        let detail = "the listener uses the user name as the client ID, but the client has none";
        let error = AuthError::new(ReasonCode::NotAuthorized, detail);
        self.record_rejection(attempt, &error);
        Err(error)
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
            return Ok(None);
        };
        let credential = self.credentials.find_by_name(name).ok_or_else(|| {
            let detail = format!("the credential {name:?} for anonymous clients does not exist");
            AuthError::new(ReasonCode::NotAuthorized, detail)
        })?;
        let identity =
            Identity { rules: credential.rules(attempt.cn()), ..Identity::from_attempt(attempt) };
        self.grant(ANONYMOUS, identity, attempt.client_id, Some(credential)).map(Some)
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
    pub(super) fn grant(
        &self,
        provider: &'static str,
        mut identity: Identity,
        client_id: &str,
        credential: Option<Arc<Credential>>,
    ) -> Result<Arc<Grant>, AuthError> {
        let database_login = identity.database_login.take();
        let grant = Grant::new(provider, identity, client_id, self.config.check_rewritten_topics)?;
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
        self.record_rejection(attempt, &AuthError::new(ReasonCode::NotAuthorized, reason));
    }

    /// Records that a client has closed its connection while [`Self::admit`] was waiting.
    pub fn record_abandoned(&self, attempt: &ConnectAttempt<'_>) -> AuthError {
        metrics::AUTHENTICATION_BUSY.inc();
        let error =
            AuthError::new(ReasonCode::ServerBusy, "the client gave up waiting for authentication");
        self.record_rejection(attempt, &error);
        error
    }

    pub(super) fn record_rejection(&self, attempt: &ConnectAttempt<'_>, error: &AuthError) {
        if self.config.record_unauthorized && !error.is_database_outage {
            self.unauthorized.record(attempt, &error.detail, clock::wall_ms());
        }
        let client = attempt.client_id;
        let detail = &error.detail;
        // Overload has its own throttle, so that one device with a wrong password cannot hide it.
        let log =
            if error.reason == ReasonCode::ServerBusy { &OVERLOAD_LOG } else { &REJECTION_LOG };
        if let Some(suppressed) = log.ready() {
            tracing::warn!(client, detail, suppressed, "client rejected");
        } else {
            tracing::debug!(client, detail, "client rejected");
        }
    }
}
