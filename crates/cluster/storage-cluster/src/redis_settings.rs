//! The settings of the Redis storage.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sluice_storage::Window;

/// How Redis is deployed, and where to find its masters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RedisKind {
    Standalone(RedisAddress),
    Sentinel {
        /// The name under which the Sentinels know the master.
        master: String,
        sentinels: Vec<RedisAddress>,
        /// The ACL user of the Sentinels, not that of the master. `None`: the default user.
        username: Option<String>,
        /// The password of the Sentinels, not that of the master.
        password: Option<RedisPassword>,
    },
    Cluster {
        /// Seed nodes, from which the others are discovered.
        nodes: Vec<RedisAddress>,
        /// How many times a command follows a redirection before it fails.
        max_redirects: usize,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RedisAddress {
    pub host: String,
    pub port: u16,
}

impl fmt::Display for RedisAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// A password, which `Debug` does not print.
#[derive(Clone, PartialEq, Eq)]
pub struct RedisPassword(Arc<str>);

impl RedisPassword {
    pub fn new(text: &str) -> Self {
        Self(Arc::from(text))
    }

    #[cfg(feature = "engine")]
    pub(crate) fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for RedisPassword {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RedisPassword(…)")
    }
}

/// PEM files. They are read for every connection, so they can be replaced without a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RedisTls {
    /// Certificate authorities. `None`: those of the operating system.
    pub ca: Option<PathBuf>,
    /// The client certificate and its private key, in this order.
    pub client: Option<(PathBuf, PathBuf)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisSettings {
    pub kind: RedisKind,
    pub db: u16,
    /// The ACL user. `None`: the default user.
    pub username: Option<String>,
    pub password: Option<RedisPassword>,
    pub tls: Option<RedisTls>,
    pub client_name: Option<String>,
    pub connect_timeout: Duration,
    /// After this time without a reply, a call fails and its connection is closed.
    pub read_timeout: Duration,
    /// The prefix of all keys. It must not contain braces, because they would form a hash tag.
    pub prefix: Arc<str>,
    /// The limits of the throughput quota (QUO-1). Empty: no limit.
    pub quota_windows: Vec<Window>,
}

impl Default for RedisSettings {
    fn default() -> Self {
        let host = "localhost".to_owned();
        Self {
            kind: RedisKind::Standalone(RedisAddress { host, port: 6379 }),
            db: 0,
            username: None,
            password: None,
            tls: None,
            client_name: None,
            connect_timeout: Duration::from_secs(2),
            read_timeout: Duration::from_secs(3),
            prefix: Arc::from(""),
            quota_windows: Vec::new(),
        }
    }
}
