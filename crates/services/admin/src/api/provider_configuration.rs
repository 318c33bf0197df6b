//! Shows and changes the configuration of an authentication provider, in TBMQ's format.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sluice_accounts::Role;
use sluice_security::definition::parse_json;
use sluice_security::{Configurable, StoredProvider};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, Viewer};
use super::grant_body::GrantBody;
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(save))
        .routes(routes!(show, delete))
        .routes(routes!(show_by_type))
        .routes(routes!(check))
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ProviderChange {
    /// `JWT`, `HTTP` or `DATABASE`. `MQTT_BASIC`, `X_509` and `SCRAM` can only be enabled and
    /// disabled.
    r#type: String,
    /// If it is omitted, the provider stays as it is.
    enabled: Option<bool>,
    /// The fields are described in docs/security-credentials.md and docs/database-logins.md. A
    /// secret that is null keeps its value, unless the URL changes. Without any field, the
    /// configuration stays as it is.
    #[schema(value_type = Option<Object>)]
    configuration: Option<Map<String, Value>>,
    /// Not stored. This field and the remaining ones let you send a response back.
    #[schema(value_type = Option<String>)]
    #[serde(default, rename = "id")]
    _id: IgnoredAny,
    #[schema(value_type = Option<u64>)]
    #[serde(default, rename = "createdTime")]
    _created_time: IgnoredAny,
    #[schema(value_type = Option<String>)]
    #[serde(default, rename = "source")]
    _source: IgnoredAny,
    #[schema(value_type = Option<Object>)]
    #[serde(default, rename = "additionalInfo")]
    _additional_info: IgnoredAny,
}

impl ProviderChange {
    /// Also returns the fields of the configuration, without its `type`.
    fn parse(body: &Value) -> Result<(Self, Map<String, Value>), ApiError> {
        // Unlike the errors of `JsonBody`, these never quote a value.
        let mut change: Self =
            parse_json(body.to_string().as_bytes()).map_err(ApiError::invalid)?;
        let mut fields = change.configuration.take().unwrap_or_default();
        change.r#type.make_ascii_uppercase();
        let is_same = |kind: &str| kind.eq_ignore_ascii_case(&change.r#type);
        if fields.remove("type").is_some_and(|kind| !kind.as_str().is_some_and(is_same)) {
            return Err(ApiError::invalid("configuration: type differs from the provider's type"));
        }
        Ok((change, fields))
    }
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ProviderView {
    /// It equals `type`.
    id: String,
    r#type: String,
    enabled: bool,
    /// Where the configuration comes from: `ADMINISTRATOR`, `SETTINGS` or `NONE`.
    source: &'static str,
    /// 0 unless an administrator has stored the configuration.
    created_time: u64,
    /// Secrets are null. It omits the values of settings, and for a viewer all stored values.
    #[schema(value_type = Object)]
    configuration: Value,
}

/// The values of TBMQ's fields that cannot be changed here.
fn fixed_configuration(name: &str) -> Value {
    match name {
        "MQTT_BASIC" => json!({ "authStrategy": "CLIENT_ID_AND_USERNAME" }),
        _ => json!({}),
    }
}

/// Refuses a field that asks for something else than Sluice does.
fn check_unchanged(name: &str, fields: &Map<String, Value>) -> Result<(), ApiError> {
    let accepted = match name {
        // TBMQ's defaults. The settings of each listener decide whether it requires a certificate.
        "X_509" => json!({
            "clientAuthType": "CLIENT_AUTH_REQUESTED",
            "skipValidityCheckForClientCert": false,
        }),
        _ => fixed_configuration(name),
    };
    match fields.iter().find(|(field, value)| !value.is_null() && accepted[*field] != **value) {
        Some((field, _)) => Err(ApiError::invalid(format!(
            "configuration: {field} cannot be changed; {name} accepts only {accepted}"
        ))),
        None => Ok(()),
    }
}

fn view(api: &Api, name: &str, role: Role) -> Result<Json<ProviderView>, ApiError> {
    let kind = Configurable::named(name);
    let stored = kind.and_then(|kind| api.security.providers.stored(kind));
    let source = match stored {
        Some(_) => "ADMINISTRATOR",
        None if api.security.providers.states().iter().any(|known| known.name == name) => {
            "SETTINGS"
        }
        None if kind.is_some() => "NONE",
        None => return Err(ApiError::not_found("provider")),
    };
    // A URL or a request body can contain a key, too.
    let shown = stored.as_ref().filter(|_| role == Role::Administrator);
    let mut configuration =
        shown.map_or_else(|| fixed_configuration(name), StoredProvider::without_secrets);
    configuration["type"] = name.into();
    Ok(Json(ProviderView {
        id: name.to_owned(),
        r#type: name.to_owned(),
        enabled: api.security.providers.enabled().contains(name),
        source,
        created_time: stored.as_ref().map_or(0, StoredProvider::created_ms),
        configuration,
    }))
}

/// Configures a provider on all nodes, in place of its settings. The configuration applies to later
/// logins: connected clients keep their permissions until the provider is disabled, or until they
/// are looked up in the database again.
#[utoipa::path(post, path = "/api/mqtt/auth/provider", tag = "providers",
    request_body = ProviderChange, responses((status = 200, body = ProviderView)))]
