//! Lists dropped messages (MET-2): `/api/dropped-messages`.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_telemetry::drop_stats::{self, DroppedRow, RowFilter};
use sluice_telemetry::{Direction, DropReason};
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;

use super::access::{Administrator, QueryParams};
use super::handler::routes;
use super::page::{PageData, PageParams, Pager, SortKey, entry_name};
use super::scope::Scope;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(list, clear))
}

/// The query parameters, which are compatible with TBMQ.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct DroppedQuery {
    page: usize,
    /// Rows per page, 1 to 1000. Default: 20.
    page_size: Option<usize>,
    /// `lastTs` (default), `firstTs`, `clientId`, `topic`, `reason`, `direction` or `count`.
    sort_property: Option<String>,
    /// `DESC` (default) or `ASC`.
    sort_order: Option<String>,
    /// Only this reason, for example `Rate limits`. Case-insensitive.
    reason: Option<String>,
    /// A substring of the client ID.
    client_id: Option<String>,
    /// A substring of the topic.
    topic: Option<String>,
    /// If true, `clientId` and `topic` must match exactly, not as substrings.
    #[param(required = false)]
    exact: bool,
    /// `INBOUND` or `OUTBOUND`.
    direction: Option<String>,
    /// Only rows whose `lastTs` is at or after this time, in milliseconds since 1970-01-01 UTC.
    start_time: Option<u64>,
    /// Only rows whose `firstTs` is at or before this time.
    end_time: Option<u64>,
}

/// A validated query, with the pager that collects its results.
struct DroppedSearch {
    pager: Pager<DroppedRow>,
    reason: Option<DropReason>,
    direction: Option<Direction>,
    query: DroppedQuery,
}

impl DroppedQuery {
    fn row_filter(&self) -> RowFilter<'_> {
        RowFilter {
            client: self.client_id.as_deref(),
            topic: self.topic.as_deref(),
            exact: self.exact,
        }
    }

    fn validate(self) -> Result<DroppedSearch, ApiError> {
        let parse_reason = |text: &String| {
            let found =
                DropReason::ALL.into_iter().find(|reason| reason.text().eq_ignore_ascii_case(text));
            found.ok_or_else(|| ApiError::invalid(format!("unknown reason {text:?}")))
        };
        let reason = self.reason.as_ref().map(parse_reason).transpose()?;
        let parse_direction = |text: &String| match text.to_ascii_uppercase().as_str() {
            "INBOUND" => Ok(Direction::Inbound),
            "OUTBOUND" => Ok(Direction::Outbound),
            _ => Err(ApiError::invalid("direction must be INBOUND or OUTBOUND")),
        };
        let direction = self.direction.as_ref().map(parse_direction).transpose()?;
        let paging = PageParams {
            page_size: Some(self.page_size.unwrap_or(20)),
            page: Some(self.page),
            text_search: None,
            sort_property: self.sort_property.clone(),
            sort_order: Some(self.sort_order.clone().unwrap_or("DESC".into())),
        };
        let pager = Pager::new(
            &paging,
            &[
                ("lastTs", |row: &DroppedRow| SortKey::Number(row.last_ms)),
                ("firstTs", |row| SortKey::Number(row.first_ms)),
                ("clientId", |row| SortKey::text(&row.client)),
                ("topic", |row| SortKey::text(&row.topic)),
                ("reason", |row| SortKey::Text(row.reason.text().to_owned())),
                ("direction", |row| SortKey::Text(direction_name(row.direction).to_owned())),
                ("count", |row| SortKey::Number(row.count)),
            ],
        )?;
        Ok(DroppedSearch { pager, reason, direction, query: self })
    }
}

impl DroppedSearch {
    fn matches(&self, row: &DroppedRow) -> bool {
        let query = &self.query;
        self.reason.is_none_or(|reason| reason == row.reason)
            && self.direction.is_none_or(|direction| direction == row.direction)
            && query.row_filter().matches(&row.client, &row.topic)
            && query.start_time.is_none_or(|start| row.last_ms >= start)
            && query.end_time.is_none_or(|end| row.first_ms <= end)
    }

