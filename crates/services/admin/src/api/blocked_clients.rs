//! The block list, and the list of recently rejected ("unauthorized") clients.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_security::{Block, BlockType, MatchTarget, UnauthorizedClient};
use sluice_telemetry::clock;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, QueryParams, Viewer};
use super::filters::{AnyOf, TimeRange};
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey, contains, entry_name};
use super::schemas::{BlockTypeName, MatchTargetName};
use super::state::{Api, blocking};
use super::tbmq;
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(block, unblock, list_blocked))
        .routes(routes!(filter_blocked))
        .routes(routes!(filter_unauthorized))
        .routes(routes!(retention))
        .routes(routes!(list_or_show_unauthorized, forget))
}

#[derive(Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct BlockBody {
    /// `CLIENT_ID`, `USERNAME`, `IP_ADDRESS` or `REGEX`.
    #[schema(value_type = BlockTypeName)]
    r#type: BlockType,
    /// TBMQ's names also work: `clientId`, `username`, `ipAddress` or `pattern`.
    value: String,
    /// For REGEX: `BY_CLIENT_ID`, `BY_USERNAME` or `BY_IP_ADDRESS`.
    #[schema(value_type = Option<MatchTargetName>)]
    regex_match_target: Option<MatchTarget>,
    description: Option<String>,
    /// When the block expires, in milliseconds since 1970-01-01 UTC. Omitted or 0: never.
    expiration_time: Option<u64>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct BlockView {
    #[schema(value_type = BlockTypeName)]
    r#type: BlockType,
    value: String,
    #[schema(value_type = Option<MatchTargetName>)]
    regex_match_target: Option<MatchTarget>,
    description: Option<String>,
    expiration_time: Option<u64>,
    created_time: u64,
    /// `ACTIVE` or `EXPIRED`.
    status: &'static str,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct BlockParams {
    #[param(value_type = BlockTypeName)]
    r#type: BlockType,
    value: String,
    /// For `REGEX`: only the entry with this target. Default: all targets.
    #[param(value_type = Option<String>)]
    #[serde(default)]
    regex_match_target: AnyOf<MatchTarget>,
}

#[derive(Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
struct BlockFilters {
    /// Types, separated by commas.
    #[param(value_type = Option<String>)]
    type_list: AnyOf<BlockType>,
    /// A substring of the value.
    value: Option<String>,
    #[param(value_type = Option<String>)]
    regex_match_target_list: AnyOf<Option<MatchTarget>>,
}

