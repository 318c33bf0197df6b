//! The load of the broker as TBMQ reports it: one sum for each minute.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use serde::Deserialize;
use serde_json::{Value, json};
use sluice_server::monitoring::Measure;
use sluice_settings::items;
use sluice_telemetry::{clock, metrics};
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;

use crate::api::access::{QueryParams, Viewer};
use crate::api::handler::routes;
use crate::api::state::{Api, blocking};
use crate::http::error::ApiError;

const RECORDED: [(&str, Measure); 5] = [
    ("incomingMsgs", Measure::MessagesIn),
    ("outgoingMsgs", Measure::MessagesOut),
    ("droppedMsgs", Measure::MessagesDropped),
    ("inboundPayloadTraffic", Measure::BytesIn),
    ("outboundPayloadTraffic", Measure::BytesOut),
];
const DEFAULT_LIMIT: usize = 100;

/// A time in milliseconds since the Unix epoch, and a value.
type Point = (u64, u64);
type SeriesByKey = BTreeMap<&'static str, Vec<Point>>;

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(latest_values)).routes(routes!(past_values))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct Selection {
    /// Separated by commas. Default: all. The error for an unknown key lists the known ones.
    keys: Option<String>,
    /// With `false`, values are strings.
    use_strict_data_types: Option<bool>,
}

impl Selection {
    /// Keys without values are left out.
    fn reply(
        &self,
        series: &SeriesByKey,
        values_of: impl Fn(&[Point]) -> Vec<(u64, Value)>,
    ) -> Result<Json<Value>, ApiError> {
        let wanted: BTreeSet<&str> = items(self.keys.as_deref().unwrap_or_default()).collect();
        if let Some(unknown) = wanted.iter().find(|key| !series.contains_key(**key)) {
            let known = Vec::from_iter(series.keys().copied()).join(", ");
            return Err(ApiError::invalid(format!(
                "keys: {unknown:?} is not recorded; use {known}"
            )));
        }
        let entry = |(ts, value): (u64, Value)| match self.use_strict_data_types {
            Some(false) => json!({ "ts": ts, "value": value.to_string() }),
            Some(true) | None => json!({ "ts": ts, "value": value }),
        };
        let mut body = json!({});
        for (key, points) in series {
            let values = values_of(points);
            if !values.is_empty() && (wanted.is_empty() || wanted.contains(key)) {
                body[*key] = values.into_iter().map(entry).collect();
            }
        }
        Ok(Json(body))
    }
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct Entity {
    /// `total` for the whole cluster, or the ID of a single node.
    entity_id: String,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Aggregation {
    #[default]
    None,
    Min,
    Max,
    Avg,
    Sum,
    Count,
}

#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Order {
    #[serde(alias = "asc")]
    Asc,
    #[default]
    #[serde(alias = "desc")]
    Desc,
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct Period {
    /// In milliseconds since 1970-01-01 UTC.
    start_ts: u64,
    /// Exclusive.
    end_ts: u64,
    /// The milliseconds that `agg` combines into one value.
    interval: Option<u64>,
    /// `NONE` (default), `MIN`, `MAX`, `AVG`, `SUM` or `COUNT`.
    #[param(value_type = Option<String>)]
    #[serde(default)]
    agg: Aggregation,
    /// Only without aggregation. Default: 100.
    limit: Option<usize>,
    /// Only without aggregation: `ASC` or `DESC` (default).
    #[param(value_type = Option<String>)]
    #[serde(default)]
    order_by: Order,
}

impl Period {
    fn values_of(&self, points: &[Point]) -> Vec<(u64, Value)> {
        let mut points = points.to_vec();
        points.retain(|(ts, _)| (self.start_ts..self.end_ts).contains(ts));
        let Some(interval) = self.interval.filter(|ms| *ms > 0 && self.agg != Aggregation::None)
        else {
            if self.order_by == Order::Desc {
                points.reverse();
            }
            points.truncate(self.limit.unwrap_or(DEFAULT_LIMIT));
            return points.into_iter().map(|(ts, value)| (ts, value.into())).collect();
        };
        let start_of = |(ts, _): &Point| ts - (ts - self.start_ts) % interval;
        let combine = |points: &[Point]| {
            let start = start_of(&points[0]);
            let values = points.iter().map(|(_, value)| *value);
            let value = match self.agg {
                Aggregation::Min => json!(values.min()),
                Aggregation::Max => json!(values.max()),
                Aggregation::Avg => json!(values.sum::<u64>() as f64 / points.len() as f64),
                Aggregation::Sum | Aggregation::None => json!(values.sum::<u64>()),
                Aggregation::Count => json!(points.len()),
            };
            (start + interval.min(self.end_ts - start) / 2, value)
        };
        points.chunk_by(|a, b| start_of(a) == start_of(b)).map(combine).collect()
    }
}

fn recorded(api: &Api, entity: &str) -> Result<SeriesByKey, ApiError> {
    if entity != "total" && (api.peers.is_some() || entity != api.monitoring.node_id()) {
        return Err(ApiError::invalid("entityId must be total: nodes and clients have no series"));
    }
    let sums = |measure| {
        let rates = api.monitoring.minutes(measure).into_iter();
        rates.map(|(ts, per_second)| (ts, (per_second * 60.0).round() as u64)).collect()
    };
    Ok(RECORDED.into_iter().map(|(key, measure)| (key, sums(measure))).collect())
}

/// Returns the sums of the last complete minute, and the current number of `sessions`,
/// `subscriptions` and `retainedMsgs`. Each key has a list with one `ts` and `value`.
#[utoipa::path(get, path = "/api/timeseries/latest", tag = "tbmq", params(Entity, Selection),
    responses((status = 200, body = Value)))]
async fn latest_values(
    State(api): State<Arc<Api>>,
    _: Viewer,
    QueryParams(Entity { entity_id }): QueryParams<Entity>,
    QueryParams(selection): QueryParams<Selection>,
) -> Result<Json<Value>, ApiError> {
    blocking(api, move |api| {
        let mut series = recorded(api, &entity_id)?;
        let count = |gauge: i64| u64::try_from(gauge).unwrap_or(0);
        let current = [
            ("sessions", api.sessions.total()),
            ("subscriptions", count(metrics::SUBSCRIPTIONS.get())),
            ("retainedMsgs", count(metrics::RETAINED_MESSAGES.get())),
        ];
        series.extend(current.map(|(key, value)| (key, vec![(clock::wall_ms(), value)])));
        selection.reply(&series, |points| {
            Vec::from_iter(points.last().map(|(ts, value)| (*ts, json!(value))))
        })
    })
    .await?
}

/// Returns the messages and bytes of each minute, for up to a week. Each key has a list of `ts` and
/// `value`. The sums are calculated from sampled rates.
#[utoipa::path(get, path = "/api/timeseries/{entityId}/values", tag = "tbmq",
    params(("entityId" = String, Path), Selection, Period),
    responses((status = 200, body = Value)))]
async fn past_values(
    State(api): State<Arc<Api>>,
    _: Viewer,
    Path(entity): Path<String>,
    QueryParams(selection): QueryParams<Selection>,
    QueryParams(period): QueryParams<Period>,
) -> Result<Json<Value>, ApiError> {
    blocking(api, move |api| {
        selection.reply(&recorded(api, &entity)?, |points| period.values_of(points))
    })
    .await?
}