    /// Returns the requested page of the matching rows.
    fn reply(mut self, rows: Vec<DroppedRow>, partial: bool) -> DroppedPage {
        let mut counts = [0; DropReason::ALL.len()];
        for row in rows {
            if self.matches(&row) {
                counts[row.reason as usize] += row.count;
                let reason = row.reason.text();
                let direction = direction_name(row.direction);
                self.pager.push(entry_name(&[&row.client, &row.topic, reason, direction]), row);
            }
        }
        let total_count = counts.iter().sum();
        let count = |reason: DropReason| ReasonCount {
            reason: reason.text(),
            count: counts[reason as usize],
        };
        let mut reasons = Vec::from(DropReason::ALL.map(count));
        reasons.retain(|entry| entry.count > 0);
        reasons.sort_by_key(|entry| (Reverse(entry.count), entry.reason));
        DroppedPage { page: self.pager.finish().map(describe), total_count, reasons, partial }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DroppedPage {
    #[serde(flatten)]
    page: PageData<Value>,
    /// The number of messages in all rows that match the query.
    total_count: u64,
    /// `total_count` split by reason, beginning with the most frequent one.
    reasons: Vec<ReasonCount>,
    /// Whether the rows of other nodes are missing.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
}

#[derive(Serialize)]
struct ReasonCount {
    reason: &'static str,
    count: u64,
}

fn direction_name(direction: Direction) -> &'static str {
    match direction {
        Direction::Inbound => "INBOUND",
        Direction::Outbound => "OUTBOUND",
    }
}

fn describe(row: DroppedRow) -> Value {
    json!({
        "clientId": &*row.client,
        "topic": &*row.topic,
        "reason": row.reason.text(),
        "direction": direction_name(row.direction),
        "count": row.count,
        "firstTs": row.first_ms,
        "lastTs": row.last_ms,
    })
}

/// A row that began before the scope includes the messages of an earlier tenant.
fn own_row(row: DroppedRow, scope: &Scope) -> Option<DroppedRow> {
    let client = scope.own_client_at(&row.client, row.first_ms)?.into();
    let topic = scope.own_topic(&row.topic);
    // A topic such as `acme/$x` matches the tenant's `#`, but the tenant has not lost that message.
    let is_foreign = topic.is_none()
        && (row.reason, row.direction) == (DropReason::NotAuthorized, Direction::Outbound);
    let topic = topic.unwrap_or_default().into();
    (!is_foreign).then_some(DroppedRow { client, topic, ..row })
}

/// Lists dropped messages by client, topic, reason and direction.
#[utoipa::path(get, path = "/api/dropped-messages", tag = "dropped messages", params(DroppedQuery),
    responses((status = 200, body = Value), (status = 400, body = ErrorBody)))]
async fn list(
    scope: Scope,
    State(api): State<Arc<Api>>,
    QueryParams(query): QueryParams<DroppedQuery>,
) -> Result<Json<DroppedPage>, ApiError> {
    let search = query.validate()?;
    let others = match &api.drop_stats {
        Some(shared) => shared.rows_of_other_nodes().await.ok(),
        None => Some(Vec::new()),
    };
    // If Redis is unavailable, only the rows of this node are returned.
    let partial = others.is_none();
    let others = others.unwrap_or_default();
    // This searches all drop statistics, so it runs on a thread that may block.
    let reply = scope.blocking(api, move |api, scope| {
        let erasures = api.erasures();
        let of_tenant =
            RowFilter { client: Some(scope.mount().client_prefix()), topic: None, exact: false };
        let filter = if scope.is_whole() { search.query.row_filter() } else { of_tenant };
        let remote = others.iter().filter_map(DroppedRow::from_pair);
        let rows = drop_stats::matching_rows(filter).into_iter().chain(remote);
        let rows = rows.filter(|row| !erasures.covers_names(&row.client, &row.topic, row.last_ms));
        let rows = rows.filter_map(|row| own_row(row, scope));
        let rows = if others.is_empty() { rows.collect() } else { drop_stats::merged(rows) };
        search.reply(rows, partial)
    });
    Ok(Json(reply.await?))
}

/// Clears the list of dropped messages on all nodes. The Prometheus counters are not reset.
#[utoipa::path(delete, path = "/api/dropped-messages", tag = "dropped messages",
    responses((status = 200)))]
