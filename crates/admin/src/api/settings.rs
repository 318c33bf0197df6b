//! The REST endpoint that lists this node's settings.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use sluice_settings::{Origin, Schema, redact};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::access::Viewer;
use super::state::Api;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(list))
}

#[derive(Serialize, ToSchema)]
struct SettingsBody {
    data: Vec<SettingBody>,
}

#[derive(Serialize, ToSchema)]
struct SettingBody {
    key: String,
    /// The environment variable that sets it.
    environment: String,
    /// Secrets are shown as `(secret)`.
    value: String,
    default: String,
    /// `DEFAULT`, `FILE` or `ENVIRONMENT`.
    source: &'static str,
    /// The expected format of the value.
    format: String,
    description: String,
}

/// Returns all settings of the node that handles the request, with the sources of their values.
#[utoipa::path(get, path = "/api/settings", tag = "settings",
    responses((status = 200, body = SettingsBody)))]
async fn list(State(api): State<Arc<Api>>, _: Viewer) -> Json<SettingsBody> {
    let to_body = |described: sluice_settings::SettingDescription| {
        let setting = api.settings.iter().find(|setting| setting.key == described.key)?;
        Some(SettingBody {
            environment: described.variable,
            value: setting.value.clone(),
            default: redact(&described.key, &described.default).to_owned(),
            source: match setting.origin {
                Origin::Default => "DEFAULT",
                Origin::File(_) => "FILE",
                Origin::Env(_) => "ENVIRONMENT",
            },
            format: described.format,
            description: described.effect,
            key: described.key,
        })
    };
    let descriptions = Schema::with(sluice_security::provider_settings()).descriptions();
    Json(SettingsBody { data: descriptions.into_iter().filter_map(to_body).collect() })
}
