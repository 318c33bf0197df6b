//! Reports a node that cannot start. Without storage, it knows neither silences nor other nodes, so
//! it calls the webhook of its configuration itself.

use std::convert::Infallible;
use std::time::Duration;

use sluice_telemetry::problems::{Finding, ProblemKind, Severity};
use sluice_telemetry::{clock, metrics};
use tokio::time::{Instant, sleep};

use super::config::Config;
use super::history::History;
use super::list::log_found;
use super::problem::Problem;
use super::webhook::Webhook;

const INTERVAL: Duration = Duration::from_millis(500);
const MAX_RETRY_PAUSE: Duration = Duration::from_mins(1);
/// Loading much data is normal, so it may take this many times as long as a wait.
const LOADING_FACTOR: u32 = 10;

pub struct StartupAlarm {
    node: String,
    patience: Duration,
    webhook: Option<Webhook>,
    problem: Option<Problem>,
    is_told: bool,
}

impl StartupAlarm {
    pub fn new(config: &Config, node: &str) -> Self {
        let (patience, webhook) = (config.startup_wait, config.webhook.webhook());
        Self { node: node.to_owned(), patience, webhook, problem: None, is_told: false }
    }

    /// Cancel this when the node has started. `waiting_for` returns `None` while it loads its data.
    pub async fn watch(&mut self, waiting_for: impl Fn() -> Option<String>) -> Infallible {
        let (started, since) = (Instant::now(), clock::wall_ms());
        sleep(self.patience).await;
        let cause = loop {
            match waiting_for() {
                Some(cause) => break cause,
                None if started.elapsed() < self.patience * LOADING_FACTOR => sleep(INTERVAL).await,
                None => break "it is still loading its data".to_owned(),
            }
        };
        let problem = Problem::new(self.finding(&cause), Some(&self.node), since);
        log_found(&problem);
        metrics::set_problems(vec![(ProblemKind::CannotStart, Severity::Critical)]);
        let problem = self.problem.insert(problem);
        if let Some(webhook) = &self.webhook {
            let mut pause = INTERVAL;
            while let Err(error) = webhook.send(problem, None).await {
                tracing::warn!(error, "cannot send a problem to the webhook; will retry");
                pause = (pause * 2).min(MAX_RETRY_PAUSE);
                sleep(pause).await;
            }
            self.is_told = true;
        }
        std::future::pending().await
    }

    fn finding(&self, cause: &str) -> Finding {
        let finding = Finding::new(
            ProblemKind::CannotStart,
            format!("the node {} has not started: {cause}", self.node),
            "all clients, unless another node serves them",
            "Read the node's log. In a cluster, check Kafka, Redis and the network to them. The \
             node keeps trying.",
        );
        finding.about(&self.node).critical_if(true)
    }

    /// The notifier then finds that the problem is over, and announces that like any other end.
    pub(super) fn record(self, history: &mut History, is_wanted: impl Fn(&str) -> bool) {
        let Some(problem) = self.problem else { return };
        history.note(problem.clone());
        match history.open(&problem.id).cloned() {
            Some(episode) if self.is_told => history.set_told(episode),
            Some(episode) if is_wanted(&problem.id) => history.set_missed(episode),
            Some(_) | None => {}
        }
    }
}
