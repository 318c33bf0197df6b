//! Lists and reloads this node's settings.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Serialize;
use sluice_settings::{EffectiveSetting, Origin, Schema, SettingDescription, redact};
use tokio::sync::oneshot;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, Viewer};
use super::handler::routes;
use super::state::{Api, ReloadReport};
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(list)).routes(routes!(reload))
}

#[derive(Serialize, ToSchema)]
struct SettingsBody {
    data: Vec<SettingBody>,
}

#[derive(Serialize, ToSchema)]
struct SettingBody {
    key: String,
    /// The environment variable that sets it. Empty for a listener that a file has added.
    environment: String,
    /// Secrets are shown as `(secret)`.
    value: String,
    default: String,
    /// `DEFAULT`, `FILE`, `ENVIRONMENT`, or `ADMINISTRATOR` if a selection of authentication
    /// providers overrides the setting.
    source: &'static str,
    /// The expected format of the value.
    format: String,
    description: String,
}

/// Returns all settings of the node that handles the request, with the sources of their values.
#[utoipa::path(get, path = "/api/settings", tag = "settings",
    responses((status = 200, body = SettingsBody)))]
async fn list(State(api): State<Arc<Api>>, _: Viewer) -> Json<SettingsBody> {
    let settings = Arc::clone(&api.settings.borrow());
    let mut overridden = api.security.providers.states();
    overridden.retain(|provider| provider.enabled != provider.enabled_by_settings);
    let to_body = |described: &SettingDescription, setting: &EffectiveSetting| {
        let provider = overridden.iter().find(|provider| provider.setting == setting.key);
        let is_built_in = setting.key == described.key;
        SettingBody {
            environment: if is_built_in { described.variable.clone() } else { String::new() },
            value: provider
                .map_or_else(|| setting.value.clone(), |provider| provider.enabled.to_string()),
            default: redact(&described.key, &described.default).to_owned(),
            source: match setting.origin {
                _ if provider.is_some() => "ADMINISTRATOR",
                Origin::Default => "DEFAULT",
                Origin::File(_) => "FILE",
                Origin::Env(_) => "ENVIRONMENT",
            },
            format: described.format.clone(),
            description: described.effect.clone(),
            key: setting.key.clone(),
        }
    };
    let keys: Vec<String> = settings.iter().map(|one| described_key(&one.key, &settings)).collect();
    let mut data = Vec::new();
    for described in Schema::with(sluice_security::provider_settings()).descriptions() {
        let found = settings.iter().zip(&keys).filter(|(_, key)| **key == described.key);
        data.extend(found.map(|(setting, _)| to_body(&described, setting)));
    }
    Json(SettingsBody { data })
}

/// A setting of an added listener has the description of the built-in listener of the same type.
fn described_key(key: &str, settings: &[EffectiveSetting]) -> String {
    let built_in = || {
        let (name, rest) = key.strip_prefix("listener.")?.split_once('.')?;
        let type_key = format!("listener.{name}.type");
        let kind = settings.iter().find(|setting| setting.key == type_key)?;
        Some(format!("listener.{}.{rest}", kind.value.to_lowercase()))
    };
    built_in().unwrap_or_else(|| key.to_owned())
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ReloadReply {
    /// The keys of the changed settings that are now in force.
    applied: Vec<String>,
    /// The keys of the changed settings that take effect only after a restart.
    needs_restart: Vec<String>,
    /// What these settings need besides a restart, and warnings about the credentials file.
    notes: Vec<String>,
}

/// Makes the node that handles the request read its configuration file, its credentials file and
/// its certificates again. If a file has an error, its previous version stays in force.
#[utoipa::path(post, path = "/api/reload", tag = "settings",
    responses((status = 200, body = ReloadReply),
        (status = 409, description = "A file has an error", body = ErrorBody)))]
async fn reload(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
) -> Result<Json<ReloadReply>, ApiError> {
    let stopping = || ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "the node is shutting down");
    let (request, report) = oneshot::channel();
    api.reloads.send(request).await.map_err(|_| stopping())?;
    let report = report.await.map_err(|_| stopping())?;
    administrator.log_change(report.action(), &report.applied.join(", "));
    let ReloadReport { applied, needs_restart, notes, errors } = report;
    if !errors.is_empty() {
        let outcome = "Files with errors keep their previous version. The others were reloaded.";
        let message = format!("cannot reload: {}.\n{outcome}", errors.join(";\n"));
        return Err(ApiError::new(StatusCode::CONFLICT, message));
    }
    Ok(Json(ReloadReply { applied, needs_restart, notes }))
}
