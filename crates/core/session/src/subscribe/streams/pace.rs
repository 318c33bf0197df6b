//! Applies the rate limits to a replay. It waits where a live message would be dropped.

use std::time::Duration;

use sluice_limits::{RateTable, Unit};
use sluice_mqtt::{ClientId, QoS};
use sluice_routing::RateLimits;
use sluice_storage::PastMessage;
use tokio::time::sleep;

/// Other tasks can run after this many messages.
const BURST: usize = 128;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Waits until some of the first messages may be sent, and returns their number. `messages` must
/// not be empty.
pub(super) async fn next_burst(
    limits: &RateLimits,
    client_id: &ClientId,
    messages: &[PastMessage],
) -> usize {
    let burst = &messages[..messages.len().min(BURST)];
    let count = loop {
        match limits.outgoing.enabled().map_or(burst.len(), |table| take(table, client_id, burst)) {
            0 => sleep(RETRY_PAUSE).await,
            count => break count,
        }
    };
    let Some(quota) = limits.throughput.enabled() else { return count };
    loop {
        match quota.reserve_up_to(count as u64).await.available().min(count as u64) {
            0 => sleep(RETRY_PAUSE).await,
            allowed => return allowed as usize,
        }
    }
}

/// Counts messages towards the subscriber's limit for QoS 0 (OUT-5), as far as it allows.
fn take(table: &RateTable, client_id: &ClientId, messages: &[PastMessage]) -> usize {
    let (key, limit) = (table.key(client_id.as_str()), table.windows());
    // A message that is larger than a window uses all of it, or it would wait forever.
    let windows = limit.iter().flat_map(|limit| limit.windows());
    let byte_limits =
        windows.filter(|window| window.unit == Unit::Bytes).map(|window| window.limit);
    let max_bytes = byte_limits.min().unwrap_or(u64::MAX);
    let is_allowed = |past: &&PastMessage| {
        let view = past.message.view();
        view.qos != QoS::AtMostOnce || table.take(key, max_bytes.min(view.bytes() as u64) as usize)
    };
    messages.iter().take_while(is_allowed).count()
}