#[derive(Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
struct UnauthorizedFilters {
    /// A substring of the client ID. Likewise `ipAddress`, `username` and `reason`.
    client_id: Option<String>,
    ip_address: Option<String>,
    username: Option<String>,
    reason: Option<String>,
    /// `true` or `false`. Likewise `tlsUsedList`.
    #[param(value_type = Option<String>)]
    password_provided_list: AnyOf<bool>,
    #[param(value_type = Option<String>)]
    tls_used_list: AnyOf<bool>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct UnauthorizedView {
    client_id: String,
    ip_address: String,
    /// The time of the latest rejected attempt, in milliseconds since 1970-01-01 UTC.
    ts: u64,
    username: Option<String>,
    password_provided: bool,
    tls_used: bool,
    reason: String,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct UnauthorizedClientParams {
    /// Only this client.
    client_id: Option<String>,
}

impl From<BlockBody> for Block {
    fn from(body: BlockBody) -> Self {
        Self {
            kind: body.r#type,
            value: body.value,
            target: body.regex_match_target.filter(|_| body.r#type == BlockType::Regex),
            description: body.description,
            expires_at_ms: body.expiration_time.filter(|at_ms| *at_ms > 0),
            created_ms: clock::wall_ms(),
        }
    }
}

impl BlockView {
    fn new(block: &Block, dialect: Dialect) -> Self {
        let has_expired = block.has_expired(clock::wall_ms());
        Self {
            r#type: block.kind,
            value: block.value.clone(),
            regex_match_target: block.target,
            description: block.description.clone(),
            expiration_time: dialect.or_in_tbmq(block.expires_at_ms, 0),
            created_time: block.created_ms,
            status: if has_expired { "EXPIRED" } else { "ACTIVE" },
        }
    }
}

impl From<&UnauthorizedClient> for UnauthorizedView {
    fn from(client: &UnauthorizedClient) -> Self {
        Self {
            client_id: client.client_id.clone(),
            ip_address: client.address.clone(),
            ts: client.at_ms,
            username: client.username.clone(),
            password_provided: client.has_password,
            tls_used: client.secure,
            reason: client.reason.clone(),
        }
    }
}

/// Blocks clients. Connected clients are disconnected with 0x98 (Administrative action). New
/// connections are rejected with 0x8A (Banned), or with return code 5 in MQTT 3.x.
#[utoipa::path(post, path = "/api/blockedClient", tag = "blocked clients",
    request_body = BlockBody,
    responses((status = 200, body = BlockView), (status = 409, body = ErrorBody)))]
async fn block(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    administrator: Administrator,
    JsonBody(body): JsonBody<Value>,
) -> Result<Json<BlockView>, ApiError> {
    let block = Block::from(tbmq::block::<BlockBody>(body)?);
    api.security.blocks.block(block.clone()).await?;
    administrator.log_change("clients blocked", &format!("{:?} {}", block.kind, block.value));
    Ok(Json(BlockView::new(&block, dialect)))
}

/// Deletes the entry with this type and value from the block list.
#[utoipa::path(delete, path = "/api/blockedClient", tag = "blocked clients", params(BlockParams),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn unblock(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    QueryParams(params): QueryParams<BlockParams>,
) -> Result<StatusCode, ApiError> {
    api.security
        .blocks
        .unblock(params.r#type, &params.value, params.regex_match_target.values())
        .await?;
    administrator.log_change("clients unblocked", &format!("{:?} {}", params.r#type, params.value));
    Ok(StatusCode::OK)
}

/// Returns the entries of the block list.
#[utoipa::path(get, path = "/api/blockedClient", tag = "blocked clients", params(PageParams),
    responses((status = 200, body = PageData<BlockView>), (status = 400, body = ErrorBody)))]
async fn list_blocked(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
) -> Result<Json<PageData<BlockView>>, ApiError> {
    blocking(api, move |api| blocked_page(api, &paging, dialect, &|_| true)).await?.map(Json)
}

/// Returns the entries of the block list that match all filters. The times apply to the expiry.
#[utoipa::path(get, path = "/api/blockedClient/v2", tag = "blocked clients",
    params(PageParams, BlockFilters, TimeRange),
    responses((status = 200, body = PageData<BlockView>)))]
async fn filter_blocked(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Extension(dialect): Extension<Dialect>,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filters): QueryParams<BlockFilters>,
    QueryParams(period): QueryParams<TimeRange>,
) -> Result<Json<PageData<BlockView>>, ApiError> {
    let matches = move |block: &Block| {
        filters.type_list.allows(&block.kind)
            && filters.regex_match_target_list.allows(&block.target)
            && contains(&block.value, filters.value.as_deref())
            && period.contains(block.expires_at_ms.unwrap_or(0))
    };
    blocking(api, move |api| blocked_page(api, &paging, dialect, &matches)).await?.map(Json)
}

fn blocked_page(
    api: &Api,
    paging: &PageParams,
    dialect: Dialect,
    matches: &dyn Fn(&Block) -> bool,
) -> Result<PageData<BlockView>, ApiError> {
    let mut pager = Pager::<Arc<Block>>::new(
        paging,
        &[
            ("createdTime", |block| SortKey::Number(block.created_ms)),
            ("value", |block| SortKey::Text(block.value.clone())),
            ("type", |block| SortKey::Text(format!("{:?}", block.kind))),
            ("status", |block| SortKey::Number(block.has_expired(clock::wall_ms()).into())),
            ("description", |block| SortKey::Text(block.description.clone().unwrap_or_default())),
            ("regexMatchTarget", |block| SortKey::Text(format!("{:?}", block.target))),
            ("expirationTime", |block| SortKey::Number(block.expires_at_ms.unwrap_or(u64::MAX))),
        ],
    )?;
    for block in api.security.blocks.list().all() {
        let description = block.description.as_deref().unwrap_or_default();
        if pager.matches_search(&[&block.value, description]) && matches(&block) {
            // Several blocks can have the same value, but paging needs a unique name for each.
            let kind = format!("{:?} {:?}", block.kind, block.target);
            pager.push(entry_name(&[block.value.as_str(), kind.as_str()]), block);
        }
    }
    Ok(pager.finish().map(|block| BlockView::new(&block, dialect)))
}

/// Returns how long expired entries remain in the block list, in minutes.
#[utoipa::path(get, path = "/api/blockedClient/ttl", tag = "blocked clients",
    responses((status = 200, body = u64, content_type = "application/json")))]
