//! The throughput quota, and whether it was exceeded (QUO-9): `/api/license/throughput`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, Viewer};
use super::handler::routes;
use super::state::Api;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(throughput)).routes(routes!(acknowledge))
}

/// Returns the limits of the installed license (`plan`), and whether the throughput quota was
/// exceeded.
#[utoipa::path(get, path = "/api/license/throughput", tag = "throughput",
    responses((status = 200, body = Value)))]
async fn throughput(_: Viewer, State(api): State<Arc<Api>>) -> Json<Value> {
    let reached_since_ms = api.throughput.enabled().and_then(|quota| quota.alert().since_ms());
    let plan = api.plan.as_ref().map(|plan| {
        json!({
            "name": plan.name,
            "throughput": plan.throughput,
            "sessions": plan.sessions,
            "expiresAt": plan.expires_at_s.saturating_mul(1000),
        })
    });
    Json(json!({
        "limited": api.throughput.enabled().is_some(),
        "reached": reached_since_ms.is_some(),
        "reachedSince": reached_since_ms,
        "leasedTokens": api.throughput.enabled().map(|quota| quota.leased()),
        "plan": plan,
    }))
}

/// Acknowledges the alert that the throughput quota was exceeded, which resets `reached`.
#[utoipa::path(post, path = "/api/license/throughput/acknowledge", tag = "throughput",
    responses((status = 200)))]
async fn acknowledge(administrator: Administrator, State(api): State<Arc<Api>>) -> StatusCode {
    if let Some(quota) = api.throughput.enabled() {
        quota.alert().acknowledge();
        administrator.log_change("throughput alert acknowledged", "");
    }
    StatusCode::OK
}
