//! Finds out whether this node alone cannot reach one of Kafka's brokers. Heartbeats do not show
//! that, because they pass only through the leader of the control log.
//!
//! A node asks for the bounds of one log after the other. If it gets no answer, its heartbeats name
//! that log, and the other nodes try it next. So if a log has no leader, all nodes soon report it,
//! and nothing moves. A late answer counts too: the clients of a node that gives way come to the
//! others all at once, which would make a slow Kafka slower.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_cluster_services::LogId;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::run::Run;

/// An attempt has failed if no answer comes in this time, not even to an earlier attempt.
const INTERVAL: Duration = Duration::from_secs(2);
/// A node is cut off after this many attempts in a row have failed only for it.
const ATTEMPTS_TO_CUT_OFF: u32 = 4;

pub(crate) async fn check_reach(run: Arc<Run>, downlink: LogId) {
    let logs: Vec<_> = run.layout.worked_logs().chain([downlink]).collect();
    let mut failures = 0;
    let mut attempts = JoinSet::new();
    for next in logs.into_iter().cycle() {
        let pause = sleep(INTERVAL);
        if run.peers.members().alive().count() > 1 || suspect(&run).is_some() {
            let log = suspect(&run).unwrap_or(next);
            let kafka = Arc::clone(&run.services.logs);
            attempts.spawn(async move { kafka.bounds(log).await.is_ok() });
            let has_failed = timeout(INTERVAL, any_succeeds(&mut attempts)).await != Ok(true);
            run.set_unreachable(run.settings.run, has_failed.then_some(log));
            failures = if has_failed && has_healthy_worker(&run) { failures + 1 } else { 0 };
            if failures == ATTEMPTS_TO_CUT_OFF {
                tracing::warn!(%log, "only this node cannot reach the Kafka broker of a log");
            }
            run.is_cut_off.store(failures >= ATTEMPTS_TO_CUT_OFF, Ordering::Relaxed);
        }
        pause.await;
    }
}

/// A success ends the other attempts, whose answers would say nothing about the next log.
async fn any_succeeds(attempts: &mut JoinSet<bool>) -> bool {
    while let Some(attempt) = attempts.join_next().await {
        if matches!(attempt, Ok(true)) {
            *attempts = JoinSet::new();
            return true;
        }
    }
    false
}

/// The log that this node cannot reach, or else one that another node cannot reach.
fn suspect(run: &Run) -> Option<LogId> {
    let members = run.peers.members();
    let mut unreachable = run.unreachable.lock();
    unreachable.retain(|other, _| members.is_active(*other));
    unreachable.get(&run.settings.run).or(unreachable.values().next()).copied()
}

/// Whether a node that works on partitions has just reported that it reaches its logs.
fn has_healthy_worker(run: &Run) -> bool {
    let ready: Vec<_> = run.state.lock().placement().ready().collect();
    let is_current = run.last_heartbeat.lock().elapsed() < INTERVAL;
    is_current && ready.iter().any(|worker| !run.unreachable.lock().contains_key(worker))
}
