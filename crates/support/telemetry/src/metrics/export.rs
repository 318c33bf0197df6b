//! Converts the metrics to the text format of Prometheus.

use std::collections::HashMap;
use std::sync::OnceLock;

use prometheus::core::{Collector, Desc};
use prometheus::proto::{self, MetricFamily, MetricType};
use prometheus::{Registry, TextEncoder};

use super::authentications::{self, Authentications};
use super::description::Description;
use super::integrations::{self, IntegrationMetrics};
use super::values::{BOUNDS_US, Timer};
use super::{CATALOGUE, MetricSource, Series, health, process, tenants};
use crate::commit::commit;
use crate::drop_reason::{Direction, DropReason, drop_kinds, dropped_so_far};
use crate::listeners::{ListenerKind, RejectReason};
use crate::problems::{ProblemKind, Severity};

const BUILD_INFO: Description = Description {
    name: "sluice_build_info",
    help: "Always 1. The labels show the version and the commit of the program.",
};
const DROPPED: Description = Description {
    name: "droppedMsgs_total",
    help: "Messages that were not delivered. A message for several subscribers counts once for \
           each that did not get it.",
};
const DROPPED_BY_REASON: Description = Description {
    name: "droppedMsgs_by_reason_total",
    help: "Messages that were not delivered (droppedMsgs_total), split by reason and direction.",
};
const ACCEPTED: Description = Description {
    name: "listenerConnections_total",
    help: "Network connections that were opened, by listener, whether or not a CONNECT followed.",
};
const OPEN: Description = Description {
    name: "listenerOpenConnections",
    help: "Open connections, by listener, including those that have not sent a CONNECT.",
};
const TLS_HANDSHAKES: Description = Description {
    name: "listenerTlsHandshakes_total",
    help: "Successful TLS handshakes, by listener and kind: full, or resumed from an earlier \
           session.",
};
const REJECTED: Description = Description {
    name: "listenerHandshakeFailures_total",
    help: "Connections that ended before they sent a complete CONNECT, by listener and cause.",
};
const PROBLEMS: Description = Description {
    name: "sluiceProblems",
    help: "Current problems that are not silenced, by kind and severity. In a cluster, each node \
           reports the problems of the whole cluster.",
};
const CERTIFICATE_EXPIRY: Description = Description {
    name: "certificateExpiryTimeSeconds",
    help: "When the certificate of each TLS listener expires, in seconds since 1970-01-01 UTC.",
};
const DISK_FREE: Description = Description {
    name: "diskFreeBytes",
    help: "Free space on the disk of the data folder. Only with embedded storage.",
};
const TENANT_MESSAGES: Description = Description {
    name: "tenantMsgs_total",
    help: "Messages that each tenant has published (inbound) and received (outbound).",
};
const TENANT_BYTES: Description = Description {
    name: "tenantBytes_total",
    help: "Bytes that each tenant has published (inbound) and received (outbound).",
};
const TENANT_REFUSALS: Description = Description {
    name: "tenantRefusals_total",
    help: "Connections, subscriptions and messages that a tenant's quotas have refused.",
};
const TENANT_CONNECTIONS: Description =
    Description { name: "tenantConnections", help: "Connected clients of each tenant." };
const TENANT_STORED_BYTES: Description = Description {
    name: "tenantStoredBytes",
    help: "Bytes in the queues of each tenant. Every node reports the total of the cluster.",
};

/// The HTTP content type of [`render`].
pub const CONTENT_TYPE: &str = prometheus::TEXT_FORMAT;

/// Returns all metrics in the text format of Prometheus.
pub fn render() -> Result<String, prometheus::Error> {
    TextEncoder::new().encode_to_string(&registry()?.gather())
}

/// Like [`render`], without the series that name a tenant or an integration.
pub fn render_public() -> Result<String, prometheus::Error> {
    let mut families = registry()?.gather();
    families.retain(|family| {
        let mut labels = family.get_metric().iter().flat_map(proto::Metric::get_label);
        !labels.any(|label| matches!(label.name(), "tenant" | "integration"))
    });
    TextEncoder::new().encode_to_string(&families)
}

fn registry() -> Result<&'static Registry, prometheus::Error> {
    static REGISTRY: OnceLock<Result<Registry, String>> = OnceLock::new();
    let registry = REGISTRY.get_or_init(|| make_registry().map_err(|error| error.to_string()));
    registry.as_ref().map_err(|error| prometheus::Error::Msg(error.clone()))
}

fn make_registry() -> Result<Registry, prometheus::Error> {
    let registry = Registry::new();
    registry.register(Box::new(FamilyCollector::new()?))?;
    Ok(registry)
}

/// All series with the same name.
pub(super) struct Family {
    pub(super) name: &'static str,
    pub(super) help: &'static str,
    pub(super) kind: MetricType,
    pub(super) labels: Vec<&'static str>,
    /// Empty if [`metrics_of`] creates all series of the family for each scrape.
    series: Vec<&'static Series>,
}

