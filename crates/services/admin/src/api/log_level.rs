//! Shows and changes the log filter of this node.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_telemetry::{log_filter, set_log_filter};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, Viewer};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(show, change))
}

#[derive(Deserialize, Serialize, ToSchema)]
struct LogLevelBody {
    /// In the format of `RUST_LOG`, for example `info,sluice_session=debug`. Empty: the
    /// default.
    level: String,
}

/// Returns the log filter of the node that handles the request.
#[utoipa::path(get, path = "/api/log-level", tag = "settings",
    responses((status = 200, body = LogLevelBody)))]
async fn show(_: Viewer) -> Json<LogLevelBody> {
    Json(LogLevelBody { level: log_filter() })
}

/// Changes the log filter of the node that handles the request, until it restarts.
#[utoipa::path(put, path = "/api/log-level", tag = "settings", request_body = LogLevelBody,
    responses((status = 200, body = LogLevelBody), (status = 400, body = ErrorBody)))]
async fn change(
    State(_): State<Arc<Api>>,
    administrator: Administrator,
    JsonBody(body): JsonBody<LogLevelBody>,
) -> Result<Json<LogLevelBody>, ApiError> {
    set_log_filter(&body.level).map_err(|error| ApiError::invalid(error.to_string()))?;
    administrator.log_change("log level changed", &body.level);
    Ok(Json(LogLevelBody { level: log_filter() }))
}
