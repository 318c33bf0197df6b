//! Publishes messages on behalf of administrators, and streams messages as they are routed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{ConnectInfo, State};
use axum::http::StatusCode;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::stream::{Stream, StreamExt, unfold};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_events::history::AuditKind;
use sluice_mqtt::codec::{ForwardedProperty, forwarded_properties, put_forwarded_property};
use sluice_mqtt::{QoS, TopicFilter, check_topic_name};
use sluice_payloads::Payloads;
use sluice_routing::{LiveMessage, LiveSubscription};
use sluice_session::{PublishError, ServerMessage};
use tokio::time::Instant;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, QueryParams, Scoped, StreamViewer};
use super::decoding::DecodedPayload;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::config::Dialect;
use crate::http::connection::{ConnectionInfo, RequestGuard};
use crate::http::error::{ApiError, ErrorBody};

/// Maximum number of live messages that are streamed per second. Further ones wait in the buffer of
/// the [`LiveSubscription`]; when that is full, they are only counted.
const LIVE_MESSAGES_PER_SECOND: u32 = 50;
/// The PUBACK reason codes that a response can contain.
const SUCCESS: u8 = 0x00;
const NO_MATCHING_SUBSCRIBERS: u8 = 0x10;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(publish)).routes(routes!(live))
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
enum Encoding {
    Text,
    Json,
    Base64,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PublishBody {
    topic: String,
    /// A string. If `encoding` is `JSON`, any JSON value.
    #[serde(default)]
    payload: Value,
    /// Default: `TEXT`.
    #[schema(nullable = false)]
    encoding: Option<Encoding>,
    /// TBMQ's name for `encoding`. With it, the default of `qos` is 0.
    payload_encoding: Option<Encoding>,
    /// 0, 1 or 2. Default: 1.
    #[schema(maximum = 2)]
    qos: Option<u8>,
    #[serde(default)]
    retain: bool,
    #[schema(nullable = false)]
    properties: Option<PropertiesBody>,
}

/// MQTT 5 properties.
#[derive(Default, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PropertiesBody {
    content_type: Option<String>,
    response_topic: Option<String>,
    /// In base64.
    correlation_data: Option<String>,
    /// In seconds.
    message_expiry_interval: Option<u32>,
    /// 1: the payload is text in UTF-8.
    #[schema(maximum = 1)]
    payload_format_indicator: Option<u8>,
    /// As in TBMQ, this can also be an object of names and values.
    #[schema(value_type = Option<Vec<UserPropertyBody>>, nullable = false)]
    user_properties: Option<UserProperties>,
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a list of names and values, or an object of strings")]
enum UserProperties {
    List(Vec<UserPropertyBody>),
    Object(BTreeMap<String, String>),
}

#[derive(Deserialize, Serialize, ToSchema)]
struct UserPropertyBody {
    name: String,
    value: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct PublishReply {
    /// 0, or 16 if no client has a matching subscription.
    reason_code: u8,
    message: &'static str,
}

/// Publishes a message. The response is sent once the message is stored.
#[utoipa::path(post, path = "/api/mqtt/publish", tag = "messages", request_body = PublishBody,
    responses((status = 200, body = PublishReply),
        (status = 202, description = "no client has a matching subscription", body = PublishReply),
        (status = 400, body = ErrorBody), (status = 429, body = ErrorBody),
        (status = 503, body = ErrorBody)))]
async fn publish(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    Scoped(administrator, scope): Scoped<Administrator>,
    JsonBody(body): JsonBody<PublishBody>,
) -> Result<Response, ApiError> {
    let (topic, retain) = (body.topic.clone(), body.retain);
    let message = body.into_message(dialect)?;
    if let Some(tenant) = scope.tenant() {
        let bytes = message.topic.len() + message.properties.len() + message.payload.len();
        let admitted = api.sessions.quotas().admit_message(tenant, bytes);
        admitted
            .map_err(|quota| ApiError::new(StatusCode::TOO_MANY_REQUESTS, quota.to_string()))?;
    }
    let published = api.sessions.publisher().publish_in(scope.mount(), message).await;
    let has_subscribers = published.map_err(|error| {
        let status = match error {
            PublishError::InvalidTopic | PublishError::Disallowed(_) => StatusCode::BAD_REQUEST,
            PublishError::RetainedLimit
            | PublishError::DelayedLimit
            | PublishError::QuotaExceeded
            | PublishError::NoRoom => StatusCode::TOO_MANY_REQUESTS,
            PublishError::NotConfirmed => {
                administrator.audit(AuditKind::Publish, "message possibly published", &topic);
                StatusCode::SERVICE_UNAVAILABLE
            }
        };
        ApiError::new(status, error.to_string())
    })?;
    if retain {
        administrator.log_change("retained message published", &topic);
    } else {
        administrator.audit(AuditKind::Publish, "message published", &topic);
    }
    let (status, reason_code, message) = if has_subscribers {
        (StatusCode::OK, SUCCESS, "Success")
    } else {
        (StatusCode::ACCEPTED, NO_MATCHING_SUBSCRIBERS, "No matching subscribers")
    };
    Ok((status, Json(PublishReply { reason_code, message })).into_response())
}

