//! Subscribes and unsubscribes a client.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_mqtt::{QoS, RetainHandling, SubscriptionOptions, TopicFilter};
use sluice_session::{EditError, SubscriptionEdit};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, Scoped};
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

const QOS_NAMES: [&str; 3] = ["AT_MOST_ONCE", "AT_LEAST_ONCE", "EXACTLY_ONCE"];
const MAX_SUBSCRIPTION_ID: u32 = 268_435_455;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(replace_subscriptions))
        .routes(routes!(change_subscriptions))
}

#[derive(Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ClientSubscriptions {
    client_id: String,
    subscriptions: Vec<WantedSubscription>,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct SubscriptionChanges {
    client_id: String,
    #[serde(default)]
    subscribe: Vec<WantedSubscription>,
    /// Topic filters.
    #[serde(default)]
    unsubscribe: Vec<String>,
}

/// Other fields are ignored, so that the subscriptions of a session can be sent back as they are.
#[derive(Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct WantedSubscription {
    /// Includes `$share/<group>/` for a shared subscription.
    topic_filter: String,
    /// 0, 1, 2, `AT_MOST_ONCE`, `AT_LEAST_ONCE` or `EXACTLY_ONCE`. A response has the name.
    qos: Value,
    options: Option<WantedOptions>,
    /// 1 to 268435455.
    subscription_id: Option<u32>,
}

#[derive(Clone, Copy, Default, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct WantedOptions {
    no_local: bool,
    retain_as_publish: bool,
    /// Whether a connected client gets retained messages. 0: yes; 1: only for a new filter; 2: no.
    retain_handling: u8,
}

impl WantedSubscription {
    /// Also replaces a numeric `qos` with its name.
    fn validate(&mut self, scope: &Scope) -> Result<(String, SubscriptionOptions), ApiError> {
        let invalid = |reason| ApiError::invalid(format!("{:?}: {reason}", self.topic_filter));
        let level =
            (0_u8..).zip(QOS_NAMES).find(|(bits, name)| self.qos == *bits || self.qos == *name);
        let qos = level.and_then(|(bits, _)| QoS::from_bits(bits));
        let qos =
            qos.ok_or_else(|| invalid("qos must be 0, 1, 2 or a name such as AT_LEAST_ONCE"))?;
        if self.subscription_id.is_some_and(|id| !(1..=MAX_SUBSCRIPTION_ID).contains(&id)) {
            return Err(invalid("subscriptionId must be from 1 to 268435455"));
        }
        let wanted = self.options.unwrap_or_default();
        let options = SubscriptionOptions {
            qos,
            no_local: wanted.no_local,
            retain_as_published: wanted.retain_as_publish,
            retain_handling: match wanted.retain_handling {
                0 => RetainHandling::SendAtSubscribe,
                1 => RetainHandling::SendIfNew,
                2 => RetainHandling::DoNotSend,
                _ => return Err(invalid("options.retainHandling must be 0, 1 or 2")),
            },
            subscription_id: self.subscription_id,
        };
        self.qos = QOS_NAMES[usize::from(qos.bits())].into();
        Ok((global_filter(scope, &self.topic_filter)?, options))
    }
}

/// Replaces all subscriptions of a session, connected or not. If the client's topic rules or a
/// limit refuse one of them, nothing changes.
#[utoipa::path(post, path = "/api/subscription", tag = "subscriptions",
    request_body = ClientSubscriptions,
    responses((status = 200, body = ClientSubscriptions), (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody), (status = 503, body = ErrorBody)))]
async fn replace_subscriptions(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    JsonBody(mut body): JsonBody<ClientSubscriptions>,
) -> Result<Json<ClientSubscriptions>, ApiError> {
    edit(&api, &scope, &body.client_id, &mut body.subscriptions, None).await?;
    administrator.log_change("subscriptions replaced", &body.client_id);
    Ok(Json(body))
}

/// Like `POST /api/subscription`, but keeps the subscriptions that the request does not mention.
#[utoipa::path(post, path = "/api/subscription/change", tag = "subscriptions",
    request_body = SubscriptionChanges,
    responses((status = 200), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody),
        (status = 503, body = ErrorBody)))]
async fn change_subscriptions(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    JsonBody(mut body): JsonBody<SubscriptionChanges>,
) -> Result<StatusCode, ApiError> {
    edit(&api, &scope, &body.client_id, &mut body.subscribe, Some(body.unsubscribe)).await?;
    administrator.log_change("subscriptions changed", &body.client_id);
    Ok(StatusCode::OK)
}

async fn edit(
    api: &Api,
    scope: &Scope,
    client_id: &str,
    subscribe: &mut [WantedSubscription],
    unsubscribe: Option<Vec<String>>,
) -> Result<(), ApiError> {
    let subscribe = subscribe.iter_mut().map(|it| it.validate(scope)).collect::<Result<_, _>>()?;
    let global =
        |own: Vec<String>| own.iter().map(|it| global_filter(scope, it)).collect::<Result<_, _>>();
    let edit = SubscriptionEdit::new(subscribe, unsubscribe.map(global).transpose()?);
    let edited =
        api.sessions.inspector().edit_subscriptions(&scope.client_id(client_id), edit).await;
    edited.map_err(|error| match error {
        EditError::NoSession => ApiError::not_found("session"),
        EditError::NotSubscribed(filter) => {
            ApiError::not_found(&format!("subscription {:?}", scope.shown_filter_text(&filter)))
        }
        EditError::Refused { filter, reason } => {
            ApiError::invalid(format!("{:?}: {reason}", scope.shown_filter_text(&filter)))
        }
        EditError::Unavailable => ApiError::storage(),
    })
}

fn global_filter(scope: &Scope, own: &str) -> Result<String, ApiError> {
    if scope.is_whole() {
        return Ok(own.to_owned());
    }
    let global = TopicFilter::new(own).and_then(|own| scope.mount().filter(&own));
    Ok(global
        .map_err(|error| ApiError::invalid(format!("{own:?}: the filter {error}")))?
        .to_string())
}
