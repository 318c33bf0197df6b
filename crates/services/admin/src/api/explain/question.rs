//! The checks and the time limit that all questions share.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::http::StatusCode;
use sluice_mqtt::TopicFilter;
use sluice_storage::HistoryError;
use tokio::time::timeout;

use crate::api::browsing::history_error;
use crate::http::error::ApiError;

const TIME_LIMIT: Duration = Duration::from_secs(15);
/// A question that has a partial answer by now returns it.
pub(super) const PARTIAL_AFTER: Duration = Duration::from_secs(13);

pub(super) fn filter(topic: &str) -> Result<String, ApiError> {
    let filter = TopicFilter::new(topic)
        .map_err(|_| ApiError::invalid("topic must be a topic or a topic filter"))?;
    Ok(filter.plain().to_owned())
}

pub(super) fn period(
    since: Option<u64>,
    until: Option<u64>,
) -> Result<RangeInclusive<u64>, ApiError> {
    let period = since.unwrap_or(0)..=until.unwrap_or(u64::MAX);
    if period.is_empty() {
        return Err(ApiError::invalid("since must not be later than until"));
    }
    Ok(period)
}

pub(super) async fn in_time<T>(
    answer: impl Future<Output = Result<T, HistoryError>>,
) -> Result<T, ApiError> {
    let too_slow = |_| {
        let reason = "the search takes too long: shorten the period, or try again later";
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason)
    };
    timeout(TIME_LIMIT, answer).await.map_err(too_slow)?.map_err(|error| match error {
        // A tenant's share may still have the messages themselves.
        HistoryError::Gone => ApiError::new(
            StatusCode::GONE,
            "the history no longer knows what became of these messages",
        ),
        error @ (HistoryError::Off | HistoryError::Storage(_)) => history_error(error),
    })
}
