//! The history of an integration, derived from the audit log, the past problems and the rejected
//! messages. The first two know an integration by its name, so a new name starts a new history.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_events::history::{AuditCursor, AuditKind};
use sluice_server::integrations::{Integration, StatusView, public_reason};
use sluice_telemetry::problems::ProblemKind;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;

use crate::api::access::{QueryParams, Viewer};
use crate::api::filters::TimeRange;
use crate::api::handler::routes;
use crate::api::page::{PageData, PageParams, Pager, SortKey};
use crate::api::state::{Api, blocking};
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(integration_events))
}

#[derive(Serialize, ToSchema)]
#[serde(rename_all = "camelCase")]
struct IntegrationEvent {
    id: String,
    created_time: u64,
    r#type: String,
    entity_id: String,
    /// `event` and `success`; or `method` and `error`; or `messagesProcessed` and `errorsOccurred`.
    #[schema(value_type = Object)]
    body: Value,
}

/// The ID, the time and the body of each event.
type Found = Vec<(String, u64, Value)>;

/// Lists the changes (`LC_EVENT`) or the failures (`ERROR`) of an integration. `STATS` has one
/// entry, with the counts since the integration started.
#[utoipa::path(get, path = "/api/events/{id}/{eventType}", tag = "tbmq",
    params(("id" = String, Path), ("eventType" = String, Path), PageParams, TimeRange),
    responses((status = 200, body = PageData<IntegrationEvent>), (status = 404, body = ErrorBody)))]
async fn integration_events(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Path((entity_id, kind)): Path<(String, String)>,
    QueryParams(paging): QueryParams<PageParams>,
    QueryParams(period): QueryParams<TimeRange>,
) -> Result<Json<PageData<IntegrationEvent>>, ApiError> {
    let integration =
        api.integrations.get(&entity_id).ok_or_else(|| ApiError::not_found("integration"))?;
    let kind = kind.to_ascii_uppercase();
    let find = match kind.as_str() {
        "LC_EVENT" => changes,
        "ERROR" => failures,
        "STATS" => statistics,
        _ => return Err(ApiError::invalid("the event type must be LC_EVENT, ERROR or STATS")),
    };
    let by_time: fn(&IntegrationEvent) -> SortKey = |event| SortKey::Number(event.created_time);
    let mut pager = Pager::new(&paging, &[("createdTime", by_time), ("ts", by_time)])?;
    blocking(api, move |api| {
        for (id, created_time, body) in find(api, &integration) {
            // Older events belong to a deleted integration with the same name.
            if created_time >= integration.created_time
                && period.contains(created_time)
                && pager.matches_search(&[&body.to_string()])
            {
                let (r#type, entity_id) = (kind.clone(), entity_id.clone());
                pager.push(
                    id.clone(),
                    IntegrationEvent { id, created_time, r#type, entity_id, body },
                );
            }
        }
        Json(pager.finish())
    })
    .await
}

fn changes(api: &Api, integration: &Integration) -> Found {
    let body = |event: &str| json!({ "event": event, "success": true });
    let mut found = vec![("0".to_owned(), integration.created_time, body("CREATED"))];
    let (log, mut cursor) = (&api.sessions.history().audit, AuditCursor::NEWEST);
    while let Some((_, position, entry)) = log.previous(&mut cursor, Some(AuditKind::Change)) {
        let event = match entry.action.as_str() {
            _ if entry.target != integration.name => continue,
            "integration saved" => "UPDATED",
            "integration paused" => "STOPPED",
            "integration resumed" | "integration restarted" => "STARTED",
            _ => continue,
        };
        found.push((format!("{position:020}"), entry.time, body(event)));
    }
    found
}

fn failures(api: &Api, integration: &Integration) -> Found {
    let body = |error: &str| json!({ "method": "process", "error": error });
    let mut found = Found::new();
    for episode in api.problems.history() {
        let problem = episode.problem();
        if problem.known_kind() == Some(ProblemKind::IntegrationFailing)
            && problem.subject == integration.name
        {
            found.push((
                format!("problem-{}", problem.since),
                problem.since,
                body(&problem.summary),
            ));
        }
    }
    for letter in api.integrations.dead_letters().list(&integration.id) {
        let error = body(public_reason(&letter.reason));
        found.push((format!("rejected-{}", letter.number), letter.failed_ms, error));
    }
    found
}

fn statistics(api: &Api, integration: &Integration) -> Found {
    let of_nodes = api.monitoring.reports().into_iter().filter_map(|node| {
        let status = StatusView::deserialize(node.integrations.get(&integration.id)?).ok()?;
        let body = json!({
            "server": node.node_id,
            "messagesProcessed": status.sent,
            "errorsOccurred": status.rejected + status.retries,
        });
        Some((node.node_id, node.updated_at, body))
    });
    of_nodes.collect()
}
