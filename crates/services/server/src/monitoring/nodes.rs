//! Exchanges reports with the other nodes, and keeps the newest report of each.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use serde_json::Value;
use sluice_mqtt::natural_order;
use sluice_storage::{NodeReports, Peers, StorageError};
use sluice_telemetry::clock;
use sluice_tenants::Tenants;
use tokio::sync::watch;

use super::listeners::ListenerReport;
use super::report::{Departure, NodeReport, Problem, Reporter, SlowSubscriber};
use super::series::{Measure, Recorder, TimeSeries};
use super::tenant_rates::TenantRates;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A node that has not reported for this long is considered down, unless it has heartbeats.
const DOWN_AFTER_MS: u64 = 20_000;
/// The report of a node that has not reported for this long is deleted.
const REMOVE_AFTER_MS: u64 = 24 * 3600 * 1000;
/// The same for a node that has shut down cleanly, as when a cluster is scaled down.
const REMOVE_STOPPED_AFTER_MS: u64 = 10 * 60 * 1000;

/// The reports of all nodes, and time series of the whole cluster.
pub struct Monitoring {
    node: Arc<str>,
    /// Whether an administrator has taken this node out of service.
    draining: watch::Sender<bool>,
    /// Where the nodes of a cluster exchange their reports. `None` on a single node.
    store: Option<Arc<dyn NodeReports>>,
    peers: Option<Arc<Peers>>,
    reports: RwLock<Vec<NodeReport>>,
    /// For the next report of this node.
    findings: Mutex<Vec<Value>>,
    slow_subscribers: Mutex<Vec<SlowSubscriber>>,
    recorder: Mutex<Recorder>,
}

impl Monitoring {
    pub fn new(
        node: Arc<str>,
        draining: watch::Sender<bool>,
        store: Option<Arc<dyn NodeReports>>,
        peers: Option<Arc<Peers>>,
    ) -> Self {
        Self {
            node,
            draining,
            store,
            peers,
            reports: RwLock::default(),
            findings: Mutex::default(),
            slow_subscribers: Mutex::default(),
            recorder: Mutex::default(),
        }
    }

    /// The ID of this node.
    pub fn node_id(&self) -> &str {
        &self.node
    }

    /// Returns the newest report of every node, this one first.
    pub fn reports(&self) -> Vec<NodeReport> {
        let now_ms = clock::wall_ms();
        let mut reports = self.reports.read().clone();
        for report in &mut reports {
            if report.updated_at + DOWN_AFTER_MS < now_ms {
                let has_heartbeats = self.peers.as_ref().is_some_and(|peers| {
                    peers.members().is_alive(&report.node_id) && !peers.is_silent(&report.node_id)
                });
                report.set_stale(has_heartbeats);
            }
        }
        reports.sort_by(|a, b| natural_order(&a.node_id, &b.node_id));
        reports.sort_by_key(|report| report.node_id != *self.node);
        reports
    }

    pub(crate) fn store(&self) -> Option<&dyn NodeReports> {
        self.store.as_deref()
    }

    pub(crate) fn set_findings(&self, findings: Vec<Value>) {
        *self.findings.lock() = findings;
    }

    pub(crate) fn set_slow_subscribers(&self, clients: Vec<SlowSubscriber>) {
        *self.slow_subscribers.lock() = clients;
    }

    /// Whether no node that still reports has joined the cluster before this one. While Redis is
    /// unavailable, this holds for every node.
    pub(crate) fn is_oldest_node(&self) -> bool {
        let Some(peers) = &self.peers else { return true };
        let (members, reports) = (peers.members(), self.reports());
        let is_silent = |node: &str| {
            node != &*self.node && reports.iter().any(|r| r.node_id == node && r.is_stale())
        };
        let reporting = members.alive().filter(|(node, _)| !is_silent(node));
        let oldest = reporting.min_by_key(|(_, member)| member.joined);
        oldest.is_some_and(|(node, _)| node == &*self.node)
    }

    /// Returns the measurements of the last `period`.
    pub fn series(&self, period: Duration) -> TimeSeries {
        self.recorder.lock().series(period, clock::wall_ms())
    }

    /// Returns the start and the average of each complete minute of the last week, oldest first.
    pub fn minutes(&self, measure: Measure) -> Vec<(u64, f32)> {
        self.recorder.lock().minutes(measure, clock::wall_ms())
    }

    pub(super) fn recorder(&self) -> &Mutex<Recorder> {
        &self.recorder
    }

    pub(super) fn stores_series(&self) -> bool {
        self.peers.as_ref().is_none_or(|peers| peers.is_table_writer())
    }

