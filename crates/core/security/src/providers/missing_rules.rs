//! Denies or logs what a token or the HTTP service leaves unrestricted.

use sluice_telemetry::Throttle;

use crate::rules::permissions::AuthRules;

/// Decides what happens if a token or the HTTP service has no rules for an operation.
pub(crate) struct MissingRules {
    /// The provider's setting that denies such an operation.
    pub(crate) setting: &'static str,
    pub(crate) log: Throttle,
}

impl MissingRules {
    pub(crate) fn deny_or_log(&self, rules: &mut AuthRules, require_rules: bool, client: &str) {
        if require_rules {
            return rules.deny_by_default();
        }
        let operations = match (&rules.rules, &rules.publish, &rules.subscribe) {
            (None, None, None) => "publish and subscribe",
            (None, None, Some(_)) => "publish",
            (None, Some(_), None) => "subscribe",
            (None, Some(_), Some(_)) | (Some(_), _, _) => return,
        };
        if let Some(suppressed) = self.log.ready() {
            tracing::info!(
                client,
                suppressed,
                "open access: a client without rules can {operations} to all topics; to deny this, \
                 set {} to true",
                self.setting
            );
        }
    }
}
