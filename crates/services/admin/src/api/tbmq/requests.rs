//! Translates TBMQ's requests for accounts, blocked clients and integrations.

use axum::http::StatusCode;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use sluice_accounts::Role;
use sluice_security::definition::parse_json;
use sluice_server::integrations::Draft;

use crate::api::state::Api;
use crate::http::error::ApiError;

fn parse<T: DeserializeOwned>(body: &Value) -> Result<T, ApiError> {
    parse_json(body.to_string().as_bytes())
        .map_err(|error| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, error))
}

/// TBMQ names an account by `email`. It has only administrators, and never replaces one.
pub(crate) fn account<T: DeserializeOwned>(mut body: Value) -> Result<T, ApiError> {
    if body["username"].is_null() && body["email"].is_string() {
        if !body["id"].is_null() {
            return Err(ApiError::invalid("id: an account has no profile that could be changed"));
        }
        if body.get("role").is_none()
            && body.get("authority").is_none_or(|name| name == "SYS_ADMIN")
        {
            body["role"] = json!(Role::Administrator);
        }
        body["username"] = body["email"].take();
        body["createOnly"] = true.into();
    }
    parse(&body)
}

pub(crate) fn authority(role: Role) -> &'static str {
    match role {
        Role::Administrator => "SYS_ADMIN",
        Role::Viewer => "VIEWER",
    }
}

/// In TBMQ, each type of block has its own name for `value`.
pub(crate) fn block<T: DeserializeOwned>(mut body: Value) -> Result<T, ApiError> {
    let field = match body["type"].as_str() {
        Some("CLIENT_ID") => "clientId",
        Some("USERNAME") => "username",
        Some("IP_ADDRESS") => "ipAddress",
        Some("REGEX") => "pattern",
        Some(_) | None => return parse(&body),
    };
    let value = body[field].take();
    if !value.is_null() {
        if !body["value"].is_null() && body["value"] != value {
            return Err(ApiError::invalid(format!("value and {field} differ; give one of them")));
        }
        body["value"] = value;
    }
    // This means "never".
    if body["expirationTime"].as_i64().is_some_and(i64::is_negative) {
        body["expirationTime"] = Value::Null;
    }
    parse(&body)
}

/// Gives omitted settings TBMQ's defaults. An existing integration that was created with Sluice's
/// defaults keeps them, so that sending it back does not change what its target receives.
pub(crate) fn add_integration_defaults(api: &Api, draft: &mut Draft) {
    const CLIENT: &str = "clientConfiguration";
    let base64 = ("payloadContentType", json!("BINARY"));
    let defaults = match draft.r#type.as_str() {
        "HTTP" => vec![base64],
        "KAFKA" => vec![base64, ("key", json!("${null}"))],
        "MQTT" => vec![base64, ("sendOnlyMsgPayload", json!(false))],
        _ => return,
    };
    let old = draft.id.as_deref().and_then(|id| api.integrations.get(id));
    let Some(client) = draft.configuration.get_mut(CLIENT).filter(|client| client.is_object())
    else {
        return;
    };
    for (name, default) in defaults {
        let has_own_default =
            old.as_ref().is_some_and(|old| old.configuration[CLIENT][name].is_null());
        if client[name].is_null() && !has_own_default {
            client[name] = default;
        }
    }
}
