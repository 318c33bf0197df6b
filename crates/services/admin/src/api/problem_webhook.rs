//! The webhook for problems. Its URL is a secret, so no response and no audit entry contains it.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_server::problems::{Format, Target, WebhookError};
use sluice_telemetry::problems::Severity;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, Viewer};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(webhook, set_webhook, remove_webhook))
        .routes(routes!(test_webhook))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct WebhookBody {
    /// Whether the configuration sets the webhook. If so, the API cannot change it.
    configured: bool,
    /// `auto`, `slack`, `teams`, `discord` or `google-chat`. Null if there is no webhook.
    format: Option<&'static str>,
    /// The format that is sent, which is never `auto`.
    effective_format: Option<&'static str>,
    /// `warning` or `critical`.
    min_severity: Option<&'static str>,
}

/// Describes the webhook for problems, without its URL.
#[utoipa::path(get, path = "/api/problems/webhook", tag = "problems",
    responses((status = 200, body = WebhookBody)))]
async fn webhook(State(api): State<Arc<Api>>, _: Viewer) -> Json<WebhookBody> {
    let current = api.problems.webhook().current();
    let target = current.as_ref().map(|current| &current.target);
    let name = |format| Some(Format::CHOICES.into_iter().find(|choice| choice.1 == format)?.0);
    Json(WebhookBody {
        configured: api.problems.webhook().is_configured(),
        format: target.and_then(|target| name(target.format)),
        effective_format: target.and_then(|target| name(Some(target.effective_format()))),
        min_severity: target.map(|target| target.min_severity.text()),
    })
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewWebhook {
    /// Without it, the current URL stays.
    #[schema(max_length = 2048)]
    url: Option<String>,
    /// `auto` (the default), `slack`, `teams`, `discord` or `google-chat`.
    format: Option<String>,
    /// `warning` (the default) or `critical`.
    min_severity: Option<String>,
}

/// Sets the webhook of all nodes. Returns 409 if the configuration sets one.
#[utoipa::path(put, path = "/api/problems/webhook", tag = "problems", request_body = NewWebhook,
    responses((status = 200), (status = 409, body = ErrorBody)))]
async fn set_webhook(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    JsonBody(body): JsonBody<NewWebhook>,
) -> Result<StatusCode, ApiError> {
    let url = body.url.or_else(|| Some(api.problems.webhook().current()?.target.url));
    let severities = Severity::ALL.map(|severity| (severity.text(), severity));
    let target = Target {
        url: url.ok_or_else(|| ApiError::invalid("url is required"))?.trim().to_owned(),
        format: choose("format", body.format.as_deref(), &Format::CHOICES)?,
        min_severity: choose("minSeverity", body.min_severity.as_deref(), &severities)?,
    };
    api.problems.set_webhook(Some(target)).await.map_err(api_error)?;
    administrator.log_change("webhook set", "");
    Ok(StatusCode::OK)
}

/// The first choice is the default.
fn choose<T: Copy>(field: &str, name: Option<&str>, choices: &[(&str, T)]) -> Result<T, ApiError> {
    let chosen = choices.iter().find(|(known, _)| name.is_none_or(|name| name == *known));
    chosen.map(|(_, value)| *value).ok_or_else(|| {
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        ApiError::invalid(format!("{field} must be one of {}", names.join(", ")))
    })
}

/// Removes the webhook. Returns 409 if the configuration sets it.
#[utoipa::path(delete, path = "/api/problems/webhook", tag = "problems",
    responses((status = 200), (status = 409, body = ErrorBody)))]
async fn remove_webhook(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
) -> Result<StatusCode, ApiError> {
    api.problems.set_webhook(None).await.map_err(api_error)?;
    administrator.log_change("webhook removed", "");
    Ok(StatusCode::OK)
}

fn api_error(error: WebhookError) -> ApiError {
    match error {
        WebhookError::Configured => ApiError::new(StatusCode::CONFLICT, error.to_string()),
        WebhookError::InvalidUrl(_) => ApiError::invalid(error.to_string()),
        WebhookError::Storage => ApiError::storage(),
    }
}

/// Sends a test message to the webhook. Returns 409 if there is no webhook, or if it fails.
#[utoipa::path(post, path = "/api/problems/webhook/test", tag = "problems",
    responses((status = 200), (status = 409, body = ErrorBody)))]
async fn test_webhook(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
) -> Result<StatusCode, ApiError> {
    let failed = |text: &str| ApiError::new(StatusCode::CONFLICT, text);
    let missing = || failed("there is no webhook: set one in the console, or problems.webhook.url");
    let current = api.problems.webhook().current().ok_or_else(missing)?;
    administrator.log_change("webhook tested", "");
    current.send_test().await.map_err(|error| failed(&format!("the webhook failed: {error}")))?;
    Ok(StatusCode::OK)
}
