//! Reads the request that creates or changes a credential.
//!
//! A field that is null or empty is an error, because treating it as omitted would grant access.
//! The exceptions are the forms in which Sluice and TBMQ write a credential themselves: they list
//! every field, with null for those that are not set.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use sluice_security::definition::{Field, RulesDefinition, no_value, parse_json};
use sluice_security::{
    AuthRules, Basic, Certificate, ClientType, CredentialDraft, CredentialValue, Scram, ScramHash,
    Tenancy,
};
use utoipa::ToSchema;

use super::schemas::ClientTypeName;

/// A credential in a request.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct CredentialBody {
    /// The credential to change. Omit it to create a new one.
    id: Option<String>,
    name: String,
    /// `DEVICE` or `APPLICATION`.
    #[schema(value_type = ClientTypeName)]
    #[serde(default)]
    client_type: ClientType,
    /// The credential is valid only on listeners with this realm. If it is omitted, an existing
    /// credential keeps its realm, and a new one has none.
    #[schema(value_type = Option<String>, nullable = false)]
    #[serde(default)]
    realm: Field<String>,
    /// The tenant of its clients, which cannot change. Default: that of the existing credential, or
    /// else the caller's.
    #[schema(value_type = Option<String>, nullable = false)]
    #[serde(default)]
    tenant: Field<String>,
    /// With `tenant`: a new credential gets `needsNamedTenant`, even if it would not need it.
    #[serde(default)]
    named_only: bool,
    /// `MQTT_BASIC`, `SCRAM` or `X_509`.
    #[serde(default = "default_credentials_type")]
    credentials_type: String,
    /// A JSON object. As in TBMQ, it can also be encoded as a string.
    ///
    /// - MQTT_BASIC: clientId, userName, password, authRules.
    /// - SCRAM: userName, password, algorithm (SHA-256 or SHA-512), authRules.
    /// - X_509: certCnPattern, certCnIsRegex, authRulesMapping.
    ///
    /// authRules contains pubAuthRulePatterns and subAuthRulePatterns: lists of regular expressions.
    /// It can also contain rules: a list of objects with action (allow or deny), filter, and
    /// operation (publish, subscribe, all, receive or subscribeLiteral). Everything that they do not
    /// allow is denied. Only a credential that has never had authRules allows all topics.
    ///
    /// authRulesMapping maps keywords to authRules objects. A client gets the rules of the longest
    /// keyword that occurs in its certificate's common name.
    credentials_value: Value,
    /// Only if this is false can an MQTT_BASIC credential be created without a password, or lose its
    /// password. Its clients can then send any password, or none.
    has_password: Option<bool>,
    /// Not stored. This field and the remaining ones let you send a response back.
    #[schema(value_type = Option<Object>)]
    #[serde(default)]
    additional_info: Value,
    #[schema(value_type = Option<u64>)]
    #[serde(default, rename = "createdTime")]
    _created_time: IgnoredAny,
    #[schema(value_type = Option<String>)]
    #[serde(default, rename = "credentialsId")]
    _credentials_id: IgnoredAny,
    #[schema(value_type = Option<Vec<String>>)]
    #[serde(default, rename = "openAccess")]
    _open_access: IgnoredAny,
    #[schema(value_type = Option<bool>)]
    #[serde(default, rename = "needsNamedTenant")]
    _needs_named_tenant: IgnoredAny,
    #[schema(value_type = Option<bool>)]
    #[serde(default, rename = "selfService")]
    _self_service: IgnoredAny,
}

