//! Translates the credentials of TBMQ. Both brokers have the same credential types.

use std::collections::BTreeMap;
use std::path::Path;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use sluice_security::definition::{no_value, parse_json};
use sluice_security::{
    AuthRules, Certificate, ClientType, CredentialDraft, CredentialValue, ImportedCredential,
    ImportedPassword, Scram, ScramHash, as_filter,
};

use super::pages::pages;
use crate::live::rest::{RestApi, get, json_problem};
use crate::{Import, ImportError, read_text};

const CREDENTIALS: &str = "/api/mqtt/client/credentials";
/// TBMQ creates this credential for its own web console, so it is not imported.
const CONSOLE_CREDENTIAL: &str = "TBMQ WebSockets MQTT Credentials";
/// TBMQ derives all SCRAM keys with this iteration count.
const SCRAM_ITERATIONS: u32 = 4096;

/// A credential in the REST API, or a row of the table `mqtt_client_credentials`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TbmqCredential {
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
    #[serde(flatten)]
    others: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct TbmqBasicValue {
    client_id: Option<String>,
    user_name: Option<String>,
    password: Option<String>,
    auth_rules: Option<AuthRules>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TbmqScramValue {
    user_name: String,
    salt: String,
    server_key: String,
    stored_key: String,
    algorithm: String,
    auth_rules: Option<AuthRules>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TbmqCertificateValue {
    cert_cn_pattern: String,
    #[serde(default)]
    cert_cn_is_regex: bool,
    client_id_pattern: Option<String>,
    auth_rules_mapping: Option<BTreeMap<String, AuthRules>>,
}

/// Adds the credentials from the REST API.
pub(super) fn read(api: &mut dyn RestApi, import: &mut Import) -> Result<(), String> {
    #[derive(Deserialize)]
    struct ListEntry {
        id: String,
    }
    let mut skipped = Skipped::default();
    for ListEntry { id } in pages(api, CREDENTIALS, Some("id"), import)? {
        // An administrator may have deleted it since the list was read.
        let Some(credential) = get(api, &format!("{CREDENTIALS}/{id}"))? else { continue };
        add(credential, import, &mut skipped);
    }
    skipped.report(import);
    Ok(())
}

/// Adds the credentials from a dump of TBMQ's table `mqtt_client_credentials`.
pub(super) fn read_file(path: &Path, import: &mut Import) -> Result<(), ImportError> {
    let mut skipped = Skipped::default();
    for (index, line) in read_text(path)?.lines().enumerate() {
        let credential = serde_json::from_str(line).map_err(|error| ImportError::Line {
            path: path.into(),
            line: index + 1,
            problem: json_problem(&error),
        })?;
        add(credential, import, &mut skipped);
    }
    skipped.report(import);
    Ok(())
}

/// The credentials that are not imported.
#[derive(Default)]
struct Skipped {
    /// The names of the credentials whose password hash is missing.
    missing_hashes: Vec<String>,
    /// One note for each invalid credential.
    invalid: Vec<String>,
    /// The names of those that are for certificates.
    certificates: Vec<String>,
}

impl Skipped {
    fn report(self, import: &mut Import) {
        if !self.missing_hashes.is_empty() {
            import.stops.push(format!(
                "this TBMQ release does not return password hashes, so these credentials were \
                 not imported: {}; add --credentials (docs/migration.md)",
                self.missing_hashes.join(", ")
            ));
        }
        import.stops.extend(self.invalid);
        // An expression, or the name of an intermediate CA, may match the same certificates.
        let mut imported = import.other_credentials.iter().map(|draft| &draft.value);
        if imported.any(|value| matches!(value, CredentialValue::Certificate(_))) {
            import.lifted_denials.extend(self.certificates.iter().map(|name| {
                format!(
                    "credential {name}: without it, its clients may get the topics of another \
                     certificate credential; correct it in TBMQ, or in the file for --credentials"
                )
            }));
        }
    }
}

fn add(credential: TbmqCredential, import: &mut Import, skipped: &mut Skipped) {
    if credential.name == CONSOLE_CREDENTIAL {
        return;
    }
    let name = credential.name.clone();
    let added = match credential.credentials_type.as_str() {
        "MQTT_BASIC" => credential.basic().map(|basic| match basic {
            Some(basic) => import.credentials.push(basic),
            None => skipped.missing_hashes.push(name.clone()),
        }),
        "SCRAM" => credential.scram().map(|draft| import.other_credentials.push(draft)),
        // TBMQ 2.1 and earlier call this type `SSL`.
        "X_509" | "SSL" => {
            let draft = credential.certificate();
            skipped.certificates.extend(draft.is_err().then(|| name.clone()));
            draft.map(|draft| import.other_credentials.push(draft))
        }
        other => Err(format!("unknown type {other}")),
    };
    if let Err(problem) = added {
        skipped.invalid.push(format!("credential {name}: {problem}; not imported"));
    }
}

impl TbmqCredential {
    fn value<T: DeserializeOwned>(&self) -> Result<T, String> {
        let restrictions = ["clientId", "userName", "password"];
        if let Some(name) = restrictions.iter().find(|name| self.others.contains_key(**name)) {
            return Err(format!("{name} belongs in credentialsValue"));
        }
        parse_json(self.credentials_value.as_bytes())
    }

    /// Returns `None` if the credential has a password, but TBMQ did not return its hash.
    fn basic(self) -> Result<Option<ImportedCredential>, String> {
        let value: TbmqBasicValue = self.value()?;
        let is_set = self.additional_info.get("mqttBasicPasswordIsSet");
        if value.password.is_none() && is_set.is_some_and(|is_set| is_set != false) {
            return Ok(None);
        }
        let rules = translate_rules(value.auth_rules)?;
        let has_empty_list =
            [&rules.publish, &rules.subscribe].into_iter().flatten().any(Vec::is_empty);
        let not_empty = |text: Option<String>| text.filter(|text| !text.is_empty());
        let (client_id, username) = (not_empty(value.client_id), not_empty(value.user_name));
        if client_id.is_none() && username.is_none() {
            return Err("it has neither a clientId nor a userName".into());
        }
        Ok(Some(ImportedCredential {
            realm: None,
            name: Some(self.name),
            client_type: Some(self.client_type),
            client_id,
            username,
            password: value.password.map(ImportedPassword::Hash),
            publish: rules.publish,
            subscribe: rules.subscribe,
            // In TBMQ, an empty `publish` or `subscribe` list denies all topics. In an
            // `ImportedCredential`, it does so only if `rules` is `Some`. So in that case, set
            // `rules` to an empty list.
            rules: has_empty_list.then(Vec::new),
            ..ImportedCredential::default()
        }))
    }

    fn scram(self) -> Result<CredentialDraft, String> {
        let value: TbmqScramValue = self.value()?;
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
            rules: translate_rules(value.auth_rules)?,
        };
        Ok(self.draft(CredentialValue::Scram(scram)))
    }

    fn certificate(self) -> Result<CredentialDraft, String> {
        let value: TbmqCertificateValue = self.value()?;
        let pattern = value.cert_cn_pattern;
        if pattern.is_empty() {
            return Err(no_value("certCnPattern"));
        }
        if value.client_id_pattern.is_some_and(|pattern| !pattern.is_empty()) {
            return Err("Sluice cannot enforce clientIdPattern; use ${cn} in the rules".into());
        }
        let is_expression = value.cert_cn_is_regex;
        let certificate = Certificate {
            // In TBMQ, the expression can match any part of the name. In Sluice, it must match the
            // whole name.
            cn: if is_expression { format!(".*(?:{pattern}).*") } else { pattern },
            is_expression,
            rules: rules_by_keyword(value.auth_rules_mapping.unwrap_or_default())?,
        };
        match certificate.invalid_reason() {
            Some(problem) => Err(problem),
            None => Ok(self.draft(CredentialValue::Certificate(certificate))),
        }
    }

    fn draft(self, value: CredentialValue) -> CredentialDraft {
        let Self { name, client_type, .. } = self;
        let (id, realm, tenancy, password) = Default::default();
        CredentialDraft { id, name, client_type, realm, tenancy, value, password }
    }
}

/// TBMQ combines the rules of all regular expressions that match a part of the common name. Sluice
/// looks for keywords (plain substrings) instead, and uses only the rules of the longest one. So
/// each keyword also gets the rules of the keywords that it contains.
fn rules_by_keyword(
    mapping: BTreeMap<String, AuthRules>,
) -> Result<Vec<(String, AuthRules)>, String> {
    if mapping.is_empty() {
        return Err("it has no topic rules, so TBMQ refuses its clients".into());
    }
    let entries = mapping.iter().map(|(expression, rules)| Ok((keyword(expression)?, rules)));
    let entries = entries.collect::<Result<Vec<_>, String>>()?;
    let mut combined = BTreeMap::new();
    for (keyword, _) in &entries {
        let mut publish = Vec::new();
        let mut subscribe = Vec::new();
        for (_, rules) in entries.iter().filter(|(other, _)| keyword.contains(other)) {
            publish.extend(rules.publish.iter().flatten().cloned());
            subscribe.extend(rules.subscribe.iter().flatten().cloned());
        }
        let rules = AuthRules { publish: Some(publish), subscribe: Some(subscribe), rules: None };
        combined.insert(keyword.clone(), prevent_filter_matching(rules));
    }
    Ok(combined.into_iter().collect())
}

/// Returns the text that an expression such as `.*pump.*` searches for. Any other `.` is treated as
/// a literal dot.
fn keyword(expression: &str) -> Result<String, String> {
    let text = expression.trim_start_matches(".*").trim_end_matches(".*").replace(r"\.", ".");
    if text.contains(|c| r"\^$|?*+()[]{}".contains(c)) {
        return Err(format!("authRulesMapping: {expression:?} cannot be written as a keyword"));
    }
    Ok(text)
}

/// Rewrites the rules so that they mean the same in Sluice. Fails if a rule uses one of the few
/// regular expression features that TBMQ supports, but Sluice does not.
fn translate_rules(rules: Option<AuthRules>) -> Result<AuthRules, String> {
    let mut rules = prevent_filter_matching(rules.unwrap_or_default());
    // A missing list denies all topics in TBMQ, but allows them in Sluice.
    rules.publish.get_or_insert_default();
    rules.subscribe.get_or_insert_default();
    rules.invalid_reason().map_or(Ok(rules), Err)
}

/// Sluice treats a rule such as `cmd/#` both as a regular expression and as a topic filter. TBMQ
/// treats it only as a regular expression. Wrapping the rule in `(?:…)` gives TBMQ's behaviour.
///
/// Most subscribe rules must still act as filters: in TBMQ, `cmd/#` and `cmd/\+` allow a wildcard
/// subscription, and the client then receives all matching messages. So a subscribe rule is wrapped
/// only if it has an unescaped `+` level.
fn prevent_filter_matching(mut rules: AuthRules) -> AuthRules {
    // In a regular expression, `a/+/b` repeats the slash. It is not a wildcard.
    let has_plus_level = |text: &&mut String| text.split('/').any(|level| level == "+");
    let subscribe = rules.subscribe.iter_mut().flatten().filter(has_plus_level);
    for expression in rules.publish.iter_mut().flatten().chain(subscribe) {
        if as_filter(expression).is_some() {
            *expression = format!("(?:{expression})");
        }
    }
    rules
}

/// Adds a note about subscribe rules that allow a wildcard filter, but may not allow the topics
/// that it matches. TBMQ checks only the filter, while Sluice also checks the topic of each
/// message.
pub(super) fn note_wildcard_rules(import: &mut Import) {
    // Pairs of a credential's name and its subscribe rules.
    let mut lists = Vec::new();
    for credential in &import.credentials {
        lists.push((credential.name.as_deref().unwrap_or_default(), &credential.subscribe));
    }
    for CredentialDraft { name, value, .. } in &import.other_credentials {
        match value {
            CredentialValue::Basic(basic) => lists.push((name, &basic.rules.subscribe)),
            CredentialValue::Scram(scram) => lists.push((name, &scram.rules.subscribe)),
            CredentialValue::Certificate(Certificate { rules, .. }) => {
                lists.extend(rules.iter().map(|(_, rules)| (name.as_str(), &rules.subscribe)));
            }
        }
    }
    let mut affected = Vec::new();
    for (name, expressions) in lists {
        for expression in expressions.iter().flatten() {
            let has_wildcard = ["#", r"\+", "[+]"].iter().any(|text| expression.contains(text));
            if has_wildcard && as_filter(expression).is_none() {
                affected.push(format!("{expression} of {name}"));
            }
        }
    }
    if !affected.is_empty() {
        import.notes.push(format!(
            "subscribe rules that may allow a subscription, but not its messages: {}; add rules \
             that match the topics (docs/migration.md)",
            affected.join(", ")
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_json_is_reported_without_its_password() {
        // In the first file, `credentials_value` is JSON-encoded one time too many. In the second
        // file, the same is true of the whole row.
        let value = json!({ "userName": "pump", "password": "secret" }).to_string();
        let row = json!({
            "name": "pump",
            "client_type": "DEVICE",
            "credentials_type": "MQTT_BASIC",
            "credentials_value": Value::String(value).to_string(),
        });
        let file = tempfile::NamedTempFile::new().expect("a file");
        let mut import = Import::default();

        std::fs::write(file.path(), row.to_string()).expect("writes");
        read_file(file.path(), &mut import).expect("the row is valid");
        let stops = &import.stops;
        assert!(stops.len() == 1 && !stops[0].contains("secret"), "{stops:?}");

        std::fs::write(file.path(), Value::String(row.to_string()).to_string()).expect("writes");
        let error = read_file(file.path(), &mut import).expect_err("the row is a string");
        assert!(!error.to_string().contains("secret"), "{error}");
    }

    #[test]
    fn a_damaged_credential_is_not_imported() {
        let user = json!({ "userName": "u" });
        let any_name = json!({ "certCnPattern": "", "certCnIsRegex": true,
            "authRulesMapping": { "a": {} } });
        let bound = json!({ "certCnPattern": "a", "clientIdPattern": "a",
            "authRulesMapping": { "a": {} } });
        let unclear = json!({ "additionalInfo": { "mqttBasicPasswordIsSet": "true" } });
        for (kind, value, mut row, named) in [
            ("MQTT_BASIC", &json!({ "userName": "u", "pasword": "p" }), json!({}), "pasword"),
            ("MQTT_BASIC", &json!({ "userName": "u", "password": 5 }), json!({}), "password"),
            ("MQTT_BASIC", &user, json!({ "password": "p" }), "password"),
            ("MQTT_BASIC", &user, unclear, "password"),
            ("X_509", &any_name, json!({}), "certCnPattern"),
            ("X_509", &bound, json!({}), "clientIdPattern"),
        ] {
            row["name"] = "n".into();
            row["clientType"] = "DEVICE".into();
            row["credentialsType"] = kind.into();
            row["credentialsValue"] = value.to_string().into();
            let (mut import, mut skipped) = Default::default();
            add(serde_json::from_value(row).unwrap(), &mut import, &mut skipped);
            skipped.report(&mut import);
            assert!(
                import.credentials.is_empty() && import.other_credentials.is_empty(),
                "{value}"
            );
            assert!(import.stops.concat().contains(named), "{:?}", import.stops);
        }
    }
}
