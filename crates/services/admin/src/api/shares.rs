//! The REST API for shared subscriptions. It lists the shared groups, which clients form by
//! subscribing to `$share/…`. It also manages the optional definitions with which administrators
//! configure these groups (TBMQ calls them *entities*).

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sluice_routing::SharedSubscription;
use sluice_session::{GroupView, MemberView, ShareDraft, ShareError};
use sluice_storage::StorageError;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, QueryParams, Viewer};
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey, contains};
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(save, list))
        .routes(routes!(create_topics))
        .routes(routes!(show, delete))
        .routes(routes!(remove_topics))
}

/// The definition of a shared subscription, in a request.
#[derive(ToSchema)]
#[schema(rename_all = "camelCase")]
#[expect(
    dead_code,
    reason = "only used for the OpenAPI schema; `parse_draft` reports better errors than serde"
)]
struct ShareBody {
    /// The definition to change. Omit it to create a new one.
    id: Option<String>,
    name: String,
    /// The complete filter of one group, including `$share/…`. Without this prefix, the definition
    /// applies to all groups with this filter, whatever their share name. The filter cannot be
    /// changed.
    topic_filter: String,
    /// 1 to 1000. Default: 1. It cannot be changed. A cluster spreads each group over this many of
    /// its queue partitions, by publisher. It does not limit the number of members.
    partitions: Option<u64>,
    /// `ROUND_ROBIN`, `STICKY`, `HASH_CLIENT`, `HASH_TOPIC` or `LEAST_INFLIGHT`. Default: the value
    /// of `mqtt.shared-subscriptions.processing-type`.
    processing_type: Option<String>,
}

/// The definition of a shared subscription, in a response.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ShareView {
    id: String,
    created_time: u64,
    name: String,
    topic_filter: String,
    partitions: u32,
    processing_type: Option<&'static str>,
}

impl From<&SharedSubscription> for ShareView {
    fn from(share: &SharedSubscription) -> Self {
        Self {
            id: share.id.to_string(),
            created_time: share.created_ms,
            name: share.name.clone(),
            topic_filter: share.filter.to_string(),
            partitions: share.partitions,
            processing_type: share.policy.map(|policy| policy.name()),
        }
    }
}

/// A shared group.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct GroupBody {
    share_name: String,
    /// The filter without `$share` and the share name.
    topic_filter: String,
    /// Whether the group has APPLICATION clients.
    application: bool,
    processing_type: &'static str,
    /// The ID of the definition that an administrator created for the group, if there is one.
    entity_id: Option<String>,
    /// The number of messages in the group's backlog, as seen by this node.
    waiting_messages: u64,
    members: Vec<MemberBody>,
    /// TBMQ's name for `members`.
    clients: Vec<MemberBody>,
}

#[derive(Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
pub(super) struct GroupFilters {
    /// A substring of the share name.
    share_name_search: Option<String>,
    /// A substring of any member's client ID.
    client_id_search: Option<String>,
}

impl GroupFilters {
    fn matches(&self, group: &GroupView) -> bool {
        let has_member = |part: &str| {
            group.members.iter().any(|member| contains(member.client_id.as_str(), Some(part)))
        };
        contains(group.filter.share_name().unwrap_or_default(), self.share_name_search.as_deref())
            && self.client_id_search.as_deref().is_none_or(has_member)
    }
}

#[derive(Clone, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct MemberBody {
    client_id: String,
    connected: bool,
    #[schema(value_type = String)]
    client_type: sluice_security::ClientType,
    qos: u8,
}

impl From<MemberView> for MemberBody {
    fn from(member: MemberView) -> Self {
        let MemberView { client_id, connected, client_type, qos } = member;
        Self { client_id: client_id.to_string(), connected, client_type, qos }
    }
}

