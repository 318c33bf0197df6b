//! Logs statistics periodically (`stats.enabled`).

use std::time::Duration;

use super::drop_reason::{drop_kinds, dropped_so_far};
use super::metrics;

/// Logs a line every `period`, until the task is aborted.
pub async fn log_periodically(period: Duration) {
    loop {
        tokio::time::sleep(period).await;
        let dropped: u64 =
            drop_kinds().map(|(reason, direction)| dropped_so_far(reason, direction)).sum();
        let delivered = metrics::DELIVERED_QOS0.get()
            + metrics::DELIVERED_QOS1.get()
            + metrics::DELIVERED_QOS2.get();
        tracing::info!(
            connected = metrics::CONNECTED_SESSIONS.get(),
            sessions = metrics::ALL_CLIENT_SESSIONS.get(),
            subscriptions = metrics::SUBSCRIPTIONS.get(),
            retained = metrics::RETAINED_MESSAGES.get(),
            published = metrics::PUBLISHED_TOTAL.get(),
            delivered,
            dropped,
            in_flight = metrics::INFLIGHT.get(),
            lag_bytes = metrics::LOG_LAG_BYTES.get(),
            "statistics"
        );
    }
}
