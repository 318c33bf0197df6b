//! Explains whether a client may use a topic.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_mqtt::TopicFilter;
use sluice_rules::{Client, FillError};
use sluice_security::{AccessQuery, Operation};
use sluice_session::{self as session, TopicRestriction};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::access::{JsonBody, Viewer};
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(check))
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
enum CheckedOperation {
    Publish,
    Subscribe,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct CheckBody {
    client_id: String,
    username: Option<String>,
    /// The client's IP address, which may be blocked.
    #[schema(value_type = Option<String>)]
    address: Option<IpAddr>,
    operation: CheckedOperation,
    /// A topic, or a filter for `SUBSCRIBE`.
    topic: String,
}

#[derive(Serialize, ToSchema)]
struct CheckReply {
    allowed: bool,
    /// The name of the credential whose rules apply, or null if there is none.
    credential: Option<String>,
    /// The rule that allows or denies the operation, or null if no rule decides, for example
    /// because a broker setting forbids the topic.
    rule: Option<String>,
    explanation: String,
}

/// Returns whether a client may publish or subscribe to a topic, and which rule decides this. Works
/// for anonymous clients, and for those with a password or SCRAM credential. The password is not
/// checked.
#[utoipa::path(post, path = "/api/access-check", tag = "credentials", request_body = CheckBody,
    responses((status = 200, body = CheckReply), (status = 400, body = ErrorBody)))]
async fn check(
    State(api): State<Arc<Api>>,
    _: Viewer,
    JsonBody(body): JsonBody<CheckBody>,
) -> Result<Json<CheckReply>, ApiError> {
    let operation = match body.operation {
        CheckedOperation::Publish => Operation::Publish,
        CheckedOperation::Subscribe => Operation::Subscribe,
    };
    let mut query = AccessQuery {
        client_id: &body.client_id,
        username: body.username.as_deref().filter(|name| !name.is_empty()),
        operation,
        topic: &body.topic,
    };
    let mut answer = api.security.explain_access(&query).map_err(ApiError::invalid)?;
    let rewritten = if answer.allowed { rewritten(&api, &query, body.address) } else { Ok(None) };
    match &rewritten {
        Ok(None) => {}
        Ok(Some(topic)) => {
            query.topic = topic;
            answer = api.security.explain_access(&query).map_err(ApiError::invalid)?;
            answer.explanation.insert_str(0, &format!("The topic is rewritten to `{topic}`. "));
        }
        Err(error) => {
            (answer.allowed, answer.rule) = (false, None);
            answer.explanation = format!("The topic cannot be rewritten: {error}.");
        }
    }
    if answer.allowed
        && let Some(restriction) = restriction_of(api.sessions.config(), &query)
    {
        answer.allowed = false;
        answer.rule = None;
        answer.explanation = explain(restriction).to_owned();
    }
    if let Some(block) = api.security.block_of(query.client_id, query.username, body.address) {
        answer.allowed = false;
        answer.rule = None;
        answer.explanation = format!("The client cannot connect: `{}` is blocked.", block.value);
    }
    Ok(Json(CheckReply {
        allowed: answer.allowed,
        credential: answer.credential,
        rule: answer.rule,
        explanation: answer.explanation,
    }))
}

fn rewritten(
    api: &Api,
    query: &AccessQuery<'_>,
    address: Option<IpAddr>,
) -> Result<Option<String>, FillError> {
    let address = Some((address.unwrap_or(Ipv4Addr::LOCALHOST.into()), 0).into());
    let client = Client { id: query.client_id, username: query.username, address };
    let rules = api.sessions.rules().current();
    if query.operation == Operation::Publish {
        return rules.rewrites().topic(query.topic, Some(&client));
    }
    let new = rules.rewrites().filter(&TopicFilter::new(query.topic)?, &client)?;
    Ok(new.map(|(filter, _)| filter.to_string()))
}

/// Returns the broker setting, if any, that forbids the topic for all clients.
fn restriction_of(config: &session::Config, query: &AccessQuery<'_>) -> Option<TopicRestriction> {
    if query.operation == Operation::Publish {
        return config.has_too_many_levels(query.topic).then_some(TopicRestriction::TooManyLevels);
    }
    config.restriction_of(&TopicFilter::new(query.topic).ok()?)
}

fn explain(restriction: TopicRestriction) -> &'static str {
    match restriction {
        TopicRestriction::TooManyLevels => {
            "The topic has more levels than `mqtt.topic.max-segments-count` allows."
        }
        TopicRestriction::RootWildcard => {
            "The filter `#` is disabled (`mqtt.subscription.allow-root-multi-level-wildcard`)."
        }
        TopicRestriction::SharedSubscription => {
            "Shared subscriptions are disabled (`mqtt.shared-subscriptions.enabled`)."
        }
    }
}
