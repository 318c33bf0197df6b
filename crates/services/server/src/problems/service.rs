//! Runs the checks, and keeps the list, the metrics, the history and the webhook in step.

use std::cmp::Reverse;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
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
use super::runs::Runs;
use super::silences::{Silence, SilenceError, Silences};
use super::startup::StartupAlarm;
use super::webhook::{Target, WebhookChoice, WebhookError};
use crate::monitoring::{Monitoring, NodeReport};

const INTERVAL: Duration = Duration::from_secs(1);
/// How long a problem stays in the list after its cause has gone.
const LINGER: Duration = Duration::from_secs(10);
/// After a start, the checks need this long to find a lasting problem again.
const WARM_UP: Duration = Duration::from_secs(30);
/// After a restart, a subscriber needs this long to reconnect and to be found slow again.
const SLOW_AGAIN: Duration = Duration::from_secs(150);
const BEFORE_RESTART: &str = "from before the restart: ";
/// Unavailable storage delays a notification or a shutdown by at most this long.
const STORAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a notification waits for the end of its problem to be stored.
const END_TIMEOUT: Duration = Duration::from_millis(500);
const MAX_RETRY_PAUSE: Duration = Duration::from_mins(1);

/// The problems of the whole cluster, as this node knows them.
pub struct Problems {
    config: Config,
    monitoring: Arc<Monitoring>,
    silences: Arc<Silences>,
    tables: Arc<dyn TableStore>,
    webhook: Arc<WebhookChoice>,
    list: Mutex<List>,
    history: Mutex<History>,
    log: Arc<dyn EventLog>,
    log_position: AtomicU64,
    is_notifier: AtomicBool,
    /// Set by [`Self::start`].
    runs: OnceLock<Runs>,
    /// The list has the findings of all checks.
    is_complete: AtomicBool,
}

