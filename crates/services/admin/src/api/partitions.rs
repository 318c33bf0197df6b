//! Shows which node works on each partition of a cluster, and how far behind it is.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use sluice_storage::PartitionStatus;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::Viewer;
use super::handler::routes;
use super::state::Api;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(list_partitions))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct PartitionBody {
    /// `publish`, `retained` or `queue`.
    log: &'static str,
    partition: u32,
    /// Null while no node works on the partition.
    node_id: Option<String>,
    /// The Kafka records that the node has not processed. A record can hold many messages.
    lag_records: u64,
    /// An estimate of their size.
    lag_bytes: u64,
    /// How long the oldest of them has waited.
    lag_ms: u64,
}

/// Lists the partitions of a cluster, as their nodes last reported them. A single node has none.
#[utoipa::path(get, path = "/api/partitions", tag = "monitoring",
    responses((status = 200, body = Vec<PartitionBody>)))]
async fn list_partitions(State(api): State<Arc<Api>>, _: Viewer) -> Json<Vec<PartitionBody>> {
    let body = |PartitionStatus { log, partition, node, lag_records, lag_bytes, lag_ms }| {
        PartitionBody { log, partition, node_id: node, lag_records, lag_bytes, lag_ms }
    };
    Json(api.peers.iter().flat_map(|peers| peers.partitions()).map(body).collect())
}
