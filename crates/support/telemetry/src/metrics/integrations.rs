//! The metrics of integrations. Administrators create integrations at run time, so the catalogue in
//! `mod.rs` cannot contain their series.

use parking_lot::Mutex;

use super::description::Description;

pub(super) const MESSAGES: Description = Description {
    name: "integrationMsgs_total",
    help: "Messages of each integration that runs on this node, by result: accepted by the target \
           (sent), excluded by the settings (skipped), rejected by the target (rejected), or \
           dropped before they were sent, because of the limits of the integration (lost).",
};
pub(super) const RETRIES: Description = Description {
    name: "integrationRetries_total",
    help: "Times that an integration paused to retry after a temporary failure, by integration.",
};
pub(super) const LAG_MESSAGES: Description = Description {
    name: "integrationLagMsgs",
    help: "Messages waiting to be sent, by integration.",
};
pub(super) const LAG_SECONDS: Description = Description {
    name: "integrationLagSeconds",
    help: "Age of the oldest message waiting to be sent, by integration.",
};

/// An integration's totals since this node began to run it, and its current backlog.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct IntegrationMetrics {
    /// The name of the integration, as chosen by the administrator.
    pub name: String,
    pub sent: u64,
    pub skipped: u64,
    pub rejected: u64,
    pub lost: u64,
    pub retries: u64,
    pub lag_messages: u64,
    pub lag_seconds: f64,
}

type IntegrationMetricsFn = Box<dyn Fn() -> Vec<IntegrationMetrics> + Send + Sync>;

static SOURCE: Mutex<Option<IntegrationMetricsFn>> = Mutex::new(None);

/// Sets the function that returns the current values of all integrations on this node.
pub fn observe_integrations(read: impl Fn() -> Vec<IntegrationMetrics> + Send + Sync + 'static) {
    *SOURCE.lock() = Some(Box::new(read));
}

pub(super) fn all() -> Vec<IntegrationMetrics> {
    SOURCE.lock().as_ref().map_or_else(Vec::new, |read| read())
}
