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
use sluice_server::problems::Problem;
use sluice_telemetry::metrics;
use sluice_telemetry::problems::{ProblemKind, Severity};
use tokio::time::{Instant, sleep_until};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{QueryParams, StreamViewer, Viewer};
use super::handler::routes;
use super::problems::ProblemDetails;
use super::state::Api;
use crate::http::connection::ConnectionInfo;
use sluice_server::integrations::public_error;

/// The default and the maximum length of a time series.
const DEFAULT_PERIOD_S: u64 = 15 * 60;
const MAX_PERIOD_S: u64 = 7 * 24 * 3600;
const STREAM_INTERVAL: Duration = Duration::from_secs(5);
/// The kinds of problems that belong to a component of a node, and whether they can take it down.
const COMPONENTS: [(ProblemKind, &str, bool); 9] = [
    (ProblemKind::NodeDown, "node", true),
    (ProblemKind::StorageFailing, "storage", true),
    (ProblemKind::SessionsFailing, "sessions", true),
    (ProblemKind::DiskSpace, "disk", true),
    (ProblemKind::DataDamaged, "storage", false),
    (ProblemKind::PartitionStalled, "partitions", false),
    (ProblemKind::RedisUnavailable, "queues", false),
    (ProblemKind::UnmetNeed, "services", false),
    (ProblemKind::IntegrationFailing, "integrations", false),
];

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(overview))
        .routes(routes!(live))
        .routes(routes!(time_series))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct OverviewBody {
    /// The worst status of all nodes: `UP`, `DEGRADED` or `DOWN`. It is also `DEGRADED` if there
    /// is any problem. A node that has shut down cleanly does not count.
    status: &'static str,
    /// The problems that are not silenced, once for each node that reports them.
    problems: Vec<ProblemBody>,
    /// The number of current problems that are silenced.
    silenced_problems: usize,
    /// `embedded` or `cluster`.
    storage: &'static str,
    /// All nodes, beginning with the one that handled the request. Each has its `listeners`, which
    /// are null if the node does not report them.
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
    details: ProblemDetails,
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
    nodes.iter_mut().for_each(|node| node.findings.clear());
    nodes.iter_mut().for_each(|node| node.slow_subscribers = None);
    let mut problems = api.problems.current();
    let all_problems = problems.len();
    problems.retain(|problem| api.problems.silences().of(&problem.id).is_none());
    let worst_node_status = ["DOWN", "DEGRADED"]
        .into_iter()
        .find(|status| nodes.iter().any(|node| node.status == *status && !node.has_stopped()));
    let load = nodes.iter().fold(Load::default(), |sum, node| sum.plus(&node.load));
    let count = |gauge: i64| u64::try_from(gauge).unwrap_or(0);
    OverviewBody {
        status: worst_node_status.unwrap_or(if problems.is_empty() { "UP" } else { "DEGRADED" }),
        problems: problems
            .iter()
            .flat_map(|one| entries_of(one, api.monitoring.node_id()))
            .collect(),
        silenced_problems: all_problems - problems.len(),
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
            error.truncate(public_error(error).len());
        }
        *reported = json!(status);
        true
    });
}

/// One entry for each node that has the problem.
fn entries_of(problem: &Problem, this_node: &str) -> Vec<ProblemBody> {
    let is_critical = problem.severity == Severity::Critical;
    let component = COMPONENTS.iter().find(|(kind, ..)| problem.known_kind() == Some(*kind));
    let (component, can_be_down) =
        component.map_or((problem.kind.as_str(), false), |(_, name, down)| (*name, *down));
    let entry = |node: &str| ProblemBody {
        node_id: node.to_owned(),
        component: component.to_owned(),
        status: if is_critical && can_be_down { "DOWN" } else { "DEGRADED" }.to_owned(),
        message: problem.summary.clone(),
        details: problem.clone().into(),
    };
    match &problem.nodes[..] {
        [] if problem.known_kind() == Some(ProblemKind::NodeDown) => vec![entry(&problem.subject)],
        [] => vec![entry(this_node)],
        nodes => nodes.iter().map(|node| entry(node)).collect(),
    }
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
