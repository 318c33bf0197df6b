//! The connected clients whose messages wait the longest.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use sluice_server::monitoring::SlowSubscriber;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::Viewer;
use super::handler::routes;
use super::state::Api;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(slow_subscribers))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SlowSubscriberBody {
    client_id: String,
    node_id: String,
    /// The oldest unacknowledged message has waited at least this long while the client was
    /// connected.
    delay_ms: u64,
    /// The unacknowledged messages, including those in flight.
    messages: u64,
    in_flight: u16,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SlowSubscribersBody {
    data: Vec<SlowSubscriberBody>,
    /// The nodes whose clients are missing, because they do not report.
    silent_nodes: Vec<String>,
}

/// Returns the connected clients whose QoS 1 and 2 messages wait, the longest delay first. Each
/// node measures every five seconds, and reports up to 100 clients.
#[utoipa::path(get, path = "/api/slow-subscribers", tag = "monitoring",
    responses((status = 200, body = SlowSubscribersBody)))]
async fn slow_subscribers(State(api): State<Arc<Api>>, _: Viewer) -> Json<SlowSubscribersBody> {
    let (mut data, mut silent_nodes) = (Vec::new(), Vec::new());
    for report in api.monitoring.reports().into_iter().filter(|report| !report.has_left()) {
        let Some(clients) = report.slow_subscribers else {
            silent_nodes.push(report.node_id);
            continue;
        };
        for SlowSubscriber { client_id, delay_ms, messages, in_flight } in clients {
            let node_id = report.node_id.clone();
            data.push(SlowSubscriberBody { client_id, node_id, delay_ms, messages, in_flight });
        }
    }
    data.sort_by_key(|client| Reverse((client.delay_ms, client.messages)));
    Json(SlowSubscribersBody { data, silent_nodes })
}
