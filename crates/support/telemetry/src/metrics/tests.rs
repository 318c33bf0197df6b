use std::collections::BTreeSet;
use std::path::Path;

use super::super::clock::wall_ms;
use super::super::{Direction, DropReason, dropped};
use super::export::families;
use super::*;

fn page() -> String {
    render().unwrap()
}

fn value(page: &str, series: &str) -> f64 {
    let line =
        page.lines().find(|line| line.strip_prefix(series).is_some_and(|v| v.starts_with(' ')));
    let line = line.unwrap_or_else(|| panic!("{series} is not on the page"));
    line.rsplit_once(' ').unwrap().1.parse().unwrap()
}

/// MET-1.
#[test]
fn an_incremented_counter_is_exported() {
    let before = value(&page(), "connectionRefused_total");
    CONNECTION_REFUSED.add(3);
    assert!(value(&page(), "connectionRefused_total") >= before + 3.0);
}

/// MET-1.
#[test]
fn dropped_messages_are_counted_by_reason_and_in_total() {
    let series = "droppedMsgs_by_reason_total{reason=\"Packet too large\",direction=\"outbound\"}";
    let (by_reason, total) = (value(&page(), series), value(&page(), "droppedMsgs_total"));
    dropped(DropReason::PacketTooLarge, Direction::Outbound, 7);
    let page = page();
    assert!(value(&page, series) >= by_reason + 7.0);
    assert!(value(&page, "droppedMsgs_total") >= total + 7.0);
    assert_eq!(page.matches("\ndroppedMsgs_by_reason_total{").count(), 2 * DropReason::ALL.len());
}

#[test]
fn a_timer_is_a_histogram_in_seconds() {
    RETAINED_LOOKUP.observe(std::time::Duration::from_micros(700));
    let page = page();
    assert!(page.contains("# TYPE retainedMsgLookup_seconds histogram"));
    let count = value(&page, "retainedMsgLookup_seconds_count");
    assert_eq!(value(&page, "retainedMsgLookup_seconds_bucket{le=\"+Inf\"}"), count);
    let up_to =
        |le: &str| value(&page, &format!("retainedMsgLookup_seconds_bucket{{le=\"{le}\"}}"));
    assert!(up_to("0.001") > up_to("0.0005"), "700 microseconds is between these bounds");
}

/// MEM-5.
#[test]
fn the_number_of_series_is_fixed() {
    let count = |page: &str| page.lines().filter(|line| !line.starts_with('#')).count();
    let before = count(&page());
    for reason in DropReason::ALL {
        dropped(reason, Direction::Inbound, 1);
    }
    PUBLISHED_FAILED.inc();
    assert_eq!(count(&page()), before);
}

#[test]
fn series_with_the_same_name_have_the_same_labels() {
    let families = families();
    let names: BTreeSet<&str> = families.iter().map(|family| family.name).collect();
    assert_eq!(names.len(), families.len(), "a name has several entries");
    for series in CATALOGUE {
        let family = families.iter().find(|family| family.name == series.name).unwrap();
        let labels: Vec<&str> = series.labels.iter().map(|(name, _)| *name).collect();
        assert_eq!(family.labels, labels, "{}", series.name);
    }
}

#[cfg(target_os = "linux")]
#[test]
fn process_metrics_are_exported() {
    let page = page();
    assert!(value(&page, "process_resident_memory_bytes") > 1e6);
    assert!(value(&page, "process_cpu_seconds_total") > 0.0);
    assert!(value(&page, "process_open_fds") >= 3.0);
    assert!(value(&page, "process_max_fds") > value(&page, "process_open_fds"));
    let age = wall_ms() as f64 / 1000.0 - value(&page, "process_start_time_seconds");
    assert!((-1.0..86_400.0).contains(&age), "{age} s old");
}

const INTRODUCTION: &str = r#"# Metrics

