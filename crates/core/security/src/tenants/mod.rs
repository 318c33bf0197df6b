//! Decides to which tenant a client belongs.
//!
//! Its login (a credential, a token, or the answer of a service) can *prove* a tenant, and so can its
//! listener and its certificate. The host name and a prefix of the user name only *claim* one, which
//! selects the credentials to try. All sources must agree, one of them must be a proof, and the
//! tenant must be active.
//!
//! A tenant's administrators see why its clients were refused, so no reason names a tenant.

pub(crate) mod logins;

use std::sync::Arc;

use sluice_mqtt::ClientId;
use sluice_mqtt::mount::Mount;
use sluice_tenants::Tenants;

use super::config::Config;
use super::credentials::identity::{AuthError, ConnectAttempt, Identity, Membership};
use super::credentials::store::CredentialStore;
use super::providers::selection::ProviderSelection;

/// Length of the user name of a tenant's client. Each placeholder in its rules copies the name.
const TENANT_USERNAME_BYTES: usize = 1024;

/// Finds the tenant and the mount of a client.
pub struct Memberships {
    config: Arc<Config>,
    tenants: Arc<Tenants>,
    credentials: Arc<CredentialStore>,
    providers: Arc<ProviderSelection>,
}

impl Memberships {
    pub(crate) fn new(
        config: Arc<Config>,
        tenants: Arc<Tenants>,
        credentials: Arc<CredentialStore>,
        providers: Arc<ProviderSelection>,
    ) -> Self {
        Self { config, tenants, credentials, providers }
    }

    pub(crate) fn has_tenants(&self) -> bool {
        !self.tenants.is_empty()
    }

    pub(crate) fn with_named_tenant<'a>(
        &'a self,
        attempt: &ConnectAttempt<'a>,
    ) -> ConnectAttempt<'a> {
        let listener = self.config.listener(&attempt.peer.listener);
        if listener.tenant_sources.expect_a_tenant() {
            return listener.tenant_sources.apply(attempt);
        }
        self.split_prefix(listener, attempt).unwrap_or(*attempt)
    }

    /// Does not look the tenant up, so that a client without a login cannot tell whether it exists.
    pub(crate) fn check_named_tenant(&self, attempt: &ConnectAttempt<'_>) -> Result<(), AuthError> {
        self.config
            .listener(&attempt.peer.listener)
            .tenant_sources
            .check(attempt)
            .map_err(AuthError::denied)
    }

    /// `attempt` has passed [`Self::check_named_tenant`].
    pub(crate) fn membership(
        &self,
        attempt: &ConnectAttempt<'_>,
        identity: &Identity,
    ) -> Result<Membership, AuthError> {
        let listener = self.config.listener(&attempt.peer.listener);
        let proven = identity.tenant.as_deref().or(listener.tenant_sources.assigned(attempt.peer));
        if attempt.tenant.is_some() && attempt.tenant != proven {
            return Err(AuthError::denied("the login does not belong to this tenant"));
        }
        let username = identity.username.as_deref();
        let Some(name) = proven else {
            let Some(point) = &listener.mount_point else { return Ok(Membership::default()) };
            let mount = point
                .for_client(attempt.client_id, username, &self.tenants)
                .map_err(AuthError::denied)?;
            return Ok(Membership { tenant: None, mount });
        };
        let tenant =
            self.tenants.get(name).ok_or_else(|| AuthError::denied("the tenant does not exist"))?;
        if username.is_some_and(|name| name.len() > TENANT_USERNAME_BYTES) {
            return Err(AuthError::denied(format!(
                "the user name has over {TENANT_USERNAME_BYTES} bytes"
            )));
        }
        Ok(Membership { mount: tenant.mount().clone(), tenant: Some(tenant) })
    }

    /// Attributes a refusal to this tenant, if it exists and the refusal has none yet.
    pub(crate) fn attribute(&self, error: AuthError, tenant: Option<&str>) -> AuthError {
        let tenant = error.tenant.or_else(|| Some(self.tenants.get(tenant?)?.name().clone()));
        AuthError { tenant, ..error }
    }

    pub(crate) fn global_id(&self, attempt: &ConnectAttempt<'_>) -> ClientId {
        let tenant = attempt.tenant.and_then(|name| self.tenants.get(name));
        tenant.as_ref().map_or(Mount::root(), |it| it.mount()).client_id(attempt.client_id)
    }

    /// The mount of the existing tenant that a global client ID names, or else the root.
    pub fn mount_of(&self, client_id: &str) -> Mount {
        self.tenants.of_client(client_id).map(|tenant| tenant.mount().clone()).unwrap_or_default()
    }

    /// Each name under which message rules can see a global topic or filter, after the prefix that
    /// they do not see. Below a listener's mount point, that depends on the client.
    pub fn names_for_rules<'a>(&self, global: &'a str) -> Vec<(&'a str, &'a str)> {
        let split = |own: &str| global.split_at(global.len() - own.len());
        if let Some(tenant) = self.tenants.of_topic(global) {
            return vec![split(tenant.mount().own_topic(global).unwrap_or(global))];
        }
        let listeners = self.config.listeners.values();
        let mounted = listeners.filter_map(|it| it.mount_point.as_ref()?.strip(global));
        mounted.chain([global]).map(split).collect()
    }
}
