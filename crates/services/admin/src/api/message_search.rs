//! Searches and exports past messages.

use std::io;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{ConnectInfo, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures_util::stream::{StreamExt, iter, try_unfold};
use serde::{Deserialize, Serialize};
use sluice_history::browse::{self, Order, Page, Query, SearchCursor};
use sluice_mqtt::codec::{ForwardedProperty, forwarded_properties};
use sluice_payloads::Decoded;
use sluice_storage::{HistoryError, MessageView, PastMessage};
use tokio::task::spawn_blocking;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{HistoryViewer, QueryParams, Scoped, StreamViewer};
use super::browsing::{PastPayload, TopicHints, between_one_and, history_error, integration_names};
use super::decoding::DecodedPayload;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::connection::{ConnectionInfo, RequestGuard};
use crate::http::error::{ApiError, ErrorBody};

const DEFAULT_LIMIT: usize = 50;
const MAX_LIMIT: usize = 5000;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(search_messages)).routes(routes!(export_messages))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct SearchParams {
    /// An MQTT topic filter. Default: all topics, including those that begin with `$`.
    #[serde(alias = "topic")]
    topic_filter: Option<String>,
    /// The client ID of the publisher, or the name of an integration.
    #[serde(alias = "clientId")]
    publisher: Option<String>,
    /// The earliest time, in milliseconds since 1970-01-01 UTC.
    since: Option<u64>,
    /// The latest time.
    until: Option<u64>,
    /// Text that the payload or its decoded JSON contains, in upper or lower case.
    text: Option<String>,
}

impl SearchParams {
    fn query(&self, api: &Api, scope: &Scope) -> Result<Query, ApiError> {
        let mut named = integration_names(api, scope);
        named.retain(|_, name| self.publisher.as_ref() == Some(&*name));
        let query =
            Query::new(scope).publishers(named.into_keys().chain(self.publisher.clone()).collect());
        let query = query.filter(self.topic_filter.as_deref())?.text(self.text.as_deref())?;
        Ok(query.period(self.since, self.until)?)
    }

    /// Omits the text, which is part of a payload, because all viewers can read the audit log.
    fn audit_target(&self) -> String {
        let topics = self.topic_filter.as_deref().unwrap_or("all topics");
        let publisher = self.publisher.as_ref().map(|client_id| format!(" from {client_id}"));
        let text = if self.text.is_some() { " (text search)" } else { "" };
        format!("{topics}{}{text}", publisher.unwrap_or_default())
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct SearchPageParams {
    /// Default: the newest message comes first.
    oldest_first: Option<bool>,
    /// `nextCursor` of the previous response. Repeat the other parameters.
    cursor: Option<String>,
    /// 1 to 5000. Default: 50.
    #[param(minimum = 1, maximum = 5000)]
    limit: Option<usize>,
    /// Truncates longer payloads. Default: no limit.
    max_payload_bytes: Option<usize>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SearchPage {
    /// Can be short or empty although more messages follow.
    data: Vec<FoundMessage>,
    /// Null: the search is complete.
    next_cursor: Option<String>,
    /// How many messages were examined for this response.
    scanned: u64,
    /// How much of the period has been searched, from 0 to 1.
    progress: f64,
    #[serde(flatten)]
    hints: TopicHints,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct FoundMessage {
    /// For `/api/messages/explain`.
    id: String,
    /// In milliseconds since 1970-01-01 UTC.
    time: u64,
    topic: String,
    publisher: String,
    qos: u8,
    retain: bool,
    payload_size: usize,
    #[serde(flatten)]
    #[schema(value_type = PastPayload)]
    payload: Option<PastPayload>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedPayload>,
    /// The MQTT 5 properties, named as in `/api/mqtt/publish`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    properties: Option<serde_json::Value>,
}

impl FoundMessage {
    /// `shown_bytes` is `None` if the caller may not read payloads.
    fn new((past, decoded): (PastMessage, Option<Decoded>), shown_bytes: Option<usize>) -> Self {
        let (view, batch) = (past.message.view(), past.message.batch());
        let size = view.payload.len();
        Self {
            id: past.id.to_string(),
            time: batch.received_at_ms(),
            topic: view.topic.to_owned(),
            publisher: batch.publisher().client_id.to_string(),
            qos: view.qos.bits(),
            retain: view.retain,
            payload_size: size,
            payload: shown_bytes.map(|max| PastPayload::new(&view.payload[..size.min(max)], size)),
            decoded: decoded.zip(shown_bytes).map(|(it, max)| DecodedPayload::new(it, max)),
            properties: shown_bytes.map(|_| properties(&view)),
        }
    }
}

fn properties(message: &MessageView<'_>) -> serde_json::Value {
    let mut all = serde_json::json!({});
    let mut user = Vec::new();
    for property in forwarded_properties(message.properties) {
        match property {
            ForwardedProperty::ContentType(text) => all["contentType"] = text.into(),
            ForwardedProperty::ResponseTopic(topic) => all["responseTopic"] = topic.into(),
            ForwardedProperty::CorrelationData(data) => {
                all["correlationData"] = STANDARD.encode(data).into();
            }
            ForwardedProperty::PayloadIsText(is_text) => {
                all["payloadFormatIndicator"] = u8::from(is_text).into();
            }
            ForwardedProperty::User(name, value) => {
                user.push(serde_json::json!({ "name": name, "value": value }));
            }
        }
    }
    if let Some(seconds) = message.expiry_s {
        all["messageExpiryInterval"] = seconds.into();
    }
    if !user.is_empty() {
        all["userProperties"] = user.into();
    }
    all
}

/// Searches past messages for about half a second. Pass `nextCursor` to continue, on any node.
/// Payloads, properties and `text` need the role ADMINISTRATOR or the grant `readHistory`.
#[utoipa::path(get, path = "/api/messages", tag = "messages",
    params(SearchParams, SearchPageParams),
    responses((status = 200, body = SearchPage), (status = 403, body = ErrorBody),
        (status = 409, description = "The history is off", body = ErrorBody),
        (status = 410, description = "The next messages were deleted", body = ErrorBody)))]
async fn search_messages(
    State(api): State<Arc<Api>>,
    Scoped(viewer, scope): Scoped<HistoryViewer>,
    QueryParams(search): QueryParams<SearchParams>,
    QueryParams(paging): QueryParams<SearchPageParams>,
) -> Result<Response, ApiError> {
    const ACTION: &str = "past messages read";
    let query = search.query(&api, &scope)?;
    let limit = between_one_and(MAX_LIMIT, "limit", paging.limit.unwrap_or(DEFAULT_LIMIT))?;
    let cursor = paging.cursor.map(|text| text.parse::<SearchCursor>()).transpose();
    let cursor = cursor.map_err(|error| ApiError::invalid(format!("cursor: {error}")))?;
    let order =
        if paging.oldest_first == Some(true) { Order::OldestFirst } else { Order::NewestFirst };
    let shown_bytes = match viewer.read_payloads(ACTION, &search.audit_target()) {
        Ok(()) => Some(paging.max_payload_bytes.unwrap_or(usize::MAX)),
        Err(refusal) if search.text.is_some() => return Err(refusal),
        Err(_) => None,
    };
    let query = if shown_bytes.is_some() { query.decoding(&api.payloads) } else { query };
    let _turn = scope.scan_turn().await;
    let page = browse::search(&*api.message_history, &query, order, cursor, limit).await;
    let Page { messages, scanned, next, .. } = page.map_err(search_error)?;
    let encoded = spawn_blocking(move || {
        let page = SearchPage {
            next_cursor: next.as_ref().map(SearchCursor::to_string),
            scanned,
            hints: TopicHints::new(
                &api,
                &scope,
                search.topic_filter.as_deref(),
                messages.is_empty(),
            ),
            progress: next.as_ref().map_or(1.0, SearchCursor::progress),
            data: messages.into_iter().map(|it| FoundMessage::new(it, shown_bytes)).collect(),
        };
        Json(page).into_response()
    });
    Ok(encoded.await?)
}

/// Returns all past messages that match as JSON Lines, oldest first. Each line is an entry of
/// `/api/messages`. If the export cannot be completed, the connection is aborted. Needs the role
/// ADMINISTRATOR or the grant `readHistory`.
#[utoipa::path(get, path = "/api/messages/export", tag = "messages", params(SearchParams),
    responses((status = 200, body = String, content_type = "text/plain"),
        (status = 403, body = ErrorBody),
        (status = 409, description = "The history is off", body = ErrorBody)))]
