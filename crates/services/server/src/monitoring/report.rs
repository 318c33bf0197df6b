//! What a node reports about itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sluice_storage::cluster::Members;
use sluice_telemetry::{Direction, DropReason, clock, dropped_so_far, metrics};
use tokio::time::Instant;

use super::listeners::ListenerReport;
use super::tenant_rates::Demands;

/// The shortest period over which a rate is computed. It prevents a division by zero.
const MIN_RATE_PERIOD_SECONDS: f64 = 0.1;

/// An unhealthy component of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub component: String,
    /// `DEGRADED` or `DOWN`.
    pub status: String,
    pub message: String,
}

/// A connected client whose messages wait.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SlowSubscriber {
    pub client_id: String,
    pub delay_ms: u64,
    /// The unacknowledged messages, including those in flight.
    pub messages: u64,
    pub in_flight: u16,
}

/// The health and the load of one node. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct NodeReport {
    pub node_id: String,
    pub version: String,
    /// `None`: the report comes from an older version.
    pub commit: Option<String>,
    /// `UP`, `DEGRADED` or `DOWN`.
    pub status: String,
    pub problems: Vec<Problem>,
    /// An administrator has taken the node out of service. `connections` counts the remaining
    /// clients.
    pub draining: bool,
    pub started_at: u64,
    pub updated_at: u64,
    /// 100 means that one processor is fully used.
    pub cpu_percent: f64,
    pub memory_bytes: u64,
    pub subscriptions: u64,
    pub retained_messages: u64,
    #[serde(flatten)]
    pub load: Load,
    /// The state of the integrations that run on the node, by id. Absent in reports of older
    /// versions.
    #[serde(default)]
    pub integrations: BTreeMap<String, Value>,
    /// `None`: the report is too old, or comes from an older version.
    pub listeners: Option<Vec<ListenerReport>>,
    /// What the node contributes to the list of problems.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<Value>,
    /// `None`: the report is too old, or comes from an older version.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow_subscribers: Option<Vec<SlowSubscriber>>,
    /// Only filled while the nodes exchange their reports.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) tenants: Demands,
    /// Set in the last report before a clean shutdown: how many nodes ran, including this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) nodes_before_stop: Option<usize>,
    #[serde(skip)]
    departure: Option<Departure>,
    #[serde(skip)]
    is_stale: bool,
}

/// How a node has left the cluster since its last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    Stopped,
    Failed,
}

/// The load of a node. All rates are per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Load {
    pub connections: u64,
    /// The rate of accepted MQTT connections. Absent in reports of older versions.
    #[serde(default)]
    pub connects_per_second: f64,
    pub messages_in_per_second: f64,
    pub messages_out_per_second: f64,
    pub dropped_per_second: f64,
    pub bytes_in_per_second: f64,
    pub bytes_out_per_second: f64,
    /// How far routing is behind the log.
    pub log_lag_ms: f64,
    /// The average time to store a batch durably, or 0 if no batch was stored. Absent in reports of
    /// older versions.
    #[serde(default)]
    pub storage_latency_ms: f64,
}

impl Load {
    /// The combined load of two nodes: the sum of their counts and rates, and the worse of their
    /// delays.
    pub fn plus(self, other: &Load) -> Load {
        Load {
            connections: self.connections + other.connections,
            connects_per_second: self.connects_per_second + other.connects_per_second,
            messages_in_per_second: self.messages_in_per_second + other.messages_in_per_second,
            messages_out_per_second: self.messages_out_per_second + other.messages_out_per_second,
            dropped_per_second: self.dropped_per_second + other.dropped_per_second,
            bytes_in_per_second: self.bytes_in_per_second + other.bytes_in_per_second,
            bytes_out_per_second: self.bytes_out_per_second + other.bytes_out_per_second,
            log_lag_ms: self.log_lag_ms.max(other.log_lag_ms),
            storage_latency_ms: self.storage_latency_ms.max(other.storage_latency_ms),
        }
    }
}

impl NodeReport {
    pub(crate) fn departure(&self) -> Option<Departure> {
        self.departure
    }

    /// Whether the node has shut down cleanly, and has not reported since.
    pub fn has_stopped(&self) -> bool {
        self.departure == Some(Departure::Stopped)
    }

    pub(crate) fn started_or_left_at(&self) -> u64 {
        if self.has_left() { self.updated_at } else { self.started_at }
    }

    /// Whether the node has stopped or failed.
    pub fn has_left(&self) -> bool {
        self.departure.is_some()
    }

    pub(crate) fn is_stale(&self) -> bool {
        self.is_stale
    }

    /// The members forget a node minutes after it has left, so this also looks at `previous`, the
    /// reports of the last exchange.
    pub(super) fn note_departure(&mut self, members: &Members, previous: &[NodeReport]) {
        let is_same =
            |old: &&Self| old.node_id == self.node_id && old.updated_at == self.updated_at;
        let known = previous.iter().find(is_same).and_then(Self::departure);
        self.departure = match members.get(&self.node_id) {
            Some(member) if member.failed => Some(Departure::Failed),
            // A node is a member without reports while it stops, and while it starts again.
            Some(member) if member.left_at.is_none() && self.nodes_before_stop.is_none() => known,
            Some(_) | None => known.or(Some(Departure::Stopped)),
        };
    }

