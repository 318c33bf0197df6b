//! Reads the credentials of a target, and hides the secrets in an integration's configuration. The
//! settings have the same names as in the MQTT broker TBMQ.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::header::HeaderValue;
use serde_json::Value;
use sluice_outbound::{ConnectError, InvalidSetting, OutboundTlsConfig, Pem, split_url};
use sluice_settings::refuse_reference;

use crate::FieldError;
use crate::config_reader::ConfigReader;

pub(crate) const CREDENTIALS: &str = "clientConfiguration.credentials";
pub(crate) const SSL: &str = "clientConfiguration.ssl";
pub(crate) const CA: &str = "clientConfiguration.credentials.caCert";
const CERTIFICATE: &str = "clientConfiguration.credentials.cert";
const KIND: &str = "clientConfiguration.credentials.type";
const TOKEN: &str = "clientConfiguration.credentials.token";

/// JSON pointer to the URL to which librdkafka sends its OAuth client secret.
const TOKEN_URL: &str = "/clientConfiguration/otherProperties/sasl.oauthbearer.token.endpoint.url";

/// JSON pointers to the objects that can contain secrets. [`is_secret`] decides by name which of
/// their fields are secret.
const OBJECTS_WITH_SECRETS: [&str; 4] = [
    "/clientConfiguration/credentials",
    "/clientConfiguration/headers",
    "/clientConfiguration/kafkaHeaders",
    "/clientConfiguration/otherProperties",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CredentialsKind {
    Anonymous,
    Basic,
    Bearer,
    Certificate,
}

/// The values of `credentials.type`. The first one is the default.
const KINDS: [(&str, CredentialsKind); 4] = [
    ("anonymous", CredentialsKind::Anonymous),
    ("basic", CredentialsKind::Basic),
    ("bearer", CredentialsKind::Bearer),
    ("cert.PEM", CredentialsKind::Certificate),
];

pub(crate) struct Credentials {
    kind: CredentialsKind,
    pub(crate) username: String,
    pub(crate) password: String,
    token: String,
    pub(crate) tls: OutboundTlsConfig,
}

impl Credentials {
    /// Reads the credentials of a target that cannot send a bearer token, and that enables TLS with
    /// the setting [`SSL`].
    pub(crate) fn read(settings: &mut ConfigReader<'_>) -> Self {
        let kinds: Vec<_> =
            KINDS.into_iter().filter(|(_, kind)| *kind != CredentialsKind::Bearer).collect();
        let credentials = Self::read_one_of(settings, &kinds);
        if credentials.has_certificates() && !settings.flag(SSL, false) {
            settings.error_unless_stored(
                SSL,
                "must be true, because the credentials contain certificates",
            );
        }
        credentials
    }

    pub(crate) fn read_for_http(settings: &mut ConfigReader<'_>) -> Self {
        Self::read_one_of(settings, &KINDS)
    }

    fn read_one_of(settings: &mut ConfigReader<'_>, kinds: &[(&str, CredentialsKind)]) -> Self {
        let kind = settings.choice(KIND, kinds);
        let mut text = |key| settings.text(key).unwrap_or_default().to_owned();
        let credentials = Self {
            kind,
            username: text("clientConfiguration.credentials.username"),
            password: text("clientConfiguration.credentials.password"),
            token: text(TOKEN),
            tls: OutboundTlsConfig::default(),
        };
        let has_no_kind = settings.value(KIND).is_none();
        if !credentials.username.is_empty() && (has_no_kind || kind == CredentialsKind::Certificate)
        {
            settings.error_unless_stored(KIND, "expected basic, because a username is set");
        } else if !credentials.token.is_empty() && has_no_kind {
            settings.error_unless_stored(KIND, "expected bearer, because a token is set");
        }
        if kind == CredentialsKind::Basic && credentials.username.is_empty() {
            settings.error("clientConfiguration.credentials.username", "required");
        }
        if kind == CredentialsKind::Bearer && credentials.token.is_empty() {
            settings.error(TOKEN, "required");
        }
        Self { tls: tls(settings, kind), ..credentials }
    }

    pub(crate) fn has_certificates(&self) -> bool {
        self.tls.ca.is_some() || self.tls.client_certificate.is_some()
    }

    /// Whether these credentials are a user name and a password.
    pub(crate) fn is_basic(&self) -> bool {
        self.kind == CredentialsKind::Basic
    }

    /// Returns the value of the HTTP header `Authorization`.
    pub(crate) fn authorization(&self, settings: &mut ConfigReader<'_>) -> Option<HeaderValue> {
        let text = match self.kind {
            CredentialsKind::Anonymous | CredentialsKind::Certificate => return None,
            CredentialsKind::Basic => {
                format!("Basic {}", STANDARD.encode(format!("{}:{}", self.username, self.password)))
            }
            CredentialsKind::Bearer => format!("Bearer {}", self.token),
        };
        let Ok(mut value) = HeaderValue::try_from(text) else {
            settings.error(TOKEN, "a token must not contain line breaks or control characters");
            return None;
        };
        value.set_sensitive(true);
        Some(value)
    }
}

fn tls(settings: &mut ConfigReader<'_>, kind: CredentialsKind) -> OutboundTlsConfig {
    // Accepted for TBMQ compatibility, but ignored: its console saves the names of uploaded files.
    settings.value("clientConfiguration.credentials.caCertFileName");
    settings.value("clientConfiguration.credentials.certFileName");
    settings.value("clientConfiguration.credentials.privateKeyFileName");
    let mut pem = |key| settings.text(key).map(|text| Pem::Text(text.to_owned()));
    let ca = pem(CA);
    let certificate = pem(CERTIFICATE);
    let key = pem("clientConfiguration.credentials.privateKey");
    if certificate.is_some() != key.is_some()
        || (kind == CredentialsKind::Certificate && certificate.is_none())
    {
        settings.error(CERTIFICATE, "cert and privateKey are both required, in PEM format");
    }
    if settings.text("clientConfiguration.credentials.privateKeyPassword").is_some() {
        let reason = "encrypted keys are not supported: decrypt the key with `openssl pkey`";
        settings.error("clientConfiguration.credentials.privateKeyPassword", reason);
    }
    OutboundTlsConfig { ca, client_certificate: certificate.zip(key) }
}

/// Whether a setting or a header with this name may contain a password or a key.
pub(crate) fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let words = ["auth", "cookie", "key", "secret", "token", "password"];
    words.iter().any(|word| name.contains(word))
}

