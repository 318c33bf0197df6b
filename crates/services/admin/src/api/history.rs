//! The event history.

use std::net::IpAddr;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_events::history::{ClientEvent, ClientEventKind, Event};
use sluice_storage::StorageError;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::QueryParams;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

/// The default and the maximum of the parameter `limit`.
const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(client_events))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct EventQuery {
    /// Only events of this client.
    client_id: Option<String>,
    /// `CONNECTED`, `REFUSED`, `DISCONNECTED`, `SESSION_EXPIRED`, `SESSION_REMOVED`, `SUBSCRIBED`,
    /// `SUBSCRIBE_DENIED`, `UNSUBSCRIBED`, `EVENTS_OMITTED`, `TLS_FAILED`, `QUEUE_EMPTIED` or
    /// `QUOTA_REACHED`.
    #[param(value_type = Option<String>)]
    r#type: Option<ClientEventKind>,
    /// Only events with this IP address.
    #[param(value_type = Option<String>)]
    address: Option<IpAddr>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct EventPageParams {
    /// Only events before this one: the value of `next` in the previous response.
    before: Option<String>,
    /// 1 to 1000. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

#[derive(Serialize, ToSchema)]
struct EventPage {
    /// The newest event comes first.
    #[schema(value_type = Vec<Object>)]
    data: Vec<Value>,
    /// Pass this as `before` to get older events. Null: there are none.
    next: Option<String>,
}

/// Returns the events of clients on all nodes: when they connected, subscribed, disconnected or
/// were refused, and why.
#[utoipa::path(get, path = "/api/client-events", tag = "history", params(EventQuery, EventPageParams),
    responses((status = 200, body = EventPage), (status = 503, body = ErrorBody)))]
async fn client_events(
    State(api): State<Arc<Api>>,
    scope: Scope,
    QueryParams(EventQuery { client_id, r#type, address }): QueryParams<EventQuery>,
    QueryParams(paging): QueryParams<EventPageParams>,
) -> Result<Json<EventPage>, ApiError> {
    scope
        .blocking(api, move |api, scope| {
            let events = &api.sessions.history().clients;
            let client_id = client_id.map(|own| scope.client_id(&own));
            let is_wanted = |event: &ClientEvent| {
                scope.has_event(event)
                    && r#type.is_none_or(|kind| kind == event.kind)
                    && client_id.as_deref().is_none_or(|wanted| event.is_about(wanted))
                    && address.is_none_or(|wanted| event.address == Some(wanted))
            };
            let page = page(paging, |before, limit| {
                let found = events.find(before, limit, is_wanted).into_iter();
                found.map(|(id, event)| (id, shown(event, scope))).collect()
            })?;
            explain_if_empty(&page.data, events.read_error()).map(|()| page)
        })
        .await?
}

/// The events in memory are useful during an outage, but an empty list would mislead.
pub(super) fn explain_if_empty<T>(
    found: &[T],
    read_error: Option<StorageError>,
) -> Result<(), ApiError> {
    let Some(error) = read_error.filter(|_| found.is_empty()) else { return Ok(()) };
    Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, format!("cannot read the events: {error}")))
}

fn shown(mut event: ClientEvent, scope: &Scope) -> ClientEvent {
    event.client_id = scope.shown_client_id(&event.client_id).into();
    if let Some(subscription) = &mut event.subscription {
        subscription.topic_filter = scope.shown_filter_text(&subscription.topic_filter).into();
    }
    event
}

/// `find(before, limit)` returns events with their IDs, newest first.
fn page<E: Event>(
    EventPageParams { before, limit }: EventPageParams,
    find: impl FnOnce(Option<u64>, usize) -> Vec<(u64, E)>,
) -> Result<Json<EventPage>, ApiError> {
    let invalid = |_| ApiError::invalid("before must be the value of `next` in a response");
    let before = before.map(|text| text.parse().map_err(invalid)).transpose()?;
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(ApiError::invalid(format!("limit must be between 1 and {MAX_LIMIT}")));
    }
    let found = find(before, limit);
    let next = found.last().filter(|_| found.len() == limit).map(|(id, _)| id.to_string());
    let with_id = |(id, event): &(u64, E)| {
        let mut body = serde_json::to_value(event).unwrap_or_default();
        body["id"] = id.to_string().into();
        body
    };
    Ok(Json(EventPage { data: found.iter().map(with_id).collect(), next }))
}
