//! A client ID that a credential names is reserved for it.
//!
//! The reservation is for the credential's identity, so a second credential for the same user name
//! can use the ID too, if it has a password. That is how a password is replaced without a gap.

use std::sync::Arc;

use super::{Judge, Verdict};
use crate::credentials::credential::{Credential, CredentialValue};
use crate::credentials::identity::{AuthError, ConnectAttempt, Grant};
use crate::listeners::ListenerAccess;
use crate::providers::{BASIC, basic};

fn owner_of(credential: &Arc<Credential>) -> Option<String> {
    match &credential.value {
        CredentialValue::Basic(credential) => Some(basic::owner_of(credential)),
        CredentialValue::Scram(_) | CredentialValue::Certificate(_) => None,
    }
}

impl Judge {
    pub(super) fn check_reserved(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
        verdict: &Verdict,
    ) -> Result<(), AuthError> {
        let (tenant, providers) = (verdict.tenant(), self.providers.enabled());
        // A credential that no client can use reserves nothing.
        let are_checked = |owner: &Option<&str>| match owner {
            Some(_) => providers.check_tenant_passwords(),
            None => providers.contains(BASIC),
        };
        let mut holders = Vec::new();
        for owner in
            listener.credential_owners(&ConnectAttempt { tenant, ..*attempt }).filter(are_checked)
        {
            // All realms of a tenant share its client IDs. The operator's credentials count in a
            // tenant only where a listener lends them to it.
            let named = self.credentials.naming(owner, attempt.client_id).into_iter();
            holders.extend(named.filter(|it| owner == tenant || it.realm == listener.realm));
        }
        let is_for_client = |holder: &Arc<Credential>| match &verdict.credential {
            Some(own) if verdict.provider == BASIC && own.password_hash().is_none() => {
                own.id == holder.id
            }
            _ => owner_of(holder) == verdict.identity.owner,
        };
        if holders.is_empty() || holders.iter().any(is_for_client) {
            return Ok(());
        }
        let error = AuthError::denied("the client ID is reserved for another credential");
        Err(self.memberships.attribute(error, tenant))
    }

    pub(crate) fn is_reserved(&self, tenant: Option<&str>, own_id: &str) -> bool {
        !self.credentials.naming(tenant, own_id).is_empty()
    }

    /// Whether the client's ID is reserved for it, and not for `other`, the owner of a session.
    pub fn reserves_id_against(&self, grant: &Grant, other: &str) -> bool {
        let Some(own) = grant.credential.lock().clone() else { return false };
        let holders = self.credentials.naming(own.tenant(), grant.own_client_id());
        let holds = |owner: &str| {
            let owner = grant.membership().mount.own_client_id(owner);
            holders.iter().any(|it| owner_of(it).as_deref() == owner)
        };
        grant.owner().is_some_and(|owner| holds(owner)) && !holds(other)
    }
}
