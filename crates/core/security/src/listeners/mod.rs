//! The authentication settings of one listener.

mod mount_point;
mod tenant_sources;

use sluice_settings::{Reader, items};
use sluice_telemetry::ListenerId;

use super::credentials::identity::ConnectAttempt;
use super::credentials::store::CredentialStore;
use super::passwords::Passwords;
use super::providers::context::{LoginContext, credential_owners};
use super::providers::selection::{EnabledProviders, ProviderSelection};
use super::providers::witness::Witness;
use super::providers::{BASIC, SCRAM, provider_names};
use mount_point::MountPoint;
use tenant_sources::TenantSources;

/// Who may connect without authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Anonymous {
    /// Clients on this machine, if no provider is enabled.
    Loopback,
    /// All clients if no provider is enabled; otherwise clients that send no credentials.
    Allowed,
    /// No client.
    Refused,
}

impl Anonymous {
    pub const CHOICES: [(&str, Self); 3] =
        [("loopback", Self::Loopback), ("true", Self::Allowed), ("false", Self::Refused)];
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListenerAccess {
    /// `None`: the setting for all listeners applies.
    pub(crate) anonymous: Option<Anonymous>,
    /// The providers that the listener uses while they are enabled. `None`: all.
    pub(crate) providers: Option<Vec<&'static str>>,
    /// Only stored credentials with this realm are valid on the listener.
    pub(crate) realm: String,
    /// The name of the credential whose rules apply to anonymous clients.
    pub(crate) anonymous_credential: Option<String>,
    /// The same for clients with a user name that no provider knows. If it is set, these clients
    /// count as anonymous.
    pub(crate) unverified_user_credential: Option<String>,
    pub(crate) uses_username_as_client_id: bool,
    pub(crate) tenant_sources: TenantSources,
    pub(crate) mount_point: Option<MountPoint>,
}

pub(crate) static DEFAULT_ACCESS: ListenerAccess = ListenerAccess {
    anonymous: None,
    providers: None,
    realm: String::new(),
    anonymous_credential: None,
    unverified_user_credential: None,
    uses_username_as_client_id: false,
    tenant_sources: TenantSources::NONE,
    mount_point: None,
};

impl ListenerAccess {
    pub fn read(r: &mut Reader<'_>, listener: &ListenerId) -> Self {
        let mut choices = Anonymous::CHOICES.map(|(name, value)| (name, Some(value))).to_vec();
        choices.push(("", None));
        let tenant_sources = TenantSources::read(r, listener);
        let key = listener.key("mount_point");
        let mount_point = r.text(&key).and_then(|text| r.checked(&key, MountPoint::parse(text)));
        if mount_point.is_some() && tenant_sources.expect_a_tenant() {
            r.report_error(&[&key], "a listener for tenants cannot have a mount point");
        }
        let mut text = |setting| r.text(&listener.key(setting)).map(str::to_owned);
        Self {
            realm: text("realm").unwrap_or_default(),
            anonymous_credential: text("anonymous_credential"),
            unverified_user_credential: text("unverified_user_credential"),
            anonymous: r.choice(&listener.key("allow_anonymous"), &choices),
            providers: read_providers(r, &listener.key("auth_providers")),
            uses_username_as_client_id: r.flag(&listener.key("use_username_as_client_id")),
            tenant_sources,
            mount_point,
        }
    }

    pub(crate) fn uses(&self, provider: &str) -> bool {
        self.providers.as_ref().is_none_or(|names| names.contains(&provider))
    }

    /// Whether the provider is enabled, and the listener uses it.
    pub(crate) fn asks(&self, providers: &ProviderSelection, name: &str) -> bool {
        self.uses(name) && providers.enabled().contains(name)
    }

    pub(crate) fn uses_any(&self, enabled: &EnabledProviders) -> bool {
        (enabled.scram && self.uses(SCRAM))
            || enabled.ordered.iter().any(|provider| self.uses(provider.name))
    }

    pub(crate) fn checks_tenant_passwords(&self, providers: &ProviderSelection) -> bool {
        self.uses(BASIC) && providers.enabled().check_tenant_passwords()
    }

    /// See [`LoginContext::credential_owners`].
    pub(crate) fn credential_owners<'a>(
        &self,
        attempt: &ConnectAttempt<'a>,
    ) -> impl Iterator<Item = Option<&'a str>> + use<'a> {
        credential_owners(attempt, self.tenant_sources.assigned(attempt.peer).is_some())
    }

    pub(crate) fn login_context<'a>(
        &'a self,
        attempt: &ConnectAttempt<'_>,
        credentials: &'a CredentialStore,
        passwords: &'a Passwords,
        witness: &'a Witness<'a>,
    ) -> LoginContext<'a> {
        LoginContext {
            credentials,
            passwords,
            witness,
            realm: &self.realm,
            has_assigned_tenant: self.tenant_sources.assigned(attempt.peer).is_some(),
            accepts_unverified: self.accepts_unverified(attempt.username),
        }
    }

    /// Whether a client with this user name can count as anonymous although there are providers.
    pub(crate) fn accepts_unverified(&self, username: Option<&str>) -> bool {
        username.is_some() && self.unverified_user_credential.is_some()
    }

    /// The name of the credential whose rules apply to a client that is not authenticated.
    pub(crate) fn credential_for_anonymous(&self, username: Option<&str>) -> Option<&str> {
        let for_user = self.unverified_user_credential.as_deref().filter(|_| username.is_some());
        for_user.or(self.anonymous_credential.as_deref())
    }
}

fn read_providers(r: &mut Reader<'_>, key: &str) -> Option<Vec<&'static str>> {
    let provider = |item: &str| {
        let mut names = provider_names().chain([("scram", SCRAM)]);
        names.find(|(in_settings, _)| in_settings.eq_ignore_ascii_case(item)).map(|(_, name)| name)
    };
    r.read(key, "providers such as basic,x509,scram, or none, or empty", |text| match text {
        "" => Some(None),
        "none" => Some(Some(Vec::new())),
        list => {
            let names = items(list).map(provider).collect::<Option<Vec<_>>>()?;
            (!names.is_empty()).then_some(Some(names))
        }
    })
}
