//! Runs the checks, and keeps the list, the metrics, the history and the webhook in step.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use sluice_storage::{EventLog, StorageError, TableStore};
use sluice_telemetry::problems::{self, Finding, ProblemKind};
use sluice_telemetry::{clock, metrics, task};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::checks::{Checks, watch_redis_memory};
use super::config::Config;
use super::history::{Episode, History};
use super::list::List;
use super::problem::{Problem, merge};
use super::silences::{Silence, SilenceError, Silences};
use super::webhook::Webhook;
use crate::monitoring::Monitoring;

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a problem stays in the list after its cause has gone.
const LINGER: Duration = Duration::from_secs(10);
/// After a start, the checks need this long to find a lasting problem again.
const WARM_UP: Duration = Duration::from_secs(30);
/// Unavailable storage delays a notification or a shutdown by at most this long.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// The problems of the whole cluster, as this node knows them.
pub struct Problems {
    config: Config,
    monitoring: Arc<Monitoring>,
    silences: Arc<Silences>,
    tables: Arc<dyn TableStore>,
    webhook: Option<Webhook>,
    list: Mutex<List>,
    history: Mutex<History>,
    log: Arc<dyn EventLog>,
    log_position: AtomicU64,
    is_notifier: AtomicBool,
}

impl Problems {
    pub fn new(
        config: Config,
        monitoring: Arc<Monitoring>,
        silences: Arc<Silences>,
        tables: Arc<dyn TableStore>,
        log: Arc<dyn EventLog>,
    ) -> Result<Arc<Self>, String> {
        Ok(Arc::new(Self {
            webhook: Webhook::new(&config)?,
            config,
            monitoring,
            silences,
            tables,
            list: Mutex::default(),
            history: Mutex::default(),
            log,
            log_position: AtomicU64::new(0),
            is_notifier: AtomicBool::new(false),
        }))
    }

    /// Returns the current problems, including silenced ones: the most severe first, and then the
    /// oldest.
    pub fn current(&self) -> Vec<Problem> {
        let mut current = self.list.lock().problems();
        let history = self.history.lock();
        for problem in &mut current {
            // The time in the history is the same on all nodes, and survives a restart.
            if let Some(episode) = history.open(&problem.id) {
                problem.since = episode.problem().since;
            }
        }
        current.sort_by_key(|problem| (Reverse(problem.severity), problem.since));
        current
    }

    /// Returns past and current problems, the newest first.
    pub fn history(&self) -> Vec<Episode> {
        let mut episodes = self.history.lock().episodes().to_vec();
        episodes.sort_by_key(|episode| Reverse(episode.problem().since));
        episodes
    }

    pub fn silences(&self) -> &Silences {
        &self.silences
    }

    pub async fn silence(&self, silence: &Silence) -> Result<(), SilenceError> {
        self.silences.add(&*self.tables, silence).await
    }

    pub async fn unsilence(&self, id: &str) -> Result<(), SilenceError> {
        self.silences.remove(&*self.tables, id).await
    }

    pub fn webhook(&self) -> Option<&Webhook> {
        self.webhook.as_ref()
    }

    /// Runs until the task is aborted. The loops are separate, so that neither storage nor the
    /// webhook can hold up the checks.
    pub fn start(self: Arc<Self>, checks: Checks) -> JoinHandle<()> {
        task::spawn("problems", async move {
            tokio::join!(
                self.keep_checking(checks),
                self.keep_history(),
                self.keep_notifying(),
                watch_redis_memory(self.monitoring.store())
            );
        })
    }

    /// Stores the changes to the history, and loads those of other nodes. Call this once more
    /// after the task was aborted.
    pub async fn sync_history(&self) {
        if let Ok(Err(error)) = timeout(STORAGE_TIMEOUT, self.exchange_records()).await {
            tracing::debug!(%error, "cannot store the history of problems; will retry");
        }
    }

    /// Tells the other nodes that the reports of this node end on purpose.
    pub async fn announce_stop(&self) {
        timeout(STORAGE_TIMEOUT, self.monitoring.report_stop()).await.ok();
    }

    async fn exchange_records(&self) -> Result<(), StorageError> {
        let records = self.history.lock().unstored();
        if !records.is_empty() {
            self.log.append(records.clone()).await?;
            self.history.lock().set_stored(&records);
        }
        loop {
            let page = self.log.read(self.log_position.load(Ordering::Relaxed)).await?;
            let Some((position, _)) = page.last() else { return Ok(()) };
            page.iter().for_each(|(_, record)| self.history.lock().load(record));
            self.log_position.store(*position, Ordering::Relaxed);
        }
    }

