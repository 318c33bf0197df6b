//! The results of a benchmark, as a table or as JSON.

use std::fmt::{self, Write};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::args::Pattern;
use super::coordinator::{RawResults, expected_messages};
use super::process::WatchedProcess;
use super::run_state::RunState;
use super::tally::Tally;

#[derive(Debug, Serialize)]
pub(super) struct Latency {
    count: u64,
    p50_ms: f64,
    p95_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
}

#[derive(Debug, Serialize)]
pub(super) struct Process {
    pid: u32,
    /// Whether this is the load generator itself.
    generator: bool,
    /// Average number of CPU cores used during the measurement.
    cores: f64,
    /// CPU time per delivered message (with the `churn` pattern, per connection) during the
    /// measurement.
    cpu_us_per_message: Option<f64>,
    rss_before_bytes: u64,
    rss_bytes: u64,
    rss_max_bytes: u64,
    /// With the `idle` pattern: the growth of RSS, divided by the number of connections.
    rss_bytes_per_connection: Option<f64>,
}

#[derive(Debug, Serialize)]
pub(super) struct LoadReport {
    pattern: String,
    /// tcp, tls, ws or wss.
    transport: &'static str,
    publishers: u32,
    subscribers: u32,
    qos: u8,
    /// The protocol level: 4 for MQTT 3.1.1, or 5.
    mqtt: u8,
    payload_bytes: u32,
    /// The requested rate per second (`--rate`). 0: unlimited.
    rate: u64,
    /// Maximum number of unacknowledged messages per publisher (`--window`).
    window: u16,
    persistent: bool,
    seconds: u64,
    connections: u64,
    connect_seconds: f64,
    connects_per_second: f64,
    /// Messages that the broker acknowledged (at QoS 0: that were sent).
    in_per_second: f64,
    /// Messages that the subscribers received.
    out_per_second: f64,
    out_mib_per_second: f64,
    /// With the `churn` pattern: connections that were opened and closed.
    cycles_per_second: f64,
    /// The wait for outstanding messages and acknowledgements after the measurement.
    drain_seconds: f64,
    /// Messages that the subscribers should have received.
    expected: u64,
    lost: u64,
    /// Scheduled messages that could not be sent in time.
    not_sent: u64,
    totals: Tally,
    delivery: Option<Latency>,
    acknowledgement: Option<Latency>,
    connect: Option<Latency>,
    processes: Vec<Process>,
    error_free: bool,
    first_error: Option<String>,
}

fn latency(histogram: &Histogram<u64>) -> Option<Latency> {
    let quantile_ms = |quantile| histogram.value_at_quantile(quantile) as f64 / 1e6;
    (!histogram.is_empty()).then(|| Latency {
        count: histogram.len(),
        p50_ms: quantile_ms(0.5),
        p95_ms: quantile_ms(0.95),
        p99_ms: quantile_ms(0.99),
        p999_ms: quantile_ms(0.999),
        max_ms: histogram.max() as f64 / 1e6,
    })
}

impl LoadReport {
    pub(super) fn new(run: &RunState, results: &RawResults) -> LoadReport {
        let plan = &run.plan;
        let args = &run.plan.args;
        let totals = results.total;
        let per_second = |count: u64| count as f64 / args.secs as f64;
        let expected = expected_messages(run, &totals);
        let lost = expected.saturating_sub(totals.received);
        // In the names of the counters, `window` means the measurement period, not `--window`.
        let accepted = if args.qos > 0 { totals.acked_window } else { totals.sent_window };
        let churn = args.pattern == Pattern::Churn;
        let delivered = if churn { totals.cycles_window } else { totals.received_window };
        let errors = lost + totals.duplicates + totals.out_of_order + totals.closed + totals.failed;
        let processes = results.processes.iter().map(|process| {
            let idle_connections = (args.pattern == Pattern::Idle).then_some(totals.ready);
            Process::new(process, args.secs, delivered, idle_connections)
        });
        LoadReport {
            pattern: args.pattern.name().to_owned(),
            transport: args.connection.transport.name(),
            publishers: plan.pubs,
            subscribers: plan.subs,
            qos: args.qos,
            mqtt: args.version,
            payload_bytes: args.payload,
            rate: args.rate,
            window: args.window,
            persistent: args.persistent,
            seconds: args.secs,
            connections: totals.ready,
            connect_seconds: results.connect_secs,
            connects_per_second: totals.ready as f64 / results.connect_secs.max(1e-3),
            in_per_second: per_second(accepted),
            out_per_second: per_second(totals.received_window),
            out_mib_per_second: per_second(totals.received_window_bytes) / f64::from(1 << 20),
            cycles_per_second: per_second(totals.cycles_window),
            drain_seconds: results.drain_secs,
            expected,
            lost,
            not_sent: totals.due.saturating_sub(totals.sent),
            totals,
            delivery: latency(&results.latencies.delivery),
            acknowledgement: latency(&results.latencies.ack),
            connect: latency(&results.latencies.connect),
            processes: processes.collect(),
            error_free: errors == 0,
            first_error: run.first_error(),
        }
    }

    /// The numbers of lost, duplicate and reordered messages.
    #[cfg(test)]
    pub(super) fn errors(&self) -> (u64, u64, u64) {
        (self.lost, self.totals.duplicates, self.totals.out_of_order)
    }

