//! Integrations, which send messages to other systems (*targets*). A message that a target rejects
//! is stored as a *dead letter*.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::{Extension, Json};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_accounts::Role;
use sluice_server::integrations::{
    DeadLetter, Draft, Example, Integration, IntegrationError, IntegrationState, Integrations,
    Resent, StatusView, hide_private_settings, public_error, public_reason, without_response_body,
};
use sluice_storage::StorageError;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, HistoryViewer, JsonBody, QueryParams, Viewer};
use super::decoding::DecodedPayload;
use super::grant_body::GrantBody;
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey};
use super::state::Api;
use super::tbmq;
use crate::config::Dialect;
use crate::http::error::{ApiError, ErrorBody};

/// Payloads in the list of dead letters are truncated to this size.
const SHOWN_PAYLOAD_BYTES: usize = 4 << 10;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(save))
        .routes(routes!(list))
        .routes(routes!(types))
        .routes(routes!(topic_filters))
        .routes(routes!(check))
        .routes(routes!(show, restart, delete))
        .routes(routes!(send_example))
        .routes(routes!(pause))
        .routes(routes!(resume))
        .routes(routes!(rewind))
        .routes(routes!(list_dead_letters, delete_dead_letters))
        .routes(routes!(send_dead_letters))
}

/// An integration in a request.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub(super) struct IntegrationBody {
    /// The integration to change. Omit it to create a new one.
    id: Option<String>,
    name: String,
    /// One of `/api/integration/types`, for example `HTTP`.
    r#type: String,
    /// Whether messages are sent. If `false`, they wait in the queue. Default: `true`.
    enabled: Option<bool>,
    /// `topicFilters`, `lifecycleEventTypes`, and the settings of the target. When you change an
    /// integration, passwords that are `null` or missing keep their values. If the address of the
    /// target changes, they must be given again.
    #[schema(value_type = Object)]
    configuration: Value,
    #[schema(value_type = Option<Object>)]
    #[serde(default)]
    additional_info: Value,
}

