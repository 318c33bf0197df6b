//! Describes the program, its listeners and its nodes.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use serde_json::{Value, json};
use sluice_security::CredentialValue;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use crate::api::access::Viewer;
use crate::api::handler::routes;
use crate::api::page::PageData;
use crate::api::state::{Api, blocking};
use crate::http::error::ApiError;

/// The prefix of TBMQ's fields, and the name in Sluice.
const LISTENERS: [(&str, &str); 4] = [("tcp", "tcp"), ("tls", "ssl"), ("ws", "ws"), ("wss", "wss")];
const PROVIDERS: [(&str, &str); 5] = [
    ("basic", "MQTT_BASIC"),
    ("x509", "X_509"),
    ("scram", "SCRAM"),
    ("jwt", "JWT"),
    ("http", "HTTP"),
];

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(system_info))
        .routes(routes!(config))
        .routes(routes!(brokers))
        .routes(routes!(services))
}

/// Returns `name`, `artifact` and `version`. Sluice does not look for a `newestVersion`.
#[utoipa::path(get, path = "/api/system/info", tag = "tbmq",
    responses((status = 200, body = Value)))]
async fn system_info(_: Viewer) -> Json<Value> {
    Json(json!({
        "name": "Sluice",
        "artifact": "sluice",
        "version": env!("CARGO_PKG_VERSION"),
        "newestVersion": "unknown",
    }))
}

/// Returns the settings of this node's four standard listeners, which providers are enabled, and
/// which types of credentials exist.
#[utoipa::path(get, path = "/api/app/config", tag = "tbmq",
    responses((status = 200, body = Value)))]
async fn config(State(api): State<Arc<Api>>, _: Viewer) -> Result<Json<Value>, ApiError> {
    blocking(api, summarize_config).await.map(Json)
}

fn summarize_config(api: &Api) -> Value {
    let credentials = api.security.credentials.all();
    let values = || credentials.iter().map(|credential| &credential.value);
    let mut body = json!({
        "existsBasicCredentials": values().any(|one| matches!(one, CredentialValue::Basic(_))),
        "existsScramCredentials": values().any(|one| matches!(one, CredentialValue::Scram(_))),
        "existsX509Credentials": values().any(|one| matches!(one, CredentialValue::Certificate(_))),
        "allowKafkaTopicDeletion": api.topics.is_some(),
        // The minutes between two values of a time series.
        "statsCollectionInterval": 1,
    });
    for (prefix, name) in PROVIDERS {
        body[format!("{prefix}AuthEnabled")] =
            api.security.providers.enabled().contains(name).into();
    }
    let settings = Arc::clone(&api.settings.borrow());
    for (prefix, name) in LISTENERS {
        let text = |key: &str| {
            let key = format!("listener.{name}.{key}");
            settings
                .iter()
                .find(|setting| setting.key == key)
                .map_or("", |found| found.value.trim())
        };
        let number = |key: &str| json!(text(key).parse::<u64>().ok());
        body[format!("{prefix}ListenerEnabled")] =
            text("enabled").eq_ignore_ascii_case("true").into();
        body[format!("{prefix}Port")] = number("bind_port");
        body[format!("{prefix}MaxPayloadSize")] = number("netty.max_payload_size");
    }
    body
}

/// Returns the IDs of all nodes.
#[utoipa::path(get, path = "/api/app/brokers", tag = "tbmq",
    responses((status = 200, body = Vec<String>)))]
async fn brokers(State(api): State<Arc<Api>>, _: Viewer) -> Json<Vec<String>> {
    Json(api.monitoring.reports().into_iter().map(|node| node.node_id).collect())
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ServiceInfo {
    service_id: String,
    /// Always `TBMQ`, the type of a broker node.
    service_type: &'static str,
    /// `ACTIVE`, or `INACTIVE` if the node is down.
    status: &'static str,
    last_update_time: u64,
    /// Of the process. 100 means that one processor is fully used.
    cpu_usage: u64,
    /// Of the process.
    memory_bytes: u64,
}

/// Lists all nodes. `/api/overview` has more details.
#[utoipa::path(get, path = "/api/app/service/info", tag = "tbmq",
    responses((status = 200, body = PageData<ServiceInfo>)))]
async fn services(State(api): State<Arc<Api>>, _: Viewer) -> Json<PageData<ServiceInfo>> {
    let mut nodes = api.monitoring.reports();
    nodes.sort_by(|a, b| a.node_id.cmp(&b.node_id));
    Json(PageData::whole(nodes).map(|node| ServiceInfo {
        service_id: node.node_id,
        service_type: "TBMQ",
        status: if node.status == "DOWN" { "INACTIVE" } else { "ACTIVE" },
        last_update_time: node.updated_at,
        cpu_usage: node.cpu_percent.round() as u64,
        memory_bytes: node.memory_bytes,
    }))
}
