//! API keys.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_accounts::{Account, ApiKey, KeyAccess, KeySource, Privileges, Role, full_name};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, QueryParams, Scoped};
use super::grant_body::GrantBody;
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey};
use super::schemas::RoleName;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

/// A tenant does not learn the names of the operator's accounts.
const OPERATOR: &str = "the operator";

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(list, create, delete)).routes(routes!(transfer))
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
    /// The account that the key belongs to. Default: the caller's. Users of single sign-on have
    /// none, so they must name one.
    account: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TransferBody {
    account: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ApiKeyView {
    name: String,
    /// The key has no more access than this account, and is deleted with it. Null: the key is from
    /// a release up to 0.3.0, and its creator has no account.
    account: Option<String>,
    /// The role that the key has now.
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

fn creator<'a>(key: &'a ApiKey, scope: &Scope) -> &'a str {
    let prefix = full_name(scope.mount().tenant_name(), "");
    key.created_by().strip_prefix(&prefix).unwrap_or(OPERATOR)
}

fn account_name<'a>(account: &'a Account, scope: &Scope) -> &'a str {
    if scope.includes(account.tenant()) { &account.username } else { OPERATOR }
}

/// An API key cannot choose an account, because its keys would then outlive it.
fn chosen_account(
    api: &Api,
    administrator: &Administrator,
    scope: &Scope,
    username: &str,
) -> Result<Arc<Account>, ApiError> {
    if administrator.caller().api_key().is_some() {
        let reason = "choosing the account of a key requires a login, not an API key";
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }
    let account = api.accounts.account(username).filter(|it| scope.includes(it.tenant()));
    account.ok_or_else(|| ApiError::invalid("there is no account with this name"))
}

impl ApiKeyView {
    fn new(key: &ApiKey, access: &KeyAccess, scope: &Scope) -> Self {
        Self {
            name: key.name().to_owned(),
            account: access.account.as_ref().map(|it| account_name(it, scope).to_owned()),
            role: access.privileges.role(),
            read_history: access.privileges.may_read_history(),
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
    let mut pager = Pager::<(Arc<ApiKey>, KeyAccess)>::new(
        &paging,
        &[
            ("name", |(key, _)| SortKey::Text(key.name().to_owned())),
            ("createdTime", |(key, _)| SortKey::Number(key.created_ms())),
            ("expirationTime", |(key, _)| SortKey::Number(key.expires_ms().unwrap_or(u64::MAX))),
        ],
    )?;
    for (key, access) in api.accounts.api_keys() {
        let name = full_name(key.tenant(), key.name());
        let account = access.account.as_ref().map_or("", |it| account_name(it, &scope));
        if scope.tenant().is_none_or(|tenant| key.belongs_to(tenant))
            && pager.matches_search(&[&name, creator(&key, &scope), account])
        {
            pager.push(name, (key, access));
        }
    }
    Ok(Json(pager.finish().map(|(key, access)| ApiKeyView::new(&key, &access, &scope))))
}

/// Creates an API key. It never has more access than its account, and is deleted with it. If
/// the caller is an API key, the new key expires no later than that one, and is deleted with it.
#[utoipa::path(post, path = "/api/api-keys", tag = "api keys", request_body = ApiKeyBody,
    responses((status = 200, body = ApiKeyView), (status = 409, body = ErrorBody)))]
async fn create(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    GrantBody(body, _): GrantBody<ApiKeyBody>,
) -> Result<Json<ApiKeyView>, ApiError> {
    let ApiKeyBody { name, role, read_history, expiration_time, tenant, account } = body;
    // An unset variable in a script must not yield a key for the whole broker.
    if tenant.as_deref() == Some("") {
        return Err(ApiError::invalid("tenant must not be empty"));
    }
    let tenant = scope.select(&api, tenant.as_deref())?;
    let tenant = tenant.as_deref();
    let privileges = Privileges::new(role, read_history);
    let chosen = account.map(|name| chosen_account(&api, &administrator, &scope, &name));
    let (chosen, caller) = (chosen.transpose()?, administrator.caller());
    let source = chosen.as_deref().or(caller.account()).map(KeySource::Account);
    let source = source.or(caller.api_key().map(KeySource::Parent)).ok_or_else(|| {
        ApiError::invalid("with single sign-on, name the account that the key belongs to")
    })?;
    let by = administrator.username();
    let created =
        api.accounts.create_api_key(&name, privileges, expiration_time, by, source, tenant);
    let (key, access, secret) = created.await?;
    let name = full_name(key.tenant(), key.name());
    let of_account = chosen.map(|it| format!(" for {}", it.username)).unwrap_or_default();
    administrator.log_change("API key created", &format!("{name} ({privileges}){of_account}"));
    Ok(Json(ApiKeyView { key: Some(secret), ..ApiKeyView::new(&key, &access, &scope) }))
}

/// Gives an API key, and the keys that were created with it, to another account. The keys stay the
/// same. The caller must be logged in: an API key cannot do this.
#[utoipa::path(put, path = "/api/api-keys/account", tag = "api keys", params(NameQuery),
    request_body = TransferBody, responses((status = 200), (status = 404, body = ErrorBody)))]
async fn transfer(
    State(api): State<Arc<Api>>,
    Scoped(administrator, scope): Scoped<Administrator>,
    QueryParams(NameQuery { name, tenant }): QueryParams<NameQuery>,
    JsonBody(TransferBody { account }): JsonBody<TransferBody>,
) -> Result<StatusCode, ApiError> {
    let tenant = scope.select_name(tenant.as_deref())?;
    let account = chosen_account(&api, &administrator, &scope, &account)?;
    api.accounts.transfer_api_key(&name, tenant, &account).await?;
    let target = format!("{} to {}", full_name(tenant, &name), account.username);
    administrator.log_change("API key transferred", &target);
    Ok(StatusCode::OK)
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
