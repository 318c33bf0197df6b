//! The reply to the INFO command.

use crate::need::UnmetNeed;
use crate::redis_settings::{RedisAddress, RedisKind};

/// Managed services and proxies omit fields, so each of them is optional.
pub(super) struct ServerInfo(String);

impl ServerInfo {
    pub(super) fn new(reply: String) -> Self {
        Self(reply)
    }

    pub(super) fn text(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).map(str::trim)
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.text(name)?.parse().ok()
    }

    /// Compares the mode of the server at `address` with the connection type.
    pub(super) fn wrong_mode(&self, kind: &RedisKind, address: &RedisAddress) -> Option<UnmetNeed> {
        // Valkey 8 has renamed the field.
        let mode = self.text("redis_mode").or_else(|| self.text("server_mode"))?;
        let configured = match kind {
            RedisKind::Standalone(_) => "standalone",
            RedisKind::Sentinel { sentinels, .. } if sentinels.contains(address) => "sentinel",
            // The Sentinels have named this server.
            RedisKind::Sentinel { .. } => return None,
            RedisKind::Cluster { .. } => "cluster",
        };
        let settings = match mode {
            "standalone" => "REDIS_HOST and REDIS_PORT",
            "sentinel" => "REDIS_SENTINELS and REDIS_MASTER",
            "cluster" => "REDIS_NODES",
            _ => return None,
        };
        (mode != configured).then(|| {
            let problem = format!(
                "Redis at {address} runs in {mode} mode, but the connection type is {configured}"
            );
            let remedy = format!("set REDIS_CONNECTION_TYPE={mode}, with {settings}");
            UnmetNeed::new("redis-mode", problem, remedy)
        })
    }
}