impl PublishBody {
    fn into_message(self, dialect: Dialect) -> Result<ServerMessage, ApiError> {
        // The name of the field shows for which API the request was written.
        let (dialect, encoding) = match (self.encoding, self.payload_encoding, dialect) {
            (Some(_), Some(_), _) => {
                return Err(ApiError::invalid("give either encoding or payloadEncoding"));
            }
            (Some(encoding), None, _) => (Dialect::Sluice, encoding),
            (None, Some(encoding), _) => (Dialect::Tbmq, encoding),
            (None, None, Dialect::Sluice) => (dialect, Encoding::Text),
            (None, None, Dialect::Tbmq) => (dialect, Encoding::Base64),
        };
        let mut properties = self.properties.unwrap_or_default();
        if dialect == Dialect::Tbmq {
            if self.payload.is_null() {
                return Err(ApiError::invalid("payload is required"));
            }
            properties.response_topic.take_if(|topic| topic.is_empty());
        }
        let qos = QoS::from_bits(self.qos.unwrap_or(match dialect {
            Dialect::Sluice => 1,
            Dialect::Tbmq => 0,
        }));
        Ok(ServerMessage {
            payload: decode_payload(self.payload, encoding)?,
            qos: qos.ok_or_else(|| ApiError::invalid("qos must be 0, 1 or 2"))?,
            retain: self.retain,
            expiry_s: properties.message_expiry_interval,
            properties: properties.encode()?,
            topic: self.topic,
        })
    }
}

fn decode_payload(value: Value, encoding: Encoding) -> Result<Vec<u8>, ApiError> {
    match (encoding, value) {
        (Encoding::Json, value) => Ok(value.to_string().into_bytes()),
        (Encoding::Text | Encoding::Base64, Value::Null) => Ok(Vec::new()),
        (Encoding::Text, Value::String(text)) => Ok(text.into_bytes()),
        (Encoding::Base64, Value::String(text)) => decode_base64("payload", &text),
        _ => Err(ApiError::invalid("payload must be a string unless encoding is JSON")),
    }
}

fn decode_base64(name: &str, text: &str) -> Result<Vec<u8>, ApiError> {
    STANDARD.decode(text).map_err(|error| ApiError::invalid(format!("{name}: {error}")))
}

impl PropertiesBody {
    fn encode(&self) -> Result<Vec<u8>, ApiError> {
        if let Some(topic) = &self.response_topic
            && let Err(error) = check_topic_name(topic)
        {
            return Err(ApiError::invalid(format!("responseTopic {error}")));
        }
        let user: Vec<(&String, &String)> = match &self.user_properties {
            Some(UserProperties::List(pairs)) => {
                pairs.iter().map(|pair| (&pair.name, &pair.value)).collect()
            }
            Some(UserProperties::Object(pairs)) => pairs.iter().collect(),
            None => Vec::new(),
        };
        if let Some(format @ 2..) = self.payload_format_indicator {
            let text = format!("payloadFormatIndicator is {format}; expected 0 or 1");
            return Err(ApiError::invalid(text));
        }
        let correlation = self.correlation_data.as_deref();
        let correlation =
            correlation.map(|text| decode_base64("correlationData", text)).transpose()?;
        let standard = [
            self.payload_format_indicator
                .map(|format| ForwardedProperty::PayloadIsText(format == 1)),
            self.content_type.as_deref().map(ForwardedProperty::ContentType),
            self.response_topic.as_deref().map(ForwardedProperty::ResponseTopic),
            correlation.as_deref().map(ForwardedProperty::CorrelationData),
        ];
        let user = user.into_iter().map(|(name, value)| ForwardedProperty::User(name, value));
        let mut encoded = Vec::new();
        for property in standard.into_iter().flatten().chain(user) {
            put_forwarded_property(&mut encoded, property)
                .map_err(|_| ApiError::invalid("a property is longer than 65,535 bytes"))?;
        }
        Ok(encoded)
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct LiveQuery {
    /// An MQTT topic filter. Default: `#`.
    topic_filter: Option<String>,
    /// Only messages that this client has published.
    client_id: Option<String>,
}

/// Streams newly published messages from the whole cluster as server-sent events named `message`.
/// At most 50 are sent per second; an event named `skipped` reports how many were left out. The
/// stream ends when the token is no longer valid.
#[utoipa::path(get, path = "/api/live/messages", tag = "messages", params(LiveQuery),
    responses((status = 200, description = "a stream of events", body = String,
        content_type = "text/event-stream"), (status = 400, body = ErrorBody)))]
