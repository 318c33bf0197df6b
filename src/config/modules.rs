//! Builds the configuration of each module from its settings. Larger sections have their own files.

use std::path::PathBuf;
use std::sync::Arc;

use sluice_admin as admin;
use sluice_delivery::{BacklogMemory, DelayedMemory};
use sluice_events::history;
use sluice_integrations::TargetRestrictions;
use sluice_limits::{
    DEFAULT_DELAYED_BYTES, DEFAULT_DELAYED_TOTAL_BYTES, DEFAULT_INBOUND_BUDGET_BYTES, DataLimit, KB,
};
use sluice_listener::ListenerConfig;
use sluice_session::{self as session, TotalRate};
use sluice_settings::Reader;
use sluice_telemetry::LogFormat;

use super::storage::PIB;
use super::{Config, EngineKind, ServiceConfig, auto, listeners, security, storage};

/// Memory used by a retained message, excluding its topic, properties and payload. The default of
/// `mqtt.retain-msg.max-count` is derived from it.
const RETAINED_MESSAGE_BYTES: u64 = 512;

/// A water mark above this value was probably given in bytes instead of KB (OUT-1).
const MAX_PLAUSIBLE_WATERMARK_KB: usize = 16_384;

/// The largest memory budget: 1 TiB, or 1 GiB on a 32-bit system, so that sums do not overflow.
const MAX_BUDGET_BYTES: usize = 1 << if usize::BITS > 32 { 40 } else { 30 };

pub(super) fn read(r: &mut Reader<'_>) -> Config {
    let memory_bytes = auto::read(r, "service.memory-bytes", "bytes", 4 << 20..=MAX_BUDGET_BYTES)
        .map_or_else(sluice_platform::memory_bytes, |bytes| Some(bytes as u64));
    let storage = storage::read(r);
    let own_kafka_topics = super::kafka::topic_names(&storage.kafka);
    let log_volume_bytes =
        storage.embedded.volume_bytes.filter(|_| storage.engine == EngineKind::Embedded);
    let (service, listener) = (service(r, memory_bytes), listeners::read(r));
    let config = Config {
        service,
        admin: admin(r, &listener),
        listener,
        security: security::read(r, memory_bytes),
        accounts: security::accounts(r),
        session: session(r, memory_bytes, log_volume_bytes),
        routing: routing(r, memory_bytes, log_volume_bytes),
        delivery: delivery(r, memory_bytes),
        storage,
        telemetry: telemetry(r),
        history: history(r, memory_bytes),
        message_history: super::message_history::read(r, log_volume_bytes),
        problems: super::problems::read(r, memory_bytes, log_volume_bytes),
        integrations: TargetRestrictions {
            files_dir: r.text("integrations.files.path").map(PathBuf::from),
            only_public_addresses: !r.flag("integrations.allow-local-network-hosts"),
            own_kafka_topics,
        },
        system_topics_interval: Some(r.seconds("mqtt.sys-topics.interval-seconds", 0..=3600))
            .filter(|interval| !interval.is_zero()),
        plan_file: r.text("license.file").map(PathBuf::from),
        // `from_settings` fills this in.
        settings: Arc::default(),
    };
    check(r, &config);
    config
}

fn service(r: &mut Reader<'_>, memory_bytes: Option<u64>) -> ServiceConfig {
    ServiceConfig {
        id: r.text("service.id").map_or_else(host_name, Arc::from),
        memory_bytes,
        worker_threads: r.limit("service.worker-threads", "threads", 1024),
        disconnects_per_second: r.number(
            "actors.system.disconnects-per-second",
            "clients per second",
            0..=1_000_000,
        ),
        shutdown_timeout: r.millis("actors.system.disconnect-wait-timeout-ms", 0..=600_000),
    }
}

fn host_name() -> Arc<str> {
    let system = rustix::system::uname();
    match system.nodename().to_str() {
        Ok(name) if !name.is_empty() => name.into(),
        Ok(_) | Err(_) => "sluice".into(),
    }
}