    #[cfg(test)]
    pub(super) fn delivered(&self) -> u64 {
        self.totals.received
    }

    /// Whether no message was lost, duplicated or reordered, and no connection failed or was lost.
    pub(super) fn error_free(&self) -> bool {
        self.error_free
    }

    fn write_rates(&self, out: &mut impl Write) -> fmt::Result {
        match self.pattern.as_str() {
            "idle" => writeln!(out, "connections      {:>12}", self.connections)?,
            "churn" => {
                writeln!(out, "connections      {:>12.0} /s", self.cycles_per_second)?;
                return writeln!(out, "failed           {:>12}", self.totals.failed);
            }
            _ => {
                writeln!(out, "accepted         {:>12.0} msg/s", self.in_per_second)?;
                writeln!(
                    out,
                    "delivered        {:>12.0} msg/s, {:.1} MiB/s",
                    self.out_per_second, self.out_mib_per_second
                )?;
                let not_sent = match self.not_sent {
                    0 => String::new(),
                    count => format!(", {count} scheduled messages not sent"),
                };
                writeln!(
                    out,
                    "total            {:>12} sent, {} of {} received{not_sent}",
                    self.totals.sent, self.totals.received, self.expected
                )?;
                writeln!(out, "drain time       {:>12.2} s", self.drain_seconds)?;
            }
        }
        writeln!(out, "connect rate     {:>12.0} /s", self.connects_per_second)
    }

    fn write_errors(&self, out: &mut impl Write) -> fmt::Result {
        let totals = &self.totals;
        writeln!(
            out,
            "lost {}, duplicate {}, out of order {}, redelivered {}, rejected {}, unrelated {}, \
             disconnected {}",
            self.lost,
            totals.duplicates,
            totals.out_of_order,
            totals.redelivered,
            totals.refused,
            totals.unrelated,
            totals.closed,
        )?;
        if totals.tls_full + totals.tls_resumed > 0 {
            let full = totals.tls_full;
            let resumed = totals.tls_resumed;
            writeln!(out, "TLS handshakes   {full} full, {resumed} resumed")?;
        }
        if totals.downgrade > 0 {
            writeln!(out, "The broker granted a lower QoS than requested.")?;
        }
        match &self.first_error {
            Some(error) => writeln!(out, "first error: {error}"),
            None => Ok(()),
        }
    }
}

impl Process {
    fn new(
        watched: &WatchedProcess,
        secs: u64,
        delivered: u64,
        idle_connections: Option<u64>,
    ) -> Process {
        let cpu_us = watched.window_end.cpu_us.saturating_sub(watched.window_start.cpu_us) as f64;
        let rss_growth = watched.window_end.rss_bytes as f64 - watched.before.rss_bytes as f64;
        Process {
            pid: watched.pid,
            generator: watched.pid == std::process::id(),
            cores: cpu_us / 1e6 / secs as f64,
            cpu_us_per_message: (delivered > 0).then(|| cpu_us / delivered as f64),
            rss_before_bytes: watched.before.rss_bytes,
            rss_bytes: watched.window_end.rss_bytes,
            rss_max_bytes: watched.rss_max_bytes,
            rss_bytes_per_connection: idle_connections
                .filter(|count| *count > 0)
                .map(|count| rss_growth / count as f64),
        }
    }
}

impl fmt::Display for LoadReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rate = if self.rate > 0 { format!("{}/s", self.rate) } else { "unlimited rate".into() };
        writeln!(
            out,
            "{} over {} {} -> {}, QoS {}, {} B, {rate}, MQTT {}{}, {} s",
            self.pattern,
            self.transport,
            self.publishers,
            self.subscribers,
            self.qos,
            self.payload_bytes,
            if self.mqtt == 4 { "3.1.1" } else { "5" },
            if self.persistent { ", persistent" } else { "" },
            self.seconds,
        )?;
        self.write_rates(out)?;
        let rows = [
            ("end-to-end", &self.delivery),
            ("publish ack", &self.acknowledgement),
            ("connect", &self.connect),
        ];
        if rows.iter().any(|(_, latency)| latency.is_some()) {
            writeln!(out, "latency in ms           p50       p95       p99     p99.9       max")?;
        }
        for (name, latency) in rows {
            let Some(row) = latency else { continue };
            writeln!(
                out,
                "{name:<16} {:>10.3} {:>9.3} {:>9.3} {:>9.3} {:>9.3}",
                row.p50_ms, row.p95_ms, row.p99_ms, row.p999_ms, row.max_ms
            )?;
        }
        for process in &self.processes {
            let name = if process.generator { "generator" } else { "process" };
            write!(
                out,
                "{:<16} {:>5.2} cores, peak RSS {:.1} MiB",
                format!("{name} {}", process.pid),
                process.cores,
                process.rss_max_bytes as f64 / f64::from(1 << 20),
            )?;
            if let Some(cpu_us) = process.cpu_us_per_message {
                let unit = if self.pattern == "churn" { "connection" } else { "message" };
                write!(out, ", {cpu_us:.2} us CPU per {unit}")?;
            }
            if let Some(bytes) = process.rss_bytes_per_connection {
                write!(out, ", {bytes:.0} B RSS per connection")?;
            }
            writeln!(out)?;
        }
        self.write_errors(out)
    }
}
