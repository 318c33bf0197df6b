//! Login, and the accounts of the console and the REST API.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_accounts::{
    Account, AccountChange, LoginError, Privileges, RefreshError, RefreshTokens, Role, Tokens,
    full_name,
};
use sluice_events::history::{AuditEntry, AuditKind};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{
    Administrator, ClientAddress, JsonBody, QueryParams, Scoped, UNKNOWN_USER, Viewer, log_login,
};
use super::grant_body::GrantBody;
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey};
use super::schemas::RoleName;
use super::scope::existing_tenant;
use super::state::Api;
use super::tbmq;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(login))
        .routes(routes!(refresh))
        .routes(routes!(logout))
        .routes(routes!(user))
        .routes(routes!(change_password))
        .routes(routes!(list_accounts, save_account))
        .routes(routes!(change_role))
        .routes(routes!(delete_account))
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct LoginBody {
    username: String,
    password: String,
    /// Makes each refresh token replace the previous one. See `/api/auth/token`.
    #[serde(default)]
    rotate_refresh_token: bool,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TokenBody {
    /// Send it as `Authorization: Bearer …` or `X-Authorization: Bearer …`.
    token: String,
    /// Send it to `/api/auth/token` to get new tokens.
    refresh_token: String,
    /// True after a login with the password that the first start has printed. Logs can contain
    /// that password, so the console has the user replace it.
    #[serde(skip_serializing_if = "Option::is_none")]
    has_generated_password: Option<bool>,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct RefreshBody {
    refresh_token: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct PasswordBody {
    current_password: String,
    new_password: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct AccountBody {
    #[schema(min_length = 1)]
    username: String,
    #[schema(min_length = 1)]
    password: String,
    #[schema(value_type = RoleName)]
    role: Role,
    /// Lets a viewer read the payloads of past messages. Administrators always may.
    #[serde(default)]
    read_history: bool,
    /// Refuses to change an existing account.
    #[serde(default)]
    create_only: bool,
    /// Confines a new account to this tenant. An existing account keeps its tenant.
    tenant: Option<String>,
    /// As in a response: `SYS_ADMIN` or `VIEWER`. `role` takes precedence.
    authority: Option<String>,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RoleBody {
    #[schema(value_type = RoleName)]
    role: Role,
    /// Lets a viewer read the payloads of past messages. Administrators always may.
    #[serde(default)]
    read_history: bool,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct AccountView {
    /// TBMQ's name for `username`, like `email`.
    id: String,
    email: String,
    /// `SYS_ADMIN` for an administrator, as in TBMQ, and otherwise `VIEWER`.
    authority: &'static str,
    username: String,
    #[schema(value_type = RoleName)]
    role: Role,
    /// Whether the payloads of past messages may be read.
    read_history: bool,
    /// 0 unless `hasPassword` is true.
    created_time: u64,
    /// False for an API key, and for a login by OpenID Connect.
    has_password: bool,
    has_weak_password: bool,
    /// Null: it belongs to the operator.
    tenant: Option<String>,
}

impl From<Tokens> for TokenBody {
    fn from(tokens: Tokens) -> Self {
        Self {
            token: tokens.token,
            refresh_token: tokens.refresh_token,
            has_generated_password: None,
        }
    }
}

impl AccountView {
    fn new(api: &Api, account: &Account) -> Self {
        Self {
            id: account.username.clone(),
            email: account.username.clone(),
            authority: tbmq::authority(account.role),
            username: account.username.clone(),
            role: account.role,
            read_history: account.privileges().may_read_history(),
            created_time: account.created_ms,
            has_password: true,
            has_weak_password: api.accounts.has_weak_password(account),
            tenant: account.tenant().map(str::to_owned),
        }
    }
}

/// Returns tokens for a user name and password. In one minute, each IP address may have 10 failed
/// logins per user name, and 50 across all user names. Further logins are rejected with 429 until
/// the minute is over.
#[utoipa::path(post, path = "/api/auth/login", tag = "auth", security(()),
    request_body = LoginBody,
    responses((status = 200, body = TokenBody), (status = 401, body = ErrorBody),
        (status = 429, body = ErrorBody)))]
async fn login(
    State(api): State<Arc<Api>>,
    ClientAddress(address): ClientAddress,
    JsonBody(body): JsonBody<LoginBody>,
) -> Result<Json<TokenBody>, ApiError> {
    let tokens =
        if body.rotate_refresh_token { RefreshTokens::Rotating } else { RefreshTokens::Reusable };
    let result = api.accounts.login(address, &body.username, &body.password, tokens).await;
    let name =
        if api.accounts.account(&body.username).is_some() { &body.username } else { UNKNOWN_USER };
    // Attempts beyond the limit are not recorded, because nothing limits their number.
    if result.is_ok() {
        log_login(&api, name, address, "logged in", "");
    } else if matches!(result, Err(LoginError::WrongPassword | LoginError::InactiveTenant)) {
        log_login(&api, name, address, "login failed", "");
    }
    let login = result?;
    let has_generated_password = login.has_generated_password.then_some(true);
    Ok(Json(TokenBody { has_generated_password, ..login.tokens.into() }))
}

/// Revokes all access and refresh tokens of this login, on all nodes. The user's other logins
/// continue.
#[utoipa::path(post, path = "/api/auth/logout", tag = "auth",
    responses((status = 200),
        (status = 400, description = "The caller is an API key", body = ErrorBody)))]
async fn logout(
    State(api): State<Arc<Api>>,
    Scoped(Viewer(caller), _scope): Scoped<Viewer>,
    ClientAddress(address): ClientAddress,
) -> Result<StatusCode, ApiError> {
    api.accounts.logout(&caller).await?;
    log_login(&api, caller.name(), address, "logged out", "");
    Ok(StatusCode::OK)
}

/// Returns new tokens for a refresh token. If the login has asked for `rotateRefreshToken`, use
/// the new refresh token next time. From then on, sending an earlier one ends the login.
#[utoipa::path(post, path = "/api/auth/token", tag = "auth", security(()),
    request_body = RefreshBody,
    responses((status = 200, body = TokenBody), (status = 401, body = ErrorBody)))]