    /// Makes a node drain, or accept clients again. In a cluster, this takes effect at the node's
    /// next report.
    pub async fn set_draining(
        &self,
        node: &NodeReport,
        draining: bool,
    ) -> Result<(), StorageError> {
        let Some(store) = &self.store else {
            self.draining.send_replace(draining);
            return Ok(());
        };
        store.set_drain_request(&node.node_id, draining.then_some(node.started_at)).await
    }

    /// Returns the ID and start time of each node that an administrator has asked to drain. Always
    /// empty on a single node.
    pub async fn drain_requests(&self) -> Result<Vec<(String, u64)>, StorageError> {
        match &self.store {
            Some(store) => store.drain_requests().await,
            None => Ok(Vec::new()),
        }
    }

    /// Updates the reports and the time series until the task is aborted. `problems` checks the
    /// health of this node, and `integrations` returns the state of its integrations.
    pub async fn run(
        self: Arc<Self>,
        problems: impl Fn() -> Vec<Problem> + Send + Sync + 'static,
        integrations: impl Fn() -> BTreeMap<String, Value> + Send + Sync + 'static,
        listeners: impl Fn() -> Vec<ListenerReport> + Send + Sync + 'static,
        tenants: Arc<Tenants>,
    ) {
        let problems = Arc::new(problems);
        let mut tenant_rates = TenantRates::new(tenants);
        let mut reporter = Reporter::new(Arc::clone(&self.node));
        loop {
            let check = Arc::clone(&problems);
            // The health check may block.
            let found = tokio::task::spawn_blocking(move || check()).await.unwrap_or_default();
            // If the store is not available, the node keeps its current drain state.
            if let Some(store) = &self.store
                && let Ok(requests) = store.drain_requests().await
            {
                // A request contains the start time, so that it does not outlast a restart.
                let this_run = (self.node.to_string(), reporter.started_at);
                let is_requested = requests.contains(&this_run);
                self.draining.send_if_modified(|state| {
                    std::mem::replace(state, is_requested) != is_requested
                });
            }
            let mut own_report = reporter.report(found, *self.draining.borrow());
            own_report.integrations = integrations();
            own_report.listeners = Some(listeners());
            own_report.findings = self.findings.lock().clone();
            own_report.slow_subscribers = Some(self.slow_subscribers.lock().clone());
            own_report.tenants = tenant_rates.measure();
            let mut others = match &self.store {
                Some(store) => self.exchange(&**store, &own_report).await,
                None => Vec::new(),
            };
            let now_ms = clock::wall_ms();
            let recent = || others.iter().filter(|it| it.updated_at + DOWN_AFTER_MS >= now_ms);
            let load = recent().fold(own_report.load, |sum, report| sum.plus(&report.load));
            tenant_rates.set_other_nodes(&Vec::from_iter(recent().map(|report| &report.tenants)));
            others.iter_mut().chain([&mut own_report]).for_each(|report| report.tenants.clear());
            self.recorder.lock().add(now_ms, &load);
            *self.reports.write() = std::iter::once(own_report).chain(others).collect();
            tokio::time::sleep(REPORT_INTERVAL).await;
        }
    }

    /// Marks the last report of this node. Call this after [`Self::run`] was aborted.
    pub(crate) async fn report_stop(&self) {
        let last = self.reports.read().first().cloned();
        if let (Some(store), Some(mut last)) = (&self.store, last) {
            let running = self.reports.read().iter().filter(|node| !node.has_left()).count();
            last.nodes_before_stop = Some(running);
            self.exchange(&**store, &last).await;
        }
    }

    /// Stores the report of this node, and returns those of the other nodes. If the store is not
    /// available, returns their previous reports.
    async fn exchange(&self, store: &dyn NodeReports, own_report: &NodeReport) -> Vec<NodeReport> {
        let text = serde_json::to_string(own_report).unwrap_or_default();
        let mut others: Vec<NodeReport> = match store.exchange(text).await {
            Ok(texts) => texts.iter().filter_map(|text| serde_json::from_str(text).ok()).collect(),
            Err(_) => self.reports.read().clone(),
        };
        others.retain(|report| report.node_id != *self.node);
        if let Some(peers) = &self.peers {
            let (members, previous) = (peers.members(), self.reports.read());
            others.iter_mut().for_each(|other| other.note_departure(&members, &previous));
        }
        let now_ms = clock::wall_ms();
        let is_outdated = |other: &mut NodeReport| match other.departure() {
            Some(Departure::Stopped) => other.updated_at + REMOVE_STOPPED_AFTER_MS < now_ms,
            Some(Departure::Failed) | None => other.updated_at + REMOVE_AFTER_MS < now_ms,
        };
        for stale in others.extract_if(.., is_outdated) {
            if let Err(error) = store.remove(&stale.node_id).await {
                tracing::debug!(%error, node = stale.node_id, "cannot remove a stale node report");
            }
        }
        others
    }
}
