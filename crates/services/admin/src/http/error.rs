//! Error responses: a status code, and a JSON body in the same format as TBMQ's.

use axum::Json;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use sluice_accounts::LoginError;
use sluice_security::ManageError;
use sluice_telemetry::clock;
use tokio::task::JoinError;
use utoipa::ToSchema;

/// How long to wait after too many failed logins. They are counted per minute.
const LOGIN_RETRY_AFTER_S: u32 = 60;

/// A response carries its error as an extension, for middleware.
#[derive(Clone, Debug)]
pub(crate) struct ApiError {
    status: StatusCode,
    message: String,
    /// The value of the `Retry-After` header, or `None` if the time to wait is unknown.
    retry_after_s: Option<u32>,
}

/// The body of an error response.
#[derive(Serialize, ToSchema)]
pub(crate) struct ErrorBody {
    status: u16,
    message: String,
    #[serde(rename = "errorCode")]
    error_code: u16,
    /// Milliseconds since 1970-01-01 UTC.
    timestamp: u64,
}

/// Returns TBMQ's `errorCode` for a status. 2 is its code for a general error.
fn error_code(status: StatusCode) -> u16 {
    match status {
        StatusCode::UNAUTHORIZED => 10,
        StatusCode::FORBIDDEN => 20,
        StatusCode::BAD_REQUEST | StatusCode::CONFLICT => 31,
        StatusCode::NOT_FOUND => 32,
        StatusCode::TOO_MANY_REQUESTS => 33,
        _ => 2,
    }
}

impl ApiError {
    pub(crate) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into(), retry_after_s: None }
    }

    pub(crate) fn with_status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Returns the message if the request is at fault, and otherwise the whole error.
    pub(crate) fn into_mistake(self) -> Result<String, Self> {
        if self.status.is_client_error() && self.status != StatusCode::FORBIDDEN {
            return Ok(self.message);
        }
        Err(self)
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    pub(crate) fn not_found(resource: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, format!("{resource} not found"))
    }

    pub(crate) fn unauthorized() -> Self {
        let message = "log in at /api/auth/login, and send the token as Authorization: Bearer …";
        Self::new(StatusCode::UNAUTHORIZED, message)
    }

    pub(crate) fn forbidden() -> Self {
        Self::new(StatusCode::FORBIDDEN, "this request requires the role ADMINISTRATOR, not VIEWER")
    }

    pub(crate) fn storage() -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "storage is unavailable")
    }
}

impl From<ManageError> for ApiError {
    fn from(error: ManageError) -> Self {
        let status = match error {
            ManageError::NotFound => StatusCode::NOT_FOUND,
            ManageError::Invalid(_) => StatusCode::BAD_REQUEST,
            ManageError::Conflict(_) => StatusCode::CONFLICT,
            ManageError::Storage | ManageError::Busy => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

impl From<LoginError> for ApiError {
    fn from(error: LoginError) -> Self {
        let (status, retry_after_s) = match error {
            LoginError::WrongPassword | LoginError::InactiveTenant => {
                (StatusCode::UNAUTHORIZED, None)
            }
            LoginError::TooManyLogins => (StatusCode::TOO_MANY_REQUESTS, Some(LOGIN_RETRY_AFTER_S)),
            LoginError::Other(error) => return error.into(),
        };
        Self { status, message: error.to_string(), retry_after_s }
    }
}

/// A task has panicked. This is a bug, so the status must not suggest that a retry will help.
impl From<JoinError> for ApiError {
    fn from(_: JoinError) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal error; see the broker's log")
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let body = ErrorBody {
            status: self.status.as_u16(),
            message: self.message.clone(),
            error_code: error_code(self.status),
            timestamp: clock::wall_ms(),
        };
        let mut response = (self.status, Json(body)).into_response();
        if let Some(seconds) = self.retry_after_s {
            response.headers_mut().insert(header::RETRY_AFTER, header::HeaderValue::from(seconds));
        }
        response.extensions_mut().insert(self);
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_panic_is_an_internal_server_error() {
        let panicked = tokio::task::spawn_blocking(|| panic!("a bug")).await;
        let error = ApiError::from(panicked.expect_err("the task panics"));
        assert_eq!(error.status, StatusCode::INTERNAL_SERVER_ERROR);
    }

    #[test]
    fn only_the_login_limit_sets_retry_after() {
        let login = ApiError::from(LoginError::TooManyLogins).into_response();
        assert_eq!(login.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(login.headers()[header::RETRY_AFTER], "60");

        // The publish handler creates its errors like this.
        let publish = ApiError::new(StatusCode::TOO_MANY_REQUESTS, "over quota").into_response();
        assert_eq!(publish.status(), StatusCode::TOO_MANY_REQUESTS);
        assert!(!publish.headers().contains_key(header::RETRY_AFTER));
    }
}