async fn live(
    State(api): State<Arc<Api>>,
    Scoped(viewer, scope): Scoped<StreamViewer>,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    QueryParams(query): QueryParams<LiveQuery>,
) -> Result<Response, ApiError> {
    let filter = TopicFilter::new(query.topic_filter.as_deref().unwrap_or("#"));
    let filter =
        filter.and_then(|own| if scope.is_whole() { Ok(own) } else { scope.mount().filter(&own) });
    let filter = filter.map_err(|error| ApiError::invalid(format!("topicFilter {error}")))?;
    if filter.is_shared() {
        return Err(ApiError::invalid("topicFilter must not be a shared subscription"));
    }
    let messages =
        api.sessions.live_messages(filter, query.client_id.map(|id| scope.client_id(&id)));
    let events =
        live_events(messages, Arc::clone(&api.payloads), scope, connection.start_request())
            .take_until(viewer.ended(api));
    Ok(Sse::new(events).keep_alive(KeepAlive::default()).into_response())
}

struct LiveStream {
    messages: LiveSubscription,
    payloads: Arc<Payloads>,
    scope: Scope,
    /// Without this guard, the connection would be closed as idle.
    _request: RequestGuard,
    /// The end of the current one-second window of the rate limit.
    window_end: Instant,
    /// How many more messages can be sent in this window.
    remaining: u32,
}

fn live_events(
    messages: LiveSubscription,
    payloads: Arc<Payloads>,
    scope: Scope,
    request: RequestGuard,
) -> impl Stream<Item = Result<Event, Infallible>> {
    let live = LiveStream {
        messages,
        payloads,
        scope,
        _request: request,
        window_end: Instant::now(),
        remaining: 0,
    };
    unfold(live, async |mut live| {
        let event = live.next().await?;
        Some((Ok(event), live))
    })
}

impl LiveStream {
    async fn next(&mut self) -> Option<Event> {
        if self.remaining == 0 {
            tokio::time::sleep_until(self.window_end).await;
        }
        if Instant::now() >= self.window_end {
            self.window_end = Instant::now() + Duration::from_secs(1);
            self.remaining = LIVE_MESSAGES_PER_SECOND;
            // Report only once a second: on a busy topic, messages are skipped continuously.
            let skipped = self.messages.take_skipped();
            if skipped > 0 {
                return Some(event("skipped", &json!({ "count": skipped })));
            }
        }
        let mut message = self.messages.next().await?;
        while self.scope.own_topic(message.truncated.view().topic).is_none() {
            message = self.messages.next().await?;
        }
        let decoded = DecodedPayload::of_live(&self.payloads, &message).await;
        message.truncated = self.scope.shown_message(&message.truncated);
        self.remaining -= 1;
        let mut data = message_json(&message);
        if let Some(decoded) = decoded {
            data["decoded"] = serde_json::to_value(decoded).unwrap_or_default();
        }
        Some(event("message", &data))
    }
}

fn event(name: &str, data: &Value) -> Event {
    Event::default().event(name).data(data.to_string())
}

fn message_json(live: &LiveMessage) -> Value {
    let message = &live.truncated;
    let view = message.view();
    let mut content_type = None;
    let mut user_properties = Vec::new();
    for property in forwarded_properties(view.properties) {
        match property {
            ForwardedProperty::ContentType(text) => content_type = Some(text),
            ForwardedProperty::User(name, value) => {
                user_properties.push(json!({ "name": name, "value": value }));
            }
            ForwardedProperty::PayloadIsText(_)
            | ForwardedProperty::ResponseTopic(_)
            | ForwardedProperty::CorrelationData(_) => {}
        }
    }
    json!({
        "time": message.batch().received_at_ms(),
        "topic": view.topic,
        "clientId": message.batch().publisher().client_id.as_str(),
        "qos": view.qos.bits(),
        "retain": view.retain,
        "payload": STANDARD.encode(view.payload),
        "payloadSize": live.payload_bytes,
        "contentType": content_type,
        "userProperties": user_properties,
    })
}
