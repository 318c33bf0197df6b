//! Queues that will soon drop messages.

use ahash::HashMap;
use sluice_storage::NearlyFull;
use sluice_storage::burst::{ACK_TIMEOUT, FIRST_ACK_TIMEOUT};
use sluice_telemetry::problems::{Finding, ProblemKind};

use super::words::count;

/// A scan visits every queue, so it is rarer than the other checks.
const SCAN_INTERVAL_MS: u64 = 5000;

#[derive(Default)]
pub(super) struct Queues {
    interval_ms: u64,
    scanned_at_ms: u64,
    full: NearlyFull,
    /// A short burst that the subscriber works off is in only one scan.
    were_full_before: bool,
    /// For each queue that may exceed its limit: its reader's progress, and when the reader counts
    /// as stalled.
    readers: HashMap<String, (u64, u64)>,
}

impl Queues {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { interval_ms: SCAN_INTERVAL_MS.min(window_ms), ..Self::default() }
    }

    /// A burst loses nothing while its reader keeps acknowledging messages.
    fn with_stalled_bursts(&mut self, mut full: NearlyFull, now_ms: u64) -> NearlyFull {
        let earlier = std::mem::take(&mut self.readers);
        full.add_stalled(|name, progress| {
            let due_ms = match earlier.get(name) {
                None => now_ms + FIRST_ACK_TIMEOUT.as_millis() as u64,
                Some((before, due_ms)) if *before == progress => *due_ms,
                Some(_) => now_ms + ACK_TIMEOUT.as_millis() as u64 / 2,
            };
            self.readers.insert(name.to_owned(), (progress, due_ms));
            due_ms <= now_ms
        });
        full
    }

    pub(super) fn check(&mut self, scan: &dyn Fn() -> NearlyFull, now_ms: u64) -> Option<Finding> {
        if self.scanned_at_ms + self.interval_ms <= now_ms {
            let full = self.with_stalled_bursts(scan(), now_ms);
            self.were_full_before = std::mem::replace(&mut self.full, full).count() > 0;
            self.scanned_at_ms = now_ms;
        }
        let (_, percent) = self.full.fullest().next().filter(|_| self.were_full_before)?;
        let queues = count(self.full.count(), "queue");
        let finding = Finding::new(
            ProblemKind::QueueNearlyFull,
            format!("{queues} nearly full, at up to {percent} % of the limit"),
            "offline or slow subscribers, which will lose their oldest messages",
            "Reconnect the subscriber, remove its session if it will not return, or raise the limit \
             (for devices, `mqtt.persistent-session.device.persisted-messages.limit`).",
        );
        Some(finding.with_clients(self.full.fullest().map(|(name, _)| name.to_owned()).collect()))
    }
}
