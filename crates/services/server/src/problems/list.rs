//! The current problems, and the log lines about their changes.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_telemetry::problems::Severity;
use tokio::time::Instant;

use super::problem::Problem;

/// How much later than this node another one can notice and report the same change.
const REPORT_LAG: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct List {
    /// By ID, with the time at which each was last found.
    problems: BTreeMap<String, (Problem, Instant)>,
    /// The IDs that have cleared within [`REPORT_LAG`], and when.
    cleared: BTreeMap<String, Instant>,
}

impl List {
    /// A problem stays for `linger` after it was last found, so that a cause that comes and goes
    /// is reported once.
    pub(super) fn update(&mut self, found: Vec<Problem>, linger: Duration) {
        let now = Instant::now();
        for mut problem in found {
            let known = self.problems.get(&problem.id).map(|(known, _)| known);
            if known.is_none_or(|known| known.severity < problem.severity) {
                log_found(&problem);
            }
            problem.since = known.map_or(problem.since, |known| known.since);
            self.problems.insert(problem.id.clone(), (problem, now));
        }
        for (id, _) in self.problems.extract_if(.., |_, (_, found_at)| now - *found_at >= linger) {
            tracing::info!(id, "problem cleared");
            self.cleared.insert(id, now);
        }
        self.cleared.retain(|_, cleared_at| now - *cleared_at < REPORT_LAG);
    }

    /// Whether another node still reports a problem of the whole cluster that has just cleared.
    pub(super) fn is_outdated(&self, reported: &Problem) -> bool {
        reported.nodes.is_empty() && self.cleared.contains_key(&reported.id)
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        self.problems.values().map(|(problem, _)| problem.clone()).collect()
    }
}

pub(super) fn log_found(problem: &Problem) {
    let Problem { id, summary, affected, advice, .. } = problem;
    let [clients, nodes] = [&problem.clients, &problem.nodes]
        .map(|names| (!names.is_empty()).then(|| names.join(", ")));
    match problem.severity {
        Severity::Warning => {
            tracing::warn!(id, summary, affected, clients, nodes, advice, "problem found");
        }
        Severity::Critical => {
            tracing::error!(id, summary, affected, clients, nodes, advice, "problem found");
        }
    }
}
