//! Heartbeats, and failure detection.
//!
//! A node measures the silence of others in *rounds*: heartbeats of its own that went to Kafka and
//! back, one after the other. An outage of Kafka, or a pause of this node or of the whole machine,
//! thus counts as one round, however long it takes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sluice_cluster_services::LogId;
use sluice_storage::{PartitionStatus, RunId};
use sluice_telemetry::metrics;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::record::{Body, Progress};
use crate::run::Run;

const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The partitions of a run move when it has not read on for this long. A mistake is cheap, because
/// two workers on one partition do no harm.
const ROUNDS_TO_RELIEVE: u32 = 4;
/// A run that comes back was only slow, and moving partitions makes their new node slow in turn.
/// So each return triples the run's limit, until it has been punctual for this long.
const ROUNDS_TO_FORGET: u32 = 120;
/// After a run was last current, its clients are not expected on other nodes for this long. A late
/// message of theirs may then still sit in a socket for 1.6 seconds.
pub(crate) const CLIENTS_STAY: Duration = Duration::from_secs(1);
/// Other nodes take over a run's clients without its answer when it has not read on for this long.
/// That is at least 3 seconds, so no socket still holds an unchecked message (docs/decisions/019).
const ROUNDS_TO_TAKE_CLIENTS: u32 = 7;
/// A run has failed when it has written nothing for this long.
const ROUNDS_TO_FAIL: u32 = 12;
/// A relieved run waits this long before it asks for partitions again.
const ROUNDS_TO_RETURN: u32 = 20;
/// The main runtime hangs if it has not started a task for this many heartbeats.
const HEARTBEATS_TO_HANG: u32 = 20;

/// Watches the main runtime from the [urgent one](crate::Settings::urgent_runtime).
#[derive(Default)]
struct Watchdog {
    probe: Option<JoinHandle<()>>,
    missed: u32,
}

impl Watchdog {
    /// Call this once per heartbeat. A node may block its runtime while it starts or stops.
    fn finds_hang(&mut self, run: &Run) -> bool {
        if run.settings.urgent_runtime.is_none() || !run.offers_work.load(Ordering::Acquire) {
            return false;
        }
        if self.probe.as_ref().is_none_or(JoinHandle::is_finished) {
            *self = Self { probe: Some(run.spawn("watchdog probe", async {})), missed: 0 };
        }
        self.missed = self.missed.saturating_add(1);
        if self.missed == HEARTBEATS_TO_HANG {
            tracing::error!("this node hangs; pausing its heartbeats so that others take over");
        }
        self.missed >= HEARTBEATS_TO_HANG
    }
}

pub(crate) async fn send_heartbeats(run: Arc<Run>) {
    let mut watchdog = Watchdog::default();
    loop {
        while watchdog.finds_hang(&run) {
            sleep(HEARTBEAT_INTERVAL).await;
        }
        let own = run.logs_of(run.settings.run).into_iter().map(|log| (log, run.progress(log)));
        let progress = own.filter(|(_, progress)| *progress != Progress::default()).collect();
        let unreachable = run.unreachable.lock().get(&run.settings.run).copied();
        run.appender.announce(Body::Heartbeat { read_to: run.position(), progress, unreachable });
        run.appender.run_callbacks();
        sleep(HEARTBEAT_INTERVAL).await;
    }
}

/// Takes the progress from the heartbeat of another run.
pub(crate) fn note_progress(run: &Run, worker: RunId, reported: &[(LogId, Progress)]) {
    for log in run.logs_of(worker) {
        let found = reported.iter().find(|(reported, _)| *reported == log);
        run.progress.lock().insert(log, found.map(|(_, progress)| *progress).unwrap_or_default());
    }
}

