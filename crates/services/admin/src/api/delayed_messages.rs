//! The messages that were published to `$delayed/<seconds>/<topic>` and are not due yet.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sluice_routing::DelayedMessage;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, QueryParams, Scoped};
use super::decoding::DecodedPayload;
use super::handler::routes;
use super::page::ScanParams;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

const SHOWN_BYTES: usize = 16 << 10;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(delayed_messages, cancel_delayed_messages))
        .routes(routes!(delayed_message, cancel_delayed_message))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DelayedPage {
    data: Vec<DelayedBody>,
    /// Null at the end of the list.
    next_cursor: Option<String>,
    total_elements: usize,
    /// How much of `maxBytes` all delayed messages use, or those of the caller's tenant.
    bytes: u64,
    max_bytes: u64,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DelayedBody {
    id: String,
    topic: String,
    qos: u8,
    retain: bool,
    /// The client ID of the publisher.
    publisher: String,
    /// In milliseconds since 1970-01-01 UTC.
    received_at: u64,
    due_at: u64,
    payload_size: usize,
    /// The first 16 KiB, in base64. Null in lists.
    payload: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedPayload>,
}

impl DelayedBody {
    fn of(delayed: &DelayedMessage, scope: &Scope) -> Self {
        let (view, batch) = (delayed.message.view(), delayed.message.batch());
        Self {
            id: delayed.id.clone(),
            topic: scope.shown_topic(view.topic).to_owned(),
            qos: view.qos.bits(),
            retain: view.retain,
            publisher: scope.shown_client(&batch.publisher().client_id).to_string(),
            received_at: batch.received_at_ms(),
            due_at: delayed.due_ms,
            payload_size: view.payload.len(),
            payload: None,
            decoded: None,
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DelayedParams {
    id: String,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct DelayedFilter {
    /// Selects the messages of the publisher with exactly this client ID.
    publisher: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct PublisherParams {
    /// The exact client ID.
    publisher: String,
}

#[derive(Serialize, ToSchema)]
struct CancelledMessages {
    cancelled: usize,
}

/// Returns the delayed messages, the next one due first.
#[utoipa::path(get, path = "/api/delayed-messages", tag = "messages",
    params(ScanParams, DelayedFilter), responses((status = 200, body = DelayedPage)))]
async fn delayed_messages(
    State(api): State<Arc<Api>>,
    scope: Scope,
    QueryParams(query): QueryParams<ScanParams>,
    QueryParams(filter): QueryParams<DelayedFilter>,
) -> Result<Json<DelayedPage>, ApiError> {
    let size = query.size()?;
    let publisher = filter.publisher.filter(|id| !id.is_empty()).map(|id| scope.client_id(&id));
    let page = scope.blocking(api, move |api, scope| {
        let messages = api.delayed.messages();
        let is_own = |id: &str| scope.own_client_id(id).is_some();
        let is_wanted = |id: &str| is_own(id) && publisher.as_deref().is_none_or(|it| it == id);
        let page = messages.page_of(is_wanted, &query.cursor.unwrap_or_default(), size + 1);
        DelayedPage {
            data: page.iter().take(size).map(|it| DelayedBody::of(it, scope)).collect(),
            next_cursor: (page.len() > size).then(|| page[size - 1].id.clone()),
            total_elements: match scope.is_whole() && publisher.is_none() {
                true => messages.count(),
                false => messages.count_of(is_wanted),
            },
            bytes: messages.bytes_of(is_own),
            max_bytes: messages.usage().1,
        }
    });
    Ok(Json(page.await?))
}

/// Cancels all delayed messages of one publisher.
#[utoipa::path(delete, path = "/api/delayed-messages", tag = "messages", params(PublisherParams),
    responses((status = 200, body = CancelledMessages)))]
async fn cancel_delayed_messages(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(PublisherParams { publisher }): QueryParams<PublisherParams>,
) -> Result<Json<CancelledMessages>, ApiError> {
    if publisher.is_empty() {
        return Err(ApiError::invalid("publisher must not be empty"));
    }
    let publisher = scope.client_id(&publisher);
    let waiting = api.delayed.messages().page_of(|id| id == publisher, "", usize::MAX);
    // This comes first, because a request that fails may still have cancelled some.
    if !waiting.is_empty() {
        administrator.log_change("delayed messages cancelled", &publisher);
    }
    let cancelled = api.delayed.cancel(&waiting).await.map_err(|_| ApiError::storage())?;
    Ok(Json(CancelledMessages { cancelled }))
}

/// Returns a delayed message with its payload. Needs the role ADMINISTRATOR.
#[utoipa::path(get, path = "/api/delayed-message", tag = "messages", params(DelayedParams),
    responses((status = 200, body = DelayedBody), (status = 404, body = ErrorBody)))]
async fn delayed_message(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(DelayedParams { id }): QueryParams<DelayedParams>,
) -> Result<Json<DelayedBody>, ApiError> {
    let found = find(&api, &scope, &id)?;
    administrator.log_read("delayed message read", found.message.view().topic);
    let payload = found.message.view().payload;
    let payload = Some(STANDARD.encode(&payload[..payload.len().min(SHOWN_BYTES)]));
    let decoded = DecodedPayload::of(&api.payloads, &found.message, SHOWN_BYTES).await;
    Ok(Json(DelayedBody { payload, decoded, ..DelayedBody::of(&found, &scope) }))
}

/// Cancels a delayed message. Returns 404 if it is already published.
#[utoipa::path(delete, path = "/api/delayed-message", tag = "messages", params(DelayedParams),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn cancel_delayed_message(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(DelayedParams { id }): QueryParams<DelayedParams>,
) -> Result<StatusCode, ApiError> {
    let found = find(&api, &scope, &id)?;
    let cancelled = api.delayed.cancel(std::slice::from_ref(&found)).await;
    if cancelled.map_err(|_| ApiError::storage())? == 0 {
        return Err(not_found());
    }
    administrator.log_change("delayed message cancelled", found.message.view().topic);
    Ok(StatusCode::OK)
}

/// Until it is published, a message belongs to the tenant of its publisher.
fn find(api: &Api, scope: &Scope, id: &str) -> Result<DelayedMessage, ApiError> {
    let found = api.delayed.messages().get(id).ok_or_else(not_found)?;
    scope
        .own_client_id(found.message.batch().publisher().client_id.as_str())
        .ok_or_else(not_found)?;
    Ok(found)
}

fn not_found() -> ApiError {
    ApiError::not_found("delayed message")
}
