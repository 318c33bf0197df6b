//! Pauses publishers while routing is too far behind the log (IN-8).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_routing::Router;
use sluice_storage::{MessageView, PublishLog};
use sluice_telemetry::problems::{self, ProblemKind};
use sluice_telemetry::{Throttle, metrics};
use tokio::sync::Notify;

use super::brake::Brake;
use super::budget::Budget;
use super::gate::{Gate, Gates};
use crate::dependencies::Dependencies;

const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// In a cluster, the gate reacts first.
const CLUSTER_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The age at which a cluster's routing is late, unless the configured limit is lower.
const CLUSTER_MAX_AGE: Duration = Duration::from_secs(2);

static PAUSED_THROTTLE: Throttle = Throttle::per_minute();
static RESUMED_THROTTLE: Throttle = Throttle::per_minute();

/// The state that decides whether a publisher may continue.
pub(crate) struct FlowControl {
    budget: Arc<Budget>,
    /// Routing is too far behind the log, so publishers are paused (IN-8).
    lagging: AtomicBool,
    /// In a cluster: a message has waited too long to be routed, so all clients use the gate.
    late: AtomicBool,
    router: Router,
    /// Only a cluster uses them.
    gates: Gates,
    brake: Arc<Brake>,
    may_resume: Notify,
}

impl FlowControl {
    pub(crate) fn new(dependencies: &Dependencies) -> Arc<Self> {
        let router = dependencies.router.clone();
        let brake = Brake::new(move || {
            let Router::Cluster(cluster) = &router else { return None };
            cluster.throttled_until()
        });
        Arc::new(Self {
            brake,
            budget: Arc::new(Budget::new(dependencies.config.inbound_budget_bytes)),
            lagging: AtomicBool::new(false),
            late: AtomicBool::new(false),
            router: dependencies.router.clone(),
            gates: Gates::new(&dependencies.config),
            may_resume: Notify::new(),
        })
    }

    /// The memory for messages that are not in the log yet.
    #[inline]
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    pub(super) fn brake(&self) -> &Arc<Brake> {
        &self.brake
    }

    /// Returns `None` on a single node.
    pub(super) fn gate_for(&self, client_id: &ClientId) -> Option<Arc<Gate>> {
        let Router::Cluster(cluster) = &self.router else { return None };
        Some(self.gates.of(cluster.publish_partition(client_id)))
    }

    /// A new gate for the publishers inside this node. Returns `None` on a single node.
    pub(super) fn separate_gate(&self) -> Option<Arc<Gate>> {
        self.router.local().is_none().then(|| self.gates.separate())
    }

    /// Returns 0, unless a message is for a queue of a cluster that waits for memory.
    #[inline]
    pub(super) fn shortage_cost(&self, publisher: &ClientId, message: &MessageView<'_>) -> u64 {
        let Router::Cluster(cluster) = &self.router else { return 0 };
        cluster.shortage_cost(publisher, message)
    }

    /// Slows down the publisher of such messages. Cancel safe: yes.
    pub(super) async fn admit_in_shortage(&self, cost: u64) {
        if let (Router::Cluster(cluster), 1..) = (&self.router, cost) {
            cluster.admit_in_shortage(cost).await;
        }
    }

    /// How much lag the operator allows beyond the default. A single node allows none.
    pub(crate) fn burst_lag(&self) -> Duration {
        if self.router.local().is_none() { self.gates.burst_lag() } else { Duration::ZERO }
    }

    /// In a cluster: how long ago a dispatcher last reported a batch of this node as routed.
    pub(crate) fn since_last_report(&self) -> Option<Duration> {
        self.gates.since_last_report()
    }

    pub(super) fn is_late(&self) -> bool {
        self.late.load(Ordering::Relaxed)
    }

    pub(crate) fn set_lagging(&self, lagging: bool) {
        self.lagging.store(lagging, Ordering::Relaxed);
        if !lagging {
            self.may_resume.notify_waiters();
        }
    }

    #[inline]
    pub(crate) fn is_lagging(&self) -> bool {
        self.lagging.load(Ordering::Relaxed)
    }

    /// Waits until routing has caught up with the log. Cancel safe: yes.
    pub(crate) async fn wait_for_routing(&self) {
        loop {
            let notified = self.may_resume.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if !self.is_lagging() {
                return;
            }
            notified.await;
        }
    }
}

/// Measures how far routing is behind the log, and updates the [`FlowControl`].
pub(crate) struct LogMonitor {
    flow: Arc<FlowControl>,
    log: Arc<dyn PublishLog>,
    max_bytes: u64,
    max_age: Duration,
}

impl LogMonitor {
    pub(crate) fn new(dependencies: &Dependencies, flow: &Arc<FlowControl>) -> Arc<Self> {
        Arc::new(Self {
            flow: Arc::clone(flow),
            log: Arc::clone(&dependencies.log),
            max_bytes: dependencies.config.dispatch_lag_max_bytes,
            max_age: dependencies.config.dispatch_lag_max_age,
        })
    }

    /// Runs until the task is aborted. Also logs changes of the log's health.
    pub(crate) async fn run(self: Arc<Self>) {
        let has_gate = self.flow.router.local().is_none();
        let interval = if has_gate { CLUSTER_CHECK_INTERVAL } else { LOG_CHECK_INTERVAL };
        let max_age = if has_gate { self.max_age.min(CLUSTER_MAX_AGE) } else { self.max_age };
        let mut last_problem = None;
        loop {
            tokio::time::sleep(interval).await;
            let (bytes, age_ms) = self.log.lag();
            metrics::LOG_LAG_BYTES.set(bytes as i64);
            metrics::LOG_LAG_MS.set(age_ms as i64);
            let is_late = u128::from(age_ms) > max_age.as_millis();
            self.flow.late.store(is_late, Ordering::Relaxed);
            // In a cluster, one late partition must not stop the publishers of all others.
            let is_lagging = bytes > self.max_bytes || (is_late && !has_gate);
            if is_lagging != self.flow.is_lagging() {
                // Near the limit, the state can change often, so the log lines are throttled.
                if is_lagging {
                    if let Some(suppressed) = PAUSED_THROTTLE.ready() {
                        tracing::warn!(
                            bytes,
                            age_ms,
                            suppressed,
                            "pausing publishers: message routing is behind the log"
                        );
                    }
                } else if let Some(suppressed) = RESUMED_THROTTLE.ready() {
                    tracing::info!(
                        suppressed,
                        "resuming publishers: message routing has caught up"
                    );
                }
                self.flow.set_lagging(is_lagging);
            }
            problems::replace(ProblemKind::KafkaThrottling, self.flow.brake.finding());
            let problem = self.log.problem();
            if last_problem != problem {
                match &problem {
                    Some(problem) => tracing::error!(problem, "publish log cannot store messages"),
                    None => tracing::info!("publish log can store messages again"),
                }
                last_problem = problem;
            }
        }
    }
}