async fn refresh(
    State(api): State<Arc<Api>>,
    ClientAddress(address): ClientAddress,
    JsonBody(body): JsonBody<RefreshBody>,
) -> Result<Json<TokenBody>, ApiError> {
    let result = api.accounts.refresh(&body.refresh_token).await;
    if let Err(RefreshError::Reused { username }) = &result {
        log_login(&api, username, address, "refresh token reused", "");
    }
    Ok(Json(result.map_err(|_| ApiError::unauthorized())?.into()))
}

/// Returns the account of the caller.
#[utoipa::path(get, path = "/api/auth/user", tag = "auth",
    responses((status = 200, body = AccountView), (status = 401, body = ErrorBody)))]
async fn user(
    State(api): State<Arc<Api>>,
    Scoped(Viewer(caller), _scope): Scoped<Viewer>,
) -> Json<AccountView> {
    Json(match caller.account() {
        Some(account) => AccountView::new(&api, account),
        None => AccountView {
            id: caller.name().to_owned(),
            email: caller.name().to_owned(),
            authority: tbmq::authority(caller.role()),
            username: caller.name().to_owned(),
            role: caller.role(),
            read_history: caller.privileges().may_read_history(),
            created_time: 0,
            has_password: false,
            has_weak_password: false,
            tenant: caller.tenant().map(|tenant| tenant.name().to_string()),
        },
    })
}

/// Changes the password of the caller. All earlier tokens of this account become invalid.
#[utoipa::path(post, path = "/api/auth/changePassword", tag = "auth",
    request_body = PasswordBody,
    responses((status = 200, body = TokenBody), (status = 400, body = ErrorBody),
        (status = 401, body = ErrorBody), (status = 429, body = ErrorBody)))]
async fn change_password(
    State(api): State<Arc<Api>>,
    Scoped(Viewer(caller), _scope): Scoped<Viewer>,
    ClientAddress(address): ClientAddress,
    GrantBody(body, _): GrantBody<PasswordBody>,
) -> Result<Json<TokenBody>, ApiError> {
    let PasswordBody { current_password, new_password } = body;
    let account =
        caller.account().ok_or_else(|| ApiError::invalid("this login has no password"))?;
    let (name, kind) = (&account.username, caller.refresh_tokens());
    let changed =
        api.accounts.change_own_password(address, name, &current_password, &new_password, kind);
    let tokens = changed.await?;
    let entry = AuditEntry::new(&caller.full_name(), address, "password changed", name);
    api.sessions.history().audit.record_for(account.tenant(), AuditKind::Change, entry);
    Ok(Json(tokens.into()))
}

