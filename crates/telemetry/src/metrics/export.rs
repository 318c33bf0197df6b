//! Converts the metrics to the text format of Prometheus.

use std::collections::HashMap;
use std::sync::OnceLock;

use prometheus::core::{Collector, Desc};
use prometheus::proto::{self, MetricFamily, MetricType};
use prometheus::{Registry, TextEncoder};

use super::super::drop_reason::{Direction, DropReason, drop_kinds, dropped_so_far};
use super::super::listeners::{ListenerKind, RejectReason};
use super::authentications::{self, Authentications};
use super::integrations::{self, IntegrationMetrics};
use super::values::{BOUNDS_US, Timer};
use super::{CATALOGUE, MetricSource, Series, process};

pub(super) const DROPPED: (&str, &str) = (
    "droppedMsgs_total",
    "Messages that were not delivered. A message for several subscribers counts once for each \
     that did not get it.",
);
pub(super) const DROPPED_BY_REASON: (&str, &str) = (
    "droppedMsgs_by_reason_total",
    "Messages that were not delivered (droppedMsgs_total), split by reason and direction.",
);
pub(super) const ACCEPTED: (&str, &str) =
    ("listenerConnections_total", "Accepted connections, by listener.");
pub(super) const OPEN: (&str, &str) = (
    "listenerOpenConnections",
    "Open connections, by listener, including those that have not sent a CONNECT.",
);
pub(super) const TLS_HANDSHAKES: (&str, &str) = (
    "listenerTlsHandshakes_total",
    "Successful TLS handshakes, by listener and kind: full, or resumed from an earlier session.",
);
pub(super) const REJECTED: (&str, &str) = (
    "listenerHandshakeFailures_total",
    "Connections that ended before they sent a complete CONNECT, by listener and cause.",
);

/// The HTTP content type of [`render`].
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Returns all metrics in the text format of Prometheus.
pub fn render() -> Result<String, prometheus::Error> {
    TextEncoder::new().encode_to_string(&registry()?.gather())
}

fn registry() -> Result<&'static Registry, prometheus::Error> {
    static REGISTRY: OnceLock<Result<Registry, String>> = OnceLock::new();
    let registry = REGISTRY.get_or_init(|| make_registry().map_err(|error| error.to_string()));
    registry.as_ref().map_err(|error| prometheus::Error::Msg(error.clone()))
}

fn make_registry() -> Result<Registry, prometheus::Error> {
    let registry = Registry::new();
    registry.register(Box::new(Catalogue::new()?))?;
    Ok(registry)
}

/// All series with the same name.
pub(super) struct Family {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) kind: MetricType,
    pub(super) labels: Vec<&'static str>,
    series: Vec<&'static Series>,
}

/// All families, in the order of the catalogue.
pub(super) fn families() -> Vec<Family> {
    let mut families: Vec<Family> = Vec::new();
    for series in CATALOGUE.iter().chain(&process::SERIES) {
        match families.last_mut().filter(|family| family.name == series.name) {
            Some(family) => family.series.push(series),
            None => families.push(Family {
                name: series.name,
                help: series.help,
                kind: kind(&series.source),
                labels: series.labels.iter().map(|(name, _)| *name).collect(),
                series: vec![series],
            }),
        }
    }
    let counter = MetricType::COUNTER;
    let gauge = MetricType::GAUGE;
    for ((name, help), kind, labels) in [
        (DROPPED, counter, vec![]),
        (DROPPED_BY_REASON, counter, vec!["reason", "direction"]),
        (ACCEPTED, counter, vec!["listener"]),
        (OPEN, gauge, vec!["listener"]),
        (TLS_HANDSHAKES, counter, vec!["listener", "kind"]),
        (REJECTED, counter, vec!["listener", "cause"]),
        (integrations::MESSAGES, counter, vec!["integration", "result"]),
        (integrations::RETRIES, counter, vec!["integration"]),
        (integrations::LAG_MESSAGES, gauge, vec!["integration"]),
        (integrations::LAG_SECONDS, gauge, vec!["integration"]),
    ] {
        families.push(Family { name, help, kind, labels, series: vec![] });
    }
    families
}

fn kind(source: &MetricSource) -> MetricType {
    match source {
        MetricSource::Counter(_) | MetricSource::ReadCounter(_) => MetricType::COUNTER,
        MetricSource::Gauge(_) | MetricSource::UpDownCounter(_) | MetricSource::ReadGauge(_) => {
            MetricType::GAUGE
        }
        MetricSource::Timer(_) => MetricType::HISTOGRAM,
    }
}

struct Catalogue {
    descs: Vec<Desc>,
    families: Vec<Family>,
}

impl Catalogue {
    fn new() -> Result<Catalogue, prometheus::Error> {
        let families = families();
        let descs = families
            .iter()
            .map(|family| {
                let labels = family.labels.iter().map(ToString::to_string).collect();
                Desc::new(family.name.into(), family.help.into(), labels, HashMap::new())
            })
            .collect::<Result<Vec<Desc>, prometheus::Error>>()?;
        Ok(Catalogue { descs, families })
    }
}

impl Collector for Catalogue {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        self.families
            .iter()
            .map(|family| {
                let mut out = MetricFamily::default();
                out.set_name(family.name.into());
                out.set_help(family.help.into());
                out.set_field_type(family.kind);
                out.set_metric(metrics_of(family));
                out
            })
            .collect()
    }
}

