//! Queues that will soon drop messages.

use sluice_storage::NearlyFull;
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
}

impl Queues {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { interval_ms: SCAN_INTERVAL_MS.min(window_ms), ..Self::default() }
    }

    pub(super) fn check(&mut self, scan: &dyn Fn() -> NearlyFull, now_ms: u64) -> Option<Finding> {
        if self.scanned_at_ms + self.interval_ms <= now_ms {
            self.were_full_before = std::mem::replace(&mut self.full, scan()).count() > 0;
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
