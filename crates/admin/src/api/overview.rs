//! The state and the load of the whole cluster.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{ConnectInfo, State};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures_util::stream::{StreamExt, unfold};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sluice_server::integrations::{IntegrationState, StatusView};
use sluice_server::monitoring::{Load, NodeReport};
use sluice_telemetry::{clock, metrics};
use tokio::time::{Instant, sleep_until};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::access::{QueryParams, StreamViewer, Viewer};
use super::integrations::without_response_body;
use super::state::Api;
use crate::http::connection::ConnectionInfo;

/// The default and the maximum length of a time series.
const DEFAULT_PERIOD_S: u64 = 15 * 60;
const MAX_PERIOD_S: u64 = 7 * 24 * 3600;
const STREAM_INTERVAL: Duration = Duration::from_secs(5);
/// An integration is reported as a problem if it is retrying and its oldest message has waited this
/// long. An integration that also receives messages from its target is reported if receiving has
/// failed for this long.
const LONG_WAIT_MS: u64 = 60_000;
/// An integration that has used this much of its retention limit will soon lose messages.
const NEARLY_FULL_PERCENT: u64 = 80;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(overview))
        .routes(routes!(live))
        .routes(routes!(time_series))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct OverviewBody {
    /// The worst status of all nodes: `UP`, `DEGRADED` or `DOWN`. It is also `DEGRADED` if an
    /// integration has a problem.
    status: &'static str,
    problems: Vec<ProblemBody>,
    /// `embedded` or `cluster`.
    storage: &'static str,
    /// All nodes, beginning with the one that handled the request.
    #[schema(value_type = Vec<Object>)]
    nodes: Vec<NodeReport>,
    /// The node that also copies table rows to their compacted Kafka topics, and deletes old
    /// records from the log. In all other respects, the nodes are equal. Null with embedded
    /// storage.
    table_writer: Option<String>,
    totals: TotalsBody,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ProblemBody {
    node_id: String,
    component: String,
    status: String,
    message: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TotalsBody {
    connections: u64,
    sessions: u64,
    subscriptions: u64,
    retained_messages: u64,
    messages_in_per_second: f64,
    messages_out_per_second: f64,
    dropped_per_second: f64,
}

/// Returns the state of all nodes, and their combined load. It is updated every five seconds.
#[utoipa::path(get, path = "/api/overview", tag = "monitoring",
    responses((status = 200, body = OverviewBody)))]
async fn overview(State(api): State<Arc<Api>>, _: Viewer) -> Json<OverviewBody> {
    Json(build_overview(&api))
}

/// Streams `/api/overview` as server-sent events named `metrics`: at once, and then every five
/// seconds. The stream ends when the token is no longer valid.
#[utoipa::path(get, path = "/api/live/metrics", tag = "monitoring",
    responses((status = 200, description = "a stream of events", body = String,
        content_type = "text/event-stream")))]
async fn live(
    State(api): State<Arc<Api>>,
    viewer: StreamViewer,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
) -> Response {
    // Without the request guard, the connection would be closed as idle.
    let start = (Arc::clone(&api), connection.start_request(), Instant::now());
    let events = unfold(start, |(api, request, due)| async move {
        sleep_until(due).await;
        let event = Event::default().event("metrics").json_data(build_overview(&api));
        Some((event, (api, request, Instant::now() + STREAM_INTERVAL)))
    });
    Sse::new(events.take_until(viewer.ended(api))).into_response()
}

fn build_overview(api: &Api) -> OverviewBody {
    let members = api.peers.as_ref().map(|peers| peers.members());
    let mut nodes = api.monitoring.reports();
    nodes.iter_mut().for_each(hide_response_bodies);
    let integration_problems: Vec<_> =
        nodes.iter().flat_map(|node| problems_of_integrations(api, node)).collect();
    let worst_node_status = ["DOWN", "DEGRADED"]
        .into_iter()
        .find(|status| nodes.iter().any(|node| node.status == *status));
    let node_problems = nodes.iter().flat_map(|node| {
        node.problems.iter().map(|problem| ProblemBody {
            node_id: node.node_id.clone(),
            component: problem.component.clone(),
            status: problem.status.clone(),
            message: problem.message.clone(),
        })
    });
    let load = nodes.iter().fold(Load::default(), |sum, node| sum.plus(&node.load));
    let count = |gauge: i64| u64::try_from(gauge).unwrap_or(0);
    OverviewBody {
        status: worst_node_status.unwrap_or(if integration_problems.is_empty() {
            "UP"
        } else {
            "DEGRADED"
        }),
        problems: node_problems.chain(integration_problems).collect(),
        storage: api.storage,
        totals: TotalsBody {
            connections: load.connections,
            sessions: api.sessions.total(),
            subscriptions: count(metrics::SUBSCRIPTIONS.get()),
            retained_messages: count(metrics::RETAINED_MESSAGES.get()),
            messages_in_per_second: load.messages_in_per_second,
            messages_out_per_second: load.messages_out_per_second,
            dropped_per_second: load.dropped_per_second,
        },
        nodes,
        table_writer: members.and_then(|members| members.table_writer().map(str::to_owned)),
    }
}

