//! Refuses a client that would get more access because its own credential is missing.
//!
//! Other providers are not affected: operators delete credentials to move clients to them.

use std::sync::Arc;

use sluice_mqtt::ReasonCode;

use super::Memberships;
use super::logins::SEPARATOR;
use crate::credentials::credential::{Credential, CredentialKey, CredentialValue};
use crate::credentials::deletions::Deletion;
use crate::credentials::identity::{AuthError, ConnectAttempt};
use crate::listeners::ListenerAccess;
use crate::providers::BASIC;

const DELETED: &str = "the client's credential was deleted; create a new one to admit it again";
const UNKNOWN_USER: &str = "no credential has this user name, and an anonymous client would see \
    all tenants";

/// How a client is about to be admitted.
pub(crate) struct Admitted<'a> {
    pub(crate) tenant: Option<&'a str>,
    /// The credential whose rules apply.
    pub(crate) credential: Option<&'a Credential>,
    pub(crate) is_anonymous: bool,
}

impl Memberships {
    /// `attempt` has only a tenant that the client or its listener names.
    pub(crate) fn check_fallback(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
        admitted: &Admitted<'_>,
    ) -> Result<(), AuthError> {
        let Admitted { tenant, credential, is_anonymous } = *admitted;
        let username = attempt.username.filter(|name| !name.is_empty());
        let refuse = |detail| match username {
            Some(_) => Err(AuthError::new(ReasonCode::BadUserNameOrPassword, detail)),
            None => Err(AuthError::new(ReasonCode::NotAuthorized, detail)),
        };
        let sees_everything = is_anonymous
            && tenant.is_none()
            && credential.is_none()
            && listener.mount_point.is_none();
        if sees_everything
            && let Some(name) = username
            && self.has_tenants()
            && listener.checks_tenant_passwords(&self.providers)
        {
            let keys = CredentialKey::of_user(attempt.client_id, name);
            if !keys.iter().any(|key| self.credentials.find(None, &listener.realm, key).is_some()) {
                return refuse(UNKNOWN_USER);
            }
        }
        if self.credentials.deletions().is_empty() {
            return Ok(());
        }
        let own = credential.filter(|_| !is_anonymous);
        let deleted = match own {
            Some(own @ Credential { value: CredentialValue::Certificate(_), .. }) => {
                self.deleted_for_certificate(listener, attempt, own)
            }
            Some(_) | None => self.deleted_for_names(listener, attempt, own),
        };
        // A credential that was created after the deletion replaces the deleted one.
        let permits = |it: &Arc<Deletion>| {
            it.covers(tenant, credential) || own.is_some_and(|own| own.created_ms >= it.deleted_ms)
        };
        if deleted.iter().all(permits) { Ok(()) } else { refuse(DELETED) }
    }

    /// The deleted credentials that the provider for passwords would have tried before `own`.
    fn deleted_for_names(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
        own: Option<&Credential>,
    ) -> Vec<Arc<Deletion>> {
        if !listener.checks_tenant_passwords(&self.providers) {
            return Vec::new();
        }
        // The prefix of a deleted tenant has stayed in the user name.
        let prefix = attempt.username.and_then(|name| name.split_once(SEPARATOR));
        let prefixed = prefix.filter(|_| attempt.tenant.is_none()).map(|(tenant, name)| {
            ConnectAttempt { tenant: Some(tenant), username: Some(name), ..*attempt }
        });
        let has_whole_name = own.is_some_and(|it| !matches!(it.key(), CredentialKey::ClientId(_)));
        let (realm, mut found) = (&listener.realm, Vec::new());
        for attempt in prefixed.iter().filter(|_| !has_whole_name).chain([attempt]) {
            for key in CredentialKey::of_basic(attempt.client_id, attempt.username) {
                // Without a provider, the operator's credentials are not checked.
                let is_unchecked = own.is_none()
                    && attempt.tenant.is_none()
                    && self.credentials.find(None, realm, &key).is_some();
                if is_unchecked {
                    break;
                }
                found.extend(self.deleted_for_key(listener, attempt, &key, own));
                if own.is_some_and(|it| it.key() == key) {
                    break;
                }
            }
        }
        found.retain(|it| it.tenant.is_some() || listener.asks(&self.providers, BASIC));
        found
    }

    /// The same for the provider for certificates.
    fn deleted_for_certificate(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
        own: &Credential,
    ) -> Vec<Arc<Deletion>> {
        let (realm, mut found) = (&listener.realm, Vec::new());
        for cn in attempt.peer.certificate.iter().flat_map(|it| &it.common_names) {
            let exact = CredentialKey::Cn(cn.clone());
            found.extend(self.deleted_for_key(listener, attempt, &exact, Some(own)));
            let best = self.credentials.find_by_cn(own.tenant(), false, realm, cn);
            let is_own = best.is_some_and(|it| it.id == own.id);
            let shortest = match own.key() {
                CredentialKey::CnExpression(pattern) if is_own => pattern.chars().count(),
                _ if is_own => break,
                _ => 0,
            };
            let matching = self.credentials.deletions().matching(realm, cn, shortest);
            found.extend(matching.into_iter().filter(|it| is_for(it, listener, attempt)));
            if is_own {
                break;
            }
        }
        found
    }

    fn deleted_for_key(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
        key: &CredentialKey,
        own: Option<&Credential>,
    ) -> Vec<Arc<Deletion>> {
        let successor = own.filter(|it| it.key() == *key).map(Credential::tenant);
        let mut found = self.credentials.deletions().of_key(&listener.realm, key);
        found.retain(|it| is_for(it, listener, attempt) && successor != Some(it.tenant.as_deref()));
        found
    }
}

/// Whether the client could have used a credential of this owner.
fn is_for(deletion: &Deletion, listener: &ListenerAccess, attempt: &ConnectAttempt<'_>) -> bool {
    match (attempt.tenant, deletion.tenant.as_deref()) {
        (Some(named), Some(owner)) => named == owner,
        (Some(_), None) => listener.tenant_sources.assigned(attempt.peer).is_some(),
        (None, _) => !deletion.needs_named_tenant,
    }
}
