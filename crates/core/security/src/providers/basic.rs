//! Authenticates clients with the client IDs, user names and passwords of stored credentials.

use std::sync::Arc;

use sluice_storage::BoxFuture;

use super::context::LoginContext;
use super::{AuthOutcome, Authenticator, BASIC, Provider};
use crate::credentials::credential::{Basic, CredentialKey, CredentialValue};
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

/// The owner of the sessions that the clients of a credential create.
pub(crate) fn owner_of(credential: &Basic) -> String {
    credential.username.as_deref().map_or(OWNER_CLIENT_ID.into(), owner_of_user)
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
    candidates.retain(|it| it.password_hash().is_some() || !context.passwords.are_required());
    let found = context.witness.first_with_password(context.passwords, attempt, &candidates);
    if let Some(credential) = found.await?
        && let CredentialValue::Basic(basic) = &credential.value
    {
        let identity = Identity {
            client_type: credential.client_type,
            is_username_verified: basic.username.is_some(),
            owner: Some(owner_of(basic)),
            ..Identity::from_attempt(attempt)
        };
        return Ok(AuthOutcome::Success(Box::new(identity), Some(Arc::clone(credential))));
    }
    Ok(AuthOutcome::Failure("wrong password".into()))
}
