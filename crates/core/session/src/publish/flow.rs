//! Connects the gate to the engine, and pauses publishers while the log holds too much that is not
//! routed (IN-8), while the disk is being freed, or while checkpoints are behind.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_routing::Router;
use sluice_storage::{AppendCallback, Durability, MessageView, PublishLog};
use sluice_telemetry::problems::{self, ProblemKind};
use sluice_telemetry::{Throttle, metrics, task};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::budget::Budget;
use super::gate::{Admission, Brake, Gate, GatedAppend, Pace, SlowedPublisher, Ticket, Unrouted};
use crate::dependencies::Dependencies;
use crate::state::waiting_wills::WaitingWills;

/// How long [`FlowControl::hold_until_routed`] keeps a ticket if a dispatcher of a cluster is away.
const MAX_HOLD: Duration = Duration::from_secs(5);

static PAUSED_THROTTLE: Throttle = Throttle::per_minute();
static UNSAVED_THROTTLE: Throttle = Throttle::per_minute();
static RESUMED_THROTTLE: Throttle = Throttle::per_minute();

/// Who must not publish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pause {
    Nobody,
    /// A limit, such as `queue.dispatch-lag.max-bytes`, is exceeded.
    Heavy,
    /// It is exceeded by a quarter.
    All,
}

impl Pause {
    fn at(bytes: u64, max_bytes: u64) -> Self {
        match bytes.saturating_sub(max_bytes) {
            0 => Self::Nobody,
            excess if excess <= max_bytes / 4 => Self::Heavy,
            _ => Self::All,
        }
    }
}

/// The state that decides whether a publisher may continue.
pub(crate) struct FlowControl {
    budget: Arc<Budget>,
    router: Router,
    gate: Arc<Gate>,
    /// `None` in a cluster.
    unrouted: Option<Arc<Unrouted>>,
    waiting_wills: Arc<WaitingWills>,
    pause: AtomicU8,
    pause_changed: Notify,
}

impl FlowControl {
    pub(crate) fn new(dependencies: &Dependencies) -> Arc<Self> {
        let (pace, brake, unrouted) = match dependencies.router.clone() {
            Router::Local(local) => {
                let unrouted = Arc::new(Unrouted::default());
                let tickets = Arc::clone(&unrouted);
                local.progress.report_to(Box::new(move |copies, end| tickets.routed(copies, end)));
                (Pace::SINGLE_NODE, Brake::new(None), Some(unrouted))
            }
            Router::Cluster(cluster) => {
                (Pace::CLUSTER, Brake::new(Some(Box::new(move || cluster.throttled_until()))), None)
            }
        };
        Arc::new(Self {
            budget: Arc::new(Budget::new(dependencies.config.inbound_budget_bytes)),
            router: dependencies.router.clone(),
            gate: Gate::new(&dependencies.config, pace, brake),
            unrouted,
            waiting_wills: Arc::default(),
            pause: AtomicU8::new(Pause::Nobody as u8),
            pause_changed: Notify::new(),
        })
    }

    #[inline]
    pub(crate) fn waiting_wills(&self) -> &Arc<WaitingWills> {
        &self.waiting_wills
    }

    /// The memory for messages that are not in the log yet.
    #[inline]
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    pub(super) fn is_cluster(&self) -> bool {
        self.router.local().is_none()
    }

    /// A new publisher's access to the gate.
    pub(crate) fn admission(&self, client_id: &ClientId) -> Arc<Admission> {
        let partition = match &self.router {
            Router::Local(_) => 0,
            Router::Cluster(cluster) => cluster.publish_partition(client_id),
        };
        Admission::new(&self.gate, partition, client_id)
    }

    /// Wraps the callback of one append of messages, so that it keeps their ticket.
    pub(super) fn gated(
        &self,
        callback: Arc<dyn AppendCallback>,
        ticket: Ticket,
        durability: Durability,
    ) -> Arc<dyn AppendCallback> {
        Arc::new(GatedAppend::new(callback, ticket, durability, self.unrouted.clone()))
    }

