//! The course of a topic's numeric value, for a chart.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use sluice_history::browse::{self, Point, Query};
use sluice_mqtt::check_topic_name;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;

use super::access::{HistoryViewer, QueryParams, Scoped};
use super::browsing::{CoverageBody, TopicHints, history_error, scan_time};
use super::handler::routes;
use super::state::Api;
use crate::http::error::{ApiError, ErrorBody};

pub(super) fn routes() -> OpenApiRouter<Arc<Api>> {
    OpenApiRouter::new().routes(routes!(message_series))
}

#[derive(Deserialize, IntoParams)]
#[serde(rename_all = "camelCase")]
#[into_params(parameter_in = Query)]
struct ValueParams {
    topic: String,
    /// A JSON field, such as `motor.phases.0`. Empty: the payload is a number. Default: the first
    /// number of the newest message.
    field: Option<String>,
    /// The earliest time, in milliseconds since 1970-01-01 UTC.
    since: Option<u64>,
    /// The latest time.
    until: Option<u64>,
    /// How long to read at most, beginning with the newest message. Default: 3.
    #[param(minimum = 1, maximum = 15)]
    scan_seconds: Option<usize>,
}

#[derive(Serialize, ToSchema)]
struct ValueSeries {
    /// Up to 500 points, oldest first.
    data: Vec<ValuePoint>,
    /// Null: none was requested, and no message contains a number.
    field: Option<String>,
    /// Up to 50 numeric fields that occur in the messages.
    fields: Vec<String>,
    /// How many messages have no number in the field.
    skipped: u64,
    coverage: CoverageBody,
    #[serde(flatten)]
    hints: TopicHints,
}

/// The values of one interval.
#[derive(Serialize, ToSchema)]
struct ValuePoint {
    /// The time of the last value.
    time: u64,
    count: u64,
    mean: f64,
    min: f64,
    max: f64,
}

/// Returns the past values of a topic. Needs the role ADMINISTRATOR or the grant `readHistory`.
#[utoipa::path(get, path = "/api/messages/series", tag = "messages", params(ValueParams),
    responses((status = 200, body = ValueSeries), (status = 403, body = ErrorBody),
        (status = 409, description = "The history is off", body = ErrorBody)))]
async fn message_series(
    State(api): State<Arc<Api>>,
    Scoped(viewer, scope): Scoped<HistoryViewer>,
    QueryParams(params): QueryParams<ValueParams>,
) -> Result<Json<ValueSeries>, ApiError> {
    let ValueParams { topic, field, since, until, scan_seconds } = params;
    check_topic_name(&topic).map_err(|error| ApiError::invalid(format!("topic {error}")))?;
    let query =
        Query::new(&scope).filter(Some(&topic))?.period(since, until)?.decoding(&api.payloads);
    let time_limit = scan_time(scan_seconds)?;
    viewer.read_payloads("past values charted", &topic)?;
    let _turn = scope.scan_turn().await;
    let found = browse::series(&*api.message_history, query, field, time_limit).await;
    let (series, coverage) = found.map_err(history_error)?;
    let points = series.points().map(|&Point { time_ms: time, count, mean, min, max }| {
        ValuePoint { time, count, mean, min, max }
    });
    Ok(Json(ValueSeries {
        data: points.collect(),
        field: series.field().map(str::to_owned),
        fields: series.fields().to_vec(),
        skipped: series.skipped(),
        coverage: coverage.into(),
        hints: TopicHints::new(&api, &scope, Some(&topic), series.points().next().is_none()),
    }))
}
