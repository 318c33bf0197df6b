//! Authenticates clients with the client IDs, user names and passwords of stored credentials.

use std::sync::Arc;

use sluice_storage::BoxFuture;

use super::context::LoginContext;
use super::{AuthOutcome, Authenticator, BASIC, Provider};
use crate::credentials::credential::{CredentialKey, CredentialValue};
use crate::credentials::identity::{ConnectAttempt, Identity, OWNER_CLIENT_ID, owner_of_user};
use crate::passwords::hashing::Busy;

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
        context: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        Box::pin(check(attempt, context))
    }
}

/// Tries the credential for both client ID and user name, then the one for the user name, then the
/// one for the client ID. Uses the first one that has the client's password or requires none.
pub(crate) async fn check(
    attempt: &ConnectAttempt<'_>,
    context: &LoginContext<'_>,
) -> Result<AuthOutcome, Busy> {
    let keys = CredentialKey::of_basic(attempt.client_id, attempt.username);
    let realm = context.realm;
    let mut candidates = Vec::new();
    for owner in context.credential_owners(attempt) {
        candidates
            .extend(keys.iter().filter_map(|key| context.credentials.find(owner, realm, key)));
    }
    if candidates.is_empty() {
        // If no other provider accepts the client, `Admission` hashes the password, so that the
        // response time does not show which users exist.
        return Ok(AuthOutcome::Skipped("no credential for this client ID or user name".into()));
    }
    let found =
        context.passwords.first_with_password(attempt.peer.address, &candidates, attempt.password);
    if let Some(credential) = found.await?
        && let CredentialValue::Basic(basic) = &credential.value
    {
        let username = basic.username.as_ref();
        let identity = Identity {
            client_type: credential.client_type,
            rules: basic.rules.clone(),
            is_username_verified: username.is_some(),
            owner: Some(username.map_or(OWNER_CLIENT_ID.into(), |name| owner_of_user(name))),
            ..Identity::from_attempt(attempt)
        };
        return Ok(AuthOutcome::Success(Box::new(identity), Some(Arc::clone(credential))));
    }
    Ok(AuthOutcome::Failure("wrong password".into()))
}