/// Returns all families: first those of the catalogue and of the process, then those whose series
/// [`metrics_of`] creates for each scrape.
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
    for (Description { name, help }, kind, labels) in [
        (BUILD_INFO, gauge, vec!["version", "commit"]),
        (DROPPED, counter, vec![]),
        (DROPPED_BY_REASON, counter, vec!["reason", "direction"]),
        (ACCEPTED, counter, vec!["listener"]),
        (OPEN, gauge, vec!["listener"]),
        (TLS_HANDSHAKES, counter, vec!["listener", "kind"]),
        (REJECTED, counter, vec!["listener", "cause"]),
        (PROBLEMS, gauge, vec!["kind", "severity"]),
        (CERTIFICATE_EXPIRY, gauge, vec!["listener"]),
        (DISK_FREE, gauge, vec![]),
        (integrations::MESSAGES, counter, vec!["integration", "result"]),
        (integrations::RETRIES, counter, vec!["integration"]),
        (integrations::LAG_MESSAGES, gauge, vec!["integration"]),
        (integrations::LAG_SECONDS, gauge, vec!["integration"]),
        (TENANT_MESSAGES, counter, vec!["tenant", "direction"]),
        (TENANT_BYTES, counter, vec!["tenant", "direction"]),
        (TENANT_REFUSALS, counter, vec!["tenant"]),
        (TENANT_CONNECTIONS, gauge, vec!["tenant"]),
        (TENANT_STORED_BYTES, gauge, vec!["tenant"]),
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

/// Reads the current values of all families for the `prometheus` crate.
struct FamilyCollector {
    descs: Vec<Desc>,
    families: Vec<Family>,
}

impl FamilyCollector {
    fn new() -> Result<FamilyCollector, prometheus::Error> {
        let families = families();
        let descs = families
            .iter()
            .map(|family| {
                let labels = family.labels.iter().map(ToString::to_string).collect();
                Desc::new(family.name.into(), family.help.into(), labels, HashMap::new())
            })
            .collect::<Result<Vec<Desc>, prometheus::Error>>()?;
        Ok(FamilyCollector { descs, families })
    }
}

impl Collector for FamilyCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let integrations = integrations::all();
        self.families
            .iter()
            .map(|family| {
                let mut out = MetricFamily::default();
                out.set_name(family.name.into());
                out.set_help(family.help.into());
                out.set_field_type(family.kind);
                out.set_metric(metrics_of(family, &integrations));
                out
            })
            .collect()
    }
}

fn metrics_of(family: &Family, integrations: &[IntegrationMetrics]) -> Vec<proto::Metric> {
    if family.name == BUILD_INFO.name {
        return vec![gauge(&[("version", env!("CARGO_PKG_VERSION")), ("commit", commit())], 1.0)];
    }
    if family.name == DROPPED.name {
        let sum = drop_kinds().map(|(reason, direction)| dropped_so_far(reason, direction)).sum();
        return vec![counter(&[], sum)];
    }
    if family.name == DROPPED_BY_REASON.name {
        let metric = |(reason, direction): (DropReason, Direction)| {
            let labels = [("reason", reason.text()), ("direction", direction.text())];
            counter(&labels, dropped_so_far(reason, direction))
        };
        return drop_kinds().map(metric).collect();
    }
    if family.name == ACCEPTED.name {
        let metric = |listener: ListenerKind| {
            counter(&[("listener", listener.text())], listener.accepted_so_far())
        };
        return ListenerKind::ALL.map(metric).into();
    }
    if family.name == OPEN.name {
        let metric = |listener: ListenerKind| {
            gauge(&[("listener", listener.text())], listener.open_connections() as f64)
        };
        return ListenerKind::ALL.map(metric).into();
    }
    if family.name == TLS_HANDSHAKES.name {
        let metric = |listener: ListenerKind, kind, resumed| {
            let labels = [("listener", listener.text()), ("kind", kind)];
            counter(&labels, listener.tls_handshakes_so_far(resumed))
        };
        let metrics =
            |listener| [metric(listener, "full", false), metric(listener, "resumed", true)];
        return [ListenerKind::Ssl, ListenerKind::Wss].into_iter().flat_map(metrics).collect();
    }
    if family.name == REJECTED.name {
        let metric = |listener: ListenerKind, reason: RejectReason| {
            let labels = [("listener", listener.text()), ("cause", reason.text())];
            counter(&labels, listener.rejected_so_far(reason))
        };
        let metrics = |listener| RejectReason::ALL.map(|reason| metric(listener, reason));
        return ListenerKind::ALL.into_iter().flat_map(metrics).collect();
    }
    if let Some(metrics) = health_metrics(family.name).or_else(|| tenant_metrics(family.name)) {
        return metrics;
    }
    if let Some(metrics) = integration_metrics(family.name, integrations) {
        return metrics;
    }
    let mut metrics: Vec<_> =
        family.series.iter().filter_map(|series| read_series(series)).collect();
    if family.name == authentications::FAMILY {
        let metric =
            |(provider, result, n)| counter(&[("provider", provider), ("result", result)], n);
        metrics.extend(Authentications::series().into_iter().map(metric));
    }
    metrics
}

