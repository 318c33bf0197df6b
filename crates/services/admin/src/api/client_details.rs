//! The backlog, the counters, the Will, the flow control state and the rate limits of one client.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sluice_events::history::Traffic;
use sluice_mqtt::ClientId;
use sluice_session::{ConnectionState, DeliverySnapshot, WillView};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{HistoryViewer, QueryParams, Scoped};
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(details))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
pub(super) struct ClientParams {
    pub(super) client_id: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DetailsBody {
    /// As in TBMQ: `credential`, or else `authProvider`.
    credentials_name: String,
    /// As in TBMQ: the provider that accepted the client, or `unknown`.
    auth_provider: String,
    /// As in TBMQ: `MQTT_3_1`, `MQTT_3_1_1` or `MQTT_5`.
    mqtt_version: &'static str,
    /// QoS 1 and 2 messages that the client has not acknowledged, including those in flight. Null
    /// if storage is unavailable.
    waiting_messages: Option<u64>,
    /// When the oldest waiting message was received, in milliseconds since 1970-01-01 UTC. Null:
    /// there is none, or the time is unknown. It is unknown for sessions that end with their
    /// connection, and in a cluster for APPLICATION clients.
    oldest_message_ts: Option<u64>,
    /// Null: the client is offline, or its node does not answer.
    connection: Option<ConnectionBody>,
    /// Null if `connection` is.
    listener: Option<String>,
    /// Null if `connection` is.
    traffic: Option<TrafficBody>,
    will: Option<WillBody>,
    /// The name of the credential with which the client last logged in, if its node knows it.
    credential: Option<String>,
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
    fn from(state: ConnectionState) -> Self {
        Self {
            in_flight_messages: state.in_flight,
            receive_maximum: state.receive_maximum,
            unsent_bytes: state.unsent_bytes,
            sending_paused: state.sending_paused,
            receiving_paused: state.reading_paused,
        }
    }
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TrafficBody {
    /// The PUBLISH packets from the client on this connection, including refused ones.
    messages_in: u64,
    /// The size of all its MQTT packets after the CONNECT.
    bytes_in: u64,
    /// The PUBLISH packets to the client on this connection.
    messages_out: u64,
    bytes_out: u64,
}

impl From<Traffic> for TrafficBody {
    fn from(Traffic { messages_in, bytes_in, messages_out, bytes_out }: Traffic) -> Self {
        Self { messages_in, bytes_in, messages_out, bytes_out }
    }
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct WillBody {
    topic: String,
    qos: u8,
    retain: bool,
    delay_seconds: u32,
    payload_size: usize,
    /// The first 4 KiB, in base64. Null without the role ADMINISTRATOR or the grant `readHistory`.
    payload: Option<String>,
}

impl WillBody {
    fn new(will: WillView, scope: &Scope, with_payload: bool) -> Self {
        Self {
            topic: scope.shown_topic(&will.topic).to_owned(),
            qos: will.qos,
            retain: will.retain,
            delay_seconds: will.delay_s,
            payload_size: will.payload_bytes,
            payload: with_payload.then(|| STANDARD.encode(will.payload_start)),
        }
    }
}

/// Returns the backlog, the counters, the Will, the flow control state and the limits of a client.
#[utoipa::path(get, path = "/api/client-session/details", tag = "sessions", params(ClientParams),
    responses((status = 200, body = DetailsBody), (status = 404, body = ErrorBody)))]
async fn details(
    State(api): State<Arc<Api>>,
    Scoped(viewer, scope): Scoped<HistoryViewer>,
    QueryParams(ClientParams { client_id }): QueryParams<ClientParams>,
) -> Result<Json<DetailsBody>, ApiError> {
    let client_id = scope.client_id(&client_id);
    let state = api.sessions.inspector().delivery_state(&client_id).await;
    let DeliverySnapshot { backlog, state } =
        state.ok_or_else(|| ApiError::not_found("session"))?;
    let will = state
        .will
        .map(|will| WillBody::new(will, &scope, viewer.try_read_payloads("Will read", &client_id)));
    let (incoming, outgoing) = api.sessions.views().rate_limits();
    let view = scope.blocking(api, move |api, _| {
        api.sessions.views().view_blocking(&ClientId::new(&client_id))
    });
    let view = view.await?.ok_or_else(|| ApiError::not_found("session"))?;
    let auth_provider = view.provider.unwrap_or_else(|| "unknown".into());
    Ok(Json(DetailsBody {
        credentials_name: state.credential.clone().unwrap_or_else(|| auth_provider.clone()),
        auth_provider,
        mqtt_version: match view.version {
            3 => "MQTT_3_1",
            4 => "MQTT_3_1_1",
            _ => "MQTT_5",
        },
        waiting_messages: backlog.map(|backlog| backlog.messages),
        oldest_message_ts: backlog.and_then(|backlog| backlog.oldest_ms),
        listener: state.connection.as_ref().map(|connection| connection.listener.clone()),
        traffic: state.connection.as_ref().map(|connection| connection.traffic.into()),
        connection: state.connection.map(Into::into),
        will,
        credential: state.credential,
        incoming_rate_limit: incoming.as_ref().map(ToString::to_string),
        outgoing_rate_limit: outgoing.as_ref().map(ToString::to_string),
    }))
}