fn default_credentials_type() -> String {
    "MQTT_BASIC".into()
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct BasicValue {
    client_id: Field<String>,
    user_name: Field<String>,
    password: Field<String>,
    auth_rules: Field<RulesDefinition>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ScramValue {
    user_name: String,
    password: Option<String>,
    algorithm: String,
    #[serde(default)]
    auth_rules: Field<RulesDefinition>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CertificateValue {
    cert_cn_pattern: String,
    #[serde(default)]
    cert_cn_is_regex: bool,
    /// Only TBMQ can restrict the client ID.
    client_id_pattern: Option<String>,
    #[serde(rename = "clientIdIsRegex")]
    _client_id_is_regex: Option<bool>,
    #[serde(default)]
    auth_rules_mapping: Field<BTreeMap<String, RulesDefinition>>,
}

/// See [`CredentialDraft::value`] and [`CredentialDraft::password`].
type ValueAndPassword = (CredentialValue, Option<String>);

impl CredentialBody {
    pub(super) fn parse(body: &Value) -> Result<CredentialDraft, String> {
        parse_json::<Self>(body.to_string().as_bytes())?.into_draft()
    }

    fn into_draft(self) -> Result<CredentialDraft, String> {
        let parsed = match self.credentials_type.as_str() {
            "MQTT_BASIC" => self.basic(),
            "SCRAM" => self.scram(),
            "X_509" => self.certificate(),
            _ => return Err("credentialsType must be MQTT_BASIC, SCRAM or X_509".into()),
        };
        let (value, password) = parsed.map_err(|error| format!("credentialsValue: {error}"))?;
        let Self { id, name, client_type, realm, tenant, named_only, .. } = self;
        let realm = realm.not_null("realm")?;
        let tenancy =
            |tenant| Tenancy { is_name_taken: named_only, ..Tenancy::by_operator(tenant) };
        let tenancy = tenant.not_empty("tenant")?.map(tenancy);
        if named_only && tenancy.is_none() {
            return Err("only the credential of a tenant can need a named tenant".into());
        }
        Ok(CredentialDraft { id, name, client_type, realm, tenancy, value, password })
    }

    /// Parses `credentialsValue`, which is a JSON object or a string that contains one.
    fn value<T: DeserializeOwned>(&self) -> Result<T, String> {
        match self.credentials_value.as_str() {
            Some(text) => parse_json(text.as_bytes()),
            None => parse_json(self.credentials_value.to_string().as_bytes()),
        }
    }

    fn basic(&self) -> Result<ValueAndPassword, String> {
        let BasicValue { client_id, user_name, password, auth_rules } = self.value()?;
        let lists_all_fields = auth_rules.is_present()
            && [&client_id, &user_name, &password].into_iter().all(Field::is_present);
        let is_tbmq_format = lists_all_fields && self.credentials_value.is_string();
        let identifier = |field: Field<String>, name| match field.nullable() {
            Some(text) if text.is_empty() && !is_tbmq_format => Err(no_value(name)),
            text => Ok(text),
        };
        let rules = match auth_rules {
            Field::Null if lists_all_fields => AuthRules::default(),
            Field::Null | Field::Omitted | Field::Given(_) => rules(auth_rules)?,
        };
        let basic = Basic::new(
            identifier(client_id, "clientId")?,
            identifier(user_name, "userName")?,
            rules,
        );

        let has_password =
            self.has_password.or(self.additional_info["mqttBasicPasswordIsSet"].as_bool());
        let password = password.nullable();
        let lacks_password = match self.id {
            None => password.as_deref().is_none_or(str::is_empty),
            // In an update, null keeps the password, and an empty one removes it.
            Some(_) => password.as_deref() == Some(""),
        };
        if lacks_password && has_password != Some(false) {
            let error = no_value("password");
            return Err(format!("{error}; to accept any password, set hasPassword to false"));
        }
        Ok((CredentialValue::Basic(basic), password))
    }

    fn scram(&self) -> Result<ValueAndPassword, String> {
        let value: ScramValue = self.value()?;
        let hash = match value.algorithm.as_str() {
            "SHA-256" | "SHA_256" => ScramHash::Sha256,
            "SHA-512" | "SHA_512" => ScramHash::Sha512,
            _ => return Err("algorithm must be SHA-256 or SHA-512".into()),
        };
        let scram = Scram::new(value.user_name, hash, rules(value.auth_rules)?);
        Ok((CredentialValue::Scram(scram), value.password))
    }

    fn certificate(&self) -> Result<ValueAndPassword, String> {
        const MAPPING: &str = "authRulesMapping";
        let value: CertificateValue = self.value()?;
        if value.client_id_pattern.is_some_and(|pattern| !pattern.is_empty()) {
            return Err("clientIdPattern is not supported; use ${cn} in the rules".into());
        }
        let mapping = value.auth_rules_mapping.not_null(MAPPING)?;
        let is_response = self.credentials_value.is_string() || self.has_password.is_some();
        if !is_response && mapping.as_ref().is_some_and(BTreeMap::is_empty) {
            return Err(no_value(MAPPING));
        }
        let mut rules = Vec::new();
        for (keyword, definition) in mapping.unwrap_or_default() {
            let name = format!("{MAPPING}.{keyword}");
            rules.push((keyword, definition.into_api_rules(&name)?));
        }
        let (cn, is_expression) = (value.cert_cn_pattern, value.cert_cn_is_regex);
        Ok((CredentialValue::Certificate(Certificate { cn, is_expression, rules }), None))
    }
}

fn rules(field: Field<RulesDefinition>) -> Result<AuthRules, String> {
    let rules = field.not_null("authRules")?.map(|rules| rules.into_api_rules("authRules"));
    Ok(rules.transpose()?.unwrap_or_default())
}
