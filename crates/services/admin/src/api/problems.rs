//! The current problems, their history, and silences.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use sluice_server::problems::{Episode, Problem, Silence, SilenceError};
use sluice_telemetry::clock;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody, QueryParams, Viewer};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

const DEFAULT_HISTORY_LIMIT: usize = 100;
const MAX_SILENCE_S: u64 = 366 * 24 * 3600;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(history))
        .routes(routes!(silences, silence, unsilence))
        .merge(super::problem_webhook::routes())
}

#[derive(Serialize, ToSchema)]
pub(super) struct ProblemDetails {
    /// `kind`, or `kind:subject`.
    id: String,
    /// For example `logins-failing`.
    kind: String,
    /// Distinguishes the problems of one kind, for example by an integration's name. May be empty.
    subject: String,
    /// `warning` or `critical`.
    severity: &'static str,
    /// In milliseconds since 1970-01-01 UTC.
    since: u64,
    summary: String,
    affected: String,
    /// What to do. Backticks mark settings and commands.
    advice: String,
    /// Up to ten of the affected clients.
    clients: Vec<String>,
    /// The nodes that report the problem. Empty if it does not belong to particular nodes.
    nodes: Vec<String>,
}

impl From<Problem> for ProblemDetails {
    fn from(problem: Problem) -> Self {
        let severity = problem.severity.text();
        let Problem { id, kind, subject, since, summary, affected, advice, clients, nodes, .. } =
            problem;
        Self { id, kind, subject, severity, since, summary, affected, advice, clients, nodes }
    }
}

#[derive(Serialize, ToSchema)]
struct CurrentProblem {
    #[serde(flatten)]
    details: ProblemDetails,
    silenced: bool,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct ProblemsBody {
    data: Vec<CurrentProblem>,
    /// Whether problems are sent to a webhook.
    has_webhook: bool,
}

/// Returns the current problems of the whole cluster, the most severe first.
#[utoipa::path(get, path = "/api/problems", tag = "problems",
    responses((status = 200, body = ProblemsBody)))]
async fn list(State(api): State<Arc<Api>>, _: Viewer) -> Json<ProblemsBody> {
    let data = api.problems.current().into_iter().map(|problem| CurrentProblem {
        silenced: api.problems.silences().of(&problem.id).is_some(),
        details: problem.into(),
    });
    let has_webhook = api.problems.webhook().current().is_some();
    Json(ProblemsBody { data: data.collect(), has_webhook })
}

#[derive(Serialize, ToSchema)]
struct PastProblem {
    #[serde(flatten)]
    details: ProblemDetails,
    /// When it cleared, in milliseconds since 1970-01-01 UTC. Null while it lasts.
    until: Option<u64>,
}

#[derive(Serialize, ToSchema)]
struct ProblemHistoryBody {
    data: Vec<PastProblem>,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct HistoryParams {
    /// Default: 100.
    limit: Option<usize>,
}

/// Returns past and current problems with their highest severity, the newest first.
#[utoipa::path(get, path = "/api/problems/history", tag = "problems", params(HistoryParams),
    responses((status = 200, body = ProblemHistoryBody)))]
async fn history(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(query): QueryParams<HistoryParams>,
) -> Json<ProblemHistoryBody> {
    let body =
        |one: Episode| PastProblem { details: one.problem().clone().into(), until: one.until() };
    let limit = query.limit.unwrap_or(DEFAULT_HISTORY_LIMIT);
    let data = api.problems.history().into_iter().take(limit).map(body).collect();
    Json(ProblemHistoryBody { data })
}

#[derive(Serialize, ToSchema)]
struct SilenceBody {
    id: String,
    /// In milliseconds since 1970-01-01 UTC. Null: until the silence is removed.
    until: Option<u64>,
    reason: String,
    /// The administrator's name.
    by: String,
}

impl From<Silence> for SilenceBody {
    fn from(Silence { id, until, reason, by }: Silence) -> Self {
        Self { id, until, reason, by }
    }
}

#[derive(Serialize, ToSchema)]
struct SilencesBody {
    data: Vec<SilenceBody>,
}

/// Returns the silences that are in force.
#[utoipa::path(get, path = "/api/problems/silences", tag = "problems",
    responses((status = 200, body = SilencesBody)))]
async fn silences(State(api): State<Arc<Api>>, _: Viewer) -> Json<SilencesBody> {
    let data = api.problems.silences().active().into_iter().map(Into::into).collect();
    Json(SilencesBody { data })
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NewSilence {
    /// The ID of a problem, which need not exist yet, or a kind for all problems of that kind.
    #[schema(max_length = 500, example = "logins-failing")]
    id: String,
    /// Without it, the silence lasts until it is removed.
    #[schema(minimum = 1, maximum = 31_622_400)]
    duration_seconds: Option<u64>,
    #[schema(max_length = 500)]
    reason: Option<String>,
}

/// Keeps a problem out of the overview, the metric `sluiceProblems` and the webhook. Replaces an
/// earlier silence with the same ID.
#[utoipa::path(post, path = "/api/problems/silences", tag = "problems", request_body = NewSilence,
    responses((status = 200, body = SilenceBody), (status = 409, body = ErrorBody)))]
async fn silence(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    JsonBody(body): JsonBody<NewSilence>,
) -> Result<Json<SilenceBody>, ApiError> {
    if body.duration_seconds.is_some_and(|seconds| !(1..=MAX_SILENCE_S).contains(&seconds)) {
        return Err(ApiError::invalid("the duration must be between 1 second and 366 days"));
    }
    let silence = Silence {
        id: body.id,
        until: body.duration_seconds.map(|seconds| clock::wall_ms() + seconds * 1000),
        reason: body.reason.unwrap_or_default(),
        by: administrator.username().to_owned(),
    };
    api.problems.silence(&silence).await.map_err(api_error)?;
    administrator.log_change("problem silenced", &silence.id);
    Ok(Json(silence.into()))
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct SilenceParams {
    id: String,
}

/// Removes a silence.
#[utoipa::path(delete, path = "/api/problems/silences", tag = "problems", params(SilenceParams),
    responses((status = 200), (status = 404, body = ErrorBody)))]
async fn unsilence(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    QueryParams(query): QueryParams<SilenceParams>,
) -> Result<StatusCode, ApiError> {
    api.problems.unsilence(&query.id).await.map_err(api_error)?;
    administrator.log_change("silence removed", &query.id);
    Ok(StatusCode::OK)
}

fn api_error(error: SilenceError) -> ApiError {
    match error {
        SilenceError::UnknownKind | SilenceError::TooLong => ApiError::invalid(error.to_string()),
        SilenceError::TooMany => ApiError::new(StatusCode::CONFLICT, error.to_string()),
        SilenceError::NotFound => ApiError::not_found("silence"),
        SilenceError::Storage => ApiError::storage(),
    }
}
