//! The state of the broker under `$SYS/broker`, with Mosquitto's topic names and formats.

use std::sync::Arc;
use std::time::Duration;

use sluice_events::system_topics::{SystemMessage, SystemTopics};
use sluice_routing::Subscriptions;
use sluice_telemetry::metrics;
use tokio::time::Instant;

use super::nodes::Monitoring;
use super::packet_load::PacketLoad;
use super::report::NodeTotals;
use super::series::Measure;

/// Publishes the state of the broker at once. The returned task repeats that every `interval`.
pub fn publish_state(
    monitoring: Arc<Monitoring>,
    topics: Arc<SystemTopics>,
    subscriptions: Arc<Subscriptions>,
    total_sessions: impl Fn() -> u64,
    interval: Duration,
) -> impl Future<Output = ()> {
    let mut state = BrokerState::new(monitoring, subscriptions);
    let mut publish = move || topics.publish_state(&state.messages(total_sessions()));
    publish();
    async move {
        loop {
            tokio::time::sleep(interval).await;
            publish();
        }
    }
}

struct BrokerState {
    monitoring: Arc<Monitoring>,
    subscriptions: Arc<Subscriptions>,
    started: Instant,
    peak_connected: u64,
    peak_memory: u64,
    packet_load: PacketLoad,
}

impl BrokerState {
    fn new(monitoring: Arc<Monitoring>, subscriptions: Arc<Subscriptions>) -> Self {
        Self {
            monitoring,
            subscriptions,
            started: Instant::now(),
            peak_connected: 0,
            peak_memory: 0,
            packet_load: PacketLoad::new(),
        }
    }

    /// Returns a message for each topic.
    fn messages(&mut self, sessions: u64) -> Vec<SystemMessage> {
        let version = format!("sluice version {}", env!("CARGO_PKG_VERSION"));
        let uptime = format!("{} seconds", self.started.elapsed().as_secs());
        let mut values = vec![("version".to_owned(), version), ("uptime".to_owned(), uptime)];
        let counts = self.cluster_counts(sessions).into_iter().chain(self.node_counts());
        values.extend(counts.map(|(name, count)| (name.to_owned(), count.to_string())));
        values.extend([1, 5, 15].into_iter().flat_map(|minutes| self.load_averages(minutes)));
        values.extend(self.packet_load.values());
        let message = |(name, value)| (format!("$SYS/broker/{name}"), value);
        values.into_iter().map(message).collect()
    }

    /// Clients, subscriptions and retained messages of the whole cluster.
    fn cluster_counts(&mut self, sessions: u64) -> [(&'static str, u64); 9] {
        let count = |gauge: i64| u64::try_from(gauge).unwrap_or(0);
        // Every node reports its load. Skip this node's report (the first): the gauge is newer.
        let others = self.monitoring.reports().into_iter().skip(1);
        let connected = count(metrics::CONNECTED_SESSIONS.get())
            + others.map(|report| report.load.connections).sum::<u64>();
        self.peak_connected = self.peak_connected.max(connected);
        let total = sessions.max(connected);
        [
            ("clients/connected", connected),
            ("clients/disconnected", total - connected),
            ("clients/active", connected),
            ("clients/inactive", total - connected),
            ("clients/total", total),
            ("clients/maximum", self.peak_connected),
            ("subscriptions/count", count(metrics::SUBSCRIPTIONS.get())),
            ("shared_subscriptions/count", self.subscriptions.count_all_shared() as u64),
            ("retained messages/count", count(metrics::RETAINED_MESSAGES.get())),
        ]
    }

    /// This node's counters since startup, and its memory use.
    fn node_counts(&mut self) -> [(&'static str, u64); 12] {
        let totals = NodeTotals::now();
        let memory = metrics::resident_bytes().unwrap_or(0.0) as u64;
        self.peak_memory = self.peak_memory.max(memory);
        let packets_in = metrics::RECEIVED_PACKETS.get();
        let packets_out = metrics::SENT_CONTROL_PACKETS.get() + totals.messages_out;
        self.packet_load.update([packets_in, packets_out]);
        [
            ("clients/expired", metrics::SESSIONS_EXPIRED.get()),
            ("publish/messages/received", totals.messages_in),
            ("publish/messages/sent", totals.messages_out),
            ("publish/messages/dropped", totals.dropped),
            ("bytes/received", totals.bytes_in),
            ("bytes/sent", totals.bytes_out),
            ("messages/received", packets_in),
            ("messages/sent", packets_out),
            ("publish/bytes/received", metrics::RECEIVED_PAYLOAD_BYTES.get()),
            ("publish/bytes/sent", metrics::SENT_PAYLOAD_BYTES.get()),
            ("heap/current", memory),
            ("heap/maximum", self.peak_memory),
        ]
    }

    /// The values of the `load/…` topics: per-minute rates of the whole cluster, averaged over the
    /// last `minutes`.
    fn load_averages(&self, minutes: u64) -> Vec<(String, String)> {
        let recent = self.monitoring.series(Duration::from_mins(minutes));
        let value = |(measure, values): (Measure, Vec<Option<f32>>)| {
            let name = match measure {
                Measure::MessagesIn => "publish/received",
                Measure::MessagesOut => "publish/sent",
                Measure::MessagesDropped => "publish/dropped",
                Measure::BytesIn => "bytes/received",
                Measure::BytesOut => "bytes/sent",
                Measure::Connects => "connections",
                Measure::Connections | Measure::LogLagMs | Measure::StorageLatencyMs => {
                    return None;
                }
            };
            let known: Vec<f64> = values.into_iter().flatten().map(f64::from).collect();
            // The sum of no values is -0.0, which would be printed with its sign.
            let per_second = known.iter().sum::<f64>().abs() / known.len().max(1) as f64;
            Some((format!("load/{name}/{minutes}min"), format!("{:.2}", per_second * 60.0)))
        };
        recent.series.into_iter().filter_map(value).collect()
    }
}