    /// Even a short window needs several checks.
    fn interval(&self) -> Duration {
        INTERVAL.min(self.config.window / 6)
    }

    async fn keep_checking(self: &Arc<Self>, checks: Checks) {
        let checks = Arc::new(Mutex::new(checks));
        loop {
            let (this, checks) = (Arc::clone(self), Arc::clone(&checks));
            // The error only says that a check has panicked, which was logged.
            drop(tokio::task::spawn_blocking(move || this.check(&mut checks.lock())).await);
            sleep(self.interval()).await;
        }
    }

    fn check(&self, checks: &mut Checks) {
        let started = Instant::now();
        let (node, reports) = (self.monitoring.node_id(), self.monitoring.reports());
        let mut found = checks.run(node, &reports);
        self.monitoring.set_findings(found.iter().map(|problem| json!(problem)).collect());
        let others = reports.iter().filter(|other| other.node_id != node && !other.has_left());
        let reported = others.flat_map(|other| &other.findings);
        found.extend(reported.filter_map(|problem| Problem::deserialize(problem).ok()));
        self.list.lock().update(merge(found), LINGER.min(self.config.window));

        let current = self.list.lock().problems();
        let (silenced, active): (Vec<_>, Vec<_>) =
            current.iter().partition(|problem| self.silences.of(&problem.id).is_some());
        let series = |problem: &Problem| Some((problem.known_kind()?, problem.severity));
        metrics::set_problems(active.into_iter().filter_map(series).collect());
        metrics::PROBLEMS_SILENCED.set(silenced.len() as i64);
        metrics::PROBLEM_CHECKS.observe(started.elapsed());
    }

    async fn keep_history(&self) {
        let warm_at = Instant::now() + WARM_UP.min(self.config.window);
        loop {
            // In this order, a new notifier reads the records of the previous one before it acts.
            let is_notifier = self.monitoring.is_oldest_node();
            self.sync_history().await;
            self.is_notifier.store(is_notifier, Ordering::Relaxed);
            if is_notifier {
                let current = self.list.lock().problems();
                let mut history = self.history.lock();
                if Instant::now() >= warm_at {
                    history.end_all_except(&current, clock::wall_ms());
                }
                current.into_iter().for_each(|problem| history.note(problem));
            }
            sleep(self.interval()).await;
        }
    }

    async fn keep_notifying(&self) {
        let Some(webhook) = &self.webhook else { return };
        let mut pause = self.interval();
        loop {
            sleep(pause).await;
            match self.notify(webhook).await {
                Ok(()) => {
                    problems::clear(ProblemKind::WebhookFailing, "");
                    pause = self.interval();
                }
                Err(error) => {
                    problems::raise(Finding::new(
                        ProblemKind::WebhookFailing,
                        format!("cannot send problems to the webhook: {error}"),
                        "operators who rely on notifications",
                        "Check the receiver and `problems.webhook.url`. Sluice keeps trying.",
                    ));
                    pause = (pause * 2).min(MAX_RETRY_PAUSE);
                }
            }
        }
    }

    /// Tries all notifications that are due, so that one which the receiver rejects does not hold
    /// up the others.
    async fn notify(&self, webhook: &Webhook) -> Result<(), String> {
        let current = self.list.lock().problems();
        let untold = self.history.lock().untold(|problem| {
            problem.severity >= self.config.webhook_min_severity
                && problem.known_kind() != Some(ProblemKind::WebhookFailing)
                && current.iter().any(|other| other.id == problem.id)
                && self.silences.of(&problem.id).is_none()
        });
        let (mut failed, mut outcome) = (Vec::new(), Ok(()));
        for episode in untold {
            let id = episode.problem().id.clone();
            // The notifications about one problem must stay in order.
            if !self.is_notifier.load(Ordering::Relaxed) || failed.contains(&id) {
                continue;
            }
            match webhook.send(&episode).await {
                Ok(()) => self.history.lock().set_told(episode),
                Err(error) => {
                    self.history.lock().set_missed(episode);
                    failed.push(id);
                    outcome = Err(error);
                }
            }
        }
        outcome
    }
}
