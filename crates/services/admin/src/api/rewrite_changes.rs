//! Previews and saves changes of the rewrite rules, which move existing subscriptions.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_history::View;
use sluice_rules::{Edit, Kind, SaveError};
use sluice_session::{Affected, Bindings, RewriteError, RewriteReport};
use sluice_telemetry::task;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, JsonBody};
use super::browsing::integration_names;
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(preview)).routes(routes!(change))
}

/// At most one field. Without any, the rules stay, and subscriptions that do not follow them move.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct RewriteEdit {
    /// A rule to append.
    #[schema(value_type = Option<Object>)]
    add: Option<Value>,
    /// The number of a rule, from 1.
    remove: Option<usize>,
    /// The whole new list.
    #[schema(value_type = Option<Vec<Object>>)]
    replace: Option<Vec<Value>>,
}

impl RewriteEdit {
    fn checked(self) -> Result<Edit, ApiError> {
        match (self.add, self.remove, self.replace) {
            (None, None, None) => Ok(Edit::Keep),
            (Some(rule), None, None) => Ok(Edit::Add(rule)),
            (None, Some(number), None) => Ok(Edit::Remove(number)),
            (None, None, Some(list)) => Ok(Edit::Replace(list)),
            _ => Err(ApiError::invalid("expected only one of add, remove and replace")),
        }
    }
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct RewriteImpact {
    /// The list after the change.
    #[schema(value_type = Vec<Object>)]
    rules: Vec<Value>,
    moved_count: u64,
    /// The first 200.
    moved: Vec<MovedSubscription>,
    staying_count: u64,
    /// The first 200. They do not follow the change, and may miss messages.
    staying: Vec<StayingEntry>,
    warnings: Vec<String>,
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct MovedSubscription {
    client_id: String,
    from: String,
    to: String,
}

#[derive(Serialize, ToSchema)]
struct StayingEntry {
    /// `SUBSCRIPTION`, `PUBLISHER`, `WILL`, `DELAYED_MESSAGE`, `RETAINED_MESSAGE`, `GROUP`,
    /// `INTEGRATION`, `STREAM`, `CREDENTIAL`, `PROVIDER`, `HISTORY_EXCLUSION`, `SENDER_RULE`,
    /// `SCHEMA_BINDING` or `AUTO_SUBSCRIPTION`.
    kind: &'static str,
    /// A client ID, or the name of the holder, such as a credential or a message type.
    name: String,
    /// A filter or a topic.
    filter: String,
    reason: String,
}

fn impact(api: &Api, report: RewriteReport) -> Json<RewriteImpact> {
    let names = integration_names(api, &View::default());
    let moved =
        |it: Affected| MovedSubscription { client_id: it.name, from: it.filter, to: it.outcome };
    let staying = |Affected { kind, name, filter, outcome }| StayingEntry {
        kind: kind.name(),
        name: names.get(&name).cloned().unwrap_or(name),
        filter,
        reason: outcome,
    };
    Json(RewriteImpact {
        rules: report.rules,
        moved_count: report.moved.total,
        moved: report.moved.first.into_iter().map(moved).collect(),
        staying_count: report.staying.total,
        staying: report.staying.first.into_iter().map(staying).collect(),
        warnings: report.warnings,
    })
}

fn bindings(api: &Api) -> Bindings {
    let all = api.payloads.schemas().bindings().into_iter();
    all.map(|(filter, it)| (filter, format!("{}: {}", it.schema, it.message_type))).collect()
}

pub(super) fn api_error(error: impl Into<RewriteError>) -> ApiError {
    let (error, retry) = (error.into(), "; the rules are unchanged, so try again later");
    let (status, advice) = match error {
        RewriteError::Save(SaveError::Invalid(_)) => (StatusCode::BAD_REQUEST, ""),
        RewriteError::Save(SaveError::NotFound(_)) => (StatusCode::NOT_FOUND, ""),
        RewriteError::Save(SaveError::NotConfirmed) => (StatusCode::SERVICE_UNAVAILABLE, ""),
        RewriteError::OtherChange => (StatusCode::CONFLICT, retry),
        RewriteError::Node(_) | RewriteError::Session(_) => {
            (StatusCode::SERVICE_UNAVAILABLE, retry)
        }
    };
    ApiError::new(status, format!("{error}{advice}"))
}

pub(super) fn audit_action(edit: &Edit) -> &'static str {
    match edit {
        Edit::Add(_) => "message rule added",
        Edit::Remove(_) => "message rule removed",
        Edit::Replace(_) | Edit::Keep => "message rules replaced",
    }
}

pub(super) fn audit_target(kind: Kind, rule: Option<&Value>) -> String {
    rule.map_or_else(|| kind.name().to_owned(), |rule| format!("{} {rule}", kind.name()))
}

/// The change continues if the caller gives up, and the audit log keeps a summary of its report.
pub(super) async fn save(
    api: &Api,
    administrator: Administrator,
    edit: Edit,
) -> Result<RewriteReport, ApiError> {
    let (sessions, action, bindings) = (api.sessions.clone(), audit_action(&edit), bindings(api));
    let work = async move {
        let report = sessions.rewrites().save(edit, bindings).await.map_err(api_error)?;
        administrator.log_change(action, &audit_target(Kind::Rewrite, report.subject.as_ref()));
        let RewriteReport { moved, staying, .. } = &report;
        if moved.total + staying.total > 0 {
            let names = staying.first.iter().take(10).map(|entry| entry.name.as_str());
            let names = Vec::from_iter(names).join(", ");
            let summary = format!("moved: {}, not moved: {} [{names}]", moved.total, staying.total);
            administrator.log_change("subscriptions moved to new rewrite rules", &summary);
        }
        Ok(report)
    };
    task::spawn("rewrite rules", work).await?
}

/// Returns who a change of the rewrite rules would affect, and changes nothing.
#[utoipa::path(post, path = "/api/rewrite-preview", tag = "message rules", request_body = RewriteEdit,
    responses((status = 200, body = RewriteImpact), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 503, body = ErrorBody)))]
async fn preview(
    State(api): State<Arc<Api>>,
    _: Administrator,
    JsonBody(edit): JsonBody<RewriteEdit>,
) -> Result<Json<RewriteImpact>, ApiError> {
    let report = api.sessions.rewrites().preview(edit.checked()?, bindings(&api)).await;
    Ok(impact(&api, report.map_err(api_error)?))
}

/// Changes the rewrite rules, moves the existing subscriptions, and returns who was affected. All
/// nodes must take part.
#[utoipa::path(post, path = "/api/rewrite-change", tag = "message rules", request_body = RewriteEdit,
    responses((status = 200, body = RewriteImpact), (status = 404, body = ErrorBody),
        (status = 409, body = ErrorBody), (status = 503, body = ErrorBody)))]
async fn change(
    State(api): State<Arc<Api>>,
    administrator: Administrator,
    JsonBody(edit): JsonBody<RewriteEdit>,
) -> Result<Json<RewriteImpact>, ApiError> {
    let report = save(&api, administrator, edit.checked()?).await?;
    Ok(impact(&api, report))
}
