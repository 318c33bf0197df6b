//! Enhanced authentication (MQTT 5 section 4.12): SCRAM with AUTH packets, at CONNECT and while
//! connected.

use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_telemetry::metrics;

use super::Admission;
use super::scram::{ClientFirst, ScramExchange};
use crate::credentials::credential::{Credential, ScramHash};
use crate::credentials::identity::{AuthError, ConnectAttempt, Grant, ScramLogin};
use crate::judge::Verdict;
use crate::judge::evidence::Evidence;
use crate::judge::scram::unsupported_method;
use crate::providers::witness::{Check, Record};
use crate::providers::{AuthOutcome, SCRAM};

/// The version of a credential whose password the client has proved in an exchange.
struct Proved(Arc<Credential>);

impl Record for Proved {
    fn has_password_of(&self, credential: &Credential) -> bool {
        credential.keeps_connections_of(&self.0)
    }

    fn answer_of(&self, _: &str, _: Check, _: &ConnectAttempt<'_>) -> AuthOutcome {
        AuthOutcome::Skipped("the client has requested SCRAM".into())
    }
}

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
        let hash = hash.ok_or_else(unsupported_method)?;
        let Some(first) = data.and_then(ClientFirst::parse) else {
            return Err(self.reject_scram(attempt, "SCRAM: invalid first message"));
        };
        let scram = ScramLogin { hash, username: first.username.clone() };
        let [connect, login] = &self.judge.names(attempt, Some(&scram));
        let credential = self.judge.scram_credential([connect, login], hash);
        let credential = credential.map_err(|error| self.reject(login, error))?;
        // For an unknown user, the exchange derives a fake salt from this secret, so that the
        // challenge does not show which users exist.
        let Some(secret) = self.installation_key.get() else {
            return Err(AuthError::new(ReasonCode::ServerUnavailable, "the broker is starting"));
        };
        // Like real salts, fake ones differ between tenants.
        let secret = [&*secret, login.tenant.unwrap_or_default().as_bytes()].concat();
        Ok(ScramExchange::begin(hash, &first, credential, &secret))
    }

    /// Completes the exchange of a CONNECT. Also returns the data that authenticates the server to
    /// the client.
    pub fn finish_scram(
        &self,
        exchange: &ScramExchange,
        data: Option<&[u8]>,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<(Arc<Grant>, Evidence, Vec<u8>), AuthError> {
        let (verdict, data) = self.verdict_after(exchange, data, attempt)?;
        let grant = self.grant(verdict, attempt).map_err(|error| self.reject(attempt, error))?;
        let scram = Some(Box::new(exchange.login.clone()));
        let evidence = Evidence { scram, ..Evidence::new(attempt, Box::default()) };
        metrics::SCRAM_SUCCESS.inc();
        Ok((grant, evidence, data))
    }

    /// Completes a re-authentication, which must be for the user of the connection's `grant`.
    pub fn repeat_scram(
        &self,
        exchange: &ScramExchange,
        data: Option<&[u8]>,
        attempt: &ConnectAttempt<'_>,
        grant: &Grant,
    ) -> Result<Vec<u8>, AuthError> {
        let (verdict, data) = self.verdict_after(exchange, data, attempt)?;
        if verdict.identity.username.as_deref() != grant.username()
            || verdict.tenant() != grant.tenant_name()
        {
            let reason = "SCRAM: re-authentication must use the same user name";
            return Err(self.reject_scram(attempt, reason));
        }
        metrics::SCRAM_SUCCESS.inc();
        Ok(data)
    }

    fn verdict_after(
        &self,
        exchange: &ScramExchange,
        data: Option<&[u8]>,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<(Verdict, Vec<u8>), AuthError> {
        let scram = Some(&exchange.login);
        let [connect, login] = &self.judge.names(attempt, scram);
        let finished = exchange.finish(data.unwrap_or_default());
        let (credential, data) = finished.map_err(|error| self.reject_scram(connect, &error))?;
        let verdict = self.judge.decide_by(attempt, scram, &Proved(credential));
        Ok((verdict.map_err(|error| self.reject(login, error))?, data))
    }

    fn reject_scram(&self, attempt: &ConnectAttempt<'_>, reason: &str) -> AuthError {
        metrics::SCRAM_FAILURE.inc();
        self.reject(attempt, AuthError::denied(reason))
    }
}