fn session(
    r: &mut Reader<'_>,
    memory_bytes: Option<u64>,
    log_volume_bytes: Option<u64>,
) -> session::Config {
    // Rate limits are read, and their format checked, even if they are disabled (LIM-3).
    let incoming_rate = r.rate("mqtt.rate-limits.incoming-publish.client-config");
    let total_rate = r.message_rate("mqtt.rate-limits.total.config");
    let read_ahead_bytes = r.number("listener.read_ahead_bytes", "bytes", 1024..=1 << 30);
    let inbound_budget_bytes =
        auto::read(r, "listener.inbound_budget_bytes", "bytes", 1 << 20..=MAX_BUDGET_BYTES)
            .unwrap_or_else(|| {
                auto::share(memory_bytes, 16, DEFAULT_INBOUND_BUDGET_BYTES).max(read_ahead_bytes)
            });
    session::Config {
        claim_timeout: r.millis("mqtt.connect.claim-timeout-ms", 1..=600_000),
        disconnect_wait: r.millis("mqtt.connect.disconnect-wait-ms", 0..=60_000),
        pre_connect_packets: r.number("mqtt.pre-connect-queue.max-size", "packets", 0..=65_535),
        read_ahead_messages: r.number("listener.read_ahead", "messages", 1..=1_000_000),
        read_ahead_bytes,
        inbound_budget_bytes,
        integration_buffer_bytes: auto::share(memory_bytes, 32, 32 << 20),
        append_timeout: r.millis("queue.append-timeout-ms", 1..=3_600_000),
        dispatch_lag_max_bytes: auto::read(r, "queue.dispatch-lag.max-bytes", "bytes", 1..=PIB)
            .unwrap_or_else(|| auto::share(log_volume_bytes, 4, 1 << 30) as u64),
        dispatch_lag_max_age: r.seconds("queue.dispatch-lag.max-seconds", 1..=86_400),
        dispatch_lag_allowed: r.seconds("queue.dispatch-lag.allowed-seconds", 1..=3600),
        receive_maximum: r.number("mqtt.max-in-flight-msgs", "messages", 1..=u16::MAX),
        max_keep_alive_secs: r.limit("mqtt.keep-alive.max-keep-alive", "s", u16::MAX),
        max_topic_segments: r.limit("mqtt.topic.max-segments-count", "levels", u16::MAX),
        topic_alias_max: r.number("mqtt.topic.alias-max", "aliases", 0..=u16::MAX),
        allow_root_wildcard: r.flag("mqtt.subscription.allow-root-multi-level-wildcard"),
        shared_subscriptions: r.flag("mqtt.shared-subscriptions.enabled"),
        allow_unregistered_app_shares: r.flag("mqtt.shared-subscriptions.app-without-entity"),
        max_subscriptions_per_client: r
            .limit("mqtt.subscription.max-per-client", "subscriptions", u32::MAX as usize)
            .into(),
        max_plus_filters: r
            .limit("mqtt.subscription.max-plus-filters", "subscriptions", u32::MAX as usize)
            .into(),
        max_shared_filters: r
            .limit("mqtt.subscription.max-shared-filters", "subscriptions", u32::MAX as usize)
            .into(),
        max_replays: r.number("mqtt.replay.max-per-node", "subscriptions", 0..=4096),
        max_replays_per_client: r.number("mqtt.replay.max-per-client", "subscriptions", 0..=4096),
        sessions_limit: r.limit("mqtt.sessions-limit", "sessions", u32::MAX.into()).into(),
        sessions_max_bytes: limit_or_auto(
            r,
            "mqtt.sessions-max-bytes",
            "bytes",
            memory_bytes.map(|bytes| bytes / 4),
        )
        .into(),
        application_clients_limit: r
            .limit("mqtt.application-clients-limit", "clients", u32::MAX.into())
            .into(),
        // In MQTT, an expiry interval of `u32::MAX` means "never", so it cannot be a limit.
        max_session_expiry_secs: r.limit(
            "mqtt.client-session-expiry.max-expiry-interval",
            "s",
            u32::MAX - 1,
        ),
        v3_session_ttl_secs: r.limit("mqtt.client-session-expiry.ttl", "s", u32::MAX - 1),
        // A client must be able to reconnect with an assigned ID, which has 37 bytes.
        max_client_id_bytes: r.number("mqtt.max-client-id-bytes", "bytes", 37..=65_535),
        v31_max_client_id_chars: r.number(
            "mqtt.version-3-1.max-client-id-length",
            "characters",
            23..=65_535,
        ),
        response_info: r.text("mqtt.response-info").map(Arc::from),
        incoming_rate: r.flag("mqtt.rate-limits.incoming-publish.enabled").then_some(incoming_rate),
        total_rate: TotalRate {
            windows: r.flag("mqtt.rate-limits.total.enabled").then_some(total_rate),
            block_size: r.limit("mqtt.rate-limits.total.block-size", "tokens", u32::MAX.into()),
            lease_return: Some(r.millis("mqtt.rate-limits.total.lease-return-ms", 0..=3_600_000))
                .filter(|period| !period.is_zero()),
        },
        // Not a setting: the broker sets this at startup if it has a plan (a license file).
        new_sessions_until_ms: None,
        disconnects_logged_per_minute: r.limit("logging.disconnects-per-minute", "lines", 60_000),
    }
}

