//! Logs a client in with a tenant's credential, although the client names no tenant.
//!
//! Tenants choose their user names freely, so a name alone must never decide. This search runs only
//! after no provider has accepted the client, and tries older credentials first. A new credential
//! therefore neither changes nor delays a login that works.

use std::sync::Arc;

use sluice_telemetry::metrics::Authentications;

use super::Security;
use super::credential::{Credential, CredentialKey};
use super::hashing::Busy;
use super::identity::ConnectAttempt;
use super::keyed_hashes::Lookup;
use super::providers::{AuthOutcome, BASIC, basic};

impl Security {
    /// The tenants' credentials for the client's names, beginning with the oldest.
    pub(super) fn tenant_candidates(&self, attempt: &ConnectAttempt<'_>) -> Vec<Arc<Credential>> {
        let listener = self.config.listener(&attempt.peer.listener);
        if !listener.uses(BASIC) || !self.enabled_providers().check_tenant_passwords() {
            return Vec::new();
        }
        let mut found = Vec::new();
        for key in CredentialKey::of_basic(attempt.client_id, attempt.username) {
            match attempt.tenant {
                None => found.extend(self.credentials.find_in_tenants(&listener.realm, &key)),
                named => found.extend(self.credentials.find(named, &listener.realm, &key)),
            }
        }
        // A tenant must not make the operator's unverified users wait for a hash.
        if attempt.tenant.is_none() && listener.accepts_unverified(attempt.username) {
            found.retain(|credential| !credential.is_self_service());
        }
        found.sort_by_key(|credential| credential.created_ms);
        found
    }

    /// Finds the client's tenant, and then checks the client as if it had named that tenant.
    pub(super) async fn log_in_to_tenant(
        &self,
        attempt: &ConnectAttempt<'_>,
        candidates: &[Arc<Credential>],
    ) -> Result<AuthOutcome, Busy> {
        let tenant = match self.tenant_with_password(attempt, candidates).await? {
            None => only_tenant(candidates.iter().filter(|it| it.password_hash().is_none())),
            found => found,
        };
        if tenant.is_none() {
            return Ok(AuthOutcome::Failure("wrong password".into()));
        }
        let outcome = basic::check(&ConnectAttempt { tenant, ..*attempt }, self).await?;
        if matches!(outcome, AuthOutcome::Success(..)) {
            Authentications::of(BASIC).success.inc();
        }
        Ok(outcome)
    }

    async fn tenant_with_password<'a>(
        &self,
        attempt: &ConnectAttempt<'_>,
        candidates: &'a [Arc<Credential>],
    ) -> Result<Option<&'a str>, Busy> {
        let (Some(password), address) = (attempt.password, attempt.peer.address) else {
            return Ok(None);
        };
        let (mut different, mut has_hashed) = (None, false);
        for candidate in candidates {
            match self.keyed_hashes.look_up(candidate, password) {
                Lookup::Same => return Ok(candidate.tenant()),
                Lookup::Different => different = different.or(Some(candidate)),
                Lookup::Unknown => {
                    if self.check_and_learn(address, candidate, password).await? {
                        return Ok(candidate.tenant());
                    }
                    has_hashed |= candidate.password_hash().is_some();
                }
            }
        }
        // A wrong password costs one hash, however many tenants have the name.
        let Some(candidate) = different.filter(|_| !has_hashed) else { return Ok(None) };
        let is_correct = self.check_and_learn(address, candidate, password).await?;
        Ok(candidate.tenant().filter(|_| is_correct))
    }
}

/// The tenant that may see a failed login with these credentials. If its own administrators could
/// choose the names, they could watch the clients of others.
pub(super) fn responsible_tenant(candidates: &[Arc<Credential>]) -> Option<&str> {
    only_tenant(candidates.iter()).filter(|_| candidates.iter().any(|it| !it.is_self_service()))
}

fn only_tenant<'a>(mut credentials: impl Iterator<Item = &'a Arc<Credential>>) -> Option<&'a str> {
    let tenant = credentials.next()?.tenant();
    tenant.filter(|_| credentials.all(|other| other.tenant() == tenant))
}