impl IntegrationBody {
    pub(super) fn into_draft(self, api: &Api, dialect: Dialect) -> Draft {
        let mut draft = Draft {
            id: self.id,
            name: self.name,
            r#type: self.r#type,
            enabled: self.enabled.unwrap_or(dialect == Dialect::Sluice),
            configuration: self.configuration,
            additional_info: self.additional_info,
        };
        if dialect == Dialect::Tbmq {
            tbmq::add_integration_defaults(api, &mut draft);
        }
        draft
    }
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct SaveOptions {
    /// Whether to connect to the target first, and to refuse the settings if that fails. Default:
    /// `true`.
    check: Option<bool>,
    /// Whether to save a new `condition` although it excludes waiting messages. Otherwise, the
    /// response has status 409, and says how many they are. Default: `false`.
    discard: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct ExampleParams {
    /// The topic of the example message. Default: a topic that matches the first topic filter.
    topic: Option<String>,
    /// The payload of the example message. Default: `{"temperature":21.5}`.
    payload: Option<String>,
}

/// An integration in a response. Passwords and keys are `null`. For the role `VIEWER`,
/// `configuration` hides more: the HTTP request body, the values of Kafka properties and most
/// header values are `null`, and the URL is reduced to its scheme, host and port.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct IntegrationView {
    id: String,
    created_time: u64,
    name: String,
    r#type: String,
    enabled: bool,
    /// When the integration was paused, in milliseconds since 1970-01-01 UTC. 0 if it is enabled.
    disconnected_time: u64,
    #[schema(value_type = Object)]
    configuration: Value,
    #[schema(value_type = Option<Object>)]
    additional_info: Value,
    /// JSON pointers into `configuration`, to the passwords and keys that are set. Omitted if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    hidden: Vec<String>,
    /// Null: the integration has not started yet.
    status: Option<StatusBody>,
    /// The number of stored messages that the target has rejected.
    dead_letters: usize,
    /// How many of those are too many to list. They stay in the queue, within its retention limits.
    /// A request to send or delete all rejected messages includes them.
    unlisted_dead_letters: usize,
    /// Only after saving: why the connection test was inconclusive, or which field a schema lacks.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

/// Each queued message counts in one of `sent`, `skipped`, `rejected`, `lost` and `lagMessages`.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct StatusBody {
    /// `RUNNING`, `PAUSED`, `RETRYING` or `FAILED`.
    state: &'static str,
    /// `false` if the state is `RETRYING` or `FAILED`.
    success: bool,
    /// The ID of the node that runs the integration.
    service_id: String,
    /// Why the last request failed, or why the integration cannot run.
    error: Option<String>,
    /// When the request will be retried, in milliseconds since 1970-01-01 UTC.
    next_attempt: Option<u64>,
    /// Messages that the target has accepted since this node began to run the integration.
    sent: u64,
    /// Messages that were not sent because the integration's settings exclude them. An MQTT bridge
    /// also skips messages that have expired or would loop.
    skipped: u64,
    /// Messages that the target has rejected, except those that were lost later.
    rejected: u64,
    /// Whether messages are held because the target has rejected all recent ones.
    rejecting: bool,
    /// Messages that an MQTT bridge or a source has received.
    received: u64,
    /// Limits of the target that an operator should know about.
    notices: Vec<String>,
    /// Requests that were retried.
    retries: u64,
    /// Messages that were dropped before they were sent, because of the limits in
    /// `configuration.retention` or those of the rejected messages. For a source, also records that
    /// Kafka deleted before they were read.
    lost: u64,
    /// Messages waiting to be sent, or the uncommitted records of a source.
    lag_messages: u64,
    /// The age of the oldest waiting message, in milliseconds.
    lag_ms: u64,
    /// How close the waiting messages are to the limits in `configuration.retention`, in percent.
    /// At 100, the oldest are dropped.
    limit_used_percent: u64,
    /// The estimated time until these limits drop waiting messages, in milliseconds. It is 0 if
    /// messages are already being dropped, and null if no loss is expected.
    time_until_loss_ms: Option<u64>,
}

impl StatusBody {
    fn new(status: StatusView, node_id: &str) -> Self {
        let (state, error, next_attempt) = match status.state {
            IntegrationState::Running => ("RUNNING", None, None),
            IntegrationState::Paused => ("PAUSED", None, None),
            IntegrationState::Retrying { error, next_ms } => {
                ("RETRYING", Some(error), Some(next_ms))
            }
            IntegrationState::Failed { error } => ("FAILED", Some(error), None),
        };
        Self {
            state,
            success: error.is_none(),
            service_id: node_id.to_owned(),
            error,
            next_attempt,
            sent: status.sent,
            skipped: status.skipped,
            rejected: status.rejected.saturating_sub(status.discarded),
            rejecting: status.is_rejecting,
            received: status.received,
            notices: status.notices,
            retries: status.retries,
            lost: status.lost,
            lag_messages: status.lag_messages,
            lag_ms: status.lag_ms,
            limit_used_percent: status.limit_used_percent,
            time_until_loss_ms: status.time_until_loss_ms,
        }
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct IntegrationIdParams {
    integration_id: String,
}

/// The point in time to rewind to.
#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RewindBody {
    /// In milliseconds since 1970-01-01 UTC. All messages that were received since then are sent
    /// again, if they are still stored. A time more than a minute in the future is refused.
    since: u64,
}

/// A message that the target has rejected.
#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct DeadLetterView {
    /// Identifies the message among the rejected messages of this integration.
    number: u64,
    reason: String,
    /// When it was rejected, in milliseconds since 1970-01-01 UTC.
    rejected_time: u64,
    received_time: u64,
    topic: String,
    /// For a record of a source: its partition and offset.
    client_id: String,
    /// The first 4 KiB, in base64. Missing unless the caller may read past payloads.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<String>,
    payload_size: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    decoded: Option<DecodedPayload>,
}

#[derive(Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default)]
#[into_params(parameter_in = Query)]
struct DeadLetterSelection {
    /// The `number` of a single message. Omit it to select all messages.
    number: Option<u64>,
}

#[derive(Serialize, ToSchema)]
struct CountBody {
    count: usize,
}

#[derive(Serialize, ToSchema)]
struct ResentBody {
    /// The messages that the target has accepted. Only these are removed from the list.
    count: usize,
    /// The messages that the target has rejected again.
    rejected: usize,
    /// The messages that were not sent, because the integration's settings now exclude them, or
    /// because they have expired.
    excluded: usize,
}

impl From<IntegrationError> for ApiError {
    fn from(error: IntegrationError) -> Self {
        let status = match &error {
            IntegrationError::Invalid(_) => StatusCode::BAD_REQUEST,
            IntegrationError::NotFound => StatusCode::NOT_FOUND,
            IntegrationError::WouldDiscard(_) => StatusCode::CONFLICT,
            // A retry cannot help: for example, the storage engine does not support integrations.
            IntegrationError::Storage(StorageError::Rejected(_)) => StatusCode::NOT_IMPLEMENTED,
            IntegrationError::Storage(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

fn view(api: &Api, integration: Integration) -> IntegrationView {
    let integrations = &api.integrations;
    // If another node runs the integration, its status is in that node's latest report.
    let reported_by_other_node = || {
        api.monitoring.reports().into_iter().find_map(|report| {
            let status = StatusView::deserialize(report.integrations.get(&integration.id)?).ok()?;
            Some(StatusBody::new(status, &report.node_id))
        })
    };
    let own_status = integrations.supervisor().status(&integration.id);
    let own_status = own_status.map(|status| StatusBody::new(status, api.monitoring.node_id()));
    IntegrationView {
        status: own_status.or_else(reported_by_other_node),
        dead_letters: integrations.dead_letters().count(&integration.id),
        unlisted_dead_letters: integrations.dead_letters().unlisted_count(&integration.id),
        hidden: integrations.secret_pointers(&integration.id),
        id: integration.id,
        created_time: integration.created_time,
        name: integration.name,
        r#type: integration.r#type,
        enabled: integration.enabled,
        disconnected_time: integration.disconnected_time,
        configuration: integration.configuration,
        additional_info: integration.additional_info,
        warning: None,
    }
}

/// Like [`view`], but hides possible secrets from accounts with the role VIEWER. The [`Viewer`]
/// extractor also accepts administrators.
fn view_for(by: &Viewer, api: &Api, mut integration: Integration) -> IntegrationView {
    if by.0.role() != Role::Viewer {
        return view(api, integration);
    }
    hide_private_settings(&mut integration.configuration);
    let mut shown = view(api, integration);
    if let Some(StatusBody { error: Some(error), .. }) = &mut shown.status {
        error.truncate(public_error(error).len());
    }
    shown
}

/// Returns why the target rejected a message. Viewers do not get the response body.
fn reason_for<'a>(by: &HistoryViewer, letter: &'a DeadLetter) -> &'a str {
    match by.privileges().role() {
        Role::Administrator => &letter.reason,
        Role::Viewer if by.privileges().may_read_history() => without_response_body(&letter.reason),
        Role::Viewer => public_reason(&letter.reason),
    }
}

/// Creates or changes an integration. From then on, all messages that match its filters are queued
/// for it.
#[utoipa::path(post, path = "/api/integration", tag = "integrations", params(SaveOptions),
    request_body = IntegrationBody,
    responses((status = 200, body = IntegrationView), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody)))]
