//! Integrations on this node that do not deliver their messages.

use std::collections::BTreeMap;

use serde::Deserialize;
use sluice_telemetry::problems::{Finding, MAX_PER_KIND, ProblemKind};

use super::timing::{Growth, Lasting};
use super::words::count;
use crate::integrations::{IntegrationState, Integrations, StatusView, public_error};

/// A target that is back within this time, for example after a restart, is no problem.
const GRACE_MS: u64 = 10_000;
const NEARLY_FULL_PERCENT: u64 = 80;

pub(super) struct IntegrationCheck {
    window_ms: u64,
    by_id: BTreeMap<String, Watch>,
}

#[derive(Default)]
struct Watch {
    retrying: Lasting,
    /// The integration has failed for long, and has not worked since. A pause does not repair it.
    is_stuck: bool,
    rejected: Growth,
    lost: Growth,
}

impl IntegrationCheck {
    pub(super) fn new(window_ms: u64) -> Self {
        Self { window_ms, by_id: BTreeMap::new() }
    }

    pub(super) fn check(&mut self, integrations: &Integrations, now_ms: u64) -> Vec<Finding> {
        self.by_id.retain(|id, _| integrations.get(id).is_some());
        let findings =
            integrations.supervisor().statuses().into_iter().filter_map(|(id, status)| {
                let (integration, status) =
                    (integrations.get(&id)?, StatusView::deserialize(status));
                let watch = self.by_id.entry(id).or_default();
                watch.check(&integration.name, &status.ok()?, now_ms, self.window_ms)
            });
        findings.take(MAX_PER_KIND).collect()
    }
}

impl Watch {
    fn check(
        &mut self,
        name: &str,
        status: &StatusView,
        now_ms: u64,
        window_ms: u64,
    ) -> Option<Finding> {
        let is_retrying = matches!(status.state, IntegrationState::Retrying { .. });
        let keeps_retrying = self.retrying.update(is_retrying, now_ms, GRACE_MS.min(window_ms));
        self.is_stuck = match status.state {
            IntegrationState::Running => false,
            IntegrationState::Paused => self.is_stuck && status.lag_messages > 0,
            IntegrationState::Retrying { .. } => self.is_stuck || keeps_retrying,
            IntegrationState::Failed { .. } => true,
        };
        let rejected = self.rejected.update(status.rejected, now_ms, window_ms);
        let is_nearly_full = status.limit_used_percent >= NEARLY_FULL_PERCENT;
        let lost = self.lost.update(status.lost, now_ms, window_ms);

        let mut faults = Vec::new();
        let mut advice = "Check the target and the integration's settings. Unsent messages wait \
                          until they reach the retention limit."
            .to_owned();
        if is_nearly_full {
            faults.push(format!("has used {} % of its retention limit", status.limit_used_percent));
        }
        if lost > 0 {
            faults.push(format!("has lost {}", count(lost, "message")));
        }
        if rejected > 0 {
            faults.push(format!("has had {} rejected", count(rejected, "message")));
            advice += " The dead letters say why messages were rejected. Correct the cause, and \
                       send only these with `sluice ctl integrations dead-letters NAME --send`.";
        }
        match &status.state {
            IntegrationState::Failed { error } => {
                faults.push(format!("has failed: {}", public_error(error)));
            }
            IntegrationState::Retrying { error, .. } if self.is_stuck => {
                faults.push(format!("keeps failing: {}", public_error(error)));
            }
            IntegrationState::Paused if self.is_stuck => {
                faults.push("was paused while it failed".to_owned());
            }
            IntegrationState::Running
            | IntegrationState::Paused
            | IntegrationState::Retrying { .. } => {}
        }
        (!faults.is_empty()).then(|| {
            let summary = format!("the integration {name} {}", faults.join(" and "));
            let affected =
                format!("its target, with {} waiting", count(status.lag_messages, "message"));
            let finding = Finding::new(ProblemKind::IntegrationFailing, summary, affected, advice);
            finding.about(name).critical_if(lost > 0)
        })
    }
}

#[cfg(test)]
mod tests {
    use sluice_telemetry::problems::Severity;

    use super::*;

    const WINDOW_MS: u64 = 60_000;

    fn status(state: IntegrationState, lag_messages: u64, lost: u64) -> StatusView {
        StatusView {
            state,
            receive_failure: None,
            notices: Vec::new(),
            sent: 0,
            skipped: 0,
            rejected: 0,
            discarded: 0,
            is_rejecting: false,
            received: 0,
            retries: 0,
            lost,
            lag_messages,
            lag_ms: 0,
            limit_used_percent: 0,
            time_until_loss_ms: None,
        }
    }

    #[test]
    fn a_pause_ends_no_problem_while_messages_wait() {
        let retrying = || IntegrationState::Retrying { error: "down".into(), next_ms: 0 };
        let steps = [
            (IntegrationState::Paused, 5, false),
            (retrying(), 5, false),
            (retrying(), 5, true),
            (IntegrationState::Paused, 5, true),
            (retrying(), 5, true),
            (IntegrationState::Paused, 0, false),
        ];
        let mut watch = Watch::default();
        for (step, (state, waiting, is_problem)) in (0..).zip(steps) {
            let finding =
                watch.check("shop", &status(state, waiting, 0), step * GRACE_MS, WINDOW_MS);
            assert_eq!(finding.is_some(), is_problem, "step {step}");
        }
    }

    #[test]
    fn a_loss_names_its_integration_even_if_nothing_waits_any_more() {
        let (mut watch, status) = (Watch::default(), status(IntegrationState::Running, 0, 30));
        let finding = watch.check("shop", &status, 0, WINDOW_MS).expect("there is a problem");
        assert_eq!(finding.summary, "the integration shop has lost 30 messages");
        assert_eq!(finding.severity, Severity::Critical);
        assert!(watch.check("shop", &status, WINDOW_MS, WINDOW_MS).is_none());
    }
}
