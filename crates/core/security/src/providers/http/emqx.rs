//! Interprets the response of a service that was written for EMQX, like its `emqx_authn_http`.

use hyper::header::CONTENT_TYPE;
use serde_json::{Map, Value, json};
use sluice_outbound::HttpResponse;
use sluice_settings::Reader;
use sluice_telemetry::clock;

use super::response::Decision;
use crate::credentials::credential::ClientType;
use crate::credentials::identity::ConnectAttempt;
use crate::providers::database::{emqx_rules, is_valid_emqx_rule};
use crate::raw_value_key;

type Body = Map<String, Value>;

/// Decides about the topics for which a response has no rule.
#[derive(Clone)]
pub(super) struct EmqxDialect {
    rules_after: Vec<Value>,
    allows_unmatched: bool,
}

impl EmqxDialect {
    /// `None`: the service speaks Sluice's own dialect.
    pub(super) fn read(r: &mut Reader<'_>) -> Option<Self> {
        let keys = ["security.mqtt.http.dialect", "security.mqtt.http.rules-after"];
        let is_emqx = r.choice(keys[0], &[("sluice", false), ("emqx", true)]);
        let rules_after = r.read(keys[1], "a JSON list of rules", |text| {
            let rules: Vec<Value> =
                if text.is_empty() { Vec::new() } else { serde_json::from_str(text).ok()? };
            rules.iter().all(is_valid_emqx_rule).then_some(rules)
        });
        if !is_emqx && !rules_after.is_empty() {
            r.report_error(&keys, "these rules need the dialect emqx");
        }
        let allows_unmatched =
            r.choice("security.mqtt.http.no-match", &[("deny", false), ("allow", true)]);
        is_emqx.then_some(Self { rules_after, allows_unmatched })
    }

    pub(super) fn decision(
        &self,
        response: &HttpResponse,
        attempt: &ConnectAttempt<'_>,
    ) -> Decision {
        let body = match (response.status, parse(response)) {
            (204, _) => Body::new(),
            (200, Some(body)) => match body.get("result").and_then(Value::as_str) {
                Some("allow") => body,
                Some("deny") => return Decision::Failure("rejected by the service".into()),
                _ => return Decision::Skipped("the result is neither allow nor deny".into()),
            },
            (200, None) => {
                let reason = "the response is not JSON or a form with the matching Content-Type";
                return Decision::Skipped(reason.into());
            }
            (status, _) => {
                return Decision::Skipped(format!("the service responded with status {status}"));
            }
        };
        self.success(&body, attempt).unwrap_or_else(|error| {
            Decision::Failure(format!("the service sent an invalid response: {error}"))
        })
    }

    fn success(&self, body: &Body, attempt: &ConnectAttempt<'_>) -> Result<Decision, &'static str> {
        let expires_at_ms = body.get("expire_at").map(|time| {
            // A larger number is probably in milliseconds.
            let seconds = time.as_u64().filter(|seconds| *seconds <= clock::wall_ms() / 2);
            seconds.map(|seconds| seconds * 1000).ok_or("expire_at is not Unix time in seconds")
        });
        let own = match body.get("acl") {
            None => &[][..],
            Some(Value::Array(rules)) if rules.iter().all(is_rule) => rules,
            Some(_) => return Err("acl is not a list of rules"),
        };
        // Rules and sessions would otherwise use an ID that the client has chosen.
        let new_id = body.get("clientid_override").and_then(Value::as_str);
        if new_id.is_some_and(|id| !id.is_empty() && id != attempt.client_id) {
            return Err("clientid_override is not supported");
        }
        let rules = if body.get("is_superuser").is_some_and(is_true) {
            // Client events need a rule that names them.
            let allow = |topic| json!({ "permission": "allow", "action": "all", "topic": topic });
            emqx_rules(&["#", "$SYS/#"].map(allow), attempt, true)
        } else {
            emqx_rules(&[own, &self.rules_after].concat(), attempt, self.allows_unmatched)
        };
        let expires_at_ms = expires_at_ms.transpose()?;
        Ok(Decision::Success {
            client_type: ClientType::Device,
            rules,
            expires_at_ms,
            tenant: None,
        })
    }
}

pub(super) fn parse(response: &HttpResponse) -> Option<Body> {
    let content_type = response.headers.get(CONTENT_TYPE)?.as_bytes();
    if content_type.starts_with(b"application/x-www-form-urlencoded") {
        let fields = form_urlencoded::parse(&response.body);
        return Some(fields.map(|(name, value)| (name.into_owned(), value.into())).collect());
    }
    if !content_type.starts_with(b"application/json") || raw_value_key::is_in_json(&response.body) {
        return None;
    }
    serde_json::from_slice(&response.body).ok()
}

fn is_rule(rule: &Value) -> bool {
    matches!(rule["permission"].as_str(), Some("allow" | "deny"))
        && matches!(rule["action"].as_str(), Some("pub" | "publish" | "sub" | "subscribe" | "all"))
        && (rule["topic"].is_string() || rule["topics"].is_array())
}

fn is_true(value: &Value) -> bool {
    let number = value.as_u64().or_else(|| value.as_str()?.parse().ok());
    value == true || value == "true" || number.is_some_and(|number| number >= 1)
}