async fn save(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Extension(dialect): Extension<Dialect>,
    QueryParams(options): QueryParams<SaveOptions>,
    GrantBody(body, _): GrantBody<IntegrationBody>,
) -> Result<Json<IntegrationView>, ApiError> {
    let name = body.name.clone();
    let checks = options.check.unwrap_or(dialect == Dialect::Sluice);
    let saving = async {
        let draft = body.into_draft(&api, dialect);
        let warning =
            if checks { api.integrations.test_connection(draft.clone()).await? } else { None };
        if options.discard != Some(true)
            && let Some(discards) = api.integrations.discards(&draft).await
        {
            return Err(IntegrationError::WouldDiscard(discards));
        }
        api.integrations.save(draft).await.map(|saved| (saved, warning))
    };
    let saved = saving.await;
    if checks && saved.is_err() {
        // The check may have sent credentials to the target.
        by.log_change("integration checked", &name);
    }
    let (saved, warning) = saved?;
    by.log_change("integration saved", &saved.name);
    let warning = api.integrations.with_field_warning(&saved, warning).await;
    Ok(Json(IntegrationView { warning, ..view(&api, saved) }))
}

/// Lists integrations with their current status.
#[utoipa::path(get, path = "/api/integrations", tag = "integrations", params(PageParams),
    responses((status = 200, body = PageData<IntegrationView>), (status = 400, body = ErrorBody)))]