/// The passwords and keys that are not empty, by their JSON pointers.
pub fn secrets(configuration: &Value) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    for path in OBJECTS_WITH_SECRETS {
        let settings = configuration.pointer(path).and_then(Value::as_object);
        for (name, value) in settings.into_iter().flatten() {
            if is_secret(name) && !value.is_null() && value != "" {
                let name = name.replace('~', "~0").replace('/', "~1");
                found.insert(format!("{path}/{name}"), value.clone());
            }
        }
    }
    found
}

/// Reports the secrets that still contain a reference to a variable. Headers are templates, which
/// have their own check.
pub fn unreplaced_secrets(configuration: &Value) -> impl Iterator<Item = FieldError> {
    secrets(configuration).into_iter().filter_map(|(pointer, secret)| {
        let is_template = pointer.contains("/headers/") || pointer.contains("/kafkaHeaders/");
        let reason = refuse_reference(secret.as_str().filter(|_| !is_template)?).err()?;
        Some(FieldError { field: pointer[1..].replace('/', "."), reason: reason.into() })
    })
}

/// Replaces passwords and keys with `null`, because they must never be shown.
pub fn hide_secrets(configuration: &mut Value) {
    for path in OBJECTS_WITH_SECRETS {
        if let Some(Value::Object(settings)) = configuration.pointer_mut(path) {
            let secrets = settings.iter_mut().filter(|(name, _)| is_secret(name));
            secrets.for_each(|(_, secret)| *secret = Value::Null);
        }
    }
}

/// JSON pointers to the objects in which any value can be a secret, whatever its name. Their
/// values are hidden from users with read-only access, except for [`PUBLIC_HEADERS`].
const PRIVATE_OBJECTS: [&str; 3] = [
    "/clientConfiguration/headers",
    "/clientConfiguration/kafkaHeaders",
    "/clientConfiguration/otherProperties",
];
const PUBLIC_HEADERS: [&str; 3] = ["accept", "content-type", "user-agent"];