impl From<GroupView> for GroupBody {
    fn from(group: GroupView) -> Self {
        let application = group.is_application();
        let mut members: Vec<MemberBody> = group.members.into_iter().map(Into::into).collect();
        members.sort_by(|a, b| sluice_mqtt::natural_order(&a.client_id, &b.client_id));
        Self {
            share_name: group.filter.share_name().unwrap_or_default().to_owned(),
            topic_filter: group.filter.plain().to_owned(),
            application,
            processing_type: group.policy.name(),
            entity_id: group.share.map(|share| share.id.to_string()),
            waiting_messages: group.waiting,
            clients: members.clone(),
            members,
        }
    }
}

impl From<ShareError> for ApiError {
    fn from(error: ShareError) -> Self {
        let status = match error {
            ShareError::NotFound => StatusCode::NOT_FOUND,
            ShareError::Invalid(_) => StatusCode::BAD_REQUEST,
            ShareError::Conflict(_) => StatusCode::CONFLICT,
            ShareError::Storage => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ShareQuery {
    /// Only the definition with this topicFilter.
    topic: Option<String>,
}

type JsonObject = Map<String, Value>;

fn optional_string(fields: &JsonObject, name: &str) -> Result<Option<String>, ApiError> {
    match fields.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(_) => Err(ApiError::invalid(format!("{name} must be a string"))),
    }
}

pub(super) fn parse_draft(fields: &JsonObject) -> Result<ShareDraft, ApiError> {
    let required = |name: &str| {
        optional_string(fields, name)?
            .ok_or_else(|| ApiError::invalid(format!("{name} is required")))
    };
    let partitions = match fields.get("partitions") {
        None | Some(Value::Null) => None,
        Some(value) => {
            let number = value.as_u64();
            Some(number.ok_or_else(|| ApiError::invalid("partitions must be an integer"))?)
        }
    };
    Ok(ShareDraft {
        id: optional_string(fields, "id")?,
        name: required("name")?,
        filter: required("topicFilter")?,
        partitions,
        policy: optional_string(fields, "processingType")?,
    })
}

/// Creates the definition of a shared subscription, or changes its name or processingType. The
/// change applies from the next message. Each topicFilter can have only one definition.
#[utoipa::path(post, path = "/api/app/shared/subs", tag = "shared subscriptions",
    request_body = ShareBody,
    responses((status = 200, body = ShareView), (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn save(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    JsonBody(fields): JsonBody<JsonObject>,
) -> Result<Json<ShareView>, ApiError> {
    let saved = api.sessions.shares().save(parse_draft(&fields)?).await?;
    administrator.log_change("shared subscription saved", &saved.name);
    Ok(Json((&*saved).into()))
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum ShareReply {
    Page(PageData<ShareView>),
    One(Box<ShareView>),
}

/// Lists the definitions of shared subscriptions. With `topic`, returns the one with this
/// topicFilter.
#[utoipa::path(get, path = "/api/app/shared/subs", tag = "shared subscriptions",
    params(PageParams, ShareQuery),
    responses((status = 200, body = ShareReply), (status = 404, body = ErrorBody)))]
async fn list(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(query): QueryParams<ShareQuery>,
) -> Result<Json<ShareReply>, ApiError> {
    let shares = api.sessions.shares().all();
    Ok(match query.topic {
        Some(topic) => {
            let found = shares.iter().find(|share| share.filter.as_str() == topic);
            let found = found.ok_or_else(|| ApiError::not_found("shared subscription"))?;
            Json(ShareReply::One(Box::new(ShareView::from(&**found))))
        }
        None => Json(ShareReply::Page(page(&shares, &paging)?)),
    })
}

fn page(
    shares: &[Arc<SharedSubscription>],
    paging: &PageParams,
) -> Result<PageData<ShareView>, ApiError> {
    let mut pager = Pager::<&Arc<SharedSubscription>>::new(
        paging,
        &[
            ("createdTime", |share| SortKey::Number(share.created_ms)),
            ("name", |share| SortKey::Text(share.name.clone())),
            ("topicFilter", |share| SortKey::Text(share.filter.to_string())),
            ("partitions", |share| SortKey::Number(u64::from(share.partitions))),
        ],
    )?;
    for share in shares {
        if pager.matches_search(&[&share.name, share.filter.as_str()]) {
            pager.push(share.id.to_string(), share);
        }
    }
    Ok(pager.finish().map(|share| (&**share).into()))
}

/// Has no effect, and exists for compatibility. The backlog of a group is created when a message
/// has to wait for its members, and deleted when the last member leaves.
#[utoipa::path(post, path = "/api/app/shared/subs/createTopics", tag = "shared subscriptions",
    responses((status = 200)))]
async fn create_topics(_: Administrator) -> StatusCode {
    StatusCode::OK
}

/// Returns the definition of a shared subscription.
#[utoipa::path(get, path = "/api/app/shared/subs/{id}", tag = "shared subscriptions",
    params(("id" = String, Path)),
    responses((status = 200, body = ShareView), (status = 404, body = ErrorBody)))]
