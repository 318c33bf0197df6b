//! Makes queues [give way](sluice_storage::give_way) before they fill the volume, which would stop
//! all publishers.
//!
//! The log has a size limit, so queues can fill the volume only with relocated messages, which are
//! their oldest. A sweep of these messages (see `retention`) also measures each queue's part.

use std::collections::BTreeMap;

use ahash::AHashSet;
use sluice_storage::give_way::{Holdings, OUTSIDE, is_nearly_full, queue_limits, scale};
use sluice_storage::{QueueKey, Shortage};
use sluice_telemetry::{Direction, DropReason, Throttle, record_dropped};

use crate::queue::losses::Place;
use crate::queues::Queues;

/// Queues shrink to half of the limit, but by no more than this below it.
const MAX_HEADROOM_BYTES: u64 = 64 << 20;
/// Unless tenants store something, a queue keeps this fraction of the headroom, however many other
/// queues there are.
const MIN_FRACTION: u64 = 16;

static DROP_LOG: Throttle = Throttle::per_minute();

/// Whether a sweep must measure the queues, if they may have this many bytes.
pub(super) fn needs_sizes(queues: &Queues, bytes: u64, max_bytes: u64) -> bool {
    bytes > max_bytes || is_nearly_full(bytes, max_bytes) && queues.tenants().has_tenants()
}

/// The relocated messages of each queue and tenant.
#[derive(Debug, Default)]
pub(super) struct QueueSizes {
    /// By the queue's number.
    queues: BTreeMap<u64, QueueSize>,
    /// A message counts once in a tenant's total, because it is stored once for all queues.
    tenants: Holdings,
    /// The messages of the current step of the sweep that each tenant's total includes.
    counted: BTreeMap<String, AHashSet<Place>>,
}

#[derive(Debug)]
struct QueueSize {
    key: QueueKey,
    tenant: String,
    bytes: u64,
    messages: u64,
    /// The sequence number after the newest of these messages.
    end: u64,
}

impl QueueSizes {
    pub(super) fn add(
        &mut self,
        queues: &Queues,
        (key, queue_number): (&QueueKey, u64),
        seq: u64,
        (message, bytes): (Place, u64),
    ) {
        let size = self.queues.entry(queue_number).or_insert_with(|| {
            let tenant = queues.tenants().tenant_of_queue(key.name()).to_owned();
            QueueSize { key: key.clone(), tenant, bytes: 0, messages: 0, end: 0 }
        });
        size.bytes += bytes;
        size.messages += 1;
        size.end = size.end.max(seq + 1);
        let holding = self.tenants.entry(size.tenant.clone()).or_default();
        holding.largest = holding.largest.max(size.bytes);
        if self.counted.entry(size.tenant.clone()).or_default().insert(message) {
            holding.total += bytes;
        }
    }

    /// No later call of [`Self::add`] has a message of an earlier one.
    pub(super) fn end_step(&mut self) {
        self.counted.clear();
    }

    /// Reports whether queues will soon give way. If so, it returns the sizes for
    /// [`Self::have_shrunk`].
    pub(super) fn warn(self, queues: &Queues, total_bytes: u64, max_bytes: u64) -> Option<Self> {
        let shortage = Shortage::of(&self.tenants, total_bytes, max_bytes)
            .filter(|_| queues.tenants().has_tenants());
        let sizes = shortage.is_some().then_some(self);
        queues.tenants().set_shortage(shortage);
        sizes
    }

    /// Whether an eighth of these messages has left the queues.
    pub(super) fn have_shrunk(&self, queues: &Queues) -> bool {
        let (mut before, mut now) = (0, 0);
        for (number, size) in &self.queues {
            let shard = queues.shard(&size.key);
            let queue = shard.queues.get(&size.key).filter(|queue| queue.meta().number == *number);
            let left = queue.map_or(0, |queue| queue.meta().unacked.count_below(size.end));
            before += size.bytes;
            now += scale(size.bytes, left.min(size.messages), size.messages);
        }
        now < before - before / 8
    }

    /// Returns whether any queue has dropped messages.
    pub(super) fn shrink(&self, queues: &Queues, total_bytes: u64, max_bytes: u64) -> bool {
        if total_bytes <= max_bytes {
            return false;
        }
        let headroom = MAX_HEADROOM_BYTES.min(max_bytes / 2);
        // Tenants can share messages, so their sum can exceed the total.
        let sum = self.tenants.values().map(|holding| holding.total).sum();
        let limits = queue_limits(&self.tenants, scale(sum, max_bytes - headroom, total_bytes));
        // With a minimum, a tenant could fill the volume with many small queues.
        let has_minimum = self.tenants.keys().all(|tenant| tenant == OUTSIDE);
        let min_bytes = if has_minimum { headroom / MIN_FRACTION } else { 0 };
        let mut has_dropped = false;
        for (number, size) in &self.queues {
            let limit = limits.get(&size.tenant).map(|limit| min_bytes.max(*limit));
            let Some(limit) = limit.filter(|limit| size.bytes > *limit) else { continue };
            let mut dropped = 0;
            queues.update(&size.key, *number, |queue| {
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
