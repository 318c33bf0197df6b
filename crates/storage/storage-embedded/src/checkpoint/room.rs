//! Reports what the queues store and how much of the disk is left for them, so that the largest can
//! be closed (docs/decisions/054).
//!
//! The free room is measured on the disk, so other files and garbage reduce it. The part of the log
//! that no queue needs counts as free, because the history and the log shrink when room is short.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_storage::give_way::{Holdings, level, scale, shorten};
use sluice_storage::{LogOffset, QueueUsage, SharedRoom};
use sluice_storage_io::Space;
use sluice_telemetry::{Direction, DropReason, Throttle, record_dropped};
use tokio::time::Instant;

use super::census::{Census, Counted, TenantCount};
use crate::queues::Queues;
use crate::settings::EmbeddedSettings;

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a census is also at least its duration times this factor.
const PAUSE_FACTOR: u32 = 9;
/// A census is due as soon as the log has grown by this fraction of the free room, and a sweep when
/// the garbage has.
const STEP_DIVISOR: u64 = 8;
/// The reserve is close, so the guarantee for small tenants must be small.
const GUARANTEED_DIVISOR: u64 = 8;
/// The database deletes its old files at a later write, for which checkpoints get this time.
const FREEING_TIME: Duration = Duration::from_secs(3);

static DROP_LOG: Throttle = Throttle::per_minute();

/// What one census passes to the next.
#[derive(Debug, Default)]
pub(super) struct Room {
    /// The next census is due at this time, or at this end of the log.
    due: Option<(Instant, LogOffset)>,
    /// The space for the log and the relocated messages. `None` if it has no limit.
    capacity: Option<u64>,
    is_crowded: bool,
    relocated_bytes: u64,
    freed_at: Option<Instant>,
    /// The lowest difference between the occupied and the queued bytes since the last sweep.
    least_garbage: i128,
}

impl Room {
    /// While this holds, the disk's free space is too low, and checkpoints must write something.
    pub(super) fn awaits_freed_files(&self) -> bool {
        self.is_crowded && self.freed_at.is_some_and(|at| at.elapsed() < FREEING_TIME)
    }

    /// Call this at the end of each checkpoint. Returns whether a sweep would free much.
    pub(super) fn update(
        &mut self,
        census: &Census<'_>,
        settings: &EmbeddedSettings,
        has_compacted: bool,
    ) -> bool {
        let (started, wal, queues) = (Instant::now(), census.wal, census.queues);
        let relocated = census.database.bytes(Space::Relocated);
        if relocated < std::mem::replace(&mut self.relocated_bytes, relocated) || has_compacted {
            self.freed_at = Some(started);
        }
        let log_end = wal.end();
        if self.due.is_some_and(|(time, end)| started < time && log_end < end) {
            return false;
        }
        let log_bytes: u64 = wal.segments().iter().map(|it| it.end - it.base).sum();
        let used = log_bytes + relocated;
        if !self.awaits_freed_files() {
            self.capacity = wal.reserve().room_for_messages(used);
        }
        // Below half of the room, no queue is near its limit.
        self.is_crowded = settings.max_queued_bytes.is_some()
            || self.capacity.is_some_and(|capacity| used > capacity / 2);
        let must_count = self.is_crowded || queues.tenants().has_tenants();
        let all = if must_count { census.take(self.is_crowded) } else { BTreeMap::new() };
        let queued: u64 = all.values().map(|tenant| tenant.holding.total).sum();
        let in_log: u64 = all.values().map(|tenant| tenant.bytes_in_log).sum();
        let needed = if self.is_crowded { relocated + in_log.min(log_bytes) } else { used };
        let free = match settings.max_queued_bytes {
            Some(max_bytes) => Some(max_bytes.saturating_sub(queued)),
            None => self.capacity.map(|capacity| capacity.saturating_sub(needed)),
        };
        let short = free.filter(|_| self.is_crowded);
        report(queues, &all, short, settings.drop_when_full);
        let step = free.map(|free| (free / STEP_DIVISOR).max(settings.wal.segment_bytes));
        let pause = INTERVAL.max(started.elapsed() * PAUSE_FACTOR);
        self.due =
            Some((Instant::now() + pause, step.map_or(LogOffset::MAX, |step| log_end + step)));

        let Some((free, step)) = short.zip(step) else { return false };
        forget_sent(queues, &all, free / 2);
        // The floor keeps other files on the volume from costing all messages.
        drop_excess(queues, &all, queued.saturating_sub(settings.max_log_bytes));
        let garbage = i128::from(needed) - i128::from(queued);
        let has_grown = garbage - self.least_garbage > i128::from(step);
        self.least_garbage = if has_grown { garbage } else { garbage.min(self.least_garbage) };
        has_grown
    }
}

fn report(queues: &Queues, all: &BTreeMap<String, TenantCount>, free: Option<u64>, drops: bool) {
    let holdings: Holdings = all.iter().map(|(name, it)| (name.clone(), it.holding)).collect();
    let backlogs = all.values().flat_map(|tenant| &tenant.queues).filter(|it| it.count.is_backlog);
    let backlogs = backlogs.map(|it| (it.key.name(), it.count.waiting_bytes)).collect();
    let usage = QueueUsage { holdings: &holdings, backlogs };
    let room = free.map(|free| SharedRoom { free, guaranteed_divisor: GUARANTEED_DIVISOR, drops });
    queues.tenants().report(&usage, room.map(|room| (&usage, room)));
}

/// Integrations keep sent messages for a rewind. These must not take the room of waiting ones.
fn forget_sent(queues: &Queues, all: &BTreeMap<String, TenantCount>, max_bytes: u64) {
    for Counted { key, number, count, .. } in all.values().flat_map(|tenant| &tenant.queues) {
        if count.bytes - count.waiting_bytes > max_bytes {
            queues.update(key, *number, |queue| (queue.forget_sent(max_bytes), true));
        }
    }
}

/// With `drop_when_full`, takes up to `max_bytes` from the largest queues of the largest tenant.
fn drop_excess(queues: &Queues, all: &BTreeMap<String, TenantCount>, max_bytes: u64) {
    let Some((name, tenant)) = all.iter().max_by_key(|(_, it)| it.holding.total) else { return };
    let shortages = queues.tenants().shortages();
    let Some(shortage) = shortages.get(name).into_iter().flatten().find(|it| it.drops) else {
        return;
    };
    let sizes = || tenant.queues.iter().map(|it| it.count.waiting_bytes);
    // Queues share messages, so their sum can exceed the total.
    let kept = shortage.total.saturating_sub(shortage.excess.min(max_bytes));
    let limit = level(sizes(), scale(sizes().sum(), kept, shortage.total));
    shorten(tenant.queues.iter().zip(sizes()).collect(), limit, |it: &Counted| {
        let (mut freed, mut dropped) = (0, 0);
        queues.update(&it.key, it.number, |queue| {
            let (mut delta, bytes) = queue.drop_oldest(limit);
            (freed, dropped) = (bytes, std::mem::take(&mut delta.dropped));
            (delta, true)
        });
        if dropped > 0 {
            count_dropped(it.key.name(), dropped);
        }
        freed
    });
}

fn count_dropped(client: &str, dropped: u64) {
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
