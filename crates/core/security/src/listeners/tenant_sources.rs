//! The ways in which a listener learns the tenant of a client before its login.

use sluice_mqtt::mount::{InvalidTenantName, TenantName};
use sluice_settings::Reader;
use sluice_telemetry::{ListenerId, ListenerKind};

use crate::credentials::identity::{ConnectAttempt, PeerIdentity};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TenantSources {
    fixed: Option<TenantName>,
    certificate_field: Option<SubjectField>,
    /// In lower case, with a leading dot.
    domain: Option<String>,
    separator: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubjectField {
    Organization,
    Unit,
}

impl TenantSources {
    pub(crate) const NONE: Self =
        Self { fixed: None, certificate_field: None, domain: None, separator: None };

    pub(crate) fn read(r: &mut Reader<'_>, listener: &ListenerId) -> Self {
        let key = listener.key("tenant");
        let fixed = r.text(&key).map(TenantName::new).transpose();
        let mut sources = Self {
            fixed: r.checked(&key, fixed.map_err(|error| error.to_string())).flatten(),
            separator: r.text(&listener.key("tenant_separator")).map(str::to_owned),
            ..Self::NONE
        };
        if [ListenerKind::Ssl, ListenerKind::Wss].contains(&listener.kind()) {
            let fields = [
                ("O", Some(SubjectField::Organization)),
                ("OU", Some(SubjectField::Unit)),
                ("", None),
            ];
            sources.certificate_field =
                r.choice(&listener.key("tenant_certificate_field"), &fields);
            let suffix =
                |domain: &str| format!(".{}", domain.trim_matches(['*', '.']).to_ascii_lowercase());
            sources.domain = r.text(&listener.key("tenant_domain")).map(suffix);
        }
        sources
    }

    pub(crate) fn expect_a_tenant(&self) -> bool {
        *self != Self::NONE
    }

    /// Whether a client of this tenant, or of none, can use the listener.
    pub(crate) fn admit(&self, tenant: Option<&str>) -> bool {
        match tenant {
            Some(name) => self.fixed.as_ref().is_none_or(|fixed| fixed.as_str() == name),
            None => !self.expect_a_tenant(),
        }
    }

    /// Fills in the tenant that the client names, and removes it from the user name.
    pub(crate) fn apply<'a>(&'a self, attempt: &ConnectAttempt<'a>) -> ConnectAttempt<'a> {
        let parts = attempt.username.and_then(|name| name.split_once(self.separator.as_deref()?));
        let (prefix, own_name) = parts.unzip();
        let tenant = prefix.or(attempt.tenant).or_else(|| self.of_connection(attempt.peer).next());
        ConnectAttempt { tenant, username: own_name.or(attempt.username), ..*attempt }
    }

    /// Checks the result of [`Self::apply`].
    pub(crate) fn check(&self, attempt: &ConnectAttempt<'_>) -> Result<(), String> {
        if self.in_certificate(attempt.peer).is_some_and(<[String]>::is_empty) {
            return Err("the client's certificate names no tenant".into());
        }
        match attempt.tenant {
            None if self.expect_a_tenant() => {
                Err("the listener expects a tenant, but the client names none".into())
            }
            Some(name) if TenantName::new(name).is_err() => Err(InvalidTenantName.to_string()),
            Some(name) if self.of_connection(attempt.peer).any(|other| other != name) => {
                Err("the listener, certificate, host name and user name do not agree on the tenant"
                    .into())
            }
            Some(_) | None => Ok(()),
        }
    }

    /// The tenant that the operator or a CA has chosen, rather than the client.
    pub(crate) fn assigned<'a>(&'a self, peer: &'a PeerIdentity) -> Option<&'a str> {
        let certified = self.in_certificate(peer).and_then(<[String]>::first).map(String::as_str);
        self.fixed.as_ref().map(TenantName::as_str).or(certified)
    }

    fn of_connection<'a>(&'a self, peer: &'a PeerIdentity) -> impl Iterator<Item = &'a str> {
        let certified = self.in_certificate(peer).into_iter().flatten().map(String::as_str);
        let host =
            peer.server_name.as_deref().and_then(|host| host.strip_suffix(self.domain.as_deref()?));
        self.fixed.iter().map(TenantName::as_str).chain(certified).chain(host)
    }

    fn in_certificate<'a>(&self, peer: &'a PeerIdentity) -> Option<&'a [String]> {
        let certificate = peer.named_certificate()?;
        Some(match self.certificate_field? {
            SubjectField::Organization => certificate.organizations.as_slice(),
            SubjectField::Unit => certificate.units.as_slice(),
        })
    }
}
