//! Makes the largest queues give way before they fill the volume, which would stop all publishers.
//!
//! The log has a size limit, so queues can fill the volume only with relocated messages, which are
//! their oldest. A sweep of these messages (see `retention`) also measures each queue's part.

use std::collections::BTreeMap;

use sluice_storage::QueueKey;
use sluice_telemetry::{Direction, DropReason, Throttle, record_dropped};

use super::queues::Queues;

/// Queues shrink to half of the limit, but by no more than this below it.
const MAX_HEADROOM_BYTES: u64 = 64 << 20;
/// A queue keeps this fraction of the headroom, however many other queues there are.
const MIN_FRACTION: u64 = 16;

static DROP_LOG: Throttle = Throttle::per_minute();

/// The relocated messages of each queue, by its number.
#[derive(Debug, Default)]
pub(super) struct QueueSizes(BTreeMap<u64, QueueSize>);

#[derive(Debug)]
struct QueueSize {
    key: QueueKey,
    bytes: u64,
    messages: u64,
    /// The sequence number after the newest of these messages.
    end: u64,
}

impl QueueSizes {
    pub(super) fn add(&mut self, key: &QueueKey, queue_number: u64, seq: u64, bytes: u64) {
        let new = || QueueSize { key: key.clone(), bytes: 0, messages: 0, end: 0 };
        let size = self.0.entry(queue_number).or_insert_with(new);
        size.bytes += bytes;
        size.messages += 1;
        size.end = size.end.max(seq + 1);
    }

    /// Lowers the size of the largest queue by the factor by which `total_bytes` must fall, and
    /// applies the result to all queues. Returns whether any has dropped messages.
    pub(super) fn shrink(self, queues: &Queues, total_bytes: u64, max_bytes: u64) -> bool {
        if total_bytes <= max_bytes {
            return false;
        }
        let headroom = MAX_HEADROOM_BYTES.min(max_bytes / 2);
        let largest = self.0.values().map(|size| size.bytes).max().unwrap_or(0);
        let limit = scale(largest, max_bytes - headroom, total_bytes).max(headroom / MIN_FRACTION);
        let mut has_dropped = false;
        for (number, size) in self.0.into_iter().filter(|(_, size)| size.bytes > limit) {
            let mut dropped = 0;
            queues.update(&size.key, number, |queue| {
                let depth = queue.depth();
                let mut delta = queue.give_way(size.end, scale(size.messages, limit, size.bytes));
                dropped = std::mem::take(&mut delta.dropped);
                has_dropped |= queue.depth() < depth;
                (delta, true)
            });
            if dropped > 0 {
                report(size.key.name(), dropped);
            }
        }
        has_dropped
    }
}

fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(value) * u128::from(numerator) / u128::from(denominator)) as u64
}

fn report(client: &str, dropped: u64) {
    record_dropped(DropReason::QueueLimitExceeded, Direction::Outbound, client, "", dropped);
    if let Some(suppressed) = DROP_LOG.ready() {
        tracing::warn!(
            client,
            setting = "storage.embedded.drop-when-full",
            suppressed,
            "the volume is too small for all queues; the largest are dropping their oldest messages"
        );
    }
}
