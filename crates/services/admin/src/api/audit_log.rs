//! The audit log.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_events::history::{AuditCursor, AuditEntry, AuditKind, AuditList};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{QueryParams, Viewer};
use super::handler::routes;
use super::history::explain_if_empty;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(audit_log))
}

/// `LOGIN` includes failed logins and logouts. Publishing a retained message is a `CHANGE`.
/// `READ`: somebody has read the payloads of past messages.
#[derive(Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
enum AuditType {
    Change,
    Login,
    Publish,
    Read,
}

#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
struct AuditQuery {
    /// Only entries of this type.
    r#type: Option<AuditType>,
    /// Only entries before this one: the value of `next` in the previous response.
    before: Option<String>,
    /// 1 to 1000. Default: 100.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
}

#[derive(Serialize, ToSchema)]
struct AuditPage {
    /// The newest entry comes first.
    data: Vec<AuditEntryView>,
    /// Pass this as `before` to get older entries. Null: there are none.
    next: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct AuditEntryView {
    id: String,
    r#type: AuditType,
    /// Milliseconds since 1970-01-01 UTC.
    time: u64,
    /// The name of an account, `oidc:<user>` or `api-key:<name>`.
    username: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    /// For example `credential saved`.
    action: String,
    /// For example the name of the credential.
    target: String,
}

fn view((list, position, entry): (AuditList, u64, AuditEntry)) -> AuditEntryView {
    let (r#type, id) = match list.kind {
        AuditKind::Change => (AuditType::Change, position.to_string()),
        AuditKind::Login => (AuditType::Login, format!("login-{position}")),
        AuditKind::Publish => (AuditType::Publish, format!("publish-{position}")),
        AuditKind::Read => (AuditType::Read, format!("read-{position}")),
    };
    let id = if list.is_surplus { format!("surplus-{id}") } else { id };
    let AuditEntry { time, username, address, action, target } = entry;
    AuditEntryView { id, r#type, time, username, address, action, target }
}

/// Returns the changes, the logins and the messages of the users of this API, on all nodes.
#[utoipa::path(get, path = "/api/audit-log", tag = "history", params(AuditQuery),
    responses((status = 200, body = AuditPage), (status = 503, body = ErrorBody)))]
async fn audit_log(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(query): QueryParams<AuditQuery>,
) -> Result<Json<AuditPage>, ApiError> {
    let cursor = query.before.map_or(Ok(AuditCursor::NEWEST), |text| text.parse());
    let mut cursor = cursor
        .map_err(|_| ApiError::invalid("before must be the value of `next` in a response"))?;
    let limit = query.limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(ApiError::invalid(format!("limit must be between 1 and {MAX_LIMIT}")));
    }
    let only = query.r#type.map(|wanted| match wanted {
        AuditType::Change => AuditKind::Change,
        AuditType::Login => AuditKind::Login,
        AuditType::Publish => AuditKind::Publish,
        AuditType::Read => AuditKind::Read,
    });
    let log = &api.sessions.history().audit;
    let data: Vec<_> =
        std::iter::from_fn(|| log.previous(&mut cursor, only)).take(limit).map(view).collect();
    explain_if_empty(&data, log.read_error())?;
    let next = cursor.to_string();
    Ok(Json(AuditPage { data, next: log.previous(&mut cursor, only).and(Some(next)) }))
}