async fn show(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Path(id): Path<String>,
) -> Result<Json<ShareView>, ApiError> {
    let found = api.sessions.shares().get(&id);
    let found = found.ok_or_else(|| ApiError::not_found("shared subscription"))?;
    Ok(Json((&*found).into()))
}

/// Deletes the definition of a shared subscription. Fails while a group that it applies to has
/// members.
#[utoipa::path(delete, path = "/api/app/shared/subs/{id}", tag = "shared subscriptions",
    params(("id" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let found = api.sessions.shares().get(&id);
    let found = found.ok_or_else(|| ApiError::not_found("shared subscription"))?;
    api.sessions.shares().delete(&id).await?;
    administrator.log_change("shared subscription deleted", &found.name);
    Ok(StatusCode::OK)
}

/// Deletes the Kafka topics of sessions and groups that no longer exist, and returns their names.
/// The cluster also deletes such a topic automatically, ten minutes after finding it.
#[utoipa::path(delete, path = "/api/app/remove-topics", tag = "shared subscriptions",
    responses((status = 200, body = Vec<String>), (status = 503, body = ErrorBody)))]
async fn remove_topics(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
) -> Result<Json<Vec<String>>, ApiError> {
    let (Some(topics), Some(orphans)) = (&api.topics, api.sessions.orphan_topics()) else {
        return Ok(Json(Vec::new()));
    };
    // Record the request first, because it can fail after it has deleted some topics.
    administrator.log_change("deletion of unused Kafka topics requested", "");
    let removed = orphans.remove_now(&**topics).await;
    let failed =
        |error: StorageError| ApiError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string());
    removed.map(Json).map_err(failed)
}

/// Returns a page of the shared groups of all nodes.
pub(super) async fn groups(
    api: Arc<Api>,
    scope: &Scope,
    paging: PageParams,
    filters: GroupFilters,
) -> Result<PageData<GroupBody>, ApiError> {
    let mut pager = Pager::<GroupView>::new(
        &paging,
        &[
            ("topicFilter", |group| SortKey::Text(group.filter.plain().to_owned())),
            ("shareName", |group| SortKey::Text(group.filter.to_string())),
            ("waitingMessages", |group| SortKey::Number(group.waiting)),
            ("members", |group| SortKey::Number(group.members.len() as u64)),
        ],
    )?;
    let _turn = scope.scan_turn().await;
    let groups = api.sessions.shares().groups().await;
    scope
        .blocking(api, move |_, scope| {
            for group in groups.into_iter().filter_map(|group| own_group(group, scope)) {
                if pager.matches_search(&[group.filter.as_str()]) && filters.matches(&group) {
                    pager.push(group.filter.to_string(), group);
                }
            }
            pager.finish().map(GroupBody::from)
        })
        .await
}

fn own_group(group: GroupView, scope: &Scope) -> Option<GroupView> {
    let filter = scope.mount().own_filter(&group.filter)?;
    let shown = |it: MemberView| MemberView { client_id: scope.shown_client(&it.client_id), ..it };
    let members = group.members.into_iter().map(shown).collect();
    Some(GroupView { filter, members, share: group.share.filter(|_| scope.is_whole()), ..group })
}