/// Removes HTTP response bodies from the errors of integrations. Viewers may not read them, and all
/// roles get the same overview. A status that cannot be decoded is removed entirely.
fn hide_response_bodies(node: &mut NodeReport) {
    node.integrations.retain(|_, reported| {
        let Ok(mut status) = StatusView::deserialize(&*reported) else { return false };
        if let IntegrationState::Retrying { error, .. } | IntegrationState::Failed { error } =
            &mut status.state
        {
            error.truncate(without_response_body(error).len());
        }
        *reported = json!(status);
        true
    });
}

fn problems_of_integrations(api: &Api, node: &NodeReport) -> Vec<ProblemBody> {
    let problems = node.integrations.iter().filter_map(|(id, status)| {
        let problem = describe_problem(&StatusView::deserialize(status).ok()?)?;
        Some(ProblemBody {
            node_id: node.node_id.clone(),
            component: "integrations".to_owned(),
            status: "DEGRADED".to_owned(),
            message: format!("the integration {} {problem}", api.integrations.get(id)?.name),
        })
    });
    problems.collect()
}

fn describe_problem(status: &StatusView) -> Option<String> {
    let mut parts = Vec::new();
    if status.limit_used_percent >= NEARLY_FULL_PERCENT {
        parts.push(format!("has used {} % of its retention limit", status.limit_used_percent));
    }
    match &status.state {
        IntegrationState::Failed { error } => parts.push(format!("has failed: {error}")),
        IntegrationState::Retrying { error, .. } if status.lag_ms >= LONG_WAIT_MS => {
            parts.push(format!("cannot send its messages: {error}"));
        }
        IntegrationState::Running
        | IntegrationState::Paused
        | IntegrationState::Retrying { .. } => {}
    }
    if let Some(failure) = &status.receive_failure
        && clock::wall_ms().saturating_sub(failure.since_ms) >= LONG_WAIT_MS
    {
        parts.push(format!("cannot receive messages: {}", failure.error));
    }
    (!parts.is_empty()).then(|| parts.join(" and "))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PeriodParams {
    /// In seconds, up to a week. Default: 900.
    #[param(maximum = 604_800)]
    period: Option<u64>,
}

/// Returns time series for the whole cluster. Periods of up to 15 minutes have steps of 5 seconds;
/// longer periods have steps of at least a minute. Rates are per second. A missing measurement is
/// null.
#[utoipa::path(get, path = "/api/timeseries", tag = "monitoring", params(PeriodParams),
    responses((status = 200, body = Value)))]
async fn time_series(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(query): QueryParams<PeriodParams>,
) -> Json<Value> {
    let period = Duration::from_secs(query.period.unwrap_or(DEFAULT_PERIOD_S).min(MAX_PERIOD_S));
    let found = api.monitoring.series(period);
    let series: Map<String, Value> = found
        .series
        .into_iter()
        .map(|(metric, values)| (metric.name().into(), json!(values)))
        .collect();
    Json(json!({ "from": found.from, "stepMs": found.step_ms, "series": series }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_integration_that_keeps_failing_to_receive_is_a_problem() {
        let problem = |failure: Value| {
            let status = json!({
                "state": "running", "receiveFailure": failure, "sent": 0, "skipped": 0,
                "rejected": 0, "retries": 0, "lost": 0, "lagMessages": 0, "lagMs": 0,
                "limitUsedPercent": 0,
            });
            describe_problem(&StatusView::deserialize(status).expect("a valid status"))
        };
        let since = |since_ms: u64| json!({ "error": "denied", "sinceMs": since_ms, "nextMs": 0 });
        assert_eq!(problem(Value::Null), None);
        assert_eq!(problem(since(clock::wall_ms())), None);
        assert_eq!(problem(since(1)).as_deref(), Some("cannot receive messages: denied"));
    }
}
