//! Interprets the response of a service that was written for EMQX, like its `emqx_authn_http`.

use hyper::header::CONTENT_TYPE;
use serde_json::{Map, Value};
use sluice_outbound::HttpResponse;
use sluice_telemetry::clock;

use super::response::Decision;
use crate::credentials::credential::ClientType;
use crate::credentials::database_login::Login;
use crate::providers::fixed_rules::FixedRules;
use crate::raw_value_key;

type Body = Map<String, Value>;

pub(super) fn decision(response: &HttpResponse, fixed: &FixedRules, login: &Login) -> Decision {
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
    success(&body, fixed, login).unwrap_or_else(|error| {
        Decision::Failure(format!("the service sent an invalid response: {error}"))
    })
}

fn success(body: &Body, fixed: &FixedRules, login: &Login) -> Result<Decision, &'static str> {
    let expires_at_ms = body.get("expire_at").map(|time| {
        // A larger number is probably in milliseconds.
        let seconds = time.as_u64().filter(|seconds| *seconds <= clock::wall_ms() / 2);
        seconds.map(|seconds| seconds * 1000).ok_or("expire_at is not Unix time in seconds")
    });
    let rules = fixed.after(body, body.get("acl"), login)?;
    // Rules and sessions would otherwise use an ID that the client has chosen.
    let new_id = body.get("clientid_override").and_then(Value::as_str);
    if new_id.is_some_and(|id| !id.is_empty() && id != &*login.client_id) {
        return Err("clientid_override is not supported");
    }
    let expires_at_ms = expires_at_ms.transpose()?;
    Ok(Decision::Success { client_type: ClientType::Device, rules, expires_at_ms, tenant: None })
}

pub(crate) fn parse(response: &HttpResponse) -> Option<Body> {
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