fn routing(
    r: &mut Reader<'_>,
    memory_bytes: Option<u64>,
    log_volume_bytes: Option<u64>,
) -> sluice_routing::Config {
    let retained_bytes = memory_bytes.map(|bytes| bytes / 8);
    let retained_count = retained_bytes.map(|bytes| bytes / RETAINED_MESSAGE_BYTES);
    let policies = sluice_routing::Policy::NAMES.map(|(name, _)| name).join(", ");
    let device_rate = r.message_rate("mqtt.rate-limits.device-persisted-messages.config");
    sluice_routing::Config {
        shared_policy: r.read(
            "mqtt.shared-subscriptions.processing-type",
            policies,
            sluice_routing::Policy::parse,
        ),
        shared_skip_non_writable_apps: r
            .flag("mqtt.shared-subscriptions.app-leave-when-non-writable"),
        shared_skip_non_writable: r.flag("mqtt.shared-subscriptions.skip-non-writable"),
        shared_unacknowledged_bytes: auto::share(
            memory_bytes.into_iter().chain(log_volume_bytes).min(),
            256,
            usize::MAX,
        ),
        copy_per_identifier: r.read(
            "mqtt.subscription.copy-per-identifier-clients",
            "a list of client IDs, which may end with *".to_owned(),
            |text| sluice_routing::ClientPatterns::new(sluice_settings::items(text)),
        ),
        retained_expiry_period: r
            .millis("mqtt.retain-msg.expiry-processing-period-ms", 100..=86_400_000),
        retained_max_count: limit_or_auto(
            r,
            "mqtt.retain-msg.max-count",
            "messages",
            retained_count,
        ),
        retained_max_bytes: limit_or_auto(r, "mqtt.retain-msg.max-bytes", "bytes", retained_bytes),
        delayed_max_bytes: delayed_limit(r, memory_bytes.into_iter().chain(log_volume_bytes).min()),
        device_persisted_rate: r
            .flag("mqtt.rate-limits.device-persisted-messages.enabled")
            .then_some(device_rate),
    }
}

fn delayed_limit(r: &mut Reader<'_>, available_bytes: Option<u64>) -> DataLimit {
    let total = auto::read(r, "mqtt.delayed-publish.max-bytes", "bytes", 0..=PIB)
        .unwrap_or_else(|| auto::share(available_bytes, 32, 128 << 20) as u64);
    let per_client = auto::read(r, "mqtt.delayed-publish.max-bytes-per-client", "bytes", 0..=PIB);
    DataLimit { total, per_client: per_client.unwrap_or(total / 4) }
}

