//! Authenticates clients with the common names of their certificates, which a TLS listener has
//! verified.

use std::sync::Arc;

use sluice_storage::BoxFuture;

use super::context::LoginContext;
use super::{AuthOutcome, Authenticator, Provider, X509};
use crate::credentials::identity::{ConnectAttempt, Identity, owner_of_certificate};
use crate::passwords::hashing::Busy;

inventory::submit!(Provider {
    name: X509,
    name_in_auth_order: "x509",
    enabled_by: "security.mqtt.ssl.enabled",
    settings: None,
    create: |_, _| Some(Arc::new(X509Authenticator)),
});

struct X509Authenticator;

impl Authenticator for X509Authenticator {
    fn authenticate<'a>(
        &'a self,
        attempt: &'a ConnectAttempt<'a>,
        context: &'a LoginContext<'a>,
    ) -> BoxFuture<'a, Result<AuthOutcome, Busy>> {
        Box::pin(async { Ok(check(attempt, context)) })
    }
}

/// Tries the common names of the whole verified chain, the client's own first.
fn check(attempt: &ConnectAttempt<'_>, context: &LoginContext<'_>) -> AuthOutcome {
    let Some(certificate) = attempt.peer.named_certificate() else {
        return AuthOutcome::Skipped("no verified client certificate".into());
    };
    if attempt.cn().is_none() {
        return AuthOutcome::Skipped("the client certificate has no readable common name".into());
    }
    let realm = context.realm;
    for cn in &certificate.common_names {
        let find = |owner| context.credentials.find_by_cn(owner, false, realm, cn);
        let Some(credential) = context.credential_owners(attempt).find_map(find) else { continue };
        let identity = Identity {
            client_type: credential.client_type,
            // Use the client's own common name. `cn` can be the name of a CA, which all clients of
            // that CA share.
            owner: attempt.cn().map(owner_of_certificate),
            ..Identity::from_attempt(attempt)
        };
        return AuthOutcome::Success(Box::new(identity), Some(credential));
    }
    AuthOutcome::Skipped("no credential for the certificate's common name".into())
}
