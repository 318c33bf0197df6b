//! The settings under `security.oidc`.

use std::path::PathBuf;

use oauth2::url::{Host, Url};
use ring::digest::{SHA256, digest};
use sluice_outbound::{OutboundTlsConfig, Pem};
use sluice_settings::Reader;
use sluice_user_files::csv::split_fields;

const ISSUER: &str = "security.oidc.issuer";
const CLIENT_ID: &str = "security.oidc.client-id";
pub(super) const CLIENT_AUTHENTICATION: &str = "security.oidc.client-authentication";
const REDIRECT_URI: &str = "security.oidc.redirect-uri";
pub(super) const ROLES_CLAIM: &str = "security.oidc.roles-claim";
pub(super) const ADMINISTRATOR_ROLES: &str = "security.oidc.administrator-roles";
pub(super) const VIEWER_ROLES: &str = "security.oidc.viewer-roles";
const CA_FILE: &str = "security.oidc.ca-file";

/// How the client secret is sent (OpenID Connect Core 1.0, section 9).
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientAuthentication {
    Auto,
    Basic,
    Post,
}

#[derive(Clone, PartialEq, Eq)]
pub struct OidcConfig {
    pub(super) issuer: String,
    pub(super) client_id: String,
    /// `None` for a public client.
    pub(super) client_secret: Option<String>,
    pub(super) client_authentication: ClientAuthentication,
    pub(super) redirect_uri: String,
    /// The scopes other than `openid`.
    pub(super) scopes: Vec<String>,
    pub(super) username_claim: String,
    pub(super) roles_claim: String,
    pub(super) administrator_roles: Vec<String>,
    pub(super) viewer_roles: Vec<String>,
    ca_file: Option<PathBuf>,
}

impl OidcConfig {
    /// Returns `None` if no issuer is set.
    pub fn read(r: &mut Reader<'_>) -> Option<Self> {
        let scopes = r.text("security.oidc.scopes").unwrap_or_default().split([' ', ',']);
        let config = Self {
            issuer: url(r, ISSUER),
            client_id: r.text(CLIENT_ID).unwrap_or_default().to_owned(),
            client_secret: r.secret("security.oidc.client-secret").map(str::to_owned),
            client_authentication: r.choice(
                CLIENT_AUTHENTICATION,
                &[
                    ("auto", ClientAuthentication::Auto),
                    ("basic", ClientAuthentication::Basic),
                    ("post", ClientAuthentication::Post),
                ],
            ),
            redirect_uri: url(r, REDIRECT_URI),
            scopes: scopes
                .filter(|scope| !matches!(*scope, "" | "openid"))
                .map(str::to_owned)
                .collect(),
            username_claim: r.text("security.oidc.username-claim").unwrap_or("sub").to_owned(),
            roles_claim: r.text(ROLES_CLAIM).unwrap_or_default().to_owned(),
            administrator_roles: names(r, ADMINISTRATOR_ROLES),
            viewer_roles: names(r, VIEWER_ROLES),
            ca_file: r.text(CA_FILE).map(PathBuf::from),
        };
        if config.issuer.is_empty() {
            return None;
        }
        config.check(r);
        Some(config)
    }

    fn check(&self, r: &mut Reader<'_>) {
        for (key, value) in [
            (CLIENT_ID, &self.client_id),
            (REDIRECT_URI, &self.redirect_uri),
            (ROLES_CLAIM, &self.roles_claim),
        ] {
            if value.is_empty() {
                r.report_error(&[key], "OpenID Connect needs this setting");
            }
        }
        if self.administrator_roles.is_empty() && self.viewer_roles.is_empty() {
            r.report_error(&[ADMINISTRATOR_ROLES, VIEWER_ROLES], "set one, or nobody can log in");
        }
        if self.ca_file.is_some() {
            r.checked(CA_FILE, self.tls().load().map(drop).map_err(|error| error.to_string()));
        }
        if web_url(&self.issuer).is_some_and(|url| url.scheme() == "http" && !is_loopback(&url)) {
            let risk = "anyone who can alter its traffic can log in";
            r.warnings.push(format!("{ISSUER} does not use HTTPS, so {risk}"));
        }
    }

    pub(super) fn tls(&self) -> OutboundTlsConfig {
        OutboundTlsConfig {
            ca: self.ca_file.clone().map(Pem::File),
            ..OutboundTlsConfig::default()
        }
    }

    /// Changes with the settings that decide who has which role, which ends earlier logins.
    pub(crate) fn revision(&self) -> u64 {
        let Self { issuer, client_id, roles_claim, administrator_roles, viewer_roles, .. } = self;
        let text =
            serde_json::json!([issuer, client_id, roles_claim, administrator_roles, viewer_roles]);
        let hash = digest(&SHA256, text.to_string().as_bytes());
        u64::from_le_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

/// Parses an HTTP or HTTPS URL without a fragment.
pub(super) fn web_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    (matches!(url.scheme(), "http" | "https") && url.fragment().is_none()).then_some(url)
}

fn is_loopback(url: &Url) -> bool {
    url.host().is_some_and(|host| match host {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    })
}

fn url(r: &mut Reader<'_>, key: &str) -> String {
    r.read(key, "URL", |text| (text.is_empty() || web_url(text).is_some()).then(|| text.to_owned()))
}

/// A name with a comma, such as that of a directory group, is in double quotes.
fn names(r: &mut Reader<'_>, key: &str) -> Vec<String> {
    let names = r.read(key, "names", |text| split_fields(&text.replace('\n', " "), ','));
    names.into_iter().filter(|name| !name.is_empty()).collect()
}
