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
        let rejected = self.rejected.update(status.rejected, now_ms, window_ms);
        let is_nearly_full = status.limit_used_percent >= NEARLY_FULL_PERCENT;
        let is_losing = self.lost.update(status.lost, now_ms, window_ms) > 0 && is_nearly_full;

        let mut faults = Vec::new();
        let mut advice = "Check the target and the integration's settings. Unsent messages wait \
                          until they reach the retention limit."
            .to_owned();
        if is_nearly_full {
            faults.push(format!("has used {} % of its retention limit", status.limit_used_percent));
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
            IntegrationState::Retrying { error, .. } if keeps_retrying => {
                faults.push(format!("keeps failing: {}", public_error(error)));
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
            finding.about(name).critical_if(is_losing)
        })
    }
}
