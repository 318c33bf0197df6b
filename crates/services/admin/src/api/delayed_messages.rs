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
use utoipa_axum::routes;

use super::access::{Administrator, QueryParams, Viewer};
use super::page::ScanParams;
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
    /// How much of `maxBytes` all delayed messages use.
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
}

impl DelayedBody {
    fn of(delayed: &DelayedMessage) -> Self {
        let (view, batch) = (delayed.message.view(), delayed.message.batch());
        Self {
            id: delayed.id.clone(),
            topic: view.topic.to_owned(),
            qos: view.qos.bits(),
            retain: view.retain,
            publisher: batch.publisher().client_id.to_string(),
            received_at: batch.received_at_ms(),
            due_at: delayed.due_ms,
            payload_size: view.payload.len(),
            payload: None,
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
    _: Viewer,
    QueryParams(query): QueryParams<ScanParams>,
    QueryParams(filter): QueryParams<DelayedFilter>,
) -> Result<Json<DelayedPage>, ApiError> {
    let (messages, size) = (api.delayed.messages(), query.size()?);
    let publisher = filter.publisher.as_deref().filter(|id| !id.is_empty());
    let page = messages.page_of(publisher, query.cursor.as_deref().unwrap_or_default(), size + 1);
    let (bytes, max_bytes) = messages.usage();
    Ok(Json(DelayedPage {
        data: page.iter().take(size).map(DelayedBody::of).collect(),
        next_cursor: (page.len() > size).then(|| page[size - 1].id.clone()),
        total_elements: publisher.map_or_else(|| messages.count(), |id| messages.count_of(id)),
        bytes,
        max_bytes,
    }))
}

/// Cancels all delayed messages of one publisher.
#[utoipa::path(delete, path = "/api/delayed-messages", tag = "messages", params(PublisherParams),
    responses((status = 200, body = CancelledMessages)))]
async fn cancel_delayed_messages(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    QueryParams(PublisherParams { publisher }): QueryParams<PublisherParams>,
) -> Result<Json<CancelledMessages>, ApiError> {
    if publisher.is_empty() {
        return Err(ApiError::invalid("publisher must not be empty"));
    }
    let waiting = api.delayed.messages().page_of(Some(&publisher), "", usize::MAX);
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
    administrator: Administrator,
    QueryParams(DelayedParams { id }): QueryParams<DelayedParams>,
) -> Result<Json<DelayedBody>, ApiError> {
    let found = api.delayed.messages().get(&id).ok_or_else(not_found)?;
    administrator.log_read("delayed message read", found.message.view().topic);
    let payload = found.message.view().payload;
    let payload = Some(STANDARD.encode(&payload[..payload.len().min(SHOWN_BYTES)]));
    Ok(Json(DelayedBody { payload, ..DelayedBody::of(&found) }))
}

/// Cancels a delayed message. Returns 404 if it is already published.
#[utoipa::path(delete, path = "/api/delayed-message", tag = "messages", params(DelayedParams),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn cancel_delayed_message(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    QueryParams(DelayedParams { id }): QueryParams<DelayedParams>,
) -> Result<StatusCode, ApiError> {
    let found = api.delayed.messages().get(&id).ok_or_else(not_found)?;
    let cancelled = api.delayed.cancel(std::slice::from_ref(&found)).await;
    if cancelled.map_err(|_| ApiError::storage())? == 0 {
        return Err(not_found());
    }
    administrator.log_change("delayed message cancelled", found.message.view().topic);
    Ok(StatusCode::OK)
}

fn not_found() -> ApiError {
    ApiError::not_found("delayed message")
}
