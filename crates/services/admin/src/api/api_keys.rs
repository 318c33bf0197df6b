//! API keys.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_accounts::{ApiKey, Privileges, Role, full_name};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::access::{Administrator, QueryParams, Scoped};
use super::grant_body::GrantBody;
use super::page::{PageData, PageParams, Pager, SortKey};
use super::schemas::RoleName;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(list, create, delete))
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ApiKeyBody {
    #[schema(min_length = 1, max_length = 100)]
    name: String,
    #[schema(value_type = RoleName)]
    role: Role,
    /// Lets a viewer read the payloads of past messages. Administrators always may.
    #[serde(default)]
    read_history: bool,
    /// Milliseconds since 1970-01-01 UTC. For a key that never expires, send null.
    #[serde(deserialize_with = "Option::deserialize")]
    #[schema(required)]
    expiration_time: Option<u64>,
    /// Confines the key to this tenant. Default: the caller's tenant.
    #[schema(min_length = 1)]
    tenant: Option<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ApiKeyView {
    name: String,
    #[schema(value_type = RoleName)]
    role: Role,
    /// Whether the payloads of past messages may be read.
    read_history: bool,
    created_by: String,
    created_time: u64,
    /// Null: never.
    expiration_time: Option<u64>,
    expired: bool,
    /// Null: it belongs to the operator.
    tenant: Option<String>,
    /// Send it as `Authorization: Bearer …`. Only the response that creates the key contains it.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

/// A tenant does not learn the names of the operator's accounts.
fn creator<'a>(key: &'a ApiKey, scope: &Scope) -> &'a str {
    let prefix = full_name(scope.mount().tenant_name(), "");
    key.created_by().strip_prefix(&prefix).unwrap_or("the operator")
}

impl ApiKeyView {
    fn new(key: &ApiKey, scope: &Scope) -> Self {
        Self {
            name: key.name().to_owned(),
            role: key.privileges().role(),
            read_history: key.privileges().may_read_history(),
            created_by: creator(key, scope).to_owned(),
            tenant: key.tenant().map(str::to_owned),
            created_time: key.created_ms(),
            expiration_time: key.expires_ms(),
            expired: key.is_expired(),
            key: None,
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct NameQuery {
    name: String,
    /// The tenant of the key. Default: the caller's tenant.
    tenant: Option<String>,
}

/// Lists all API keys, including expired ones.
#[utoipa::path(get, path = "/api/api-keys", tag = "api keys", params(PageParams),
    responses((status = 200, body = PageData<ApiKeyView>), (status = 403, body = ErrorBody)))]
async fn list(
    State(api): State<Arc<Api>>,
    Scoped(_, scope): Scoped<Administrator>,
    QueryParams(paging): QueryParams<PageParams>,
) -> Result<Json<PageData<ApiKeyView>>, ApiError> {
    let mut pager = Pager::<Arc<ApiKey>>::new(
        &paging,
        &[
            ("name", |key| SortKey::Text(key.name().to_owned())),
            ("createdTime", |key| SortKey::Number(key.created_ms())),
            ("expirationTime", |key| SortKey::Number(key.expires_ms().unwrap_or(u64::MAX))),
        ],
    )?;
    for key in api.accounts.api_keys() {
        let name = full_name(key.tenant(), key.name());
        if scope.tenant().is_none_or(|tenant| key.belongs_to(tenant))
            && pager.matches_search(&[&name, creator(&key, &scope)])
        {
            pager.push(name, key);
        }
    }
    Ok(Json(pager.finish().map(|key| ApiKeyView::new(&key, &scope))))
}

/// Creates an API key. It stays valid if the account of its creator is changed or deleted. If
/// the caller is an API key, the new key expires no later than that one, and is deleted with it.
#[utoipa::path(post, path = "/api/api-keys", tag = "api keys", request_body = ApiKeyBody,
    responses((status = 200, body = ApiKeyView), (status = 409, body = ErrorBody)))]
async fn create(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    GrantBody(body, _): GrantBody<ApiKeyBody>,
) -> Result<Json<ApiKeyView>, ApiError> {
    let ApiKeyBody { name, role, read_history, expiration_time, tenant } = body;
    // An unset variable in a script must not yield a key for the whole broker.
    if tenant.as_deref() == Some("") {
        return Err(ApiError::invalid("tenant must not be empty"));
    }
    let tenant = scope.select(&api, tenant.as_deref())?;
    let tenant = tenant.as_deref();
    let privileges = Privileges::new(role, read_history);
    let (by, parent) = (administrator.username(), administrator.api_key());
    let created =
        api.accounts.create_api_key(&name, privileges, expiration_time, by, parent, tenant);
    let (key, secret) = created.await?;
    let name = full_name(key.tenant(), key.name());
    administrator.log_change("API key created", &format!("{name} ({privileges})"));
    Ok(Json(ApiKeyView { key: Some(secret), ..ApiKeyView::new(&key, &scope) }))
}

/// Deletes an API key, and the keys that were created with it. They stop working on all nodes.
#[utoipa::path(delete, path = "/api/api-keys", tag = "api keys", params(NameQuery),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(NameQuery { name, tenant }): QueryParams<NameQuery>,
) -> Result<StatusCode, ApiError> {
    for deleted in api.accounts.delete_api_key(&name, scope.select_name(tenant.as_deref())?).await?
    {
        administrator.log_change("API key deleted", &deleted);
    }
    Ok(StatusCode::OK)
}
