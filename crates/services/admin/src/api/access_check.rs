//! Explains whether a client may use a topic.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sluice_mqtt::TopicFilter;
use sluice_mqtt::disallowed::is_disallowed;
use sluice_mqtt::mount::Mount;
use sluice_rules::Client;
use sluice_security::{AccessDecision, AccessQuery, Configurable, Operation, TrialClient};
use sluice_session::{self as session, Destination, SessionView, TopicRestriction};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::JsonBody;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(check))
}

#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
pub(super) enum CheckedOperation {
    Publish,
    Subscribe,
}

impl From<CheckedOperation> for Operation {
    fn from(operation: CheckedOperation) -> Self {
        match operation {
            CheckedOperation::Publish => Self::Publish,
            CheckedOperation::Subscribe => Self::Subscribe,
        }
    }
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct CheckBody {
    /// The client's tenant, if `clientId` is not the global ID. Default: the caller's, or the one
    /// that the login leads to.
    tenant: Option<String>,
    client_id: String,
    /// By default, that of the session, if its client has logged in through the login database, or
    /// if there is a topic service.
    username: Option<String>,
    /// The client's IP address, which may be blocked, or needed by the login database.
    #[schema(value_type = Option<String>)]
    address: Option<IpAddr>,
    operation: CheckedOperation,
    /// A topic, or a filter for `SUBSCRIBE`, as the client sends it. With a global client ID, it is
    /// global too, such as `acme/plant/7`.
    topic: String,
}

#[derive(Serialize, ToSchema)]
pub(super) struct CheckReply {
    allowed: bool,
    /// The name of the credential whose rules apply, or null if there is none.
    credential: Option<String>,
    /// The rule that allows or denies the operation, or null if no rule decides, for example
    /// because a broker setting forbids the topic.
    rule: Option<String>,
    /// The row of the login database that the rule comes from.
    #[schema(value_type = Option<Object>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    row: Option<Map<String, Value>>,
    explanation: String,
}

impl From<AccessDecision> for CheckReply {
    fn from(decision: AccessDecision) -> Self {
        let AccessDecision { allowed, credential, rule, row, explanation, .. } = decision;
        Self { allowed, credential, rule, row, explanation }
    }
}

/// Returns whether a client may publish or subscribe to a topic, and which rule decides this. Works
/// for anonymous clients, and for those with a password or SCRAM credential or a row in the login
/// database. The password is not checked. If no rule matches, any topic service is asked.
#[utoipa::path(post, path = "/api/access-check", tag = "credentials", request_body = CheckBody,
    responses((status = 200, body = CheckReply), (status = 400, body = ErrorBody)))]
async fn check(
    State(api): State<Arc<Api>>,
    scope: Scope,
    JsonBody(mut body): JsonBody<CheckBody>,
) -> Result<Json<CheckReply>, ApiError> {
    let mut tenant = scope.select(&api, body.tenant.as_deref())?;
    let mut preface = String::new();
    if tenant.is_none() {
        let mount = api.security.memberships.mount_of(&body.client_id);
        if !mount.is_root() {
            body.topic = own_topic(&mount, &body.topic)?;
        } else if let Some((name, username)) =
            api.security.memberships.tenant_of_login(&body.client_id, body.username.as_deref())
        {
            tenant = scope.select(&api, Some(&name))?;
            preface = format!("The login belongs to the tenant {name}. ");
            body.username = username.map(str::to_owned);
        }
    }
    let client_id =
        tenant.as_ref().map_or(Mount::root(), |it| it.mount()).client_id(&body.client_id);
    let client_id = client_id.as_str();
    let any_session = api.sessions.views().view(client_id).await;
    let given = body.username.as_deref().filter(|name| !name.is_empty());
    let has_service = api.security.config().topic_service.is_some();
    let is_from_database =
        |it: &SessionView| it.provider.as_deref() == Some(Configurable::Database.name());
    let session = any_session.as_ref().filter(|session| {
        (has_service || is_from_database(session))
            && (given.is_none() || given == session.username.as_deref())
    });
    let username = given.or_else(|| session?.username.as_deref());
    let address = body.address.or_else(|| session?.address.as_ref()?.parse().ok());
    let client = TrialClient { client_id, username, address, ..TrialClient::default() };
    // A tenant could otherwise look up the users of others.
    let may_look_up = scope.tenant().is_none() || session.is_some_and(is_from_database);
    let database =
        &if may_look_up { api.security.database_trials.answers(client).await? } else { Vec::new() };
    let (operation, topic) = (body.operation.into(), body.topic.as_str());
    let query =
        AccessQuery { client_id, username, common_name: None, address, operation, topic, database };
    let mut answer = decide(&api, &query).await.map_err(ApiError::invalid)?;
    if answer.is_from_database {
        if session.is_some_and(|session| session.disconnected_ms.is_none()) {
            answer.explanation +=
                " If the rows have changed, the connected client follows at its next recheck.";
        } else if username.is_none() && !answer.allowed {
            answer.explanation += " If the client sends a user name, check again with that name.";
        }
    }
    if let Some(block) = answer.block.take() {
        let explanation = match scope.tenant() {
            Some(_) => "The client cannot connect: the operator has blocked it.".into(),
            None => format!("The client cannot connect: `{block}` is blocked."),
        };
        answer = refused(answer, explanation);
    }
    if let Some((session, owner)) = any_session.as_ref().zip(answer.session_owner.take())
        && keeps_out(&api, session, &owner).await
    {
        let explanation = "The client cannot connect: its session belongs to another user.";
        answer = refused(answer, explanation.into());
    }
    if answer.allowed && answer.passes_deleted_password {
        answer.explanation += " But if the client sends the password of a deleted credential, it \
            cannot connect until that record is cleared.";
    }
    answer.explanation.insert_str(0, &preface);
    Ok(Json(answer.into()))
}