async fn list(
    State(api): State<Arc<Api>>,
    by: Viewer,
    QueryParams(paging): QueryParams<PageParams>,
) -> Result<Json<PageData<IntegrationView>>, ApiError> {
    let mut pager = Pager::<Integration>::new(
        &paging,
        &[
            ("name", |integration| SortKey::Text(integration.name.to_lowercase())),
            ("createdTime", |integration| SortKey::Number(integration.created_time)),
            ("enabled", |integration| SortKey::Number(integration.enabled.into())),
            ("type", |integration| SortKey::Text(integration.r#type.clone())),
        ],
    )?;
    for integration in api.integrations.all() {
        if pager.matches_search(&[&integration.name]) {
            pager.push(integration.id.clone(), integration);
        }
    }
    Ok(Json(pager.finish().map(|integration| view_for(&by, &api, integration))))
}

/// Returns the types of integrations that this broker supports.
#[utoipa::path(get, path = "/api/integration/types", tag = "integrations",
    responses((status = 200, body = Vec<String>)))]
async fn types(_: Viewer) -> Json<Vec<&'static str>> {
    Json(Integrations::types().to_vec())
}

/// Returns the topic filters of an integration.
#[utoipa::path(get, path = "/api/subscription/integration", tag = "integrations",
    params(IntegrationIdParams),
    responses((status = 200, body = Vec<String>), (status = 404, body = ErrorBody)))]
async fn topic_filters(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(params): QueryParams<IntegrationIdParams>,
) -> Result<Json<Value>, ApiError> {
    let found = api.integrations.get(&params.integration_id).ok_or(IntegrationError::NotFound)?;
    Ok(Json(found.configuration["topicFilters"].as_array().cloned().unwrap_or_default().into()))
}

/// Connects to the target, and returns what would be sent for an example message. The message is
/// not sent, and the integration is not saved. `warning` is set if the test was inconclusive, or if
/// saving would discard waiting messages.
#[utoipa::path(post, path = "/api/integration/check", tag = "integrations", params(ExampleParams),
    request_body = IntegrationBody,
    responses((status = 200, body = Value), (status = 404, body = ErrorBody)))]
async fn check(
    State(api): State<Arc<Api>>,
    Extension(dialect): Extension<Dialect>,
    by: Administrator,
    QueryParams(ExampleParams { topic, payload }): QueryParams<ExampleParams>,
    JsonBody(body): JsonBody<IntegrationBody>,
) -> Result<Json<Value>, ApiError> {
    // Even a check that fails may have sent credentials to the target.
    by.log_change("integration checked", &body.name);
    let (preview, warning) =
        api.integrations.check(body.into_draft(&api, dialect), Example { topic, payload }).await?;
    Ok(Json(json!({ "example": preview, "warning": warning })))
}

