//! What the checks read.

use std::sync::Arc;

use sluice_events::history::History;
use sluice_routing::Subscriptions;
use sluice_rules::RuleStore;
use sluice_session::SessionViews;
use sluice_storage::{EventLog, NearlyFull};
use sluice_telemetry::problems::Finding;

use super::resources::{Certificate, DataDisk};
use crate::integrations::Integrations;
use crate::monitoring::Problem as UnhealthyComponent;

/// Reads a current value. It may block briefly.
pub type Probe<T> = Box<dyn Fn() -> T + Send + Sync>;

/// The parts of the broker that the checks look at.
pub struct Sources {
    pub history: Arc<History>,
    /// Keeps the state of the checks for the next run.
    pub run_log: Arc<dyn EventLog>,
    /// The previous run has ended itself to join the cluster again.
    pub has_rejoined: bool,
    pub sessions: Arc<SessionViews>,
    pub subscriptions: Arc<Subscriptions>,
    pub rules: Arc<RuleStore>,
    pub integrations: Arc<Integrations>,
    pub health: Probe<Vec<UnhealthyComponent>>,
    pub queues: Probe<NearlyFull>,
    pub certificates: Probe<Vec<Certificate>>,
    /// For each limit: its setting, the open connections, and the maximum.
    pub connections: Probe<Vec<(String, usize, usize)>>,
    /// `None` in a cluster.
    pub disk: Option<DataDisk>,
    /// The findings of crates that this one does not use.
    pub others: Probe<Vec<Finding>>,
}
