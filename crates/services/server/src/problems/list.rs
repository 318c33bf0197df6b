//! The current problems, and the log lines about their changes.

use std::collections::BTreeMap;
use std::time::Duration;

use sluice_telemetry::clock;
use sluice_telemetry::problems::Severity;
use tokio::time::Instant;

use super::problem::Problem;

/// How much later than this node another one can notice and report the same change.
const REPORT_LAG: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct List {
    /// By ID, with the time at which each was last found.
    problems: BTreeMap<String, (Problem, Instant)>,
    /// The problems that have cleared within [`REPORT_LAG`], by ID.
    cleared: BTreeMap<String, Cleared>,
}

struct Cleared {
    at: Instant,
    wall_ms: u64,
    severity: Severity,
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
        let gone = self.problems.extract_if(.., |_, (_, found_at)| now - *found_at >= linger);
        for (id, (Problem { severity, .. }, _)) in gone {
            tracing::info!(id, "problem cleared");
            self.cleared.insert(id, Cleared { at: now, wall_ms: clock::wall_ms(), severity });
        }
        self.cleared.retain(|_, cleared| now - cleared.at < REPORT_LAG);
    }

    /// Whether another node still reports a problem that has just cleared. This node sees the
    /// problems of the whole cluster itself. A problem of the other node is news only if it is
    /// worse, or was found later: in a report, `since` is the time of the last check.
    pub(super) fn is_outdated(&self, reported: &Problem) -> bool {
        self.cleared.get(&reported.id).is_some_and(|cleared| {
            reported.nodes.is_empty()
                || (reported.since < cleared.wall_ms && reported.severity <= cleared.severity)
        })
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

#[cfg(test)]
mod tests {
    use sluice_telemetry::problems::{Finding, ProblemKind};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_late_report_does_not_raise_a_cleared_problem_again() {
        let found = |node, is_critical, at_ms| {
            let finding = Finding::new(ProblemKind::Memory, "", "", "");
            Problem::new(finding.critical_if(is_critical), node, at_ms)
        };
        let (before, after) = (clock::wall_ms() - 60_000, clock::wall_ms() + 60_000);
        let late = found(Some("b"), false, before);
        let mut list = List::default();
        assert!(!list.is_outdated(&late));
        list.update(vec![found(Some("a"), false, before)], Duration::ZERO);

        assert!(list.is_outdated(&late));
        assert!(list.is_outdated(&found(None, false, after)));
        assert!(!list.is_outdated(&found(Some("b"), true, before)), "it was worse there");
        assert!(!list.is_outdated(&found(Some("b"), false, after)), "it is back");

        tokio::time::advance(REPORT_LAG).await;
        list.update(Vec::new(), Duration::ZERO);
        assert!(!list.is_outdated(&late), "a slow clock must not hide a problem");
    }
}