Prometheus can read the metrics at `GET /actuator/prometheus` on the HTTP port (`HTTP_BIND_PORT`, by
default 8083). Each node reports its own values. Sluice comes with
[alert rules](problems.md#alert-with-prometheus).
[Limits](limits.md#dropped-messages) explains the most important metrics.

Series with the label `integration` or `tenant` need a login. Create an
[API key](administrators.md#api-keys) outside all tenants, and give it to Prometheus as
`authorization: {credentials_file: FILE}` in the scrape configuration.

Many metric names, labels and drop reasons come from TBMQ, another MQTT broker, for compatibility
with its dashboards. The label `consumerId` is always `0`. In metrics that count by result,
`statsName` is `successfulMsgs`, `failedMsgs` or `totalMsgs` (all messages).

No label depends on clients or topics. The number of time series is fixed, except that each
integration and each certificate has its own series, as do
[up to 100 tenants](tenant-quotas.md#metrics). Each histogram `x_seconds` consists of
`x_seconds_bucket`, `x_seconds_sum` and `x_seconds_count`.

This page is generated from `crates/support/telemetry/src/metrics`.
"#;

/// The sections of the page, with their metrics.
const SECTIONS: [(&str, &[&str]); 13] = [
    (
        "Problems",
        &[
            "sluiceProblems",
            "sluiceReady",
            "problemsSilenced",
            "problemChecks_seconds",
            "certificateExpiryTimeSeconds",
            "diskFreeBytes",
        ],
    ),
    (
        "Connections",
        &[
            "connectedSessions",
            "connectedSslSessions",
            "connectionAccepted_total",
            "connectionRefused_total",
            "connectionError_total",
            "clientDisconnects_total",
            "nonWritableClients",
            "heldReaders",
            "activeReplays",
            "replaysOvertaken_total",
            "receivedBytes_total",
            "sentBytes_total",
            "receivedPayloadBytes_total",
            "sentPayloadBytes_total",
            "receivedPackets_total",
            "sentControlPackets_total",
            "listenerConnections_total",
            "listenerOpenConnections",
            "listenerTlsHandshakes_total",
            "listenerHandshakeFailures_total",
        ],
    ),
    (
        "Sessions and subscriptions",
        &[
            "allClientSessions",
            "sessionTakeovers_total",
            "sessionsExpired_total",
            "subscriptions",
            "subscriptionTopicTrieSize",
            "subscriptionTrieNodes",
            "retainedMessages",
            "retainedMessagesBytes",
            "retainMsgTrieSize",
            "lastWillClients",
            "publishedWills_total",
        ],
    ),
    (
        "Delivered and dropped messages",
        &[
            "deliveredMsgs_total",
            "delivery_seconds",
            "droppedMsgs_total",
            "droppedMsgs_by_reason_total",
            "rateLimited_total",
            "throughputQuotaDegraded_total",
            "flowControl_total",
            "flowControl_inflightCount",
            "flowControl_delayedQueueSize",
        ],
    ),
    (
        "Publish log and routing",
        &[
            "incomingPublishMsg_published_total",
            "inboundBudgetUsedBytes",
            "publishLogAppendedBytes_total",
            "publishLogPolledReads_total",
            "publishLogSync_seconds",
            "kafkaThrottled_seconds",
            "checkpoint_seconds",
            "publishLogLagBytes",
            "publishLogLagMs",
            "incomingPublishMsg_consumed_total",
            "incomingPublishMsg_consumed_pack_processing_time_seconds",
            "subscriptionLookup_seconds",
            "retainedMsgLookup_seconds",
            "notPersistentMessagesProcessing_seconds",
        ],
    ),
    (
        "Queues of persistent sessions",
        &[
            "deviceProcessor_total",
            "deviceProcessor_pack_processing_time_seconds",
            "persistentMessagesProcessing_seconds",
            "activeAppProcessors",
            "activeSharedAppProcessors",
            "appProcessor_total",
            "appProcessor_latency_seconds",
        ],
    ),
    (
        "Integrations",
        &[
            "integrationMsgs_total",
            "integrationRetries_total",
            "integrationEventsOmitted_total",
            "integrationLoops_total",
            "integrationLagMsgs",
            "integrationLagSeconds",
        ],
    ),
    (
        "Tenants",
        &[
            "tenantMsgs_total",
            "tenantBytes_total",
            "tenantRefusals_total",
            "tenantConnections",
            "tenantStoredBytes",
        ],
    ),
    (
        "Security",
        &[
            "authentications_total",
            "authenticationsBusy_total",
            "loginDatabaseFailing",
            "loginDatabaseRefusals_total",
            "loginDatabaseRechecks_total",
            "topicServiceQuestions_total",
            "passwordHashes_total",
            "authorizationDenied_total",
            "blockedClients_refused_total",
            "mqttClientCredentials",
            "unauthorizedClients",
            "adminLoginsRefused_total",
        ],
    ),
    ("Cluster", &["clusterPartitions", "clusterWorkerRestarts_total", "clusterLostTails_total"]),
    ("Checks of Kafka and Redis", &["unmetNeeds"]),
    (
        "Redis",
        &[
            "redisMastersAway",
            "redisMasterChanges_total",
            "redisReplicaLate_total",
            "queueBacklogBytes",
        ],
    ),
    (
        "Process",
        &[
            "sluice_build_info",
            "process_cpu_seconds_total",
            "process_resident_memory_bytes",
            "process_threads",
            "process_open_fds",
            "process_max_fds",
            "process_start_time_seconds",
            "taskPanics_total",
        ],
    ),
];

/// `UPDATE_DOCS=1 cargo test` updates the file.
#[test]
fn the_documentation_lists_all_metrics() {
    let mut families = families();
    let mut text = String::from(INTRODUCTION);
    for (heading, names) in SECTIONS {
        text.push_str(&format!("\n## {heading}\n\n"));
        text.push_str("| Name and labels | Type | Meaning |\n|---|---|---|\n");
        for name in names {
            let index = families.iter().position(|family| family.name == *name);
            let family = families.remove(index.unwrap_or_else(|| panic!("{name} is not a metric")));
            let kind = format!("{:?}", family.kind).to_lowercase();
            let labels = match family.labels.join(", ") {
                labels if labels.is_empty() => labels,
                labels => format!("<br>{labels}"),
            };
            text.push_str(&format!("| `{name}`{labels} | {kind} | {} |\n", family.help));
        }
    }
    let missing: Vec<_> = families.iter().map(|family| family.name).collect();
    assert!(missing.is_empty(), "add these metrics to a section: {missing:?}");
    text.push_str("\n## Reasons for dropped messages\n\n| `reason` | Meaning |\n|---|---|\n");
    for reason in DropReason::ALL {
        text.push_str(&format!("| {} | {} |\n", reason.text(), meaning(reason)));
    }
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/metrics.md");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, &text).unwrap();
    }
    let written = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(written == text, "docs/metrics.md is outdated: UPDATE_DOCS=1 cargo test metrics");
}

fn meaning(reason: DropReason) -> &'static str {
    match reason {
        DropReason::NoSubscribers => {
            "No subscription matched the topic, and the message was not retained."
        }
        DropReason::QueueEmptied => "An administrator emptied the client's queue.",
        DropReason::Erased => {
            "The message's tenant was deleted, or a restored backup had omitted the message."
        }
        DropReason::RateLimits => "A rate limit or the throughput quota was exceeded.",
        DropReason::PacketTooLarge => {
            "The message is too large for the subscriber, or for the publish log."
        }
        DropReason::QuotaExceeded => {
            "A subscriber's queue had no room, the retained message limit was reached, or a client \
             sent too much before CONNACK."
        }
        DropReason::InflightWindowExceeded => {
            "Too many messages waited in memory for a client without a persistent session, or the \
             message waited too long."
        }
        DropReason::ChannelNotWritable => "The subscriber does not read fast enough.",
        DropReason::QueueLimitExceeded => {
            "The queue of a session, shared subscription or integration was full."
        }
        DropReason::MessageExpired => "The message expired before it was delivered.",
        DropReason::SessionEnded => {
            "The subscriber's session or shared subscription ended while the message waited, or \
             the publisher's connection ended before a QoS 0 message reached the publish log."
        }
        DropReason::DeliveryFailed => {
            "The topic is reserved or has too many levels, the topic or a property has a control \
             character, the topic service gave no answer, Kafka rejected the message, or a \
             dead letter reached the limits of its integration."
        }
        DropReason::InvalidBridgeTopic => {
            "An MQTT integration could not map a received message to a valid topic. The name of \
             this reason comes from TBMQ."
        }
        DropReason::InternalError => {
            "A QoS 0 message could not be stored, or no packet ID was free."
        }
        DropReason::NotAuthorized => "The publisher or the subscriber may not use the topic.",
        DropReason::StorageDamaged => "The stored message cannot be read.",
    }
}
