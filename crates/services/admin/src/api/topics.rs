//! Lists the subscriptions that match a topic.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{check_topic_name, natural_order};
use sluice_session::SubscriptionView;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::QueryParams;
use super::browsing::TopicHints;
use super::clients::subscription_times;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

/// The default and the maximum of the parameter `limit`.
const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(subscribers))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct TopicParams {
    topic: String,
    /// 1 to 1000. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

#[derive(Serialize, ToSchema)]
struct SubscribersBody {
    /// The total number of subscriptions that match the topic, regardless of `limit`.
    total: usize,
    data: Vec<SubscriberBody>,
    #[serde(flatten)]
    hints: TopicHints,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct SubscriberBody {
    client_id: String,
    topic_filter: String,
    qos: u8,
    /// Whether this is a shared subscription, where each message goes to only one group member.
    shared: bool,
    /// Whether the client is connected. QoS 1 and 2 messages are queued for offline clients with
    /// persistent sessions.
    connected: bool,
    /// Whether the client's topic rules let it receive this topic. Null: its rules are unknown
    /// until it connects again.
    allowed: Option<bool>,
    /// When the client subscribed, in milliseconds since 1970-01-01 UTC. Null: the event history
    /// does not show this.
    subscribed_at: Option<u64>,
}

/// Returns the subscriptions that match a topic.
#[utoipa::path(get, path = "/api/topics/subscribers", tag = "subscriptions", params(TopicParams),
    responses((status = 200, body = SubscribersBody), (status = 400, body = ErrorBody)))]
async fn subscribers(
    State(api): State<Arc<Api>>,
    scope: Scope,
    QueryParams(query): QueryParams<TopicParams>,
) -> Result<Json<SubscribersBody>, ApiError> {
    if let Err(error) = check_topic_name(&query.topic) {
        return Err(ApiError::invalid(format!("topic {error}")));
    }
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT).clamp(1, MAX_LIMIT);
    let topic = query.topic.clone();
    let found = scope.blocking(Arc::clone(&api), move |api, scope| {
        let (total, mut views) = own_subscribers(api, scope, &topic, limit);
        views.sort_by(|a, b| natural_order(a.client_id.as_str(), b.client_id.as_str()));
        (total, subscription_times(api, &views), views)
    });
    let (total, times, views) = found.await?;
    let hints = TopicHints::new(&api, &scope, Some(&query.topic), total == 0)
        .with_subscribers_of(&api, &[query.topic.as_str()]);
    let client_ids = views.iter().map(|view| view.client_id.to_string()).collect();
    let allowed = api.sessions.inspector().may_receive(scope.topic(&query.topic), client_ids).await;
    let body = |((view, allowed), subscribed_at): ((SubscriptionView, _), _)| SubscriberBody {
        client_id: scope.shown_client(&view.client_id).to_string(),
        topic_filter: scope.shown_filter(&view.filter).to_string(),
        qos: view.options.qos.bits(),
        shared: view.filter.is_shared(),
        connected: view.connected,
        allowed,
        subscribed_at,
    };
    let data = views.into_iter().zip(allowed).zip(times).map(body).collect();
    Ok(Json(SubscribersBody { total, data, hints }))
}

/// The number of subscriptions in the scope that match an own topic, and up to `limit` of them.
pub(super) fn own_subscribers(
    api: &Api,
    scope: &Scope,
    topic: &str,
    limit: usize,
) -> (usize, Vec<SubscriptionView>) {
    if scope.is_whole() {
        return api.sessions.views().subscribers(topic, limit);
    }
    let (_, mut views) = api.sessions.views().subscribers(&scope.topic(topic), usize::MAX);
    views.retain(|view| scope.own_client_id(view.client_id.as_str()).is_some());
    (views.len(), views.into_iter().take(limit).collect())
}
