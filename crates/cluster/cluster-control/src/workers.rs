//! Starts and stops the workers of this node.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_cluster_services::LogId;
use sluice_storage::{BoxFuture, StorageError};
use sluice_telemetry::metrics;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::record::Progress;
use crate::run::{Run, Workers};

/// The time for a last checkpoint.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a restart doubles within these limits while a worker keeps failing.
const MIN_RESTART_PAUSE: Duration = Duration::from_millis(50);
const MAX_RESTART_PAUSE: Duration = Duration::from_secs(1);
/// The health check shows temporary errors when they have recurred for this long.
const REPORTED_AFTER: Duration = Duration::from_mins(1);
/// A worker that has run for this long has recovered. An append to Kafka fails sooner.
const RECOVERED_AFTER: Duration = Duration::from_secs(40);
/// A partition is stalled when its worker has been starting for this long.
const STALLED_AFTER: Duration = Duration::from_secs(10);

pub(crate) type Work =
    Arc<dyn Fn(Assignment) -> BoxFuture<'static, Result<(), StorageError>> + Send + Sync>;

/// The order to work on one log. Another node can work on it at the same time.
#[derive(Clone)]
pub struct Assignment {
    run: Arc<Run>,
    log: LogId,
    stop: CancellationToken,
}

impl Assignment {
    pub fn log(&self) -> LogId {
        self.log
    }

    /// Waits until the partition has moved, or the node shuts down. The worker then has two seconds
    /// to save a checkpoint. Cancel safe: yes.
    pub async fn stopped(&self) {
        self.stop.cancelled().await;
    }

    fn is_stopped(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Sets what the health check says about this worker.
    fn set_problem(&self, problem: Option<String>) {
        let mut problems = self.run.worker_problems.lock();
        match problem {
            Some(problem) => problems.insert(self.log, problem),
            None => problems.remove(&self.log),
        };
    }

    /// Unless [`Self::end_start`] follows soon, the health check shows the partition as stalled. A
    /// start that fails counts towards the next one.
    pub fn begin_start(&self) {
        self.run.starting_workers.lock().entry(self.log).or_insert_with(Instant::now);
    }

    /// Call this when the worker serves its log.
    pub fn end_start(&self) {
        self.run.starting_workers.lock().remove(&self.log);
    }

    /// Sets what the next heartbeats say about this log.
    pub fn report(&self, progress: Progress) {
        self.run.progress.lock().insert(self.log, progress);
    }
}

pub(crate) fn stalled(run: &Run) -> Vec<LogId> {
    let starting = run.starting_workers.lock();
    let stalled = starting.iter().filter(|(_, since)| since.elapsed() >= STALLED_AFTER);
    stalled.map(|(log, _)| *log).collect()
}

/// Runs the worker of a log whenever it is placed on this node, until the node stops working.
pub(crate) async fn supervise(run: Arc<Run>, log: LogId, work: Work) {
    let is_stopping = || !run.offers_work.load(Ordering::Acquire);
    let is_here = |workers: &Workers| {
        workers.get(&log).is_some_and(|worker| worker.run() == run.settings.run)
    };
    loop {
        run.workers.wait_for(|workers| (is_stopping() || is_here(workers)).then_some(())).await;
        if is_stopping() {
            return;
        }
        tracing::debug!(%log, "starting a worker");
        let assignment = Assignment { run: Arc::clone(&run), log, stop: CancellationToken::new() };
        let mut working = Box::pin(work_until_stopped(&assignment, &work));
        tokio::select! {
            biased;
            () = run.workers.wait_for(|now| (is_stopping() || !is_here(now)).then_some(())) => {}
            () = &mut working => unreachable!("the assignment is stopped only below"),
        }
        assignment.stop.cancel();
        if timeout(STOP_TIMEOUT, working).await.is_err() {
            tracing::debug!(%log, "a worker did not stop in time");
        }
        assignment.set_problem(None);
        assignment.end_start();
    }
}

async fn work_until_stopped(assignment: &Assignment, work: &Work) {
    let log = assignment.log;
    let (mut pause, mut last_warning) = (MIN_RESTART_PAUSE, None::<Instant>);
    let mut failing_since = None;
    while !assignment.is_stopped() {
        let mut worker = work(assignment.clone());
        let outcome = match timeout(RECOVERED_AFTER, &mut worker).await {
            Ok(outcome) => outcome,
            Err(_) => {
                (pause, failing_since) = (MIN_RESTART_PAUSE, None);
                assignment.set_problem(None);
                worker.await
            }
        };
        if assignment.is_stopped() {
            return;
        }
        metrics::CLUSTER_WORKER_RESTARTS.inc();
        if let Err(error) = outcome
            && !assignment.run.peers.is_fenced()
        {
            if last_warning.is_none_or(|at| at.elapsed() >= Duration::from_mins(1)) {
                last_warning = Some(Instant::now());
                tracing::warn!(%log, %error, "restarting a worker from its checkpoint");
            }
            if failing_since.get_or_insert_with(Instant::now).elapsed() >= REPORTED_AFTER
                || matches!(error, StorageError::Damaged(_) | StorageError::Rejected(_))
            {
                let problem = format!("the worker of the log {log} keeps failing: {error}");
                assignment.set_problem(Some(problem));
            }
        }
        timeout(pause, assignment.stopped()).await.ok();
        pause = (pause * 2).min(MAX_RESTART_PAUSE);
    }
}