/// Whether the session has another owner, and is connected or holds something.
async fn keeps_out(api: &Api, session: &SessionView, owner: &str) -> bool {
    let has_will = async {
        let state = api.sessions.inspector().delivery_state(session.client_id.as_str()).await;
        state.is_some_and(|it| it.state.will.is_some())
    };
    let is_in_use = session.connected || session.subscriptions > 0 || session.lag > Some(0);
    session.owner.as_deref().is_some_and(|it| it != owner) && (is_in_use || has_will.await)
}

fn own_topic(mount: &Mount, global: &str) -> Result<String, ApiError> {
    let filter =
        TopicFilter::new(global).map_err(|error| ApiError::invalid(format!("topic {error}")))?;
    mount.own_filter(&filter).map(|own| own.to_string()).ok_or_else(|| {
        let example = mount.topic_prefix();
        ApiError::invalid(format!(
            "the topic is outside the client's tenant: give a global one, such as {example}a, or \
             name the tenant (tenant, --tenant) and use its own client ID and topic"
        ))
    })
}

/// Checks each topic that a session would check. Fails if the query's topic is invalid.
async fn decide(api: &Api, query: &AccessQuery<'_>) -> Result<AccessDecision, String> {
    let explainer = &api.security.explainer;
    let mut answer = explainer.explain_access(query)?;
    let topics = match checked_topics(api, query).map_err(|error| error.to_string()) {
        Ok(topics) => topics,
        Err(reason) => return Ok(refused(answer, format!("Sluice refuses this: {reason}."))),
    };
    for (topic, number) in topics.iter().zip(1..) {
        if number > 1 && !api.security.config().check_rewritten_topics && !topic.starts_with('$') {
            answer.explanation.push_str(&format!(" The topic is then rewritten to `{topic}`."));
            break;
        }
        let step = AccessQuery { topic, ..*query };
        if query.operation == Operation::Publish && number < topics.len() {
            answer = explainer.explain_rules(&step)?;
            answer = explainer.ask_topic_service(answer, &step).await;
        } else {
            answer = explainer.explain_access(&step)?;
            answer = explainer.ask_topic_service(answer, &step).await;
            if answer.allowed
                && let Some(restriction) = restriction_of(api.sessions.config(), &step)
            {
                answer = refused(answer, explain(restriction).to_owned());
            }
        }
        if topic != query.topic {
            let verb = if number == 1 { "stands for" } else { "is rewritten to" };
            answer.explanation.insert_str(0, &format!("The topic {verb} `{topic}`. "));
        }
        if !answer.allowed {
            break;
        }
    }
    Ok(answer)
}

fn refused(answer: AccessDecision, explanation: String) -> AccessDecision {
    AccessDecision { allowed: false, rule: None, row: None, explanation, ..answer }
}

/// Returns the topic behind any prefix, and then its rewrite, if there is one.
fn checked_topics(
    api: &Api,
    query: &AccessQuery<'_>,
) -> Result<Vec<String>, Box<dyn std::error::Error>> {
    let address = Some((query.address.unwrap_or(Ipv4Addr::LOCALHOST.into()), 0).into());
    let mount = api.security.memberships.mount_of(query.client_id);
    let id = mount.own_client_id(query.client_id);
    let client = Client { id: id.unwrap_or(query.client_id), username: query.username, address };
    if query.operation != Operation::Publish {
        let filter = TopicFilter::new(query.topic)?;
        let filters = api.sessions.checked_filters(&mount, &filter, &client)?;
        return Ok(filters.iter().map(ToString::to_string).collect());
    }
    let rules = api.sessions.rules().current();
    let to = Destination::new(query.topic, &rules, api.security.tenants(), &mount, Some(&client))?;
    if to.has_invalid_delay() {
        return Err("expected `$delayed/SECONDS/TOPIC`".into());
    }
    Ok(to.replaced().into_iter().chain([to.topic()]).map(str::to_owned).collect())
}

/// Returns the broker setting, if any, that forbids the topic for all clients.
fn restriction_of(config: &session::Config, query: &AccessQuery<'_>) -> Option<TopicRestriction> {
    if is_disallowed(query.topic) {
        return Some(TopicRestriction::DisallowedText);
    }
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
        TopicRestriction::DisallowedText => {
            "The topic contains a control character or a non-character."
        }
        TopicRestriction::RootWildcard => {
            "The filter `#` is disabled (`mqtt.subscription.allow-root-multi-level-wildcard`)."
        }
        TopicRestriction::SharedSubscription => {
            "Shared subscriptions are disabled (`mqtt.shared-subscriptions.enabled`)."
        }
    }
}