/// Returns one integration.
#[utoipa::path(get, path = "/api/integration/{id}", tag = "integrations",
    params(("id" = String, Path)),
    responses((status = 200, body = IntegrationView), (status = 404, body = ErrorBody)))]
async fn show(
    State(api): State<Arc<Api>>,
    by: Viewer,
    Path(id): Path<String>,
) -> Result<Json<IntegrationView>, ApiError> {
    let found = api.integrations.get(&id).ok_or(IntegrationError::NotFound)?;
    Ok(Json(view_for(&by, &api, found)))
}

/// Restarts an integration. If it is waiting to retry a request, it retries immediately.
#[utoipa::path(post, path = "/api/integration/{id}", tag = "integrations",
    params(("id" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn restart(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let changed = api.integrations.restart(&id).await?;
    by.log_change("integration restarted", &changed.name);
    Ok(StatusCode::OK)
}

/// Deletes an integration, its waiting messages, and those that its target has rejected.
#[utoipa::path(delete, path = "/api/integration/{id}", tag = "integrations",
    params(("id" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn delete(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let deleted = api.integrations.delete(&id).await?;
    by.log_change("integration deleted", &deleted.name);
    Ok(StatusCode::OK)
}

/// Sends one example message to the target, and returns what was sent.
#[utoipa::path(post, path = "/api/integration/{id}/test", tag = "integrations",
    params(("id" = String, Path), ExampleParams),
    responses((status = 200, body = Value), (status = 400, body = ErrorBody),
        (status = 404, body = ErrorBody)))]
async fn send_example(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
    QueryParams(ExampleParams { topic, payload }): QueryParams<ExampleParams>,
) -> Result<Json<Value>, ApiError> {
    let integration = api.integrations.get(&id).ok_or(IntegrationError::NotFound)?;
    // Even an attempt that fails or is cancelled may have reached the target.
    by.log_change("integration tested", &integration.name);
    let sent = api.integrations.send_example(&id, Example { topic, payload }).await?;
    Ok(Json(json!({ "example": sent })))
}

/// Pauses an integration. Its messages are queued until it is resumed.
#[utoipa::path(post, path = "/api/integration/{id}/pause", tag = "integrations",
    params(("id" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn pause(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let changed = api.integrations.set_enabled(&id, false).await?;
    by.log_change("integration paused", &changed.name);
    Ok(StatusCode::OK)
}

/// Resumes a paused integration, beginning with its backlog.
#[utoipa::path(post, path = "/api/integration/{id}/resume", tag = "integrations",
    params(("id" = String, Path)),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn resume(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let changed = api.integrations.set_enabled(&id, true).await?;
    by.log_change("integration resumed", &changed.name);
    Ok(StatusCode::OK)
}

/// Resends all messages that were received since a point in time.
#[utoipa::path(post, path = "/api/integration/{id}/rewind", tag = "integrations",
    params(("id" = String, Path)),
    request_body = RewindBody,
    responses((status = 200), (status = 400, body = ErrorBody), (status = 404, body = ErrorBody)))]
async fn rewind(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
    JsonBody(body): JsonBody<RewindBody>,
) -> Result<StatusCode, ApiError> {
    let changed = api.integrations.rewind(&id, body.since).await?;
    by.log_change("integration rewound", &changed.name);
    Ok(StatusCode::OK)
}

/// Lists messages that the target has rejected. `textSearch` applies to the reason, the topic and
/// the client ID.
#[utoipa::path(get, path = "/api/integration/{id}/dead-letters", tag = "integrations",
    params(("id" = String, Path), PageParams),
    responses((status = 200, body = PageData<DeadLetterView>), (status = 404, body = ErrorBody)))]
