//! Pauses publishers while routing is too far behind the log (IN-8), on this node or another.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use sluice_routing::{Progress, QueueWriter};
use sluice_storage::{Peers, PublishLog};
use sluice_telemetry::{Throttle, metrics};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::budget::Budget;
use super::overload::{BatchPermit, Overload, PublishAllowance};
use crate::dependencies::Dependencies;

const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Bytes of messages that this node keeps until another node has picked a member of their shared
/// group. Above this, publishers are paused.
const PENDING_PICKS_BYTES: usize = 256 << 20;

static PAUSED_THROTTLE: Throttle = Throttle::per_minute();
static OVERLOAD_THROTTLE: Throttle = Throttle::per_minute();
static RESUMED_THROTTLE: Throttle = Throttle::per_minute();

/// The state that decides whether a publisher may continue.
pub(crate) struct FlowControl {
    budget: Arc<Budget>,
    /// Routing is too far behind the log, so publishers are paused (IN-8).
    lagging: AtomicBool,
    overload: Overload,
    may_resume: Notify,
}

impl FlowControl {
    pub(crate) fn new(dependencies: &Dependencies) -> Arc<Self> {
        Arc::new(Self {
            budget: Arc::new(Budget::new(dependencies.config.inbound_budget_bytes)),
            lagging: AtomicBool::new(false),
            overload: Overload::new(),
            may_resume: Notify::new(),
        })
    }

    /// The memory for messages that are not in the log yet.
    #[inline]
    pub(crate) fn budget(&self) -> &Arc<Budget> {
        &self.budget
    }

    #[inline]
    pub(super) fn overload(&self) -> &Overload {
        &self.overload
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

    pub(crate) fn update_overload(&self, is_overloaded: bool) {
        if self.overload.update(is_overloaded) {
            self.may_resume.notify_waiters();
        }
    }

    /// Waits until routing has caught up with the log. Cancel safe: yes.
    pub(crate) async fn wait_for_routing(&self) {
        self.wait_while(|| self.is_lagging()).await;
    }

    /// Like [`Self::wait_for_routing`], but also waits while the client has used up its allowance
    /// during an [`Overload`].
    pub(crate) async fn wait_to_resume_publisher(&self, allowance: PublishAllowance) {
        self.wait_while(|| self.is_lagging() || allowance.must_pause(&self.overload)).await;
    }

    /// Waits until a heavy publisher may append a large batch. During an overload, the publisher
    /// takes a permit and then waits for the period to end, so each permit is used once per period.
    pub(crate) async fn wait_for_batch_permit(&self, weight: u32) -> BatchPermit {
        let permit = self.overload.acquire(weight).await;
        let period = self.overload.period();
        self.wait_while(|| self.overload.is_active_in(period)).await;
        permit
    }

    async fn wait_while(&self, is_paused: impl Fn() -> bool) {
        loop {
            let notified = self.may_resume.notified();
            tokio::pin!(notified);
            notified.as_mut().enable();
            if !is_paused() {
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
    queue_writer: Arc<QueueWriter>,
    progress: Arc<Progress>,
    peers: Option<Arc<Peers>>,
    max_bytes: u64,
    max_age: Duration,
}

impl LogMonitor {
    pub(crate) fn new(dependencies: &Dependencies, flow: &Arc<FlowControl>) -> Arc<Self> {
        Arc::new(Self {
            flow: Arc::clone(flow),
            log: Arc::clone(&dependencies.log),
            queue_writer: Arc::clone(&dependencies.queue_writer),
            progress: Arc::clone(&dependencies.progress),
            peers: dependencies.peers.clone(),
            max_bytes: dependencies.config.dispatch_lag_max_bytes,
            max_age: dependencies.config.dispatch_lag_max_age,
        })
    }

    /// Runs until the task is aborted. Also logs changes of the log's health.
    pub(crate) async fn run(self: Arc<Self>) {
        let backpressure = self.peers.as_ref().map(|peers| &peers.backpressure);
        let mut last_problem = None;
        loop {
            match backpressure {
                Some(backpressure) => {
                    drop(timeout(LOG_CHECK_INTERVAL, backpressure.changed()).await)
                }
                None => tokio::time::sleep(LOG_CHECK_INTERVAL).await,
            }
            let (bytes, age_ms) = self.log.lag();
            // Include the delay of writes to the durable queues. While the queues are unavailable,
            // the queue writer reports no lag, so publishers continue until it reaches its memory
            // limit.
            let age_ms = age_ms.max(self.queue_writer.lag().as_millis() as u64);
            metrics::LOG_LAG_BYTES.set(bytes as i64);
            metrics::LOG_LAG_MS.set(age_ms as i64);
            let max_age_ms = self.max_age.as_millis();
            // Messages for which another node has yet to pick a member of a shared group.
            let pending_pick_bytes = self.progress.pending_pick_bytes();
            let is_lagging = bytes > self.max_bytes
                || u128::from(age_ms) > max_age_ms
                || pending_pick_bytes > PENDING_PICKS_BYTES;
            if is_lagging != self.flow.is_lagging() {
                // Near the limit, the state can change often, so the log lines are throttled.
                if is_lagging {
                    if let Some(suppressed) = PAUSED_THROTTLE.ready() {
                        tracing::warn!(
                            bytes,
                            age_ms,
                            bytes_awaiting_other_nodes = pending_pick_bytes,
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
            if let Some(backpressure) = backpressure {
                backpressure.set_queues_unavailable(self.queue_writer.has_unavailable_shard());
            }
            let is_overloaded = backpressure.is_some_and(|state| state.should_pause_publishers());
            if is_overloaded && OVERLOAD_THROTTLE.ready().is_some() {
                tracing::info!("slowing publishers down: a node cannot route messages fast enough");
            }
            self.flow.update_overload(is_overloaded);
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
