//! The endpoints under `/actuator`: health, information and metrics.

use std::sync::Arc;

use axum::extract::State;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Map, Value, json};
use sluice_accounts::Accounts;
use sluice_telemetry::metrics;

use crate::api::token;
use crate::config::Config;
use crate::health::{Component, HealthSource, Status};

/// The content of `/actuator/info`.
#[derive(Clone, Debug)]
pub struct Info {
    pub node_id: Arc<str>,
    /// The storage engine's name.
    pub storage: &'static str,
}

#[derive(Clone)]
struct HealthEndpoint {
    source: Arc<dyn HealthSource>,
    show_components: bool,
}

#[derive(Clone)]
struct MetricsEndpoint {
    health: Arc<dyn HealthSource>,
    /// `None` during startup.
    accounts: Option<Arc<Accounts>>,
}

pub(crate) fn router(
    config: &Config,
    info: Info,
    source: Arc<dyn HealthSource>,
    accounts: Option<Arc<Accounts>>,
) -> Router {
    let mut router = Router::new();
    if config.health {
        let source = Arc::clone(&source);
        let health = HealthEndpoint { source, show_components: config.health_details };
        router = router.route("/actuator/health", get(health_reply).with_state(health));
    }
    if config.info {
        router = router.route("/actuator/info", get(info_reply).with_state(info));
    }
    if config.prometheus {
        let endpoint = MetricsEndpoint { health: source, accounts };
        router = router.route("/actuator/prometheus", get(prometheus_reply).with_state(endpoint));
    }
    router
}

async fn health_reply(State(health): State<HealthEndpoint>) -> Response {
    let source = health.source;
    let Ok(components) = tokio::task::spawn_blocking(move || source.components()).await else {
        let body = json!({ "status": Status::Down.text() });
        return (StatusCode::SERVICE_UNAVAILABLE, Json(body)).into_response();
    };
    let worst = components.iter().map(|component| component.status).max().unwrap_or(Status::Up);
    let mut body = Map::new();
    body.insert("status".into(), worst.text().into());
    if health.show_components {
        let components =
            components.into_iter().map(|component| (component.name.into(), describe(component)));
        body.insert("components".into(), Value::Object(components.collect()));
    }
    let code = if is_ready(worst) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, Json(Value::Object(body))).into_response()
}

/// DEGRADED is ready, so that a health check does not restart a broker that works.
fn is_ready(status: Status) -> bool {
    status < Status::OutOfService
}

fn describe(component: Component) -> Value {
    let status = component.status.text();
    match component.problem {
        None => json!({ "status": status }),
        Some(problem) => json!({ "status": status, "details": { "error": problem } }),
    }
}

async fn info_reply(State(info): State<Info>) -> Json<Value> {
    let commit = sluice_telemetry::commit();
    Json(json!({
        "build": { "name": "sluice", "version": env!("CARGO_PKG_VERSION"), "commit": commit },
        "node": { "id": &*info.node_id },
        "storage": { "type": info.storage },
    }))
}

/// Counting open file descriptors can be slow, so this runs on a thread that may block.
async fn prometheus_reply(State(endpoint): State<MetricsEndpoint>, request: Parts) -> Response {
    let MetricsEndpoint { health, accounts } = endpoint;
    let caller = accounts.and_then(|accounts| accounts.caller(token(&request)));
    let is_operator = caller.is_some_and(|caller| caller.tenant().is_none());
    let render = move || {
        metrics::READY.set(health.components().iter().all(|part| is_ready(part.status)).into());
        if is_operator { metrics::render() } else { metrics::render_public() }
    };
    match tokio::task::spawn_blocking(render).await {
        Ok(Ok(page)) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], page).into_response(),
        Ok(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
