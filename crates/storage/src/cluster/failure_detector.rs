//! Detects node failures from missed heartbeats.

use std::collections::HashMap;

use crate::ids::RunId;

/// Decides when a node has failed. The caller provides the time in milliseconds.
#[derive(Debug)]
pub struct FailureDetector {
    /// A node has failed after this time without a heartbeat.
    timeout_ms: u64,
    /// If this node has not read one of its own heartbeats from the log for this long, it assumes
    /// that the log is unavailable, and does not declare any other node failed.
    own_timeout_ms: u64,
    /// When this node last received a heartbeat from each of the others. The key is the ID of the
    /// run, which changes whenever a node restarts.
    last_received_ms: HashMap<RunId, u64>,
    own_heartbeats: Option<OwnHeartbeats>,
}

/// The latest period in which this node has read back its own heartbeats without interruption.
#[derive(Clone, Copy, Debug)]
struct OwnHeartbeats {
    first_ms: u64,
    last_ms: u64,
}

impl FailureDetector {
    pub fn new(timeout_ms: u64, own_timeout_ms: u64) -> Self {
        Self { timeout_ms, own_timeout_ms, last_received_ms: HashMap::new(), own_heartbeats: None }
    }

    /// Records a heartbeat from another node, which is identified by its run.
    pub fn received(&mut self, run: RunId, now_ms: u64) {
        self.last_received_ms.insert(run, now_ms);
    }

    /// Records that this node has read back its own heartbeat.
    pub fn received_own(&mut self, now_ms: u64) {
        let first_ms = self.log_available_since(now_ms).unwrap_or(now_ms);
        self.own_heartbeats = Some(OwnHeartbeats { first_ms, last_ms: now_ms });
    }

    /// The time since which this node has read back its heartbeats without interruption. `None` if
    /// the log is unavailable.
    fn log_available_since(&self, now_ms: u64) -> Option<u64> {
        let heartbeats = self.own_heartbeats?;
        (now_ms.saturating_sub(heartbeats.last_ms) <= self.own_timeout_ms)
            .then_some(heartbeats.first_ms)
    }

    /// Returns which of these runs have failed. After the log was unavailable, all timeouts start
    /// again.
    pub fn failed(&mut self, runs: impl Iterator<Item = RunId>, now_ms: u64) -> Vec<RunId> {
        let runs: Vec<RunId> = runs.collect();
        self.last_received_ms.retain(|run, _| runs.contains(run));
        let Some(since) = self.log_available_since(now_ms) else { return Vec::new() };
        let mut failed = Vec::new();
        for run in runs {
            let last = *self.last_received_ms.entry(run).or_insert(now_ms);
            if now_ms.saturating_sub(last.max(since)) >= self.timeout_ms {
                failed.push(run);
            }
        }
        failed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Once per second in `from..to` (milliseconds), the detector receives its own heartbeat and
    /// those of `live_runs`.
    fn receive_heartbeats(detector: &mut FailureDetector, from: u64, to: u64, live_runs: &[u64]) {
        for now in (from..to).step_by(1000) {
            detector.received_own(now);
            live_runs.iter().for_each(|run| detector.received(RunId::new(*run), now));
        }
    }

    /// A node is declared failed after six seconds without a heartbeat.
    #[test]
    fn a_node_without_heartbeats_has_failed() {
        let mut detector = FailureDetector::new(6000, 2500);
        receive_heartbeats(&mut detector, 0, 10_000, &[1, 2]);
        assert!(detector.failed([1, 2].into_iter().map(RunId::new), 10_000).is_empty());
        receive_heartbeats(&mut detector, 10_000, 15_000, &[1]);
        assert!(detector.failed([1, 2].into_iter().map(RunId::new), 14_500).is_empty());
        receive_heartbeats(&mut detector, 15_000, 17_000, &[1]);
        assert_eq!(detector.failed([1, 2].into_iter().map(RunId::new), 16_500), [RunId::new(2)]);
    }

    /// If no heartbeat arrives at all, the log is unavailable, and no node is declared failed.
    #[test]
    fn no_node_fails_while_the_log_is_unavailable() {
        let mut detector = FailureDetector::new(6000, 2500);
        receive_heartbeats(&mut detector, 0, 3000, &[1]);
        assert!(detector.failed([1].into_iter().map(RunId::new), 30_000).is_empty());
        detector.received_own(30_000);
        assert!(detector.failed([1].into_iter().map(RunId::new), 30_100).is_empty());
        receive_heartbeats(&mut detector, 31_000, 36_000, &[]);
        assert!(detector.failed([1].into_iter().map(RunId::new), 35_500).is_empty());
        receive_heartbeats(&mut detector, 36_000, 37_000, &[]);
        assert_eq!(detector.failed([1].into_iter().map(RunId::new), 36_000), [RunId::new(1)]);
        assert!(
            detector.failed([7].into_iter().map(RunId::new), 36_000).is_empty(),
            "run 7 has just joined"
        );
    }
}
