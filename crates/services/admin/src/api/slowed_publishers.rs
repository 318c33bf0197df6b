//! The publishers that Sluice slows down, so that they do not delay others.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use sluice_session::SlowedPublisher;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::Viewer;
use super::handler::routes;
use super::state::Api;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(slowed_publishers))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SlowedPublisherBody {
    /// Integrations, messages from the REST API and delayed messages have client IDs too.
    client_id: String,
    node_id: String,
    /// The work that the publisher has recently caused. A copy is one message for one recipient, and
    /// each 2 KiB that are written count as another.
    copies_per_second: u64,
    /// How much of the last seconds the publisher has waited.
    waiting_percent: u8,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SlowedPublishersBody {
    data: Vec<SlowedPublisherBody>,
    /// The nodes whose publishers are missing, because they do not answer.
    silent_nodes: Vec<String>,
}

/// Returns the publishers that have recently waited because routing is busy, the heaviest first.
/// Each node reports up to 100.
#[utoipa::path(get, path = "/api/slowed-publishers", tag = "monitoring",
    responses((status = 200, body = SlowedPublishersBody)))]
async fn slowed_publishers(State(api): State<Arc<Api>>, _: Viewer) -> Json<SlowedPublishersBody> {
    let (mut data, mut silent_nodes) = (Vec::new(), Vec::new());
    for (node, answer) in api.sessions.inspector().slowed_publishers().await {
        let Some(publishers) = answer else {
            silent_nodes.push(node);
            continue;
        };
        for SlowedPublisher { client_id, copies_per_second, waiting_percent } in publishers {
            let node_id = node.clone();
            data.push(SlowedPublisherBody {
                client_id,
                node_id,
                copies_per_second,
                waiting_percent,
            });
        }
    }
    data.sort_by_key(|publisher| Reverse(publisher.copies_per_second));
    Json(SlowedPublishersBody { data, silent_nodes })
}