/// Lists all accounts.
#[utoipa::path(get, path = "/api/admin", tag = "admin", params(PageParams),
    responses((status = 200, body = PageData<AccountView>), (status = 401, body = ErrorBody)))]
async fn list_accounts(
    State(api): State<Arc<Api>>,
    _: Administrator,
    QueryParams(paging): QueryParams<PageParams>,
) -> Result<Json<PageData<AccountView>>, ApiError> {
    let mut pager = Pager::<Arc<Account>>::new(
        &paging,
        &[
            ("username", |account| SortKey::Text(account.username.clone())),
            ("email", |account| SortKey::Text(account.username.clone())),
            ("createdTime", |account| SortKey::Number(account.created_ms)),
        ],
    )?;
    for account in api.accounts.accounts() {
        if pager.matches_search(&[&account.username, account.tenant().unwrap_or_default()]) {
            pager.push(account.username.clone(), account);
        }
    }
    Ok(Json(pager.finish().map(|account| AccountView::new(&api, &account))))
}

/// Creates an account, or changes its password and role. This ends the account's logins.
/// As in TBMQ, a body with only `email` and `password` creates an administrator.
#[utoipa::path(post, path = "/api/admin", tag = "admin", request_body = AccountBody,
    responses((status = 200, body = AccountView), (status = 400, body = ErrorBody),
        (status = 409, description = "The account exists, or is the last administrator",
            body = ErrorBody)))]
async fn save_account(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    ClientAddress(address): ClientAddress,
    GrantBody(body, _): GrantBody<Value, AccountBody>,
) -> Result<Json<AccountView>, ApiError> {
    let AccountBody { username, password, role, read_history, create_only, tenant, authority } =
        tbmq::account(body)?;
    let authorities = [Role::Administrator, Role::Viewer].map(tbmq::authority);
    if authority.is_some_and(|name| !authorities.contains(&name.as_str())) {
        return Err(ApiError::invalid("this `authority` does not exist; use `role` and `tenant`"));
    }
    let tenant = tenant.map(|name| existing_tenant(&api, &name)).transpose()?;
    let privileges = Privileges::new(role, read_history);
    let change = if create_only {
        AccountChange::Create(&password)
    } else {
        AccountChange::CreateOrReplace(&password)
    };
    let account =
        api.accounts.put_account(address, &username, change, privileges, tenant.as_deref()).await?;
    administrator.log_change("account saved", &audit_target(&account));
    Ok(Json(AccountView::new(&api, &account)))
}

fn audit_target(account: &Account) -> String {
    format!("{} ({})", full_name(account.tenant(), &account.username), account.privileges())
}

/// Changes the role of an account, and keeps its password. This ends the account's logins, and
/// limits its API keys to the new role.
#[utoipa::path(put, path = "/api/admin/{username}/role", tag = "admin", request_body = RoleBody,
    params(("username" = String, Path)),
    responses((status = 200, body = AccountView), (status = 404, body = ErrorBody),
        (status = 409, description = "This is the last administrator", body = ErrorBody)))]
async fn change_role(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(username): Path<String>,
    GrantBody(RoleBody { role, read_history }, _): GrantBody<RoleBody>,
) -> Result<Json<AccountView>, ApiError> {
    let privileges = Privileges::new(role, read_history);
    let account = api
        .accounts
        .put_account(None, &username, AccountChange::RoleOnly, privileges, None)
        .await?;
    administrator.log_change("role changed", &audit_target(&account));
    Ok(Json(AccountView::new(&api, &account)))
}

/// Deletes an account and its API keys. The last administrator cannot be deleted.
#[utoipa::path(delete, path = "/api/admin/{username}", tag = "admin",
    params(("username" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn delete_account(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(username): Path<String>,
) -> Result<StatusCode, ApiError> {
    let keys = api.accounts.delete_account(&username).await?;
    administrator.log_change("account deleted", &username);
    for key in keys {
        administrator.log_change("API key deleted", &key);
    }
    Ok(StatusCode::OK)
}