fn metrics_of(family: &Family) -> Vec<proto::Metric> {
    if family.name == DROPPED.0 {
        let sum = drop_kinds().map(|(reason, direction)| dropped_so_far(reason, direction)).sum();
        return vec![counter(&[], sum)];
    }
    if family.name == DROPPED_BY_REASON.0 {
        let metric = |(reason, direction): (DropReason, Direction)| {
            let labels = [("reason", reason.text()), ("direction", direction.text())];
            counter(&labels, dropped_so_far(reason, direction))
        };
        return drop_kinds().map(metric).collect();
    }
    if family.name == ACCEPTED.0 {
        let metric = |listener: ListenerKind| {
            counter(&[("listener", listener.text())], listener.accepted_so_far())
        };
        return ListenerKind::ALL.map(metric).into();
    }
    if family.name == OPEN.0 {
        let metric = |listener: ListenerKind| {
            let mut out = labelled(&[("listener", listener.text())]);
            out.set_gauge(gauge(listener.open_connections() as f64));
            out
        };
        return ListenerKind::ALL.map(metric).into();
    }
    if family.name == TLS_HANDSHAKES.0 {
        let metric = |listener: ListenerKind, kind, resumed| {
            let labels = [("listener", listener.text()), ("kind", kind)];
            counter(&labels, listener.tls_handshakes_so_far(resumed))
        };
        let metrics =
            |listener| [metric(listener, "full", false), metric(listener, "resumed", true)];
        return [ListenerKind::Ssl, ListenerKind::Wss].into_iter().flat_map(metrics).collect();
    }
    if family.name == REJECTED.0 {
        let metric = |listener: ListenerKind, reason: RejectReason| {
            let labels = [("listener", listener.text()), ("cause", reason.text())];
            counter(&labels, listener.rejected_so_far(reason))
        };
        let metrics = |listener| RejectReason::ALL.map(|reason| metric(listener, reason));
        return ListenerKind::ALL.into_iter().flat_map(metrics).collect();
    }
    if let Some(metrics) = integration_metrics(family.name) {
        return metrics;
    }
    let mut metrics: Vec<_> = family.series.iter().filter_map(|series| metric(series)).collect();
    if family.name == authentications::FAMILY {
        let metric =
            |(provider, result, n)| counter(&[("provider", provider), ("result", result)], n);
        metrics.extend(Authentications::series().into_iter().map(metric));
    }
    metrics
}

/// Returns `None` if `family` is not an integration metric.
fn integration_metrics(family: &str) -> Option<Vec<proto::Metric>> {
    let results = |stats: &IntegrationMetrics| {
        [
            ("sent", stats.sent),
            ("skipped", stats.skipped),
            ("rejected", stats.rejected),
            ("lost", stats.lost),
        ]
        .map(|(result, n)| counter(&[("integration", &stats.name), ("result", result)], n))
    };
    let value = |name: &str, value: f64| {
        let mut out = labelled(&[("integration", name)]);
        out.set_gauge(gauge(value));
        out
    };
    let all = integrations::all();
    let all = all.iter();
    Some(match family {
        name if name == integrations::MESSAGES.0 => all.flat_map(results).collect(),
        name if name == integrations::RETRIES.0 => {
            all.map(|stats| counter(&[("integration", &stats.name)], stats.retries)).collect()
        }
        name if name == integrations::LAG_MESSAGES.0 => {
            all.map(|stats| value(&stats.name, stats.lag_messages as f64)).collect()
        }
        name if name == integrations::LAG_SECONDS.0 => {
            all.map(|stats| value(&stats.name, stats.lag_seconds)).collect()
        }
        _ => return None,
    })
}

fn metric(series: &Series) -> Option<proto::Metric> {
    let mut out = labelled(series.labels);
    match series.source {
        MetricSource::Counter(value) => return Some(counter(series.labels, value.get())),
        MetricSource::ReadCounter(read) => {
            let mut value = proto::Counter::default();
            value.set_value(read()?);
            out.set_counter(value);
        }
        MetricSource::Gauge(value) => out.set_gauge(gauge(value.get() as f64)),
        MetricSource::UpDownCounter(value) => out.set_gauge(gauge(value.get() as f64)),
        MetricSource::ReadGauge(read) => out.set_gauge(gauge(read()?)),
        MetricSource::Timer(timer) => out.set_histogram(histogram(timer)),
    }
    Some(out)
}

fn labelled(labels: &[(&str, &str)]) -> proto::Metric {
    let pairs = labels.iter().map(|(name, value)| {
        let mut pair = proto::LabelPair::default();
        pair.set_name((*name).into());
        pair.set_value((*value).into());
        pair
    });
    proto::Metric::from_label(pairs.collect())
}

fn counter(labels: &[(&str, &str)], n: u64) -> proto::Metric {
    let mut out = labelled(labels);
    let mut value = proto::Counter::default();
    value.set_value(n as f64);
    out.set_counter(value);
    out
}

fn gauge(value: f64) -> proto::Gauge {
    let mut gauge = proto::Gauge::default();
    gauge.set_value(value);
    gauge
}

fn histogram(timer: &Timer) -> proto::Histogram {
    let snapshot = timer.snapshot();
    let buckets = BOUNDS_US.iter().zip(snapshot.cumulative).map(|(bound_us, count)| {
        let mut bucket = proto::Bucket::default();
        bucket.set_upper_bound(*bound_us as f64 / 1e6);
        bucket.set_cumulative_count(count);
        bucket
    });
    let mut out = proto::Histogram::default();
    out.set_bucket(buckets.collect());
    out.set_sample_count(snapshot.count);
    out.set_sample_sum(snapshot.sum_seconds);
    out
}
