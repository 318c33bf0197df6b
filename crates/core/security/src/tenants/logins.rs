//! Finds the tenant that a client's names point to, on a listener without settings for tenants.
//!
//! Only the operator can give a name to a tenant, so no tenant can capture, lock out or discover the
//! clients of others. The name alone decides, never the password: the client joins that tenant, or
//! is refused. All other credentials of a tenant need a prefix, as in `acme:alice`.

use std::sync::Arc;

use sluice_mqtt::ReasonCode;

use super::Memberships;
use crate::credentials::credential::{Credential, CredentialKey, ScramHash};
use crate::credentials::identity::{AuthError, ConnectAttempt, PeerIdentity};
use crate::credentials::store::CredentialStore;
use crate::listeners::ListenerAccess;
use crate::providers::X509;

pub(crate) const SEPARATOR: char = ':';

impl Memberships {
    /// For explanations: the tenant that a login leads to, and its user name there. Returns `None`
    /// if a realm has this login outside all tenants.
    pub fn tenant_of_login<'a>(
        &self,
        client_id: &str,
        username: Option<&'a str>,
    ) -> Option<(String, Option<&'a str>)> {
        let keys = CredentialKey::of_basic(client_id, username);
        let has_login =
            |realm: &str| keys.iter().any(|key| self.credentials.find(None, realm, key).is_some());
        if self.config.listeners.values().any(|it| !it.realm.is_empty() && has_login(&it.realm)) {
            return None;
        }
        let peer = &PeerIdentity::default();
        let attempt = ConnectAttempt { client_id, username, password: None, peer, tenant: None };
        if self.split_prefix(self.config.listener(&peer.listener), &attempt).is_some() {
            return username?.split_once(SEPARATOR).map(|(name, own)| (name.into(), Some(own)));
        }
        Some((self.deciding_credential(&attempt).ok()??.tenant()?.into(), username))
    }

    /// Moves the name of an existing tenant out of the user name, unless a credential has the whole
    /// name. A realm keeps tenants out.
    pub(super) fn split_prefix<'a>(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'a>,
    ) -> Option<ConnectAttempt<'a>> {
        let whole = attempt.username.filter(|_| listener.realm.is_empty())?;
        let (tenant, own) = whole.split_once(SEPARATOR)?;
        self.tenants.get(tenant)?;
        let scram = [ScramHash::Sha256, ScramHash::Sha512]
            .map(|hash| CredentialKey::Scram(whole.into(), hash.name().into()));
        let keys = [CredentialKey::of_user(attempt.client_id, whole), scram].concat();
        let split = ConnectAttempt { tenant: Some(tenant), username: Some(own), ..*attempt };
        self.credentials.find_unnamed("", &keys).is_empty().then_some(split)
    }

    /// The credential that decides the tenant of a client that names none. The client ID counts only
    /// if there is nothing else, because tenants can have equal ones.
    pub(crate) fn deciding_credential(
        &self,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Option<Arc<Credential>>, AuthError> {
        let listener = self.config.listener(&attempt.peer.listener);
        if attempt.tenant.is_some()
            || listener.tenant_sources.expect_a_tenant()
            || !self.credentials.has_unnamed()
        {
            return Ok(None);
        }
        let realm = &listener.realm;
        let certificate =
            attempt.peer.certificate.iter().filter(|_| listener.asks(&self.providers, X509));
        let certified = certificate
            .flat_map(|it| &it.common_names)
            .find_map(|cn| self.credentials.find_by_cn(None, true, realm, cn));
        let keys = match (certified, attempt.username.filter(|name| !name.is_empty())) {
            (Some(credential), _) if credential.tenant().is_some() => vec![credential.key()],
            _ if !listener.checks_tenant_passwords(&self.providers) => Vec::new(),
            (_, Some(name)) => CredentialKey::of_user(attempt.client_id, name).into(),
            (None, None) => vec![CredentialKey::ClientId(attempt.client_id.into())],
            (Some(_), None) => Vec::new(),
        };
        self.unambiguous_credential(realm, &keys)
    }

    /// Several tenants can match if their keys overlap, or if two nodes have saved them at once.
    pub(crate) fn unambiguous_credential(
        &self,
        realm: &str,
        keys: &[CredentialKey],
    ) -> Result<Option<Arc<Credential>>, AuthError> {
        let found = self.credentials.find_unnamed(realm, keys);
        if found.iter().any(|other| other.tenant() != found[0].tenant()) {
            let detail = "the credentials for this client do not agree on its tenant";
            return Err(AuthError::new(ReasonCode::NotAuthorized, detail));
        }
        Ok(found.into_iter().next())
    }
}

/// A name stays with its first holder. The result is stored, so that the devices of a deleted
/// credential do not move to another tenant.
pub(crate) fn claim_name(
    credentials: &CredentialStore,
    new: &mut Credential,
) -> Result<(), String> {
    let mut keys = vec![new.key()];
    if let CredentialKey::Both { username, .. } = new.key() {
        keys.push(CredentialKey::Username(username));
    }
    let found = credentials.find_unnamed(&new.realm, &keys);
    let Some(holder) = found.iter().find(|it| it.tenant() != new.tenant()) else {
        return Ok(());
    };
    let tenant = holder.tenant().unwrap_or_default();
    let taken = || format!("the tenant {tenant} has a credential for the same client");
    new.tenancy.as_mut().ok_or_else(taken)?.is_name_taken = true;
    Ok(())
}
