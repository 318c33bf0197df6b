//! The setting that keeps past messages.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_storage::{HistoryChoice, HistoryPolicy};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody};
use super::browsing::excluded_topics;
use super::handler::routes;
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(history_setting, change_history_setting))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct HistorySettingBody {
    enabled: bool,
    max_age_seconds: u64,
    max_bytes: u64,
    excluded_topics: Vec<String>,
    /// `configuration`, `api` or `default`.
    source: &'static str,
    /// History is off only because nobody has decided yet.
    offered: bool,
    /// All messages since then are kept. In milliseconds since 1970-01-01 UTC.
    kept_since: Option<u64>,
    kept_bytes: Option<u64>,
}

/// Omitted values stay as they are.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct HistorySettingChange {
    /// Turning history off deletes it.
    enabled: Option<bool>,
    #[schema(minimum = 1, maximum = 315_360_000)]
    max_age_seconds: Option<u64>,
    /// 1 MiB to 1 TiB.
    #[schema(minimum = 1_048_576)]
    max_bytes: Option<u64>,
    /// Topic filters. Their messages are hidden, but stay on disk as long as all others.
    #[schema(max_items = 100)]
    excluded_topics: Option<Vec<String>>,
}

async fn current(api: &Api) -> HistorySettingBody {
    let (policy, choice) = (api.message_history.policy(), api.history_setting.choice());
    let is_fixed = api.history_setting.is_fixed();
    let offered = !is_fixed && !policy.enabled && choice.enabled.is_none();
    let source = if is_fixed {
        "configuration"
    } else if (HistoryChoice { is_on_by_default: false, ..choice }) == HistoryChoice::default() {
        "default"
    } else {
        "api"
    };
    let kept = api.message_history.kept().await.ok();
    HistorySettingBody {
        enabled: policy.enabled,
        max_age_seconds: policy.max_age_ms / 1000,
        max_bytes: policy.max_bytes,
        excluded_topics: policy.excluded.clone(),
        source,
        offered,
        kept_since: kept.map(|kept| kept.since_ms),
        kept_bytes: kept.and_then(|kept| kept.bytes),
    }
}

/// Returns the limits of the message history, and what it contains.
#[utoipa::path(get, path = "/api/history", tag = "messages",
    responses((status = 200, body = HistorySettingBody)))]
async fn history_setting(State(api): State<Arc<Api>>, scope: Scope) -> Json<HistorySettingBody> {
    let mut body = current(&api).await;
    if !scope.is_whole() {
        body.excluded_topics = excluded_topics(&api, &scope);
        body.kept_since = body.kept_since.map(|since| since.max(scope.since_ms()));
        (body.kept_bytes, body.offered) = (None, false);
    }
    Json(body)
}

/// Changes the message history on all nodes. Returns 409 if the configuration determines it.
#[utoipa::path(put, path = "/api/history", tag = "messages", request_body = HistorySettingChange,
    responses((status = 200, body = HistorySettingBody), (status = 409, body = ErrorBody)))]
async fn change_history_setting(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    JsonBody(body): JsonBody<HistorySettingChange>,
) -> Result<Json<HistorySettingBody>, ApiError> {
    if api.history_setting.is_fixed() {
        let text = "the configuration determines the history; set history.messages.enabled to auto";
        return Err(ApiError::new(StatusCode::CONFLICT, text));
    }
    for (field, value, range) in [
        ("maxAgeSeconds", body.max_age_seconds, HistoryPolicy::AGE_SECONDS),
        ("maxBytes", body.max_bytes, HistoryPolicy::BYTES),
    ] {
        if value.is_some_and(|value| !range.contains(&value)) {
            let (min, max) = range.into_inner();
            return Err(ApiError::invalid(format!("{field} must be between {min} and {max}")));
        }
    }
    HistoryPolicy::check_excluded(body.excluded_topics.as_deref().unwrap_or_default())
        .map_err(|error| ApiError::invalid(format!("excludedTopics: {error}")))?;
    let choice = HistoryChoice {
        enabled: body.enabled,
        max_age_ms: body.max_age_seconds.map(|seconds| seconds * 1000),
        max_bytes: body.max_bytes,
        excluded: body.excluded_topics,
        is_on_by_default: false,
    };
    api.history_setting.change(choice).await.map_err(|_| ApiError::storage())?;
    let HistoryPolicy { enabled, max_age_ms, max_bytes, excluded, .. } =
        &*api.message_history.policy();
    let limits = format!("{} s, {max_bytes} bytes, excluding {excluded:?}", max_age_ms / 1000);
    administrator.log_change("message history changed", if *enabled { &limits } else { "off" });
    Ok(Json(current(&api).await))
}
