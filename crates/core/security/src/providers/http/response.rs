//! Interprets the response of the HTTP authentication service.

use serde::Deserialize;
use serde_json::{Map, Value};
use sluice_outbound::HttpResponse;
use sluice_settings::leading_name;
use sluice_telemetry::clock;

use super::dialect::Dialect;
use crate::credentials::credential::ClientType;
use crate::providers::jwt::claims;
use crate::providers::nested_fields::nested_fields;
use crate::providers::tenant_field::tenant_in;
use crate::raw_value_key;
use crate::restriction::Restriction;
use crate::rules::definition::{Field, RulesDefinition, parse_json};
use crate::rules::permissions::{AuthRules, Operation};

/// The JSON body of a response.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ResponseBody {
    result: String,
    client_type: Option<String>,
    #[serde(default)]
    auth_rules: Field<RulesDefinition>,
    /// The MQTT client is disconnected after this time. Sluice adds this field to the response
    /// format of TBMQ, another MQTT broker.
    expires_in_seconds: Option<u64>,
    /// Ignored, unless they look like a restriction.
    #[serde(flatten)]
    others: Map<String, Value>,
}

/// The values for the fields that a response omits.
#[derive(Clone, Default)]
pub(super) struct Defaults {
    pub(super) client_type: ClientType,
    pub(super) rules: AuthRules,
}

/// The decision of the service.
#[derive(Clone, Debug)]
pub(super) enum Decision {
    Success {
        client_type: ClientType,
        rules: AuthRules,
        expires_at_ms: Option<u64>,
        tenant: Option<String>,
    },
    Failure(String),
    Skipped(String),
}

impl Decision {
    /// Adds the tenant at `path` to a success. `body` is called only then, when it is known to be safe.
    pub(super) fn with_tenant(
        mut self,
        path: &str,
        body: impl FnOnce() -> Option<Map<String, Value>>,
    ) -> Self {
        if let Self::Success { tenant, .. } = &mut self {
            match tenant_in(path, claims::find(&body().unwrap_or_default(), path)) {
                Ok(name) => *tenant = Some(name),
                Err(reason) => return Self::Failure(reason),
            }
        }
        self
    }

    pub(super) fn has_expired(&self) -> bool {
        matches!(self, Self::Success { expires_at_ms: Some(end), .. } if *end <= clock::wall_ms())
    }
}

/// Fails if the status reports a fault of the service or of a proxy, and so says nothing about the
/// client. A device that is told that its password is wrong may never try again.
pub(crate) fn check_available(response: HttpResponse) -> Result<HttpResponse, String> {
    match response.status {
        status @ (407 | 408 | 429 | 500..) => {
            Err(format!("the service responded with status {status}"))
        }
        _ => Ok(response),
    }
}

/// Interprets a response in TBMQ's format. A status other than 2xx leaves the decision to the next
/// provider. Unlike TBMQ, Sluice rejects the client if the body is invalid.
pub(super) fn decision(response: &HttpResponse, dialect: Dialect, defaults: &Defaults) -> Decision {
    if !(200..300).contains(&response.status) {
        return Decision::Skipped(format!("the service responded with status {}", response.status));
    }
    if response.body.is_empty() {
        if dialect != Dialect::Tbmq {
            let reason = "the service sent an empty response, which needs the dialect tbmq";
            return Decision::Failure(reason.into());
        }
        let Defaults { client_type, rules } = defaults.clone();
        return Decision::Success { client_type, rules, expires_at_ms: None, tenant: None };
    }
    parse(&response.body, defaults).unwrap_or_else(|error| {
        Decision::Failure(format!("the service sent an invalid response: {error}"))
    })
}

fn parse(json: &[u8], defaults: &Defaults) -> Result<Decision, String> {
    if raw_value_key::is_in_json(json) {
        return Err(format!("it contains the text {}", raw_value_key::KEY));
    }
    let body: ResponseBody = parse_json(json)?;
    match body.result.to_ascii_lowercase().as_str() {
        "success" => body.success(defaults),
        "failure" => Ok(Decision::Failure("rejected by the service".into())),
        "skipped" => Ok(Decision::Skipped("skipped by the service".into())),
        _ => Err("result must be success, failure or skipped".into()),
    }
}

impl ResponseBody {
    fn success(self, defaults: &Defaults) -> Result<Decision, String> {
        let rules = self.auth_rules.not_null("authRules")?;
        let rules = rules.map(|rules| rules.into_service_rules("authRules"));
        let mut rules = rules.transpose()?;
        rules.iter_mut().for_each(AuthRules::deny_by_default);
        if let Some(reason) = rules.as_ref().and_then(AuthRules::invalid_reason) {
            return Err(format!("invalid rules: {reason}"));
        }
        let rules = rules.unwrap_or_else(|| defaults.rules.clone());
        let is_lifetime = |(key, value): &(&String, &Value)| {
            normalize(key) == "expiresinseconds"
                || (value.is_number() && Restriction::of_name(key) == Some(Restriction::Expiry))
        };
        let lifetime = self.others.iter().find(is_lifetime);
        if let Some((key, _)) = lifetime.filter(|_| self.expires_in_seconds.is_none()) {
            return Err(format!("{} would be ignored; use expiresInSeconds", leading_name(key)));
        }
        if let Some(key) = misplaced_rules(&self.others, &rules) {
            return Err(format!("{} is misspelled or misplaced; use authRules", leading_name(key)));
        }
        let client_type = match self.client_type.map(|text| text.to_ascii_uppercase()).as_deref() {
            Some("APPLICATION") => ClientType::Application,
            Some("DEVICE") => ClientType::Device,
            Some(_) | None => defaults.client_type,
        };
        let lifetime_ms = self.expires_in_seconds.map(|seconds| seconds.saturating_mul(1000));
        // At least 1, because a `Grant` stores 0 for "never expires".
        let expires_at_ms = lifetime_ms.map(|ms| clock::wall_ms().saturating_add(ms).max(1));
        Ok(Decision::Success { client_type, rules, expires_at_ms, tenant: None })
    }
}

/// Returns the name of an unknown field that seems to belong in `authRules`. A vague resemblance
/// counts only if `rules` leaves an operation open, because services also send unrelated data.
fn misplaced_rules<'a>(others: &'a Map<String, Value>, rules: &AuthRules) -> Option<&'a String> {
    let is_open = rules.allows_all(Operation::Publish) || rules.allows_all(Operation::Subscribe);
    let is_rule = |value: &Value| value.get("action").is_some() && value.get("filter").is_some();
    nested_fields(others).into_iter().find_map(|(key, value)| {
        let name = normalize(key);
        let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        let is_certain = name.contains("authrule")
            || items.iter().any(is_rule)
            || (name == "operation" && (value == "publish" || value == "subscribe"));
        let has_rule_name = name.contains("rule")
            || (others.contains_key(key) && Restriction::of_name(key) == Some(Restriction::Rules));
        let is_possible = has_rule_name && (value.is_array() || value.is_object());
        (is_certain || (is_possible && is_open)).then_some(key)
    })
}

fn normalize(key: &str) -> String {
    key.replace(['_', '-'], "").to_ascii_lowercase()
}