    /// Replaces the contents of a report that is too old. Reports pass through Redis, so a node
    /// that still has heartbeats in Kafka is only degraded.
    pub(super) fn set_stale(&mut self, has_heartbeats: bool) {
        let (status, component, message) = match has_heartbeats {
            true => ("DEGRADED", "queues", "the node runs, but Redis does not deliver its reports"),
            false => ("DOWN", "node", "the node has not reported for more than 20 seconds"),
        };
        self.is_stale = true;
        self.status = status.into();
        self.load = Load::default();
        self.integrations.clear();
        self.slow_subscribers = None;
        self.listeners = None;
        self.problems = vec![Problem {
            component: component.into(),
            status: status.into(),
            message: message.into(),
        }];
    }
}

/// This node's counters since startup.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NodeTotals {
    pub(super) connects: u64,
    pub(super) messages_in: u64,
    pub(super) messages_out: u64,
    pub(super) dropped: u64,
    pub(super) bytes_in: u64,
    pub(super) bytes_out: u64,
    pub(super) cpu_seconds: f64,
    pub(super) log_syncs: u64,
    pub(super) log_sync_seconds: f64,
}

impl NodeTotals {
    pub(super) fn now() -> Self {
        let directions = [Direction::Inbound, Direction::Outbound];
        let dropped = DropReason::ALL
            .into_iter()
            .flat_map(|reason| directions.map(|direction| dropped_so_far(reason, direction)));
        let (log_syncs, log_sync_seconds) = metrics::LOG_SYNC.totals();
        Self {
            connects: metrics::CONNECTION_ACCEPTED.get(),
            messages_in: metrics::PUBLISHED_SUCCESSFUL.get(),
            messages_out: metrics::DELIVERED_QOS0.get()
                + metrics::DELIVERED_QOS1.get()
                + metrics::DELIVERED_QOS2.get(),
            dropped: dropped.sum(),
            bytes_in: metrics::RECEIVED_BYTES.get(),
            bytes_out: metrics::SENT_BYTES.get(),
            cpu_seconds: metrics::cpu_seconds().unwrap_or(0.0),
            log_syncs,
            log_sync_seconds,
        }
    }
}

/// Creates the reports of this node.
#[derive(Debug)]
pub(super) struct Reporter {
    node: Arc<str>,
    pub(super) started_at: u64,
    last: NodeTotals,
    last_at: Instant,
}

impl Reporter {
    pub(super) fn new(node: Arc<str>) -> Self {
        let started_at = clock::wall_ms();
        let last_at = Instant::now();
        Self { node, started_at, last: NodeTotals::now(), last_at }
    }

    /// The rates are averages since the last report.
    pub(super) fn report(&mut self, problems: Vec<Problem>, draining: bool) -> NodeReport {
        let (now, now_at) = (NodeTotals::now(), Instant::now());
        let seconds =
            now_at.duration_since(self.last_at).as_secs_f64().max(MIN_RATE_PERIOD_SECONDS);
        let last = std::mem::replace(&mut self.last, now);
        self.last_at = now_at;
        let rate = |now: u64, last: u64| now.saturating_sub(last) as f64 / seconds;
        let count = |gauge: i64| u64::try_from(gauge).unwrap_or(0);
        let syncs = now.log_syncs.saturating_sub(last.log_syncs).max(1) as f64;
        let status = if problems.is_empty() {
            "UP"
        } else if problems.iter().any(|problem| problem.status == "DOWN") {
            "DOWN"
        } else {
            "DEGRADED"
        };
        NodeReport {
            node_id: self.node.to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            commit: Some(sluice_telemetry::commit().into()),
            status: status.into(),
            problems,
            draining,
            started_at: self.started_at,
            updated_at: clock::wall_ms(),
            cpu_percent: (now.cpu_seconds - last.cpu_seconds) / seconds * 100.0,
            memory_bytes: metrics::resident_bytes().unwrap_or(0.0) as u64,
            subscriptions: count(metrics::SUBSCRIPTIONS.get()),
            retained_messages: count(metrics::RETAINED_MESSAGES.get()),
            load: Load {
                connections: count(metrics::CONNECTED_SESSIONS.get()),
                connects_per_second: rate(now.connects, last.connects),
                messages_in_per_second: rate(now.messages_in, last.messages_in),
                messages_out_per_second: rate(now.messages_out, last.messages_out),
                dropped_per_second: rate(now.dropped, last.dropped),
                bytes_in_per_second: rate(now.bytes_in, last.bytes_in),
                bytes_out_per_second: rate(now.bytes_out, last.bytes_out),
                log_lag_ms: count(metrics::LOG_LAG_MS.get()) as f64,
                storage_latency_ms: (now.log_sync_seconds - last.log_sync_seconds) * 1000.0 / syncs,
            },
            integrations: BTreeMap::new(),
            listeners: None,
            findings: Vec::new(),
            slow_subscribers: None,
            tenants: Demands::new(),
            nodes_before_stop: None,
            departure: None,
            is_stale: false,
        }
    }
}
