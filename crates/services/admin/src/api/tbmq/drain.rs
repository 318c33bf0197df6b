//! Drains the node that receives the request.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use crate::api::access::{Administrator, QueryParams, Viewer};
use crate::api::handler::routes;
use crate::api::nodes::set_draining;
use crate::api::state::Api;
use crate::http::error::ApiError;

/// How long a request waits for the node to change its state.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(drain_status, start_drain, cancel_drain))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct ExpectedNode {
    /// The request fails if it reaches a node with another ID.
    expected_service_id: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DrainStatus {
    service_id: String,
    /// `ACTIVE`, `DRAINING` or `DRAINED`.
    state: &'static str,
    initial_sessions: usize,
    remaining_sessions: usize,
    disconnect_requests: usize,
    /// In milliseconds since 1970-01-01 UTC, or 0. Likewise `completedAt`.
    started_at: u64,
    completed_at: u64,
}

fn status(api: &Api) -> DrainStatus {
    let progress = *api.sessions.drain().progress().borrow();
    let state = match progress {
        None => "ACTIVE",
        Some(progress) if progress.completed_ms.is_some() => "DRAINED",
        Some(_) => "DRAINING",
    };
    let progress = progress.unwrap_or_default();
    DrainStatus {
        service_id: api.monitoring.node_id().to_owned(),
        state,
        initial_sessions: progress.initial_clients,
        remaining_sessions: api.sessions.drain().remaining_clients(),
        disconnect_requests: progress.disconnect_requests,
        started_at: progress.started_ms,
        completed_at: progress.completed_ms.unwrap_or(0),
    }
}

/// Returns how far the drain of this node has come.
#[utoipa::path(get, path = "/api/node/drain", tag = "tbmq",
    responses((status = 200, body = DrainStatus)))]
async fn drain_status(State(api): State<Arc<Api>>, _: Viewer) -> Json<DrainStatus> {
    Json(status(&api))
}

/// Takes this node out of service, even if no other node accepts clients.
#[utoipa::path(post, path = "/api/node/drain", tag = "tbmq", params(ExpectedNode),
    responses((status = 200, body = DrainStatus)))]
async fn start_drain(
    State(api): State<Arc<Api>>,
    by: Administrator,
    QueryParams(node): QueryParams<ExpectedNode>,
) -> Result<Json<DrainStatus>, ApiError> {
    change(&api, &by, &node, true).await.map(Json)
}

/// Lets this node accept clients again.
#[utoipa::path(delete, path = "/api/node/drain", tag = "tbmq", params(ExpectedNode),
    responses((status = 200, body = DrainStatus)))]
async fn cancel_drain(
    State(api): State<Arc<Api>>,
    by: Administrator,
    QueryParams(node): QueryParams<ExpectedNode>,
) -> Result<Json<DrainStatus>, ApiError> {
    change(&api, &by, &node, false).await.map(Json)
}

async fn change(
    api: &Api,
    by: &Administrator,
    node: &ExpectedNode,
    draining: bool,
) -> Result<DrainStatus, ApiError> {
    let id = api.monitoring.node_id();
    if node.expected_service_id != id {
        return Err(ApiError::invalid(format!("expectedServiceId: this is the node {id}")));
    }
    set_draining(api, id, draining).await?;
    by.log_change(if draining { "node drained" } else { "node resumed" }, id);
    // A node of a cluster finds the request at its next report.
    let mut progress = api.sessions.drain().progress();
    let changed = progress.wait_for(|progress| progress.is_some() == draining);
    let has_changed = tokio::time::timeout(CHANGE_TIMEOUT, changed).await.is_ok();
    if has_changed { Ok(status(api)) } else { Err(ApiError::storage()) }
}