/// Shows each partition's node and lag in [`Peers`](sluice_storage::Peers).
pub(crate) fn show_partitions(run: &Run) {
    let members = run.peers.members();
    let status = |log: LogId| {
        let worker = run.workers.borrow().get(&log).copied();
        let node = worker.and_then(|at| members.by_run(at.run())).map(|(node, _)| node.to_owned());
        let Progress { lag_records, lag_bytes, lag_ms, .. } = run.progress(log);
        let (log, partition) = (log.topic.name(), log.partition);
        PartitionStatus { log, partition, node, lag_records, lag_bytes, lag_ms }
    };
    metrics::CLUSTER_PARTITIONS.set(run.logs_of(run.settings.run).len() as i64);
    run.peers.set_partitions(run.layout.worked_logs().map(status).collect());
}

#[derive(Default)]
pub(crate) struct FailureDetector {
    /// The round ends with this run's first heartbeat above this sequence number.
    round_began: u64,
    others: BTreeMap<RunId, Silence>,
    rounds_without_work: u32,
}

/// In rounds.
#[derive(Default)]
struct Silence {
    without_record: u32,
    without_progress: u32,
    punctual: u32,
    /// How often the run has come back after it was taken for silent.
    returns: u32,
    /// A run makes no progress while it loads its tables, which does not count as a return.
    has_worked: bool,
}

impl Silence {
    fn add_round(&mut self) {
        self.without_record += 1;
        self.without_progress += 1;
        let is_punctual = self.without_progress < ROUNDS_TO_RELIEVE;
        self.punctual = if is_punctual { self.punctual + 1 } else { 0 };
        if self.punctual == ROUNDS_TO_FORGET {
            self.returns = 0;
        }
    }

    fn is_too_long(&self) -> bool {
        self.without_progress >= ROUNDS_TO_RELIEVE * 3_u32.pow(self.returns.min(3))
    }
}

impl FailureDetector {
    /// Call this for each record of another run.
    pub(crate) fn heard(&mut self, other: RunId, shows_progress: bool) {
        if let Some(silence) = self.others.get_mut(&other) {
            silence.without_record = 0;
            if shows_progress {
                silence.returns += u32::from(silence.has_worked && silence.is_too_long());
                silence.without_progress = 0;
            }
        }
    }

    pub(crate) fn heard_own_heartbeat(&mut self, run: &Run, sequence: u64) {
        if sequence <= self.round_began {
            return;
        }
        *run.last_heartbeat.lock() = Instant::now();
        self.round_began = run.appender.appended();
        let members = run.peers.members();
        self.others.retain(|other, _| members.is_active(*other));
        let mut silent = Vec::new();
        for (node, other) in members.alive().filter(|(_, other)| other.run != run.settings.run) {
            let silence = self.others.entry(other.run).or_default();
            silence.add_round();
            silence.has_worked |= run.state.lock().placement().is_ready(other.run);
            if silence.without_record >= ROUNDS_TO_FAIL {
                tracing::warn!(node, "a node has missed its heartbeats, declaring it failed");
                run.appender.announce(Body::Fail(other.run));
            }
            if silence.is_too_long() {
                silent.push(other.run);
            }
        }
        if run.offers_work.load(Ordering::Acquire) {
            self.move_partitions(run, &silent);
        }
        silent.retain(|other| self.others[other].without_progress >= ROUNDS_TO_TAKE_CLIENTS);
        run.peers.set_silent(silent);
    }

    fn move_partitions(&mut self, run: &Run, silent: &[RunId]) {
        let (stuck, working): (Vec<_>, Vec<_>) =
            run.state.lock().placement().ready().partition(|ready| silent.contains(ready));
        let is_cut_off = run.is_cut_off.load(Ordering::Relaxed);
        let may_return = !is_cut_off && self.rounds_without_work >= ROUNDS_TO_RETURN;
        if working.contains(&run.settings.run) {
            self.rounds_without_work = 0;
            if is_cut_off && working.len() > 1 {
                run.appender.announce(Body::Relieve(run.settings.run));
            }
        } else if working.is_empty() || may_return {
            run.appender.announce(Body::Ready);
        } else {
            self.rounds_without_work += 1;
            return;
        }
        stuck.into_iter().for_each(|other| run.appender.announce(Body::Relieve(other)));
    }
}
