//! Configuration keys of TBMQ (another MQTT broker) that have no effect in Sluice. Sluice accepts a
//! TBMQ configuration file that contains such keys, and lists them in one warning.
//!
//! Each entry stands for a key and everything below it, except the keys that Sluice itself defines
//! (for example, below `redis`). `*` matches any one segment of a key.

/// Options that Sluice does not support yet. In some cases, Sluice has the feature, but these keys
/// do not configure it.
const NOT_SUPPORTED_YET: &[&str] = &[
    "analysis",
    "device.connectivity",
    "historical-data-report",
    "mqtt.dropped-msg",
    "mqtt.persistent-session.app",
    "queue.application-persisted-msg",
    "queue.integration-uplink",
    "queue.integration-uplink-notifications",
    "queue.kafka.application-removed-event",
    "queue.kafka.consumer-properties-per-topic",
    "queue.kafka.home-page",
    "springdoc",
    "swagger",
];

/// Tuning options for components that only TBMQ has.
const NOT_NEEDED: &[&str] = &[
    "actors",
    "app",
    "cache",
    "database",
    "db",
    "integrations",
    "jedis",
    "lettuce",
    "listener.*.config.credentials.keystore",
    "listener.*.netty.boss_group_thread_count",
    "listener.*.netty.leak_detector_level",
    "listener.*.netty.shutdown_quiet_period",
    "listener.*.netty.worker_group_thread_count",
    "listener.leak_detector_level",
    "logging",
    "management",
    "mqtt.blocked-client",
    "mqtt.buffered-delivery",
    "mqtt.buffered-msg-count",
    "mqtt.client-session-expiry.cron",
    "mqtt.client-session-expiry.zone",
    "mqtt.connect.threads",
    "mqtt.flow-control.timeout",
    "mqtt.handler",
    "mqtt.keep-alive.monitoring-delay-ms",
    "mqtt.msg-subscriptions-parallel-processing",
    "mqtt.persistent-session.device.persisted-messages.buffered-msg-count",
    "mqtt.persistent-session.device.persisted-messages.clean-up",
    "mqtt.persistent-session.device.persisted-messages.sql",
    "mqtt.persistent-session.device.persisted-messages.write-and-flush",
    "mqtt.rate-limits.batch-size",
    "mqtt.rate-limits.period-ms",
    "mqtt.rate-limits.threads-count",
    "mqtt.retain-msg-trie",
    "mqtt.retransmission",
    "mqtt.sessions-limit-correction",
    "mqtt.sessions-limit-correction-period-ms",
    "mqtt.subscription-trie",
    "mqtt.write-and-flush",
    "queue.application-removed-event",
    "queue.basic-downlink-msg",
    "queue.blocked-client",
    "queue.client-session",
    "queue.client-session-event",
    "queue.client-session-event-response",
    "queue.client-subscriptions",
    "queue.device-persisted-msg",
    "queue.disconnect-client-command",
    "queue.historical-data-total",
    "queue.internode-notifications",
    "queue.kafka",
    "queue.msg-all",
    "queue.persisted-downlink-msg",
    "queue.retained-msg",
    "redis",
    "security.basic.enabled",
    "security.jwt.tokenIssuer",
    "security.jwt.tokenSigningKey",
    "security.mqtt.auth_strategy",
    "security.mqtt.ssl.skip_validity_check_for_client_cert",
    "security.oauth2",
    "security.user_login_case_sensitive",
    "security.user_token_access_enabled",
    "server.forward_headers_strategy",
    "server.http2",
    "server.log_controller_error_stack_trace",
    "server.shutdown",
    "server.ssl.credentials.keystore",
    "service.singleton-mode",
    "service.type",
    "spring",
    "sql",
    "stats",
];

/// Whether one of the lists above covers this key. They also cover some of Sluice's own keys, so
/// the caller must check for those first.
pub(super) fn is_unused(key: &str) -> bool {
    matches_any(NOT_SUPPORTED_YET, key) || matches_any(NOT_NEEDED, key)
}

/// One warning for all unused keys of a file.
pub(super) fn warning(unused: &[String]) -> Option<String> {
    let (unsupported, not_needed): (Vec<&str>, Vec<&str>) =
        unused.iter().map(String::as_str).partition(|key| matches_any(NOT_SUPPORTED_YET, key));
    let groups = [("not supported yet: ", unsupported), ("not needed: ", not_needed)];
    let groups = groups.iter().filter(|(_, keys)| !keys.is_empty());
    let lists: Vec<String> =
        groups.map(|(reason, keys)| format!("{reason}{}", keys.join(", "))).collect();
    (!lists.is_empty()).then(|| format!("ignoring unused TBMQ settings; {}", lists.join("; ")))
}

fn matches_any(patterns: &[&str], key: &str) -> bool {
    let matches = |pattern: &&str| {
        let mut names = key.split('.');
        pattern.split('.').all(|part| names.next().is_some_and(|name| part == "*" || part == name))
    };
    patterns.iter().any(matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_includes_all_keys_below_it() {
        for key in [
            "redis.pool_config.maxIdle",
            "sql.ts.batch_size",
            "mqtt.connect.threads",
            "listener.wss.netty.leak_detector_level",
        ] {
            assert!(is_unused(key), "{key}");
        }
        for key in ["redistribution.x", "mqtt.connect.thread", "listener.wss.netty.leak"] {
            assert!(!is_unused(key), "{key}");
        }
    }
}