    /// Keeps the ticket of work that is stored, and for which no [gated](Self::gated) append reports.
    pub(crate) fn hold_until_routed(&self, ticket: Ticket) {
        if !ticket.has_permit() {
            return;
        }
        let router = self.router.clone();
        task::spawn("ticket", async move {
            match router {
                Router::Local(local) => local.progress.wait_routed(local.log.end(0).offset).await,
                Router::Cluster(cluster) => drop(timeout(MAX_HOLD, cluster.route_all()).await),
            }
            ticket.routed(None, Instant::now());
        });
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

    /// How much lag the operator allows beyond the default.
    pub(crate) fn burst_lag(&self) -> Duration {
        self.gate.burst_lag()
    }

    /// In a cluster: how long ago a dispatcher last reported a batch of this node as routed.
    pub(crate) fn since_last_report(&self) -> Option<Duration> {
        self.gate.since_last_report().filter(|_| self.is_cluster())
    }

    /// The heaviest first.
    pub(crate) fn slowed_publishers(&self) -> Vec<SlowedPublisher> {
        self.gate.slowed.list()
    }

    /// Returns whether anybody was paused before.
    pub(crate) fn set_pause(&self, pause: Pause) -> bool {
        let before = self.pause.swap(pause as u8, Ordering::Relaxed);
        // The log does not say when it has freed space or saved rows, so its waiters check each time.
        if before != pause as u8 || pause == Pause::Nobody {
            self.pause_changed.notify_waiters();
        }
        before != Pause::Nobody as u8
    }

    #[inline]
    pub(crate) fn is_paused(&self, publisher: &Admission) -> bool {
        let mut pause = self.pause.load(Ordering::Relaxed);
        if publisher.has_stored_rows() {
            let (bytes, max_bytes) = self.unsaved_rows();
            pause = pause.max(Pause::at(bytes, max_bytes) as u8);
        }
        let pauses_heavy = pause == Pause::Heavy as u8 || self.is_freeing_space();
        pause == Pause::All as u8 || (pauses_heavy && !publisher.is_light())
    }

    /// Their size, and the size from which their publishers pause.
    fn unsaved_rows(&self) -> (u64, u64) {
        let Some(local) = self.router.local() else { return (0, u64::MAX) };
        let (bytes, limit) = local.log.unsaved_rows();
        (bytes, limit / 2)
    }

    #[inline]
    fn is_freeing_space(&self) -> bool {
        self.router.local().is_some_and(|local| local.log.is_freeing_space())
    }

    /// Waits while the publisher is paused. Cancel safe: yes.
    pub(crate) async fn wait_for_routing(&self, publisher: &Admission) {
        loop {
            let changed = self.pause_changed.notified();
            if !self.is_paused(publisher) {
                return;
            }
            changed.await;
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
            max_age: dependencies.config.dispatch_lag_max_age.min(flow.gate.pace.late_after),
        })
    }

    /// Runs until the task is aborted. Also logs changes of the log's health.
    pub(crate) async fn run(self: Arc<Self>) {
        let (gate, mut last_problem) = (&self.flow.gate, None);
        loop {
            tokio::time::sleep(gate.pace.check_interval).await;
            let (bytes, age_ms) = self.log.lag();
            metrics::LOG_LAG_BYTES.set(bytes as i64);
            metrics::LOG_LAG_MS.set(age_ms as i64);
            gate.check(u128::from(age_ms) > self.max_age.as_millis());
            self.update_pause(bytes, age_ms);
            problems::replace(ProblemKind::KafkaThrottling, gate.brake.finding());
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

    /// Near the limit, the state can change often, so the log lines are throttled.
    fn update_pause(&self, bytes: u64, age_ms: u64) {
        let (unsaved_bytes, limit_bytes) = self.flow.unsaved_rows();
        if unsaved_bytes > limit_bytes
            && let Some(suppressed) = UNSAVED_THROTTLE.ready()
        {
            let text =
                "pausing publishers of retained and delayed messages: checkpoints are behind";
            tracing::warn!(unsaved_bytes, limit_bytes, suppressed, "{text}");
        }
        let pause = Pause::at(bytes, self.max_bytes);
        let (was_paused, is_paused) = (self.flow.set_pause(pause), pause != Pause::Nobody);
        if is_paused && !was_paused {
            if let Some(suppressed) = PAUSED_THROTTLE.ready() {
                let text = "pausing publishers: message routing is behind the log";
                tracing::warn!(bytes, age_ms, suppressed, "{text}");
            }
        } else if was_paused
            && !is_paused
            && let Some(suppressed) = RESUMED_THROTTLE.ready()
        {
            tracing::info!(suppressed, "resuming publishers: message routing has caught up");
        }
    }
}
