//! The messages that wait for one client.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sluice_session::Emptied;
use sluice_storage::QueuedMessage;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, QueryParams, Scoped};
use super::client_details::ClientParams;
use super::clients::session_error;
use super::decoding::DecodedPayload;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

/// The default and the maximum of the parameter `limit`.
const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 1000;
const SHOWN_BYTES: usize = 16 << 10;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(queued_messages, empty_queue))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct QueuePageParams {
    /// Only messages after this one: the value of `next` in the previous response.
    after: Option<u64>,
    /// 1 to 1000. Default: 50. A page of large messages is shorter.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

#[derive(Serialize, ToSchema)]
struct QueuePage {
    /// The oldest message comes first.
    data: Vec<QueuedBody>,
    /// Pass this as `after` to get newer messages. Null: there are none.
    next: Option<u64>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct QueuedBody {
    sequence: u64,
    topic: String,
    qos: u8,
    /// The client ID of the publisher.
    publisher: String,
    /// In milliseconds since 1970-01-01 UTC.
    received_at: u64,
    expires_at: Option<u64>,
    payload_size: usize,
    /// The first 16 KiB, in base64.
    payload: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedPayload>,
}

impl QueuedBody {
    fn of(queued: &QueuedMessage, decoded: Option<DecodedPayload>, scope: &Scope) -> Self {
        let message = scope.shown_message(&queued.message);
        let (view, batch) = (message.view(), message.batch());
        Self {
            sequence: queued.seq,
            topic: view.topic.to_owned(),
            qos: queued.delivery.qos.bits(),
            publisher: batch.publisher().client_id.to_string(),
            received_at: batch.received_at_ms(),
            expires_at: queued.expires_at_ms.filter(|at_ms| *at_ms != u64::MAX),
            payload_size: view.payload.len(),
            payload: STANDARD.encode(&view.payload[..view.payload.len().min(SHOWN_BYTES)]),
            decoded,
        }
    }
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct EmptiedBody {
    removed: u64,
    /// Messages of shared subscriptions, and QoS 2 messages that the client may already have.
    kept: u64,
    /// The queue was too long for one request. Repeat it.
    has_more: bool,
}

/// Returns the messages in the queue of a persistent session, without changing it. Needs the role
/// ADMINISTRATOR.
#[utoipa::path(get, path = "/api/client-session/queue", tag = "sessions",
    params(ClientParams, QueuePageParams),
    responses((status = 200, body = QueuePage), (status = 404, body = ErrorBody)))]
async fn queued_messages(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(ClientParams { client_id }): QueryParams<ClientParams>,
    QueryParams(QueuePageParams { after, limit }): QueryParams<QueuePageParams>,
) -> Result<Json<QueuePage>, ApiError> {
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(ApiError::invalid(format!("limit must be between 1 and {MAX_LIMIT}")));
    }
    let client_id = scope.client_id(&client_id);
    let page = api.sessions.inspector().queued_messages(&client_id, after.unwrap_or(0), limit);
    let page = page.await.map_err(|error| session_error(error, "persistent session"))?;
    if !page.messages.is_empty() {
        administrator.log_read("queued messages read", &client_id);
    }
    let next = page.messages.last().map(|last| last.seq).filter(|seq| seq + 1 < page.next_seq);
    // The filter `acme/#` also queues `acme`, which is never delivered to a client of that tenant.
    let own = page.messages.iter().filter(|it| scope.own_topic(it.message.view().topic).is_some());
    let erasures = api.erasures();
    let own: Vec<_> = own.filter(|it| !erasures.covers_message(&it.message)).collect();
    let messages: Vec<_> = own.iter().map(|it| it.message.clone()).collect();
    let shown_bytes = SHOWN_BYTES * DEFAULT_LIMIT / own.len().max(DEFAULT_LIMIT);
    let decoded = DecodedPayload::of_each(&api.payloads, &messages, shown_bytes).await;
    let data =
        own.into_iter().zip(decoded).map(|(it, decoded)| QueuedBody::of(it, decoded, &scope));
    Ok(Json(QueuePage { data: data.collect(), next }))
}

/// Deletes the messages in the queue of a persistent session, and keeps its subscriptions. A
/// connected client is disconnected with reason code 0x98 first.
#[utoipa::path(delete, path = "/api/client-session/queue", tag = "sessions", params(ClientParams),
    responses((status = 200, body = EmptiedBody), (status = 404, body = ErrorBody)))]
async fn empty_queue(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(ClientParams { client_id }): QueryParams<ClientParams>,
) -> Result<Json<EmptiedBody>, ApiError> {
    let client_id = scope.client_id(&client_id);
    let emptied = api.sessions.inspector().empty_queue(&client_id).await;
    let Emptied { removed, kept, has_more } =
        emptied.map_err(|error| session_error(error, "persistent session"))?;
    administrator.log_change("queue emptied", &client_id);
    Ok(Json(EmptiedBody { removed, kept, has_more }))
}