/// Reads a limit. If the setting is `auto`, the limit is `auto_total`, and one client may use half
/// of it. If an operator has set a number, one client may use the whole limit, because that client
/// may be a bridge that forwards the data of many devices. Returns `None` if there is no limit.
fn limit_or_auto(
    r: &mut Reader<'_>,
    key: &str,
    unit: &str,
    auto_total: Option<u64>,
) -> Option<DataLimit> {
    let limit = match auto::read(r, key, unit, 0..=PIB) {
        Some(total) => Some(DataLimit { total, per_client: total }),
        None => auto_total.map(|total| DataLimit { total, per_client: total / 2 }),
    };
    limit.filter(|limit| limit.total > 0)
}

fn delivery(r: &mut Reader<'_>, memory_bytes: Option<u64>) -> sluice_delivery::DeliveryConfig {
    if !r.flag("mqtt.flow-control.enabled") {
        r.warnings.push(
            "mqtt.flow-control.enabled is false, but Sluice always respects the Receive Maximum of \
             a client"
                .into(),
        );
    }
    let outgoing_rate = r.rate("mqtt.rate-limits.outgoing-publish.client-config");
    sluice_delivery::DeliveryConfig {
        write_buffer_high_bytes: watermark_bytes(r, "listener.write_buffer_high_water_mark"),
        write_buffer_low_bytes: watermark_bytes(r, "listener.write_buffer_low_water_mark"),
        v3_receive_maximum: r.number(
            "mqtt.flow-control.mqtt3x-receive-max",
            "messages",
            1..=u16::MAX,
        ),
        delayed_messages: r.number(
            "mqtt.flow-control.delayed-queue-max-size",
            "messages",
            0..=65_535,
        ),
        delayed_bytes: r.number(
            "mqtt.flow-control.delayed-queue-max-bytes",
            "bytes",
            1024..=u32::MAX as usize,
        ),
        delayed_memory: delayed_memory(r, memory_bytes),
        backlog_memory: BacklogMemory::new(auto::share(memory_bytes, 8, usize::MAX)),
        delayed_ttl: r.seconds("mqtt.flow-control.ttl", 1..=u32::MAX.into()),
        topic_alias_max: r.number("mqtt.topic.alias-max", "aliases", 0..=u16::MAX),
        topic_alias_min_bytes: r.number(
            "mqtt.topic.min-length-for-alias-replacement",
            "bytes",
            0..=65_535,
        ),
        outgoing_rate: r.flag("mqtt.rate-limits.outgoing-publish.enabled").then_some(outgoing_rate),
        erasures: Default::default(),
    }
}

fn delayed_memory(r: &mut Reader<'_>, memory_bytes: Option<u64>) -> DelayedMemory {
    match auto::read(
        r,
        "mqtt.flow-control.delayed-queue-total-bytes",
        "bytes",
        0..=MAX_BUDGET_BYTES,
    ) {
        Some(bytes) => DelayedMemory::new(bytes),
        None => DelayedMemory::with_headroom(
            auto::share(memory_bytes, 8, DEFAULT_DELAYED_TOTAL_BYTES),
            auto::share(memory_bytes, 16, DEFAULT_DELAYED_BYTES),
        ),
    }
}

fn watermark_bytes(r: &mut Reader<'_>, key: &str) -> usize {
    let kb: usize = r.number(key, "KB", 1..=4_194_304);
    if kb > MAX_PLAUSIBLE_WATERMARK_KB {
        r.warnings.push(format!(
            "{key} = {kb} means {kb} KB; for {kb} bytes, set it to {}",
            (kb / KB).max(1)
        ));
    }
    kb.min(MAX_BUDGET_BYTES / KB) * KB
}

