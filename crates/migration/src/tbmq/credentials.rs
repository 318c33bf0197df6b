//! Translates the credentials of TBMQ. They have the same types as those of Sluice.

use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use serde_json::Value;
use sluice_security::{
    AuthRules, Certificate, ClientType, CredentialDraft, ImportedCredential, ImportedPassword,
    Proof, Scram, ScramHash,
};

use super::{RestApi, pages};
use crate::{Import, ImportError, read_text};

const CREDENTIALS: &str = "/api/mqtt/client/credentials";
/// TBMQ creates this credential for its web console.
const CONSOLE_CREDENTIAL: &str = "TBMQ WebSockets MQTT Credentials";
/// TBMQ derives all SCRAM keys with this iteration count.
const SCRAM_ITERATIONS: u32 = 4096;

/// A credential in the REST API, or a row of the table `mqtt_client_credentials`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Credential {
    name: String,
    #[serde(alias = "client_type")]
    client_type: ClientType,
    #[serde(alias = "credentials_type")]
    credentials_type: String,
    /// A JSON document, whose fields depend on `credentials_type`.
    #[serde(alias = "credentials_value")]
    credentials_value: String,
    #[serde(default)]
    additional_info: Value,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Basic {
    client_id: Option<String>,
    user_name: Option<String>,
    password: Option<String>,
    auth_rules: Option<AuthRules>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ScramKeys {
    user_name: String,
    salt: String,
    server_key: String,
    stored_key: String,
    algorithm: String,
    auth_rules: Option<AuthRules>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CommonName {
    cert_cn_pattern: String,
    #[serde(default)]
    cert_cn_is_regex: bool,
    auth_rules_mapping: Option<BTreeMap<String, AuthRules>>,
}

/// Adds the credentials from the REST API.
pub(super) fn read(api: &mut dyn RestApi, import: &mut Import) -> Result<(), String> {
    #[derive(Deserialize)]
    struct Listed {
        id: String,
    }
    let mut refused = Refused::default();
    for Listed { id } in pages(api, CREDENTIALS)? {
        // An administrator may have deleted it since the list was read.
        let Some(body) = api.get(&format!("{CREDENTIALS}/{id}"))? else { continue };
        let credential =
            serde_json::from_value(body).map_err(|error| format!("{CREDENTIALS}/{id}: {error}"))?;
        add(credential, import, &mut refused);
    }
    refused.note(import);
    Ok(())
}

/// Adds the credentials from a dump of TBMQ's table `mqtt_client_credentials`.
pub(super) fn read_file(path: &Path, import: &mut Import) -> Result<(), ImportError> {
    let mut refused = Refused::default();
    for (index, line) in read_text(path)?.lines().enumerate() {
        let credential = serde_json::from_str(line).map_err(|error| ImportError::Line {
            path: path.into(),
            line: index + 1,
            problem: error.to_string(),
        })?;
        add(credential, import, &mut refused);
    }
    refused.note(import);
    Ok(())
}

/// The names of credentials that are not imported.
#[derive(Default)]
struct Refused {
    without_hash: Vec<String>,
    invalid: Vec<String>,
}

impl Refused {
    fn note(self, import: &mut Import) {
        if !self.without_hash.is_empty() {
            import.notes.push(format!(
                "credentials whose passwords this release of TBMQ does not return, so they are not \
                 imported: {}; add --credentials (docs/migration.md)",
                self.without_hash.join(", ")
            ));
        }
        import.notes.extend(self.invalid);
    }
}

fn add(credential: Credential, import: &mut Import, refused: &mut Refused) {
    if credential.name == CONSOLE_CREDENTIAL {
        return;
    }
    let name = credential.name.clone();
    let added = match credential.credentials_type.as_str() {
        "MQTT_BASIC" => credential.basic().map(|basic| match basic {
            Some(basic) => import.credentials.push(basic),
            None => refused.without_hash.push(name.clone()),
        }),
        "SCRAM" => credential.scram().map(|draft| import.other_credentials.push(draft)),
        "X_509" => credential.certificate().map(|draft| import.other_credentials.push(draft)),
        other => Err(format!("unknown type {other}")),
    };
    if let Err(problem) = added {
        refused.invalid.push(format!("credential {name}: {problem}; not imported"));
    }
}

impl Credential {
    fn value<'a, T: Deserialize<'a>>(&'a self) -> Result<T, String> {
        serde_json::from_str(&self.credentials_value).map_err(|error| error.to_string())
    }

    /// Returns `None` if the credential has a password, but TBMQ did not return its hash.
    fn basic(self) -> Result<Option<ImportedCredential>, String> {
        let value: Basic = self.value()?;
        if value.password.is_none() && self.additional_info["mqttBasicPasswordIsSet"] == true {
            return Ok(None);
        }
        let rules = checked(value.auth_rules)?;
        let not_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        Ok(Some(ImportedCredential {
            name: Some(self.name),
            client_type: Some(self.client_type),
            client_id: not_empty(value.client_id),
            username: not_empty(value.user_name),
            password: value.password.map(ImportedPassword::Hash),
            publish: rules.publish,
            subscribe: rules.subscribe,
            rules: None,
        }))
    }

    fn scram(self) -> Result<CredentialDraft, String> {
        let value: ScramKeys = self.value()?;
        let hash = match value.algorithm.as_str() {
            "SHA_256" => ScramHash::Sha256,
            "SHA_512" => ScramHash::Sha512,
            other => return Err(format!("unknown algorithm {other}")),
        };
        let bytes = |text: &str| BASE64_STANDARD.decode(text).map_err(|error| error.to_string());
        let scram = Scram {
            username: value.user_name.clone(),
            hash,
            salt: bytes(&value.salt)?,
            iterations: SCRAM_ITERATIONS,
            stored_key: bytes(&value.stored_key)?,
            server_key: bytes(&value.server_key)?,
            rules: checked(value.auth_rules)?,
        };
        Ok(self.draft(Proof::Scram(scram)))
    }

    fn certificate(self) -> Result<CredentialDraft, String> {
        let value: CommonName = self.value()?;
        let rules = value.auth_rules_mapping.unwrap_or_default().into_iter();
        let rules = rules.map(|(keyword, rules)| Ok((keyword, checked(Some(rules))?)));
        let certificate = Certificate {
            cn: value.cert_cn_pattern.clone(),
            is_expression: value.cert_cn_is_regex,
            rules: rules.collect::<Result<_, String>>()?,
        };
        Ok(self.draft(Proof::Certificate(certificate)))
    }

    fn draft(self, proof: Proof) -> CredentialDraft {
        let Self { name, client_type, .. } = self;
        CredentialDraft { id: None, name, client_type, proof, password: None }
    }
}

/// Validates the rules, because TBMQ accepts a few regular expressions that Sluice does not
/// support.
fn checked(rules: Option<AuthRules>) -> Result<AuthRules, String> {
    let rules = rules.unwrap_or_default();
    rules.invalid_reason().map_or(Ok(rules), Err)
}