/// Returns `None` if `family` does not come from the checks for problems.
fn health_metrics(family: &str) -> Option<Vec<proto::Metric>> {
    let problems = |kind: ProblemKind| {
        Severity::ALL.map(|severity| {
            let labels = [("kind", kind.text()), ("severity", severity.text())];
            gauge(&labels, health::problems(kind, severity) as f64)
        })
    };
    Some(match family {
        name if name == PROBLEMS.name => ProblemKind::ALL.into_iter().flat_map(problems).collect(),
        name if name == CERTIFICATE_EXPIRY.name => health::certificate_expiry()
            .iter()
            .map(|(listener, time_s)| gauge(&[("listener", listener)], *time_s as f64))
            .collect(),
        name if name == DISK_FREE.name => {
            health::disk_free_bytes().iter().map(|bytes| gauge(&[], *bytes as f64)).collect()
        }
        _ => return None,
    })
}

/// Returns `None` if `family` is not a metric of tenants.
fn tenant_metrics(family: &str) -> Option<Vec<proto::Metric>> {
    let both = |tenant: &str, pair: [u64; 2]| {
        Direction::ALL.map(|direction| {
            counter(
                &[("tenant", tenant), ("direction", direction.text())],
                pair[direction as usize],
            )
        })
    };
    Some(match family {
        name if name == TENANT_MESSAGES.name => {
            tenants::series(|tenant, used| both(tenant, used.messages)).into_flattened()
        }
        name if name == TENANT_BYTES.name => {
            tenants::series(|tenant, used| both(tenant, used.bytes)).into_flattened()
        }
        name if name == TENANT_REFUSALS.name => {
            tenants::series(|tenant, used| counter(&[("tenant", tenant)], used.refusals))
        }
        name if name == TENANT_CONNECTIONS.name => {
            tenants::series(|tenant, used| gauge(&[("tenant", tenant)], used.connections as f64))
        }
        name if name == TENANT_STORED_BYTES.name => {
            tenants::series(|tenant, used| gauge(&[("tenant", tenant)], used.stored_bytes as f64))
        }
        _ => return None,
    })
}

/// Returns `None` if `family` is not an integration metric.
fn integration_metrics(
    family: &str,
    integrations: &[IntegrationMetrics],
) -> Option<Vec<proto::Metric>> {
    let results = |stats: &IntegrationMetrics| {
        [
            ("sent", stats.sent),
            ("skipped", stats.skipped),
            ("rejected", stats.rejected),
            ("lost", stats.lost),
        ]
        .map(|(result, n)| counter(&[("integration", &stats.name), ("result", result)], n))
    };
    let integrations = integrations.iter();
    Some(match family {
        name if name == integrations::MESSAGES.name => integrations.flat_map(results).collect(),
        name if name == integrations::RETRIES.name => integrations
            .map(|stats| counter(&[("integration", &stats.name)], stats.retries))
            .collect(),
        name if name == integrations::LAG_MESSAGES.name => integrations
            .map(|stats| gauge(&[("integration", &stats.name)], stats.lag_messages as f64))
            .collect(),
        name if name == integrations::LAG_SECONDS.name => integrations
            .map(|stats| gauge(&[("integration", &stats.name)], stats.lag_seconds))
            .collect(),
        _ => return None,
    })
}

/// Returns `None` if the operating system does not provide the value.
fn read_series(series: &Series) -> Option<proto::Metric> {
    let labels = series.labels;
    Some(match series.source {
        MetricSource::Counter(value) => counter(labels, value.get()),
        MetricSource::ReadCounter(read) => float_counter(labels, read()?),
        MetricSource::Gauge(value) => gauge(labels, value.get() as f64),
        MetricSource::UpDownCounter(value) => gauge(labels, value.get() as f64),
        MetricSource::ReadGauge(read) => gauge(labels, read()?),
        MetricSource::Timer(timer) => {
            let mut out = labelled(labels);
            out.set_histogram(histogram(timer));
            out
        }
    })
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
    float_counter(labels, n as f64)
}

fn float_counter(labels: &[(&str, &str)], value: f64) -> proto::Metric {
    let mut counter = proto::Counter::default();
    counter.set_value(value);
    let mut out = labelled(labels);
    out.set_counter(counter);
    out
}

fn gauge(labels: &[(&str, &str)], value: f64) -> proto::Metric {
    let mut gauge = proto::Gauge::default();
    gauge.set_value(value);
    let mut out = labelled(labels);
    out.set_gauge(gauge);
    out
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
