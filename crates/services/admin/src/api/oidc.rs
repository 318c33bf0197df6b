//! Login by OpenID Connect.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_accounts::{OidcError, OidcLogin, OidcRedirect};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{ClientAddress, JsonBody, UNKNOWN_USER, log_login};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(oidc_status))
        .routes(routes!(oidc_begin))
        .routes(routes!(oidc_finish))
}

#[derive(Serialize, ToSchema)]
struct OidcStatus {
    enabled: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OidcBeginBody {
    /// Makes the console show the state and the code, for the user to copy into a terminal.
    #[serde(default)]
    terminal: bool,
}

#[derive(Serialize, ToSchema)]
struct OidcBeginReply {
    /// The login page of the identity provider.
    url: String,
    /// Keep this secret, and send it to `/api/auth/oidc/finish` within ten minutes.
    attempt: String,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct OidcFinishBody {
    attempt: String,
    /// This and `code` are the query parameters with which the provider sent the user back.
    state: String,
    code: String,
}

#[derive(Serialize, ToSchema)]
struct OidcToken {
    /// Send it as `Authorization: Bearer …`. When it expires, log in again.
    token: String,
}

impl From<OidcError> for ApiError {
    fn from(error: OidcError) -> Self {
        let status = match error {
            OidcError::NotConfigured => StatusCode::NOT_FOUND,
            OidcError::Provider(_) => StatusCode::BAD_GATEWAY,
            OidcError::Refused(_) => StatusCode::UNAUTHORIZED,
            OidcError::NoRole { .. } => StatusCode::FORBIDDEN,
            OidcError::Other(error) => return error.into(),
        };
        Self::new(status, error.to_string())
    }
}

/// Returns whether users can log in by OpenID Connect.
#[utoipa::path(get, path = "/api/auth/oidc", tag = "auth", security(()),
    responses((status = 200, body = OidcStatus)))]
async fn oidc_status(State(api): State<Arc<Api>>) -> Json<OidcStatus> {
    Json(OidcStatus { enabled: api.accounts.has_oidc() })
}

/// Begins a login by OpenID Connect. Any node can finish it.
#[utoipa::path(post, path = "/api/auth/oidc/begin", tag = "auth", security(()),
    request_body = OidcBeginBody,
    responses((status = 200, body = OidcBeginReply), (status = 404, body = ErrorBody),
        (status = 502, body = ErrorBody)))]
async fn oidc_begin(
    State(api): State<Arc<Api>>,
    JsonBody(body): JsonBody<OidcBeginBody>,
) -> Result<Json<OidcBeginReply>, ApiError> {
    let OidcRedirect { url, attempt } = api.accounts.begin_oidc_login(body.terminal).await?;
    Ok(Json(OidcBeginReply { url, attempt }))
}

/// Returns a token for the identity provider's authorization code.
#[utoipa::path(post, path = "/api/auth/oidc/finish", tag = "auth", security(()),
    request_body = OidcFinishBody,
    responses((status = 200, body = OidcToken), (status = 401, body = ErrorBody),
        (status = 403, description = "The user has no role", body = ErrorBody),
        (status = 404, body = ErrorBody), (status = 429, body = ErrorBody),
        (status = 502, body = ErrorBody)))]
async fn oidc_finish(
    State(api): State<Arc<Api>>,
    ClientAddress(address): ClientAddress,
    JsonBody(OidcFinishBody { attempt, state, code }): JsonBody<OidcFinishBody>,
) -> Result<Json<OidcToken>, ApiError> {
    let result = api.accounts.finish_oidc_login(address, &attempt, &state, &code).await;
    match &result {
        Ok(OidcLogin { username, subject, role, .. }) => {
            log_login(&api, username, address, "logged in", &format!("{subject} ({role:?})"));
        }
        Err(OidcError::NoRole { username, reason }) => {
            log_login(&api, username, address, "login failed", reason);
        }
        Err(OidcError::Refused(reason) | OidcError::Provider(reason)) => {
            log_login(&api, UNKNOWN_USER, address, "login failed", reason);
        }
        Err(OidcError::NotConfigured | OidcError::Other(_)) => {}
    }
    Ok(Json(OidcToken { token: result?.token }))
}
