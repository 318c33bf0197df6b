//! The backlog, the flow control state and the rate limits of one client.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_session::ConnectionState;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::access::{QueryParams, Viewer};
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(details))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct ClientParams {
    client_id: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DetailsBody {
    /// QoS 1 and 2 messages that the client has not acknowledged, including those in flight. Null
    /// if the number is only known to another node, or if storage is unavailable.
    waiting_messages: Option<u64>,
    /// When the oldest waiting message was received, in milliseconds since 1970-01-01 UTC. Null:
    /// there is none, or the time is unknown. It is unknown for sessions that end with their
    /// connection, and in a cluster for APPLICATION clients.
    oldest_message_ts: Option<u64>,
    /// Null: the client is offline, or connected to another node. Only that node knows these
    /// values.
    connection: Option<ConnectionBody>,
    /// The limit for messages from the client, as in
    /// `mqtt.rate-limits.incoming-publish.client-config`. Null: there is none.
    incoming_rate_limit: Option<String>,
    /// The limit for QoS 0 messages to the client, as in
    /// `mqtt.rate-limits.outgoing-publish.client-config`. Null: there is none.
    outgoing_rate_limit: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ConnectionBody {
    /// QoS 1 and 2 messages that were sent to the client, and that it has not acknowledged.
    in_flight_messages: u16,
    /// The maximum number of messages in flight to the client.
    receive_maximum: u16,
    /// Bytes that wait in the broker because the client's socket has not accepted them yet.
    unsent_bytes: usize,
    /// Whether sending is paused because the client was reading too slowly. Sending resumes when
    /// the client has caught up. Delivery from a durable queue stays paused until the client has
    /// also acknowledged the messages in flight, but for at most about 30 seconds.
    sending_paused: bool,
    /// Whether reading from the client is paused. This happens if it sends faster than its messages
    /// can be stored, if it does not read its acknowledgements, or while the node fetches more
    /// tokens from the throughput quota.
    receiving_paused: bool,
}

impl From<ConnectionState> for ConnectionBody {
    fn from(ConnectionState { outbox, reading_paused }: ConnectionState) -> Self {
        Self {
            in_flight_messages: outbox.in_flight,
            receive_maximum: outbox.receive_maximum,
            unsent_bytes: outbox.buffered,
            sending_paused: outbox.paused,
            receiving_paused: reading_paused,
        }
    }
}

/// Returns the backlog, the flow control state and the rate limits of a client.
#[utoipa::path(get, path = "/api/client-session/details", tag = "sessions", params(ClientParams),
    responses((status = 200, body = DetailsBody), (status = 404, body = ErrorBody)))]
async fn details(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(ClientParams { client_id }): QueryParams<ClientParams>,
) -> Result<Json<DetailsBody>, ApiError> {
    let state = api.sessions.views().delivery_state(&client_id).await;
    let state = state.ok_or_else(|| ApiError::not_found("session"))?;
    let (incoming, outgoing) = api.sessions.views().rate_limits();
    Ok(Json(DetailsBody {
        waiting_messages: state.backlog.map(|backlog| backlog.messages),
        oldest_message_ts: state.backlog.and_then(|backlog| backlog.oldest_ms),
        connection: state.connection.map(Into::into),
        incoming_rate_limit: incoming.map(ToString::to_string),
        outgoing_rate_limit: outgoing.map(ToString::to_string),
    }))
}
