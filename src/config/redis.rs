//! The sections `redis` and `cache`.

use std::path::PathBuf;
use std::sync::Arc;

use sluice_settings::{Reader, host_and_port, items};
use sluice_storage_cluster::{RedisAddress, RedisKind, RedisPassword, RedisSettings, RedisTls};

const MAX_PREFIX_BYTES: usize = 200;

/// Does not set the rate limits, which come from other sections. The broker adds them when it
/// connects to Redis.
pub(super) fn read(r: &mut Reader<'_>) -> RedisSettings {
    let defaults = RedisSettings::default();
    let client_name = r.text("redis.standalone.clientName").map(str::to_owned);
    let connect_timeout = r.millis("redis.standalone.connectTimeout", 10..=600_000);
    let read_timeout = r.millis("redis.standalone.readTimeout", 10..=600_000);
    let client = if r.flag("redis.standalone.useDefaultClientConfig") {
        defaults
    } else {
        RedisSettings { client_name, connect_timeout, read_timeout, ..defaults }
    };
    let format = format!("text without braces, at most {MAX_PREFIX_BYTES} bytes");
    let prefix = r.read("cache.cache-prefix", format, |text| {
        // In a Redis Cluster, braces would form a hash tag, which determines the hash slot of a
        // key.
        (text.len() <= MAX_PREFIX_BYTES && !text.contains(['{', '}'])).then_some(text)
    });
    let replica_lag = "redis.replica-lag-ms";
    r.millis(replica_lag, 0..=86_400_000);
    if r.is_set(replica_lag) {
        r.warnings.push(format!("{replica_lag} has no effect: a Redis failure loses no messages"));
    }
    RedisSettings {
        kind: kind(r),
        db: r.number("redis.db", "database", 0..=u16::MAX),
        username: r.text("redis.username").map(str::to_owned),
        password: r.text("redis.password").map(RedisPassword::new),
        tls: tls(r),
        prefix: Arc::from(prefix),
        ..client
    }
}

fn kind(r: &mut Reader<'_>) -> RedisKind {
    let standalone = RedisKind::Standalone(RedisAddress {
        host: r.read("redis.standalone.host", "host name or IP address", |text| match text {
            "" => Some("localhost".to_owned()),
            // Rejects a URL with a password, which would otherwise appear in the log.
            host => (!host.contains('@')).then(|| host.to_owned()),
        }),
        port: r.number("redis.standalone.port", "port", 1..=u16::MAX),
    });
    let nodes = addresses(r, "redis.cluster.nodes");
    let max_redirects = r.number("redis.cluster.maxRedirects", "redirections", 1..=100);
    let master = r.text("redis.sentinel.master").unwrap_or_default().to_owned();
    let sentinels = addresses(r, "redis.sentinel.sentinels");
    let username = r.text("redis.sentinel.username").map(str::to_owned);
    let password = r.text("redis.sentinel.password").map(RedisPassword::new);
    let kinds = ["standalone", "sentinel", "cluster"].map(|name| (name, name));
    match r.choice("redis.connection.type", &kinds) {
        "sentinel" => {
            if master.is_empty() || sentinels.is_empty() {
                let keys =
                    ["redis.connection.type", "redis.sentinel.master", "redis.sentinel.sentinels"];
                r.report_error(&keys, "expected the name of the master and at least one Sentinel");
            }
            RedisKind::Sentinel { master, sentinels, username, password }
        }
        "cluster" => {
            if nodes.is_empty() {
                let keys = ["redis.connection.type", "redis.cluster.nodes"];
                r.report_error(&keys, "expected at least one node");
            }
            RedisKind::Cluster { nodes, max_redirects }
        }
        _ => standalone,
    }
}

fn addresses(r: &mut Reader<'_>, key: &str) -> Vec<RedisAddress> {
    let address = |text| host_and_port(text).map(|(host, port)| RedisAddress { host, port });
    r.read(key, "host:port,host:port,…", |text| items(text).map(address).collect())
}

