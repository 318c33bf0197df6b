//! Login, and the accounts of the console and the REST API.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_security::{Account, Role, Tokens};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::access::{Administrator, ClientAddress, JsonBody, QueryParams, Viewer};
use super::page::{PageData, PageParams, Pager, SortKey};
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(login))
        .routes(routes!(refresh))
        .routes(routes!(user))
        .routes(routes!(change_password))
        .routes(routes!(list_accounts, save_account))
        .routes(routes!(delete_account))
}

#[derive(Deserialize, ToSchema)]
struct LoginBody {
    username: String,
    password: String,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct TokenBody {
    /// Send it as `Authorization: Bearer …` or `X-Authorization: Bearer …`.
    token: String,
    /// Send it to `/api/auth/token` to get new tokens.
    refresh_token: String,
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
struct AccountBody {
    username: String,
    password: String,
    /// `ADMINISTRATOR` or `VIEWER`.
    #[schema(value_type = String)]
    role: Role,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct AccountView {
    username: String,
    #[schema(value_type = String)]
    role: Role,
    created_time: u64,
}

impl From<Tokens> for TokenBody {
    fn from(tokens: Tokens) -> Self {
        Self { token: tokens.token, refresh_token: tokens.refresh_token }
    }
}

impl From<&Account> for AccountView {
    fn from(account: &Account) -> Self {
        let username = account.username.clone();
        Self { username, role: account.role, created_time: account.created_ms }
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
    let tokens = api.security.login(address, &body.username, &body.password).await?;
    Ok(Json(tokens.into()))
}

/// Returns new tokens for a refresh token.
#[utoipa::path(post, path = "/api/auth/token", tag = "auth", security(()),
    request_body = RefreshBody,
    responses((status = 200, body = TokenBody), (status = 401, body = ErrorBody)))]
async fn refresh(
    State(api): State<Arc<Api>>,
    JsonBody(body): JsonBody<RefreshBody>,
) -> Result<Json<TokenBody>, ApiError> {
    let tokens = api.security.refresh(&body.refresh_token).ok_or_else(ApiError::unauthorized)?;
    Ok(Json(tokens.into()))
}

/// Returns the account of the caller.
#[utoipa::path(get, path = "/api/auth/user", tag = "auth",
    responses((status = 200, body = AccountView), (status = 401, body = ErrorBody)))]
async fn user(Viewer(account): Viewer) -> Json<AccountView> {
    Json((&*account).into())
}

/// Changes the password of the caller. All earlier tokens of this account become invalid.
#[utoipa::path(post, path = "/api/auth/changePassword", tag = "auth",
    request_body = PasswordBody,
    responses((status = 200, body = TokenBody), (status = 400, body = ErrorBody),
        (status = 401, body = ErrorBody), (status = 429, body = ErrorBody)))]
async fn change_password(
    State(api): State<Arc<Api>>,
    Viewer(account): Viewer,
    ClientAddress(address): ClientAddress,
    JsonBody(body): JsonBody<PasswordBody>,
) -> Result<Json<TokenBody>, ApiError> {
    let PasswordBody { current_password, new_password } = body;
    let security = &api.security;
    let changed =
        security.change_own_password(address, &account.username, &current_password, &new_password);
    let tokens = changed.await?;
    let name = &account.username;
    let address = address.map(|address| address.to_string());
    api.sessions.history().record_change(name, address, "password changed", name);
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
            ("createdTime", |account| SortKey::Number(account.created_ms)),
        ],
    )?;
    for account in api.security.accounts() {
        if pager.matches_search(&[&account.username]) {
            pager.push(account.username.clone(), account);
        }
    }
    Ok(Json(pager.finish().map(|account| (&*account).into())))
}

/// Creates an account, or changes its password and role.
#[utoipa::path(post, path = "/api/admin", tag = "admin", request_body = AccountBody,
    responses((status = 200, body = AccountView), (status = 400, body = ErrorBody),
        (status = 409, description = "This is the last administrator", body = ErrorBody)))]
async fn save_account(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    ClientAddress(address): ClientAddress,
    JsonBody(body): JsonBody<AccountBody>,
) -> Result<Json<AccountView>, ApiError> {
    let AccountBody { username, password, role } = body;
    let account = api.security.put_account(address, &username, &password, role).await?;
    administrator.log_change("account saved", &format!("{} ({role:?})", account.username));
    Ok(Json((&account).into()))
}

/// Deletes an account. The last administrator cannot be deleted.
#[utoipa::path(delete, path = "/api/admin/{username}", tag = "admin",
    params(("username" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody), (status = 409, body = ErrorBody)))]
async fn delete_account(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    Path(username): Path<String>,
) -> Result<StatusCode, ApiError> {
    api.security.delete_account(&username).await?;
    administrator.log_change("account deleted", &username);
    Ok(StatusCode::OK)
}
