//! The fields that the stored configurations of the JWT and HTTP providers share.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use serde::Deserialize;
use sluice_outbound::{HttpClient, HttpClientConfig, InvalidSetting, Pem};

use crate::rules::definition::{Object, no_value};
use crate::rules::permissions::AuthRules;

pub(crate) type Headers = Option<BTreeMap<String, Option<String>>>;

/// How Sluice logs in to a service.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Credentials {
    r#type: String,
    username: Option<String>,
    password: Option<String>,
    ca_cert: Option<String>,
    cert: Option<String>,
    private_key: Option<String>,
    private_key_password: Option<String>,
    // TBMQ's console notes the names of uploaded files.
    #[serde(rename = "caCertFileName")]
    _ca_cert_name: Option<String>,
    #[serde(rename = "certFileName")]
    _cert_name: Option<String>,
    #[serde(rename = "privateKeyFileName")]
    _private_key_name: Option<String>,
}

impl Credentials {
    fn add_to(self, service: &mut HttpClientConfig) -> Result<(), String> {
        if not_empty(self.private_key_password).is_some() {
            return Err("privateKeyPassword is not supported; decrypt the key".into());
        }
        service.tls.ca = public_pem(self.ca_cert, "caCert")?.map(Pem::Text);
        let certificate = public_pem(self.cert, "cert")?;
        match self.r#type.as_str() {
            "anonymous" => {}
            "basic" => {
                let password = self.password.ok_or_else(|| no_value("password"))?;
                service.basic = Some((required(self.username, "username")?, password));
            }
            "cert.PEM" => {
                if let Some(certificate) = certificate {
                    let key = required(self.private_key, "privateKey")?;
                    service.tls.client_certificate = Some((Pem::Text(certificate), Pem::Text(key)));
                }
            }
            _ => return Err("type must be anonymous, basic or cert.PEM".into()),
        }
        Ok(())
    }
}

/// Completes and checks the description of a service, whose URL comes from `url_field`.
pub(crate) fn service(
    mut service: HttpClientConfig,
    url_field: &str,
    headers: Headers,
    credentials: Option<Object<Credentials>>,
) -> Result<HttpClientConfig, String> {
    for (name, value) in headers.unwrap_or_default() {
        let value = value.ok_or_else(|| no_value(&format!("headers.{name}")))?;
        service.headers.push((name, value));
    }
    if let Some(Object(credentials)) = credentials {
        credentials.add_to(&mut service).map_err(|error| format!("credentials.{error}"))?;
    }
    HttpClient::new(&service).map_err(|error| match error {
        InvalidSetting::Url(reason) => format!("{url_field}: {reason}"),
        InvalidSetting::Header(reason) => format!("headers: {reason}"),
        InvalidSetting::CaCertificates(reason) => format!("credentials.caCert: {reason}"),
        InvalidSetting::ClientCertificate(reason) => format!("credentials.cert: {reason}"),
    })?;
    Ok(service)
}

/// The rules for clients that get none from their token or from the service.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct DefaultRules {
    #[serde(rename = "pubAuthRulePatterns", alias = "pub")]
    publish: Option<Vec<String>>,
    #[serde(rename = "subAuthRulePatterns", alias = "sub")]
    subscribe: Option<Vec<String>>,
}

impl DefaultRules {
    /// As in TBMQ, a missing list allows nothing.
    pub(crate) fn checked(self) -> Result<AuthRules, String> {
        let rules = AuthRules {
            publish: Some(self.publish.unwrap_or_default()),
            subscribe: Some(self.subscribe.unwrap_or_default()),
            rules: None,
        };
        rules.invalid_reason().map_or(Ok(rules), |reason| Err(format!("authRules: {reason}")))
    }
}

pub(crate) fn not_empty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

pub(crate) fn required(text: Option<String>, field: &str) -> Result<String, String> {
    not_empty(text).ok_or_else(|| no_value(field))
}

/// Checks a certificate or a public key, which responses will show.
pub(crate) fn public_pem(text: Option<String>, field: &str) -> Result<Option<String>, String> {
    match not_empty(text) {
        Some(text) if text.contains("PRIVATE KEY") => {
            Err(format!("{field} contains a private key"))
        }
        Some(text) if !text.contains("-----BEGIN ") => Err(format!("{field} must be PEM text")),
        text => Ok(text),
    }
}

/// TBMQ writes 0 for a number that is not set.
pub(crate) fn number(
    value: Option<u64>,
    field: &str,
    default: u64,
    range: RangeInclusive<u64>,
) -> Result<u64, String> {
    match value {
        None | Some(0) => Ok(default),
        Some(value) if range.contains(&value) => Ok(value),
        Some(_) => Err(format!("{field} must be between {} and {}", range.start(), range.end())),
    }
}
