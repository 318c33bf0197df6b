//! Enhanced authentication (MQTT 5 section 4.12): SCRAM with AUTH packets, at CONNECT and while
//! connected.

use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_telemetry::metrics;

use super::Admission;
use super::scram::{ClientFirst, ScramExchange};
use crate::credentials::credential::{Credential, CredentialKey, ScramHash};
use crate::credentials::identity::{AuthError, ConnectAttempt, Grant, Identity, owner_of_user};
use crate::providers::SCRAM;

impl Admission {
    /// Begins the exchange for the authentication method that the client has requested.
    pub fn begin_scram(
        &self,
        method: &str,
        data: Option<&[u8]>,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<ScramExchange, AuthError> {
        let listener = self.config.listener(&attempt.peer.listener);
        let hash = ScramHash::from_method(method).filter(|_| listener.asks(&self.providers, SCRAM));
        let Some(hash) = hash else {
            let detail = "the authentication method is not supported";
            return Err(AuthError::new(ReasonCode::BadAuthenticationMethod, detail));
        };
        let Some(first) = data.and_then(ClientFirst::parse) else {
            return Err(self.reject_scram(attempt, "SCRAM: invalid first message"));
        };
        let [attempt, login] = &self.scram_attempts(attempt, &first.username);
        for names in [login, attempt] {
            self.check_before_login(names).map_err(|error| self.reject(names, error))?;
        }
        if attempt.tenant != login.tenant {
            return Err(
                self.reject_scram(attempt, "SCRAM: the two user names have different tenants")
            );
        }
        let username = login.username.unwrap_or_default();
        let (realm, key) =
            (&listener.realm, CredentialKey::Scram(username.into(), hash.name().into()));
        let credential = match login.tenant {
            Some(_) => {
                let context = listener.login_context(login, &self.credentials, &self.passwords);
                context
                    .credential_owners(login)
                    .find_map(|it| self.credentials.find(it, realm, &key))
            }
            None => self
                .memberships
                .unambiguous_credential(realm, &[key])
                .map_err(|error| self.reject(login, error))?,
        };
        // For an unknown user, the exchange derives a fake salt from this secret, so that the
        // challenge does not show which users exist.
        let Some(secret) = self.installation_key.get() else {
            return Err(AuthError::new(ReasonCode::ServerUnavailable, "the broker is starting"));
        };
        // Like real salts, fake ones differ between tenants.
        let secret = [&*secret, login.tenant.unwrap_or_default().as_bytes()].concat();
        Ok(ScramExchange::begin(hash, &first, credential, &secret))
    }

    /// The attempt with the user name of CONNECT, and with that of the exchange, which can differ.
    /// Either can name the tenant.
    fn scram_attempts<'a>(
        &'a self,
        attempt: &ConnectAttempt<'a>,
        username: &'a str,
    ) -> [ConnectAttempt<'a>; 2] {
        let attempt = self.memberships.with_named_tenant(attempt);
        let login = self
            .memberships
            .with_named_tenant(&ConnectAttempt { username: Some(username), ..attempt });
        [ConnectAttempt { tenant: attempt.tenant.or(login.tenant), ..attempt }, login]
    }

    /// Completes the exchange. Returns the grant, and the data that authenticates the server to the
    /// client. For a re-authentication, pass the connection's `current_grant`. The client must
    /// then authenticate as the same user, and `current_grant` is returned instead of a new grant.
    pub fn finish_scram(
        &self,
        exchange: &ScramExchange,
        data: Option<&[u8]>,
        attempt: &ConnectAttempt<'_>,
        current_grant: Option<&Arc<Grant>>,
    ) -> Result<(Arc<Grant>, Vec<u8>), AuthError> {
        let [attempt, login] = &self.scram_attempts(attempt, &exchange.username);
        let finished = exchange.finish(data.unwrap_or_default());
        let (credential, data) = finished.map_err(|error| self.reject_scram(attempt, &error))?;
        let (username, tenant) =
            (login.username.unwrap_or_default(), credential.tenant().or(login.tenant));
        if current_grant.is_some_and(|grant| {
            grant.username() != Some(username) || grant.tenant_name() != tenant
        }) {
            return Err(
                self.reject_scram(attempt, "SCRAM: re-authentication must use the same user name")
            );
        }
        let grant = match current_grant {
            Some(grant) => Arc::clone(grant),
            None => {
                let identity = identity(&credential, username, attempt);
                self.grant(SCRAM, identity, login, Some(credential))
                    .map_err(|error| self.reject(login, error))?
            }
        };
        for names in [login, attempt] {
            self.check_after_login(names, Some(&grant))?;
        }
        metrics::SCRAM_SUCCESS.inc();
        Ok((grant, data))
    }

    fn reject_scram(&self, attempt: &ConnectAttempt<'_>, reason: &str) -> AuthError {
        metrics::SCRAM_FAILURE.inc();
        self.reject(attempt, AuthError::new(ReasonCode::NotAuthorized, reason))
    }
}

fn identity(credential: &Credential, username: &str, attempt: &ConnectAttempt<'_>) -> Identity {
    Identity {
        client_type: credential.client_type,
        rules: credential.rules(None),
        username: Some(username.to_owned()),
        is_username_verified: true,
        owner: Some(owner_of_user(username)),
        ..Identity::from_attempt(attempt)
    }
}