fn admin(r: &mut Reader<'_>, listener: &ListenerConfig) -> admin::Config {
    let include = "management.endpoints.web.exposure.include";
    let exposed = r.names(include, &["health", "info", "prometheus"]);
    // Health checks need no login, so `when-authorized` never shows the details.
    let details = [("never", false), ("when-authorized", false), ("always", true)];
    admin::Config {
        tls: listeners::https(r),
        bind: r.socket("server.address", "server.port"),
        dialect: r.choice("server.api-dialect", &admin::Dialect::CHOICES),
        proxies: admin::Proxies {
            trusted: listener.trusted.clone(),
            header: r.choice("server.client-address-header", &admin::AddressHeader::CHOICES),
        },
        health: exposed.contains(&"health"),
        info: exposed.contains(&"info"),
        prometheus: exposed.contains(&"prometheus"),
        health_details: r.choice("management.endpoint.health.show-details", &details),
    }
}

fn history(r: &mut Reader<'_>, memory_bytes: Option<u64>) -> history::Config {
    let ttl_days: u64 = r.number("history.ttl-days", "days", 1..=365);
    history::Config {
        max_events: auto::read(r, "history.max-events", "events", 1..=100_000_000)
            .unwrap_or_else(|| auto::share(memory_bytes, 4096, 200_000)),
        ttl_ms: ttl_days * 24 * 3600 * 1000,
    }
}

fn telemetry(r: &mut Reader<'_>) -> sluice_telemetry::Config {
    let period = r.millis("stats.print-interval-ms", 1000..=86_400_000);
    sluice_telemetry::Config {
        log_format: r
            .choice("logging.format", &[("text", LogFormat::Text), ("json", LogFormat::Json)]),
        log_level: r.read("logging.level", "log filter", |text| {
            sluice_telemetry::is_log_filter(text).then(|| text.to_owned())
        }),
        stats_period: r.flag("stats.enabled").then_some(period),
        drop_stats: r.flag("mqtt.dropped-msg.enabled"),
    }
}

/// Checks settings that depend on each other.
fn check(r: &mut Reader<'_>, config: &Config) {
    if config.delivery.write_buffer_low_bytes > config.delivery.write_buffer_high_bytes {
        let marks =
            ["listener.write_buffer_low_water_mark", "listener.write_buffer_high_water_mark"];
        r.report_error(&marks, "the low-water mark must not exceed the high-water mark");
    }
    if config.session.read_ahead_bytes > config.session.inbound_budget_bytes {
        let budgets = ["listener.read_ahead_bytes", "listener.inbound_budget_bytes"];
        r.report_error(
            &budgets,
            "the per-connection limit must not exceed the limit for the whole node",
        );
    }
    r.errors.extend(check_engine(config.storage.engine, cfg!(feature = "cluster")).err());
    let is_cluster = config.storage.engine == EngineKind::Cluster;
    if is_cluster && config.storage.kafka.needs_oauth_token() {
        let error = "the Kafka setting sasl.mechanism:OAUTHBEARER is not supported, because Sluice \
                     cannot fetch tokens: use PLAIN, SCRAM or a client certificate";
        r.errors.push(error.to_owned());
    } else if is_cluster && let Some((name, value)) = config.storage.kafka.setting_needing_openssl()
    {
        r.errors.push(format!(
            "the Kafka setting {name}:{value} needs OpenSSL, which this program was built without: \
             build it with `cargo build --release --features kafka-tls`, or use the Docker image"
        ));
    }
    listeners::check(r, &config.listener, config.admin.bind);
}

pub(super) fn check_engine(engine: EngineKind, has_cluster_feature: bool) -> Result<(), String> {
    if engine == EngineKind::Cluster && !has_cluster_feature {
        return Err(
            "storage.type is cluster, but this program was built without the cluster engine: \
             build it with `cargo build --release --features cluster`, or use the Docker image"
                .to_owned(),
        );
    }
    Ok(())
}