async fn clear(
    administrator: Administrator,
    State(api): State<Arc<Api>>,
) -> Result<StatusCode, ApiError> {
    if let Some(shared) = &api.drop_stats {
        shared.delete().await.map_err(|_| ApiError::storage())?;
    }
    tokio::task::spawn_blocking(drop_stats::clear).await?;
    administrator.log_change("dropped messages cleared", "");
    Ok(StatusCode::OK)
}

#[cfg(test)]
mod tests {
    use axum::extract::Query;

    use super::*;

    fn row(client: &str, count: u64, last_ms: u64, reason: DropReason) -> DroppedRow {
        let (topic, direction) = ("t/1".into(), Direction::Outbound);
        DroppedRow { client: client.into(), topic, reason, direction, count, first_ms: 5, last_ms }
    }

    fn reply(query: &str) -> Value {
        let uri = format!("http://x/?{query}").parse().expect("a URI");
        let Query(query) =
            Query::<DroppedQuery>::try_from_uri(&uri).expect("the query can be parsed");
        let rows = vec![
            row("a", 3, 30, DropReason::RateLimits),
            row("b", 1, 50, DropReason::MessageExpired),
            row("ab", 2, 40, DropReason::RateLimits),
        ];
        let page = query.validate().map_err(|_| ()).expect("the query is valid").reply(rows, false);
        serde_json::to_value(page).expect("the page is JSON")
    }

    fn clients(reply: &Value) -> Vec<&str> {
        let rows = reply["data"].as_array().expect("rows");
        rows.iter().map(|row| row["clientId"].as_str().expect("a string")).collect()
    }

    /// MET-2: page, sort, filter by reason, client, topic, direction and time.
    #[test]
    fn rows_are_filtered_sorted_and_paged() {
        assert_eq!(clients(&reply("")), ["b", "ab", "a"], "the latest row comes first");
        assert_eq!(clients(&reply("sortProperty=count&sortOrder=ASC")), ["b", "ab", "a"]);
        assert_eq!(clients(&reply("sortProperty=clientId&sortOrder=asc")), ["a", "ab", "b"]);
        assert_eq!(clients(&reply("reason=rate%20limits")), ["ab", "a"]);
        assert_eq!(clients(&reply("clientId=a")), ["ab", "a"]);
        assert_eq!(clients(&reply("clientId=a&exact=true")), ["a"]);
        assert_eq!(clients(&reply("startTime=41")), ["b"]);
        assert_eq!(clients(&reply("endTime=4")), [] as [&str; 0]);
        assert_eq!(clients(&reply("topic=t/2")), [] as [&str; 0]);
        assert_eq!(clients(&reply("direction=inbound")), [] as [&str; 0]);
        let first = reply("pageSize=2");
        assert_eq!((clients(&first), &first["hasNext"]), (vec!["b", "ab"], &true.into()));
        let last = reply("pageSize=2&page=1");
        assert_eq!((clients(&last), &last["hasNext"]), (vec!["a"], &false.into()));
        assert_eq!((&last["totalElements"], &last["totalCount"]), (&3.into(), &6.into()));
        assert_eq!(clients(&reply("page=9")), [] as [&str; 0]);
    }

    #[test]
    fn the_counts_by_reason_include_all_pages() {
        let rate_limits = json!({ "reason": "Rate limits", "count": 5 });
        let expired = json!({ "reason": "Message expired", "count": 1 });
        assert_eq!(reply("pageSize=1")["reasons"], json!([rate_limits, expired]));
        assert_eq!(reply("clientId=b&reason=rate%20limits")["reasons"][0]["count"], 2);
    }

    #[test]
    fn invalid_queries_are_rejected() {
        let valid = DroppedQuery::default;
        let (reason, direction) = (Some("none".to_owned()), Some("up".to_owned()));
        let invalid = [
            DroppedQuery { reason, ..valid() },
            DroppedQuery { direction, ..valid() },
            DroppedQuery { page_size: Some(0), ..valid() },
            DroppedQuery { sort_property: Some("size".into()), ..valid() },
        ];
        assert!(invalid.into_iter().all(|query| query.validate().is_err()));
    }
}