/// For users with read-only access, call this in addition to [`hide_secrets`]. It hides headers,
/// Kafka properties, the URL's path and the request body, because any of them can contain secrets.
pub fn hide_private_settings(configuration: &mut Value) {
    for path in PRIVATE_OBJECTS {
        if let Some(Value::Object(settings)) = configuration.pointer_mut(path) {
            let is_public = |name: &str| PUBLIC_HEADERS.contains(&&*name.to_ascii_lowercase());
            let private = settings.iter_mut().filter(|(name, _)| !is_public(name));
            private.for_each(|(_, value)| *value = Value::Null);
        }
    }
    for path in ["/clientConfiguration/body", "/clientConfiguration/receiveBody"] {
        if let Some(body) = configuration.pointer_mut(path) {
            *body = Value::Null;
        }
    }
    if let Some(url) = configuration.pointer_mut("/clientConfiguration/restEndpointUrl") {
        *url = url.as_str().map(redact_url).into();
    }
}

/// Returns the URL without user name, password, path and query.
fn redact_url(url: &str) -> String {
    let (server, path) = split_url(url);
    let (scheme, host) = server.split_once("://").unwrap_or(("http", server));
    let host = host.rsplit('@').next().unwrap_or_default();
    format!("{scheme}://{host}/{}", if path == "/" { "" } else { "…" })
}

