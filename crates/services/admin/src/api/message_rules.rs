//! Lists, changes and tries out message rules.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_mqtt::{TopicFilter, check_topic_name};
use sluice_routing::split_delayed;
use sluice_rules::{Client, Edit, FillError, Kind, Rewrites};
use sluice_telemetry::clock;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, QueryParams, Viewer};
use super::handler::routes;
use super::rewrite_changes::{self, api_error, audit_action, audit_target};
use super::state::{Api, blocking};
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(all))
        .routes(routes!(list, replace, add))
        .routes(routes!(remove))
        .routes(routes!(test))
        .merge(rewrite_changes::routes())
}

/// The fields depend on the kind. `rewrite`: `action` (`publish`, `subscribe` or `all`),
/// `source_topic`, `re` and `dest_topic`. `sender`: `topic_filter`. `streams`: `name` and
/// `topic_filter`. `auto-subscribe`: `topic`, and optionally the numbers `qos`, `rh`, `rap` and `nl`.
#[derive(Serialize, Deserialize, ToSchema)]
#[schema(value_type = Object)]
struct MessageRule(Value);

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
struct KindPath {
    /// `rewrite`, `sender`, `streams` or `auto-subscribe`.
    kind: String,
}

fn kind_named(name: &str) -> Result<Kind, ApiError> {
    Kind::named(name).ok_or_else(|| {
        let names = Kind::ALL.map(Kind::name).join(", ");
        ApiError::new(StatusCode::NOT_FOUND, format!("unknown kind of rule: expected {names}"))
    })
}

fn rules_of(api: &Api, kind: Kind) -> Vec<MessageRule> {
    api.sessions.rules().current().list(kind).iter().cloned().map(MessageRule).collect()
}

/// For rewrite rules, returns headers that sum up the report of `POST /api/rewrite-change`.
async fn save(api: &Api, by: Administrator, kind: Kind, edit: Edit) -> Result<HeaderMap, ApiError> {
    let mut headers = HeaderMap::new();
    if kind == Kind::Rewrite {
        let report = rewrite_changes::save(api, by, edit).await?;
        headers.insert("sluice-moved", report.moved.total.into());
        headers.insert("sluice-staying", report.staying.total.into());
        headers.insert("sluice-warnings", report.warnings.len().into());
    } else {
        let action = audit_action(&edit);
        let rule = api.sessions.rules().edit(kind, edit).await.map_err(api_error)?;
        by.log_change(action, &audit_target(kind, rule.as_ref()));
    }
    Ok(headers)
}

/// Returns the rules of all kinds, by kind.
#[utoipa::path(get, path = "/api/rules", tag = "message rules",
    responses((status = 200, body = BTreeMap<String, Vec<MessageRule>>)))]
async fn all(State(api): State<Arc<Api>>, _: Viewer) -> Json<BTreeMap<String, Vec<MessageRule>>> {
    Json(Kind::ALL.map(|kind| (kind.name().to_owned(), rules_of(&api, kind))).into())
}

/// Returns the rules of one kind, in order.
#[utoipa::path(get, path = "/api/rules/{kind}", tag = "message rules", params(KindPath),
    responses((status = 200, body = Vec<MessageRule>), (status = 404, body = ErrorBody)))]
async fn list(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Path(path): Path<KindPath>,
) -> Result<Json<Vec<MessageRule>>, ApiError> {
    Ok(Json(rules_of(&api, kind_named(&path.kind)?)))
}

/// Replaces all rules of one kind. If one of the new rules is invalid, nothing changes.
#[utoipa::path(put, path = "/api/rules/{kind}", tag = "message rules", params(KindPath),
    request_body = Vec<MessageRule>,
    responses((status = 200, body = Vec<MessageRule>), (status = 404, body = ErrorBody)))]
async fn replace(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(path): Path<KindPath>,
    JsonBody(list): JsonBody<Vec<Value>>,
) -> Result<(HeaderMap, Json<Vec<MessageRule>>), ApiError> {
    let kind = kind_named(&path.kind)?;
    let headers = save(&api, administrator, kind, Edit::Replace(list)).await?;
    Ok((headers, Json(rules_of(&api, kind))))
}