async fn retention(State(api): State<Arc<Api>>, _: Viewer) -> Json<u64> {
    Json(api.security.config().expired_blocks_ttl.as_secs() / 60)
}

#[derive(Serialize, ToSchema)]
#[serde(untagged)]
enum UnauthorizedReply {
    Page(PageData<UnauthorizedView>),
    One(Box<UnauthorizedView>),
}

/// Lists clients that this node has rejected. With `clientId`, returns only that client.
#[utoipa::path(get, path = "/api/unauthorized/client", tag = "unauthorized clients",
    params(PageParams, UnauthorizedClientParams),
    responses((status = 200, body = UnauthorizedReply), (status = 404, body = ErrorBody)))]
async fn list_or_show_unauthorized(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filter): QueryParams<UnauthorizedClientParams>,
) -> Result<Json<UnauthorizedReply>, ApiError> {
    Ok(match filter.client_id {
        Some(client_id) => {
            let found = api.security.admission.unauthorized().get(&client_id);
            let found = found.ok_or_else(|| ApiError::not_found("unauthorized client"))?;
            Json(UnauthorizedReply::One(Box::new(UnauthorizedView::from(&*found))))
        }
        None => Json(UnauthorizedReply::Page(unauthorized_page(&api, &paging, &|_| true)?)),
    })
}

/// Lists the clients that this node has rejected, and that match all filters.
#[utoipa::path(get, path = "/api/unauthorized/client/v2", tag = "unauthorized clients",
    params(PageParams, UnauthorizedFilters, TimeRange),
    responses((status = 200, body = PageData<UnauthorizedView>)))]
async fn filter_unauthorized(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(filters): QueryParams<UnauthorizedFilters>,
    QueryParams(period): QueryParams<TimeRange>,
) -> Result<Json<PageData<UnauthorizedView>>, ApiError> {
    let matches = move |client: &UnauthorizedClient| {
        contains(&client.client_id, filters.client_id.as_deref())
            && contains(&client.address, filters.ip_address.as_deref())
            && contains(client.username.as_deref().unwrap_or_default(), filters.username.as_deref())
            && contains(&client.reason, filters.reason.as_deref())
            && filters.password_provided_list.allows(&client.has_password)
            && filters.tls_used_list.allows(&client.secure)
            && period.contains(client.at_ms)
    };
    blocking(api, move |api| unauthorized_page(api, &paging, &matches)).await?.map(Json)
}

fn unauthorized_page(
    api: &Api,
    paging: &PageParams,
    matches: &dyn Fn(&UnauthorizedClient) -> bool,
) -> Result<PageData<UnauthorizedView>, ApiError> {
    let mut pager = Pager::<Arc<UnauthorizedClient>>::new(
        paging,
        &[
            ("ts", |client| SortKey::Number(client.at_ms)),
            ("clientId", |client| SortKey::Text(client.client_id.clone())),
            ("username", |client| SortKey::Text(client.username.clone().unwrap_or_default())),
            ("reason", |client| SortKey::text(&client.reason)),
            ("passwordProvided", |client| SortKey::Number(client.has_password.into())),
            ("tlsUsed", |client| SortKey::Number(client.secure.into())),
            ("ipAddress", |client| SortKey::Text(client.address.clone())),
        ],
    )?;
    for client in api.security.admission.unauthorized().all() {
        let username = client.username.as_deref().unwrap_or_default();
        if pager.matches_search(&[&client.client_id, username, &client.address]) && matches(&client)
        {
            pager.push(client.client_id.clone(), client);
        }
    }
    Ok(pager.finish().map(|client| (&*client).into()))
}

/// Deletes a rejected client from this node's list. Without `clientId`, deletes all of them.
#[utoipa::path(delete, path = "/api/unauthorized/client", tag = "unauthorized clients",
    params(UnauthorizedClientParams), responses((status = 200), (status = 404, body = ErrorBody)))]
async fn forget(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    QueryParams(UnauthorizedClientParams { client_id }): QueryParams<UnauthorizedClientParams>,
) -> Result<StatusCode, ApiError> {
    match &client_id {
        None => api.security.admission.unauthorized().clear(),
        Some(client_id) if api.security.admission.unauthorized().remove(client_id) => {}
        Some(_) => return Err(ApiError::not_found("unauthorized client")),
    }
    administrator.log_change("unauthorized clients cleared", &client_id.unwrap_or_default());
    Ok(StatusCode::OK)
}