/// Fills in each secret that is `null` or missing in `configuration` with its value in `previous`,
/// unless its whole parent object is missing. Fails if such a secret would go to a new destination:
/// otherwise, an administrator could read it by sending it to their own server.
pub fn keep_secrets(configuration: &mut Value, previous: &Value) -> Result<(), Vec<FieldError>> {
    // `hide_secrets` hides the token URL, because the name of its property contains "token". So the
    // URL is `null` unless the administrator has entered it again.
    let new_token_url = configuration.pointer(TOKEN_URL).filter(|url| !url.is_null());
    let is_new_destination = destination(configuration) != destination(previous)
        || new_token_url.is_some_and(|url| Some(url) != previous.pointer(TOKEN_URL));
    let mut errors = Vec::new();
    for path in OBJECTS_WITH_SECRETS {
        let (Some(Value::Object(settings)), Some(Value::Object(previous))) =
            (configuration.pointer_mut(path), previous.pointer(path))
        else {
            continue;
        };
        for (name, secret) in previous.iter().filter(|(name, _)| is_secret(name)) {
            let value = settings.entry(name).or_insert(Value::Null);
            if !value.is_null() {
                continue;
            }
            if is_new_destination && secret.as_str().is_some_and(|secret| !secret.is_empty()) {
                let field = format!("{}.{name}", path[1..].replace('/', "."));
                let reason =
                    "the address has changed: enter this secret again, or \"\" to remove it";
                errors.push(FieldError { field, reason: reason.into() });
            } else {
                *value = secret.clone();
            }
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

/// The settings that determine which server gets the secrets, and whether the connection to it is
/// encrypted.
fn destination(configuration: &Value) -> Vec<Value> {
    let client = &configuration["clientConfiguration"];
    let server = client["restEndpointUrl"].as_str().map(|url| split_url(url).0);
    let settings =
        ["host", "port", "otherAddresses", "ssl", "bootstrapServers"].map(|name| &client[name]);
    // These librdkafka properties override the settings above.
    let properties = ["bootstrap.servers", "metadata.broker.list", "security.protocol"];
    let properties = properties.map(|name| &client["otherProperties"][name]);
    // A shared proxy chooses the server by this header.
    let headers = client["headers"].as_object().into_iter().flatten();
    let host = headers.filter(|(name, _)| name.eq_ignore_ascii_case("host")).map(|(_, host)| host);
    settings.into_iter().chain(properties).chain(host).cloned().chain([server.into()]).collect()
}

/// Returns the value of `result`, or records its error for the field that caused it.
/// `address_field` is the key of the URL or the host.
pub(crate) fn value_or_report<T>(
    settings: &mut ConfigReader<'_>,
    address_field: &str,
    result: Result<T, InvalidSetting>,
) -> Option<T> {
    let error = match result {
        Ok(value) => return Some(value),
        Err(error) => error,
    };
    let field = match error {
        InvalidSetting::Url(_) | InvalidSetting::Header(_) => address_field,
        InvalidSetting::CaCertificates(_) => CA,
        InvalidSetting::ClientCertificate(_) => CERTIFICATE,
    };
    settings.error(field, error.to_string());
    None
}

/// Attributes a connection failure to the setting that most likely caused it.
pub(crate) fn connect_error(address_field: &str, error: &ConnectError) -> FieldError {
    let field = match error {
        ConnectError::Tls(_) => CA,
        ConnectError::Resolve(..)
        | ConnectError::PrivateAddress(_)
        | ConnectError::Connect(_)
        | ConnectError::Proxy(_)
        | ConnectError::NotTls(_)
        | ConnectError::TlsDeclined
        | ConnectError::ServerName => address_field,
    };
    FieldError { field: field.into(), reason: error.to_string() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{TargetRestrictions, kinds, open};

    /// Only the HTTP target can send a token. If the others accepted the setting, they would
    /// connect without credentials.
    #[tokio::test]
    async fn only_http_accepts_a_bearer_token() {
        let credentials = json!({ "type": "bearer", "token": "t" });
        let configuration = json!({ "clientConfiguration": { "credentials": credentials } });
        // Files have no credentials.
        for kind in kinds().iter().copied().filter(|kind| !["FILE", "REPUBLISH"].contains(kind)) {
            let opened = open(kind, &configuration, &TargetRestrictions::default());
            let errors = opened.err().unwrap_or_default();
            let error =
                errors.iter().find(|error| error.field == "clientConfiguration.credentials.type");
            let expected =
                (kind != "HTTP").then_some("expected one of: anonymous, basic, cert.PEM");
            assert_eq!(error.map(|error| error.reason.as_str()), expected, "{kind}");
        }
    }

    #[tokio::test]
    async fn the_file_names_that_tbmq_saves_are_accepted() {
        let configuration = json!({ "clientConfiguration": {
            "restEndpointUrl": "http://example.com/",
            "credentials": {"caCertFileName": "a", "certFileName": "b", "privateKeyFileName": "c"},
        }});
        assert_eq!(open("HTTP", &configuration, &TargetRestrictions::default()).err(), None);
    }

    /// INT-5: users with read-only access to an integration see none of its secrets.
    #[test]
    fn private_settings_are_hidden() {
        let mut configuration = json!({ "topicFilters": ["a/#"], "clientConfiguration": {
            "restEndpointUrl": "https://user:secret@example.com:8443/secret?token=secret",
            "headers": { "X-Signature": "secret", "Content-Type": "text/plain" },
            "kafkaHeaders": { "signature": "secret" },
            "otherProperties": { "sasl.jaas.config": "secret" },
            "body": "{\"api\": \"secret\"}",
        }});
        hide_private_settings(&mut configuration);
        let expected = json!({ "topicFilters": ["a/#"], "clientConfiguration": {
            "restEndpointUrl": "https://example.com:8443/…",
            "headers": { "X-Signature": null, "Content-Type": "text/plain" },
            "kafkaHeaders": { "signature": null },
            "otherProperties": { "sasl.jaas.config": null },
            "body": null,
        }});
        assert_eq!(configuration, expected);
        for url in ["https://example.com", "https://example.com/"] {
            assert_eq!(redact_url(url), "https://example.com/");
        }
    }

    /// INT-5: an administrator cannot redirect a stored secret to another server.
    #[test]
    fn secrets_are_kept_only_for_the_same_destination() {
        let previous = json!({ "clientConfiguration": {
            "restEndpointUrl": "https://a/", "kafkaHeaders": { "token": "secret" },
        }});
        let mut shown = previous.clone();
        hide_secrets(&mut shown);
        assert!(!shown.to_string().contains("secret"), "{shown}");
        let keeps_secret = |name: &str, value: Value| {
            let mut changed = shown.clone();
            changed["clientConfiguration"][name] = value;
            keep_secrets(&mut changed, &previous).map(|()| changed.to_string().contains("secret"))
        };
        assert_eq!(keeps_secret("restEndpointUrl", json!("https://a/other")), Ok(true));
        for (name, value) in [
            ("restEndpointUrl", json!("http://a/")),
            ("restEndpointUrl", json!("https://a:1/")),
            ("host", json!("b")),
            ("port", json!(1)),
            ("headers", json!({ "Host": "b" })),
            ("bootstrapServers", json!("b")),
            ("otherProperties", json!({ "metadata.broker.list": "b" })),
            ("otherProperties", json!({ "sasl.oauthbearer.token.endpoint.url": "b" })),
        ] {
            let errors = keeps_secret(name, value).expect_err(name);
            assert_eq!(errors[0].field, "clientConfiguration.kafkaHeaders.token");
        }
    }
}