async fn save(
    State(api): State<Arc<Api>>,
    by: Administrator,
    GrantBody(body, _): GrantBody<Value, ProviderChange>,
) -> Result<Json<ProviderView>, ApiError> {
    let (ProviderChange { r#type: name, enabled, .. }, fields) = ProviderChange::parse(&body)?;
    let mut types = Vec::from_iter(api.security.providers.states().iter().map(|known| known.name));
    types.extend(Configurable::ALL.map(Configurable::name));
    types.sort_unstable();
    types.dedup();
    if !types.contains(&name.as_str()) {
        return Err(ApiError::invalid(format!("type must be one of {}", types.join(", "))));
    }
    if let Some(kind) = Configurable::named(&name).filter(|_| !fields.is_empty()) {
        api.security.provider_editor.configure(kind, fields.into(), enabled).await?;
        by.log_change("authentication provider configured", &name);
    } else {
        check_unchanged(&name, &fields)?;
        if let Some(enabled) = enabled {
            api.security.provider_editor.enable(&name, enabled).await?;
        }
    }
    match enabled {
        Some(true) => by.log_change("authentication provider enabled", &name),
        Some(false) => by.log_change("authentication provider disabled", &name),
        None => {}
    }
    view(&api, &name, Role::Administrator)
}

/// Returns a provider with its configuration.
#[utoipa::path(get, path = "/api/mqtt/auth/provider/{id}", tag = "providers",
    params(("id" = String, Path)),
    responses((status = 200, body = ProviderView), (status = 404, body = ErrorBody)))]
async fn show(
    State(api): State<Arc<Api>>,
    Viewer(caller): Viewer,
    Path(id): Path<String>,
) -> Result<Json<ProviderView>, ApiError> {
    view(&api, &id, caller.role())
}

/// The same as `/api/mqtt/auth/provider/{id}`, because the ID of a provider is its type.
#[utoipa::path(get, path = "/api/mqtt/auth/provider/type/{id}", tag = "providers",
    params(("id" = String, Path)),
    responses((status = 200, body = ProviderView), (status = 404, body = ErrorBody)))]
async fn show_by_type(
    State(api): State<Arc<Api>>,
    Viewer(caller): Viewer,
    Path(id): Path<String>,
) -> Result<Json<ProviderView>, ApiError> {
    view(&api, &id, caller.role())
}

/// Deletes a stored configuration, so that the provider's settings apply again.
#[utoipa::path(delete, path = "/api/mqtt/auth/provider/{id}", tag = "providers",
    params(("id" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody),
        (status = 409, description = "It is enabled, and has no settings", body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let kind = Configurable::named(&id).ok_or_else(|| ApiError::not_found("configuration"))?;
    api.security.provider_editor.unconfigure(kind).await?;
    by.log_change("configuration of authentication provider deleted", &id);
    Ok(StatusCode::OK)
}

/// Sends a HEAD request to the service of an HTTP provider, and saves nothing.
#[utoipa::path(post, path = "/api/mqtt/auth/provider/http/check", tag = "providers",
    request_body = ProviderChange, responses((status = 200)))]
async fn check(
    State(api): State<Arc<Api>>,
    by: Administrator,
    JsonBody(body): JsonBody<Value>,
) -> Result<StatusCode, ApiError> {
    let (change, fields) = ProviderChange::parse(&body)?;
    if change.r#type != Configurable::Http.name() {
        return Err(ApiError::invalid("type must be HTTP"));
    }
    // Even a check that fails may have sent credentials to the service.
    by.log_change("authentication provider checked", &change.r#type);
    api.security.providers.check(Configurable::Http, fields.into()).await?;
    Ok(StatusCode::OK)
}
