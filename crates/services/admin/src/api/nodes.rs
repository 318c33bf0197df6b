//! Takes nodes out of service for maintenance.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::Deserialize;
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, QueryParams};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(drain)).routes(routes!(resume))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DrainOptions {
    /// Drain the node even if no other node accepts clients.
    #[serde(default)]
    force: bool,
}

/// Takes a node out of service until it is resumed or restarted. Within a few seconds, it refuses
/// new clients with 0x9C (Use another server) and reports to load balancers that it is not ready.
/// Then it disconnects its clients gradually. `/api/overview` shows how many are left.
#[utoipa::path(post, path = "/api/nodes/{id}/drain", tag = "monitoring",
    params(("id" = String, Path, description = "`nodeId` of the node"), DrainOptions),
    responses((status = 200), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn drain(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(id): Path<String>,
    QueryParams(options): QueryParams<DrainOptions>,
) -> Result<StatusCode, ApiError> {
    let drain_requests = api.monitoring.drain_requests().await.map_err(|_| ApiError::storage())?;
    let other_accepts_clients = api.monitoring.reports().into_iter().any(|node| {
        node.node_id != id
            && node.status != "DOWN"
            // A drain request includes the start time, so it no longer applies after a restart.
            && !drain_requests.contains(&(node.node_id, node.started_at))
    });
    if !other_accepts_clients && !options.force {
        let message = format!("no other node accepts clients: add force=true to drain {id}");
        return Err(ApiError::new(StatusCode::CONFLICT, message));
    }
    set_draining(&api, &id, true).await?;
    administrator.log_change("node drained", &id);
    Ok(StatusCode::OK)
}

/// Lets a node that was drained accept clients again.
#[utoipa::path(post, path = "/api/nodes/{id}/resume", tag = "monitoring",
    params(("id" = String, Path, description = "`nodeId` of the node")),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn resume(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    set_draining(&api, &id, false).await?;
    administrator.log_change("node resumed", &id);
    Ok(StatusCode::OK)
}

pub(super) async fn set_draining(api: &Api, id: &str, draining: bool) -> Result<(), ApiError> {
    let node = api.monitoring.reports().into_iter().find(|node| node.node_id == id);
    let node = node.ok_or_else(|| ApiError::not_found("node"))?;
    let requested = api.monitoring.set_draining(&node, draining).await;
    requested.map_err(|_| ApiError::storage())
}