impl Problems {
    pub fn new(
        config: Config,
        monitoring: Arc<Monitoring>,
        silences: Arc<Silences>,
        tables: Arc<dyn TableStore>,
        log: Arc<dyn EventLog>,
        webhook: Arc<WebhookChoice>,
    ) -> Arc<Self> {
        Arc::new(Self {
            webhook,
            config,
            monitoring,
            silences,
            tables,
            list: Mutex::default(),
            history: Mutex::default(),
            log,
            log_position: AtomicU64::new(0),
            is_notifier: AtomicBool::new(false),
            runs: OnceLock::new(),
            is_complete: AtomicBool::new(false),
        })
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

    pub fn webhook(&self) -> &WebhookChoice {
        &self.webhook
    }

    /// Sets or removes the webhook of all nodes.
    pub async fn set_webhook(&self, target: Option<Target>) -> Result<(), WebhookError> {
        self.webhook.store(&*self.tables, target).await
    }

    /// Adds a slow start to the history.
    pub fn note_start(&self, alarm: StartupAlarm) {
        let has_webhook = self.webhook.current().is_some();
        alarm.record(&mut self.history.lock(), |id| has_webhook && self.silences.of(id).is_none());
    }

    /// Runs until the task is aborted. The loops are separate, so that neither storage nor the
    /// webhook can hold up the checks.
    pub fn start(self: Arc<Self>, checks: Checks) -> JoinHandle<()> {
        let cluster_node = self.monitoring.store().map(|_| self.monitoring.node_id());
        self.runs.get_or_init(|| Runs::new(cluster_node, checks));
        task::spawn("problems", async move {
            let Some(runs) = self.runs.get() else { return };
            tokio::join!(
                self.keep_checking(runs),
                runs.keep_saving(),
                self.keep_history(),
                self.keep_notifying(),
                watch_redis_memory(self.monitoring.store())
            );
        })
    }

    /// Records a clean shutdown. Call this after the task was aborted and the sessions have ended.
    pub async fn stop(&self) {
        if let Some(runs) = self.runs.get() {
            tokio::join!(runs.save_stop(), self.sync_history());
        }
    }

    /// Stores the changes to the history, and loads those of other nodes.
    async fn sync_history(&self) {
        if let Ok(Err(error)) = timeout(STORAGE_TIMEOUT, self.exchange_records()).await {
            tracing::debug!(%error, "cannot store the history of problems; will retry");
        }
    }

    /// Tells the other nodes that the reports of this node end on purpose.
    pub async fn announce_stop(&self) {
        timeout(STORAGE_TIMEOUT, self.monitoring.report_stop()).await.ok();
    }

    async fn store_records(&self) -> Result<(), StorageError> {
        let records = self.history.lock().unstored();
        if !records.is_empty() {
            self.log.append(records.clone()).await?;
            self.history.lock().set_stored(&records);
        }
        Ok(())
    }

    async fn exchange_records(&self) -> Result<(), StorageError> {
        self.store_records().await?;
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

    async fn keep_checking(self: &Arc<Self>, runs: &Runs) {
        loop {
            let this = Arc::clone(self);
            runs.with_checks(move |checks| this.check(checks)).await;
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
        let reported = reported.filter_map(|problem| Problem::deserialize(problem).ok());
        found.extend(reported.filter(|problem| !self.list.lock().is_outdated(problem)));
        let held = self.held_over_restart(&reports);
        found.extend(held.filter(|held| found.iter().all(|other| other.id != held.id)));
        self.list.lock().update(merge(found), LINGER.min(self.config.window));
        self.is_complete.store(checks.are_complete(&reports), Ordering::Release);
        self.monitoring.set_slow_subscribers(checks.slow_subscribers());

        let current = self.list.lock().problems();
        let (silenced, active): (Vec<_>, Vec<_>) =
            current.iter().partition(|problem| self.silences.of(&problem.id).is_some());
        let series = |problem: &Problem| Some((problem.known_kind()?, problem.severity));
        metrics::set_problems(active.into_iter().filter_map(series).collect());
        metrics::PROBLEMS_SILENCED.set(silenced.len() as i64);
        metrics::PROBLEM_CHECKS.observe(started.elapsed());
    }

    /// A restart ends the connections of slow subscribers, but does not cure them.
    fn held_over_restart(&self, reports: &[NodeReport]) -> Option<Problem> {
        let restart_ms = reports.iter().map(NodeReport::started_or_left_at).max()?;
        let elapsed = Duration::from_millis(clock::wall_ms().abs_diff(restart_ms));
        let open = self.history.lock().open_before(ProblemKind::SlowSubscriber, restart_ms);
        let mut held = open.filter(|_| elapsed < SLOW_AGAIN.min(3 * self.config.window))?;
        if !held.summary.contains(BEFORE_RESTART) {
            held.summary.insert_str(0, BEFORE_RESTART);
        }
        Some(held)
    }

    async fn keep_history(&self) {
        let warm_at = Instant::now() + WARM_UP.min(self.config.window);
        loop {
            // In this order, a new notifier reads the records of the previous one before it acts.
            let is_notifier = self.monitoring.is_oldest_node();
            self.sync_history().await;
            self.is_notifier.store(is_notifier, Ordering::Relaxed);
            if is_notifier {
                let is_complete = self.is_complete.load(Ordering::Acquire);
                let current = self.list.lock().problems();
                let mut history = self.history.lock();
                if is_complete && Instant::now() >= warm_at {
                    history.end_all_except(&current, clock::wall_ms());
                }
                current.into_iter().for_each(|problem| history.note(problem));
            }
            sleep(self.interval()).await;
        }
    }

    async fn keep_notifying(&self) {
        let mut pause = self.interval();
        loop {
            timeout(pause, self.webhook.changed()).await.ok();
            match self.notify().await {
                Ok(()) => {
                    problems::clear(ProblemKind::WebhookFailing, "");
                    pause = self.interval();
                }
                Err(error) => {
                    problems::raise(Finding::new(
                        ProblemKind::WebhookFailing,
                        format!("cannot send problems to the webhook: {error}"),
                        "operators who rely on notifications",
                        "Check the receiver, and the URL and format in the console or in \
                         `problems.webhook`. Sluice keeps trying.",
                    ));
                    pause = (pause * 2).min(MAX_RETRY_PAUSE);
                }
            }
        }
    }

    /// Tries all notifications that are due, so that one which the receiver rejects does not hold
    /// up the others.
    async fn notify(&self) -> Result<(), String> {
        let Some(webhook) = self.webhook.current() else { return Ok(()) };
        let current = self.list.lock().problems();
        let untold = self.history.lock().untold(|problem| {
            problem.severity >= webhook.target.min_severity
                && problem.known_kind() != Some(ProblemKind::WebhookFailing)
                && current.iter().any(|other| other.id == problem.id)
                && self.silences.of(&problem.id).is_none()
        });
        // If a crash lost an end that was sent, the next occurrence would count as already told.
        if untold.iter().any(|episode| episode.until().is_some()) {
            timeout(END_TIMEOUT, self.store_records()).await.ok();
        }
        let (mut failed, mut outcome) = (Vec::new(), Ok(()));
        for episode in untold {
            let id = episode.problem().id.clone();
            // The notifications about one problem must stay in order.
            if !self.is_notifier.load(Ordering::Relaxed) || failed.contains(&id) {
                continue;
            }
            match webhook.send(episode.problem(), episode.until()).await {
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
