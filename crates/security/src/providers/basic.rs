//! Authenticates clients with the client IDs, user names and passwords of stored credentials.

use std::sync::Arc;

use sluice_storage::BoxFuture;

use super::{AuthOutcome, Authenticator, BASIC, Provider};
use crate::Security;
use crate::credential::{CredentialKey, CredentialValue};
use crate::hashing::Busy;
use crate::identity::{ConnectAttempt, Identity, OWNER_CLIENT_ID, owner_of_user};

inventory::submit!(Provider {
    name: BASIC,
    name_in_auth_order: "basic",
    enabled_by: "security.mqtt.basic.enabled",
    settings: None,
    create: |_, _| Some(Arc::new(BasicAuthenticator)),
});

struct BasicAuthenticator;

impl Authenticator for BasicAuthenticator {
    fn authenticate<'a>(
        &'a self,
        attempt: &'a ConnectAttempt<'a>,
        security: &'a Security,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        Box::pin(check(attempt, security))
    }
}

/// Tries the credential for both client ID and user name, then the one for the user name, then the
/// one for the client ID. Uses the first one that has the client's password or requires none.
async fn check(attempt: &ConnectAttempt<'_>, security: &Security) -> Result<AuthOutcome, Busy> {
    let client_id = attempt.client_id.to_owned();
    let username = attempt.username.map(str::to_owned);
    let keys = [
        username
            .clone()
            .map(|username| CredentialKey::Both { username, client_id: client_id.clone() }),
        username.map(CredentialKey::Username),
        Some(CredentialKey::ClientId(client_id)),
    ];
    let address = attempt.peer.address;
    let mut has_credential = false;
    for key in keys.into_iter().flatten() {
        let Some(credential) = security.credentials.find(&key) else { continue };
        let CredentialValue::Basic(basic) = &credential.value else { continue };
        has_credential = true;
        let is_correct = match (&basic.password, attempt.password) {
            (None, _) => !security.config.require_password,
            (Some(_), None) => false,
            (Some(hash), Some(password)) => security.pool.verify(address, hash, password).await?,
        };
        if is_correct {
            let username = basic.username.as_ref();
            let identity = Identity {
                client_type: credential.client_type,
                rules: basic.rules.clone(),
                owner: Some(username.map_or(OWNER_CLIENT_ID.into(), |name| owner_of_user(name))),
                ..Identity::from_attempt(attempt)
            };
            return Ok(AuthOutcome::Success(Box::new(identity), Some(credential)));
        }
    }
    if has_credential {
        return Ok(AuthOutcome::Failure("wrong password".into()));
    }
    // If no other provider accepts the client, `admission.rs` checks the password against a dummy
    // hash, so that the response time does not show which users exist.
    Ok(AuthOutcome::Skipped("no credential for this client ID or user name".into()))
}
