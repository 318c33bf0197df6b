//! Enhanced authentication (MQTT 5 section 4.12): SCRAM with AUTH packets, at CONNECT and while
//! connected.

use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_telemetry::metrics;

use super::Security;
use super::credential::{Credential, CredentialKey, ScramHash};
use super::identity::{AuthError, ConnectAttempt, Grant, Identity, owner_of_user};
use super::providers::SCRAM;
use super::scram::{ClientFirst, ScramExchange};

impl Security {
    /// Begins the exchange for the authentication method that the client has requested.
    pub fn begin_scram(
        &self,
        method: &str,
        data: Option<&[u8]>,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<ScramExchange, AuthError> {
        let listener = self.config.listener(&attempt.peer.listener);
        let hash = ScramHash::from_method(method).filter(|_| self.uses_provider(listener, SCRAM));
        let Some(hash) = hash else {
            let detail = "the authentication method is not supported";
            return Err(AuthError::new(ReasonCode::BadAuthenticationMethod, detail));
        };
        self.check_blocked(attempt)?;
        let Some(first) = data.and_then(ClientFirst::parse) else {
            return Err(self.reject_scram(attempt, "SCRAM: invalid first message"));
        };
        // The SCRAM user name can differ from the one in CONNECT, which was checked above.
        if self.is_blocked(attempt.client_id, Some(&first.username), attempt.peer.address) {
            return Err(AuthError::new(ReasonCode::Banned, "the client is blocked"));
        }
        let key = CredentialKey::Scram(first.username.clone(), hash.name().into());
        let credential = self.credentials.find(&listener.realm, &key);
        // For an unknown user, the exchange derives a fake salt from this secret, so that the
        // challenge does not show which users exist.
        let Some(secret) = self.installation_key() else {
            return Err(AuthError::new(ReasonCode::ServerUnavailable, "the broker is starting"));
        };
        Ok(ScramExchange::begin(hash, &first, credential, &secret))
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
        let finished = exchange.finish(data.unwrap_or_default());
        let (credential, data) = finished.map_err(|error| self.reject_scram(attempt, &error))?;
        let username = &exchange.username;
        if current_grant.is_some_and(|grant| grant.username() != Some(username)) {
            return Err(
                self.reject_scram(attempt, "SCRAM: re-authentication must use the same user name")
            );
        }
        let grant = match current_grant {
            Some(grant) => Arc::clone(grant),
            None => {
                let identity = identity(&credential, username, attempt);
                self.grant(SCRAM, identity, attempt.client_id, Some(credential))?
            }
        };
        metrics::SCRAM_SUCCESS.inc();
        Ok((grant, data))
    }

    fn reject_scram(&self, attempt: &ConnectAttempt<'_>, reason: &str) -> AuthError {
        metrics::SCRAM_FAILURE.inc();
        let error = AuthError::new(ReasonCode::NotAuthorized, reason);
        self.record_rejection(attempt, &error);
        error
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