fn tls(r: &mut Reader<'_>) -> Option<RedisTls> {
    let keys = ["redis.ssl.credentials.user_cert_file", "redis.ssl.credentials.user_key_file"];
    let [certificate, key] = keys.map(|key| r.text(key).map(PathBuf::from));
    if certificate.is_some() != key.is_some() {
        r.report_error(&keys, "set both or neither");
    }
    let ca = r.text("redis.ssl.credentials.cert_file").map(PathBuf::from);
    r.flag("redis.ssl.enabled").then_some(RedisTls { ca, client: certificate.zip(key) })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::{ConfigErrors, LoadedConfig, load};

    fn try_load(env: &[(&str, &str)]) -> Result<LoadedConfig, ConfigErrors> {
        let env = env.iter().map(|(name, value)| ((*name).into(), (*value).into())).collect();
        load(None, &env)
    }

    fn settings(env: &[(&str, &str)]) -> RedisSettings {
        try_load(env).unwrap().config.storage.redis
    }

    fn address(host: &str, port: u16) -> RedisAddress {
        RedisAddress { host: host.into(), port }
    }

    #[test]
    fn every_kind_of_redis_can_be_configured() {
        assert_eq!(settings(&[]).kind, RedisKind::Standalone(address("localhost", 6379)));
        let env = [("REDIS_HOST", "::1"), ("REDIS_PORT", "7"), ("REDIS_DB", "3")];
        let read = settings(&env);
        assert_eq!((read.kind, read.db), (RedisKind::Standalone(address("::1", 7)), 3));
        let env = [
            ("REDIS_CONNECTION_TYPE", "sentinel"),
            ("REDIS_MASTER", "mymaster"),
            ("REDIS_SENTINELS", "a:1, [::1]:2"),
            ("REDIS_SENTINEL_USERNAME", "u"),
            ("REDIS_SENTINEL_PASSWORD", "p"),
        ];
        let sentinels = vec![address("a", 1), address("::1", 2)];
        let (username, password) = (Some("u".into()), Some(RedisPassword::new("p")));
        let kind = RedisKind::Sentinel { master: "mymaster".into(), sentinels, username, password };
        assert_eq!(settings(&env).kind, kind);
        let env = [("REDIS_CONNECTION_TYPE", "cluster"), ("REDIS_NODES", "a:1,b:2")];
        let kind =
            RedisKind::Cluster { nodes: vec![address("a", 1), address("b", 2)], max_redirects: 12 };
        assert_eq!(settings(&env).kind, kind);
    }

    #[test]
    fn the_client_name_and_timeout_apply_only_if_the_default_client_config_is_disabled() {
        let env = [("REDIS_CLIENT_READ_TIMEOUT", "900"), ("REDIS_CLIENT_NAME", "n")];
        let read = settings(&env);
        let defaults = RedisSettings::default();
        assert_eq!((read.read_timeout, read.client_name), (defaults.read_timeout, None));
        let env = [env[0], env[1], ("REDIS_USE_DEFAULT_CLIENT_CONFIG", "false")];
        let read = settings(&env);
        assert_eq!(read.read_timeout, Duration::from_millis(900));
        assert_eq!(read.client_name.as_deref(), Some("n"));
    }

    #[test]
    fn tls_and_credentials_are_read() {
        let env = [
            ("REDIS_SSL_ENABLED", "true"),
            ("REDIS_SSL_CERT_FILE", "ca.pem"),
            ("REDIS_SSL_USER_CERT_FILE", "me.pem"),
            ("REDIS_SSL_USER_KEY_FILE", "me.key"),
            ("REDIS_USERNAME", "u"),
            ("REDIS_PASSWORD", "s3cret"),
            ("CACHE_PREFIX", "mine:"),
        ];
        let loaded = try_load(&env).unwrap();
        let read = &loaded.config.storage.redis;
        let client = Some(("me.pem".into(), "me.key".into()));
        assert_eq!(read.tls, Some(RedisTls { ca: Some("ca.pem".into()), client }));
        assert_eq!((read.username.as_deref(), &*read.prefix), (Some("u"), "mine:"));
        assert!(!format!("{loaded:?}").contains("s3cret"), "Debug must not show the password");
        assert!(loaded.changed().iter().any(|changed| changed.key == "redis.password"));
    }

    #[test]
    fn the_replica_lag_is_ignored_with_a_warning() {
        let loaded = try_load(&[("REDIS_REPLICA_LAG_MS", "100")]).unwrap();
        assert_eq!(loaded.config.storage.redis, settings(&[]));
        assert!(loaded.warnings.concat().contains("redis.replica-lag-ms has no effect"));
    }

    /// LIM-3.
    #[test]
    fn all_errors_are_reported_together() {
        let env = [
            ("REDIS_CONNECTION_TYPE", "cluster"),
            ("REDIS_SENTINELS", "a"),
            ("REDIS_PORT", "0"),
            ("REDIS_SSL_USER_KEY_FILE", "me.key"),
            ("CACHE_PREFIX", "{mine}"),
        ];
        let errors = try_load(&env).unwrap_err().to_string();
        for key in [
            "redis.sentinel.sentinels",
            "redis.standalone.port",
            "redis.cluster.nodes",
            "redis.ssl.credentials.user_cert_file",
            "cache.cache-prefix",
        ] {
            assert!(errors.contains(key), "{key}: {errors}");
        }
        let env = [("REDIS_CONNECTION_TYPE", "sentinel")];
        assert!(try_load(&env).unwrap_err().to_string().contains("redis.sentinel.master"));
    }
}