/// Appends a rule, unless the list already has it. Returns the list.
#[utoipa::path(post, path = "/api/rules/{kind}", tag = "message rules", params(KindPath),
    request_body = MessageRule,
    responses((status = 200, body = Vec<MessageRule>), (status = 404, body = ErrorBody)))]
async fn add(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(path): Path<KindPath>,
    JsonBody(rule): JsonBody<Value>,
) -> Result<(HeaderMap, Json<Vec<MessageRule>>), ApiError> {
    let kind = kind_named(&path.kind)?;
    let headers = save(&api, administrator, kind, Edit::Add(rule)).await?;
    Ok((headers, Json(rules_of(&api, kind))))
}

/// Removes a rule. The rules behind it move up.
#[utoipa::path(delete, path = "/api/rules/{kind}/{number}", tag = "message rules",
    params(("kind" = String, Path), ("number" = usize, Path, description = "Counts from 1.")),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn remove(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path((kind, number)): Path<(String, String)>,
) -> Result<HeaderMap, ApiError> {
    let kind = kind_named(&kind)?;
    let number = number.parse().map_err(|_| ApiError::invalid("expected the number of a rule"))?;
    save(&api, administrator, kind, Edit::Remove(number)).await
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(rename_all = "camelCase")]
struct TestParams {
    /// A topic or a filter.
    topic: String,
    client_id: Option<String>,
    username: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct RewriteTest {
    /// Null for a filter with wildcards.
    publish: Option<RewriteOutcome>,
    subscribe: RewriteOutcome,
}

#[derive(Serialize, ToSchema)]
struct RewriteOutcome {
    /// The resulting topic or filter, or null if it is refused.
    topic: Option<String>,
    /// The number of the rule that decides, if any.
    rule: Option<usize>,
    explanation: String,
}

/// Returns what the rewrite rules make of a topic, for a client at 127.0.0.1. It does not check
/// the client's permissions.
#[utoipa::path(get, path = "/api/rewrite-test", tag = "message rules", params(TestParams),
    responses((status = 200, body = RewriteTest)))]
async fn test(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(query): QueryParams<TestParams>,
) -> Result<Json<RewriteTest>, ApiError> {
    let run = move |api: &Api| try_rewrites(api.sessions.rules().current().rewrites(), &query);
    blocking(api, run).await?.map(Json)
}

fn try_rewrites(rules: &Rewrites, query: &TestParams) -> Result<RewriteTest, ApiError> {
    let old = query.topic.as_str();
    let filter = TopicFilter::new(old)
        .and_then(|filter| filter.expanded())
        .map_err(|error| ApiError::invalid(format!("topic {error}")))?;
    let client = Client {
        id: query.client_id.as_deref().unwrap_or_default(),
        username: query.username.as_deref(),
        address: Some(SocketAddr::from((Ipv4Addr::LOCALHOST, 0))),
    };
    let publish = || {
        let topic = split_delayed(old, clock::wall_ms).map_or(old, |(_, topic)| topic);
        let delay = old.strip_suffix(topic).unwrap_or_default();
        let new = rules.topic(topic, Some(&client)).map(|new| Some(format!("{delay}{}", new?)));
        outcome(old, rules.rule_for_topic(topic), new)
    };
    let new_filter = rules.filter(&filter, &client).map(|new| Some(new?.0.to_string()));
    Ok(RewriteTest {
        publish: check_topic_name(old).is_ok().then(publish),
        subscribe: outcome(old, rules.rule_for_filter(&filter), new_filter),
    })
}

fn outcome(
    old: &str,
    index: Option<usize>,
    new: Result<Option<String>, FillError>,
) -> RewriteOutcome {
    let rule = index.map(|index| index + 1);
    let explanation = match (rule, &new) {
        (None, _) => "unchanged: no rule applies to this topic".to_owned(),
        (Some(rule), Ok(Some(new))) => format!("{new} (rule {rule})"),
        (Some(rule), Ok(None)) => {
            format!("unchanged: rule {rule} matches first, but its expression yields no new topic")
        }
        (Some(rule), Err(error)) => format!("refused by rule {rule}: {error}"),
    };
    let topic = new.ok().map(|new| new.unwrap_or_else(|| old.to_owned()));
    RewriteOutcome { topic, rule, explanation }
}
