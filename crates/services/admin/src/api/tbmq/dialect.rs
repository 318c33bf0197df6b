//! Determines the dialect of a request.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use crate::config::Dialect;
use crate::http::error::ApiError;

/// Overrides the setting. The console and `sluice ctl` send it.
const HEADER: &str = "x-api-dialect";

/// Passes the dialect to the handler as an extension.
pub(crate) async fn apply_dialect(
    State(mut dialect): State<Dialect>,
    mut request: Request,
    next: Next,
) -> Response {
    if let Some(value) = request.headers().get(HEADER) {
        let is_named = |name: &str| name.as_bytes().eq_ignore_ascii_case(value.as_bytes());
        match Dialect::CHOICES.into_iter().find(|(name, _)| is_named(name)) {
            Some((_, named)) => dialect = named,
            None => {
                return ApiError::invalid("X-Api-Dialect must be sluice or tbmq").into_response();
            }
        }
    }
    request.extensions_mut().insert(dialect);
    let mut response = next.run(request).await;
    // TBMQ has one status for all invalid requests.
    if dialect == Dialect::Tbmq
        && matches!(response.status(), StatusCode::CONFLICT | StatusCode::UNPROCESSABLE_ENTITY)
        && let Some(error) = response.extensions_mut().remove::<ApiError>()
    {
        return error.with_status(StatusCode::BAD_REQUEST).into_response();
    }
    response
}