async fn export_messages(
    State(api): State<Arc<Api>>,
    Scoped(viewer, _): Scoped<HistoryViewer>,
    Scoped(login, scope): Scoped<StreamViewer>,
    ConnectInfo(connection): ConnectInfo<ConnectionInfo>,
    QueryParams(search): QueryParams<SearchParams>,
) -> Result<Response, ApiError> {
    let query = search.query(&api, &scope)?.decoding(&api.payloads);
    viewer.read_payloads("past messages exported", &search.audit_target())?;
    let export = Export { api, scope, login, query, _request: connection.start_request() };
    // An error in the first page can still get a status of its own.
    let (first, next) = export.page(None).await?;
    let rest = try_unfold((export, next), |(export, cursor)| async move {
        let Some(cursor) = cursor else { return io::Result::Ok(None) };
        let (lines, next) = export.page(Some(cursor)).await.map_err(|_| io::ErrorKind::Other)?;
        Ok(Some((lines, (export, next))))
    });
    let body = Body::from_stream(iter([Ok(first)]).chain(rest));
    // Generators of API clients refuse `application/jsonl`.
    Ok(([(header::CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response())
}

struct Export {
    api: Arc<Api>,
    scope: Scope,
    login: StreamViewer,
    query: Query,
    /// Without this guard, the connection would be closed as idle.
    _request: RequestGuard,
}

impl Export {
    async fn page(
        &self,
        cursor: Option<SearchCursor>,
    ) -> Result<(String, Option<SearchCursor>), ApiError> {
        if !self.login.may_continue(&self.api) {
            return Err(ApiError::unauthorized());
        }
        let _turn = self.scope.scan_turn().await;
        let history = &*self.api.message_history;
        let page = browse::search(history, &self.query, Order::OldestFirst, cursor, MAX_LIMIT);
        let Page { messages, next, .. } = page.await.map_err(search_error)?;
        Ok((spawn_blocking(move || messages.into_iter().map(line).collect()).await?, next))
    }
}

fn search_error(error: HistoryError) -> ApiError {
    if matches!(error, HistoryError::Gone) {
        let reason = "the next messages were deleted before they could be read; start again, with \
                      a later `since` if the history is full";
        return ApiError::new(StatusCode::GONE, reason);
    }
    history_error(error)
}

fn line(past: (PastMessage, Option<Decoded>)) -> String {
    let message = FoundMessage::new(past, Some(usize::MAX));
    serde_json::to_string(&message).expect("all keys are strings") + "\n"
}
