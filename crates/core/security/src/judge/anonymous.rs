//! Decides about a client that no provider has accepted or rejected.

use sluice_mqtt::ReasonCode;

use super::{Judge, Verdict};
use crate::credentials::credential::CredentialKey;
use crate::credentials::identity::{AuthError, Cause, ConnectAttempt, Identity, PeerIdentity};
use crate::listeners::{Anonymous, ListenerAccess};
use crate::providers::{ANONYMOUS, X509};

const UNKNOWN_USER: &str = "no credential has this user name, and an anonymous client would see \
    all tenants";

impl Judge {
    /// Whether the client may connect anonymously although the listener has providers.
    pub(super) fn counts_as_anonymous(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
    ) -> bool {
        let ConnectAttempt { username, password, peer, .. } = *attempt;
        self.config.anonymous_access(peer.listener.name()) == Anonymous::Allowed
            && (peer.named_certificate().is_none() || !listener.uses(X509))
            && (listener.accepts_unverified(username) || (username.is_none() && password.is_none()))
    }

    /// The same while no provider is enabled. By default, only clients on this machine may connect.
    pub(super) fn check_without_providers(&self, peer: &PeerIdentity) -> Result<(), AuthError> {
        let is_loopback = peer.address.is_none_or(|address| address.to_canonical().is_loopback());
        match self.config.anonymous_access(peer.listener.name()) {
            Anonymous::Allowed => Ok(()),
            Anonymous::Loopback if is_loopback && !peer.may_be_remote => Ok(()),
            // A loopback address may belong to a browser or a proxy that acts for a remote client.
            Anonymous::Loopback => Err(AuthError::denied(
                "no authentication provider is enabled, so only local clients may connect",
            )
            .because(Cause::Remote)),
            Anonymous::Refused => Err(AuthError::denied(
                "no authentication provider is enabled, and anonymous access is disabled",
            )),
        }
    }

    /// Applies the listener's rules for anonymous clients. If their credential has been deleted, the
    /// client is refused instead of getting all topics.
    pub(super) fn anonymous(
        &self,
        listener: &ListenerAccess,
        attempt: &ConnectAttempt<'_>,
    ) -> Result<Verdict, AuthError> {
        if attempt.peer.is_foreign_page {
            let detail = "a web page that allowed_origins does not list needs credentials";
            return Err(AuthError::denied(detail));
        }
        let missing = |name| {
            AuthError::denied(format!(
                "the credential {name:?} for anonymous clients does not exist"
            ))
        };
        let credential = listener
            .credential_for_anonymous(attempt.username)
            .map(|name| self.credentials.find_by_name(None, name).ok_or_else(|| missing(name)))
            .transpose()?;
        let sees_all_tenants = self.memberships.has_tenants()
            && attempt.tenant.is_none()
            && credential.is_none()
            && listener.mount_point.is_none();
        // A tenant's device with a mistyped user name must not end up outside its tenant.
        if sees_all_tenants
            && let Some(name) = attempt.username.filter(|name| !name.is_empty())
            && listener.checks_tenant_passwords(&self.providers)
            && CredentialKey::of_user(attempt.client_id, name)
                .iter()
                .all(|key| self.credentials.find(None, &listener.realm, key).is_none())
        {
            return Err(AuthError::new(ReasonCode::BadUserNameOrPassword, UNKNOWN_USER));
        }
        Ok(Verdict::new(ANONYMOUS, Identity::from_attempt(attempt), credential))
    }
}