async fn list_dead_letters(
    State(api): State<Arc<Api>>,
    by: HistoryViewer,
    Path(id): Path<String>,
    QueryParams(paging): QueryParams<PageParams>,
) -> Result<Json<PageData<DeadLetterView>>, ApiError> {
    let integration = api.integrations.get(&id).ok_or(IntegrationError::NotFound)?;
    let mut pager = Pager::<Arc<DeadLetter>>::new(
        &paging,
        &[("rejectedTime", |letter| SortKey::Number(letter.failed_ms))],
    )?;
    let letters = api.integrations.dead_letters().list(&id);
    let with_payloads =
        !letters.is_empty() && by.try_read_payloads("rejected messages read", &integration.name);
    for letter in letters {
        let client_id = letter.message.batch().publisher().client_id.as_str();
        if pager.matches_search(&[reason_for(&by, &letter), letter.message.view().topic, client_id])
        {
            // Ties are sorted by this string, so pad it with zeros to get numeric order.
            pager.push(format!("{:020}", letter.number), letter);
        }
    }
    let page = pager.finish();
    let shown: Vec<_> =
        page.entries().iter().filter(|_| with_payloads).map(|it| it.message.clone()).collect();
    let mut decoded =
        DecodedPayload::of_each(&api.payloads, &shown, SHOWN_PAYLOAD_BYTES).await.into_iter();
    Ok(Json(page.map(|it| dead_letter_view(&by, &it, with_payloads, decoded.next().flatten()))))
}

fn dead_letter_view(
    by: &HistoryViewer,
    letter: &DeadLetter,
    with_payload: bool,
    decoded: Option<DecodedPayload>,
) -> DeadLetterView {
    let batch = letter.message.batch();
    let message = letter.message.view();
    let shown = &message.payload[..message.payload.len().min(SHOWN_PAYLOAD_BYTES)];
    DeadLetterView {
        number: letter.number,
        reason: reason_for(by, letter).to_owned(),
        rejected_time: letter.failed_ms,
        received_time: batch.received_at_ms(),
        topic: message.topic.to_owned(),
        client_id: batch.publisher().client_id.to_string(),
        payload: with_payload.then(|| STANDARD.encode(shown)),
        payload_size: message.payload.len(),
        decoded,
    }
}

/// Sends rejected messages again, and removes those that the target accepts. All others stay.
#[utoipa::path(post, path = "/api/integration/{id}/dead-letters/send", tag = "integrations",
    params(("id" = String, Path), DeadLetterSelection),
    responses((status = 200, body = ResentBody), (status = 404, body = ErrorBody)))]
async fn send_dead_letters(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
    QueryParams(selection): QueryParams<DeadLetterSelection>,
) -> Result<Json<ResentBody>, ApiError> {
    let numbers = selection.number.as_ref().map(std::slice::from_ref);
    let integration = api.integrations.get(&id).ok_or(IntegrationError::NotFound)?;
    // Even an attempt that fails or is cancelled may have sent some messages.
    by.log_change("resend of rejected messages requested", &integration.name);
    let Resent { sent, rejected, excluded } =
        api.integrations.dead_letters().send(&id, numbers).await?;
    Ok(Json(ResentBody { count: sent, rejected, excluded }))
}

/// Deletes rejected messages. Returns how many were deleted.
#[utoipa::path(delete, path = "/api/integration/{id}/dead-letters", tag = "integrations",
    params(("id" = String, Path), DeadLetterSelection),
    responses((status = 200, body = CountBody), (status = 404, body = ErrorBody)))]
async fn delete_dead_letters(
    State(api): State<Arc<Api>>,
    by: Administrator,
    Path(id): Path<String>,
    QueryParams(selection): QueryParams<DeadLetterSelection>,
) -> Result<Json<CountBody>, ApiError> {
    let numbers = selection.number.as_ref().map(std::slice::from_ref);
    let integration = api.integrations.get(&id).ok_or(IntegrationError::NotFound)?;
    let count = api.integrations.dead_letters().delete(&id, numbers).await?;
    by.log_change("rejected messages deleted", &integration.name);
    Ok(Json(CountBody { count }))
}
