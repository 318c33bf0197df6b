//! Settings for authentication and access control.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sluice_telemetry::ListenerId;

use super::listeners::{Anonymous, DEFAULT_ACCESS, ListenerAccess};
use super::passwords::hashing::HashingConfig;
use super::passwords::login_key::LoginKey;
use super::providers::ConfiguredProvider;
use super::topic_service::TopicService;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The providers that can be enabled, in the order in which they are tried. They are created
    /// while the configuration is read, so that an invalid key file is reported like any other
    /// invalid value.
    pub providers: Vec<ConfiguredProvider>,
    /// Keeps providers that an administrator configures away from loopback and private addresses.
    pub only_public_addresses: bool,
    /// Whether clients may authenticate with SCRAM, unless an administrator has changed this.
    pub scram: bool,
    /// Whether a credential without a password refuses its clients, instead of accepting any.
    pub require_password: bool,
    pub anonymous: Anonymous,
    /// The settings of each listener, by its name.
    pub listeners: BTreeMap<String, ListenerAccess>,
    /// Whether a Will on a denied topic is discarded. Otherwise, its client is refused.
    pub ignore_denied_will: bool,
    /// Whether an MQTT 3.x client gets an acknowledgement for a denied message, which is discarded.
    /// Otherwise, the client is disconnected.
    pub ignore_denied_publish: bool,
    /// Whether a client also needs permission for the result of a rewrite.
    pub check_rewritten_topics: bool,
    /// Decides about the topics that none of a client's own rules matches.
    pub topic_service: Option<Arc<TopicService>>,
    /// A file with credentials that Sluice imports at each start.
    pub credentials_file: Option<PathBuf>,
    pub hashing: HashingConfig,
    pub fast_login: FastLogin,
    /// Whether refused clients are recorded for the administrator.
    pub record_unauthorized: bool,
    /// How long an expired block remains in the list of blocked clients.
    pub expired_blocks_ttl: Duration,
}

impl Config {
    pub(super) fn listener(&self, id: &ListenerId) -> &ListenerAccess {
        self.listeners.get(id.name()).unwrap_or(&DEFAULT_ACCESS)
    }

    pub(super) fn has_topic_service(&self, listener: &str) -> bool {
        self.topic_service.as_ref().is_some_and(|service| service.serves(listener))
    }

    /// Returns who may connect to the listener with this name without authentication.
    pub fn anonymous_access(&self, listener: &str) -> Anonymous {
        self.listeners.get(listener).and_then(|access| access.anonymous).unwrap_or(self.anonymous)
    }
}

/// Whether keyed hashes of passwords are stored, and where their key comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FastLogin {
    Off,
    Key(LoginKey),
    /// A file that is created if it does not exist.
    KeyFile(PathBuf),
    /// A file in the data folder. A cluster has none.
    DefaultKeyFile,
}

/// A configuration for tests, in which no provider is enabled.
#[cfg(any(test, feature = "test-util"))]
impl Default for Config {
    fn default() -> Self {
        Self {
            providers: Vec::new(),
            only_public_addresses: false,
            scram: false,
            require_password: false,
            anonymous: Anonymous::Loopback,
            listeners: BTreeMap::new(),
            ignore_denied_will: false,
            ignore_denied_publish: false,
            check_rewritten_topics: true,
            topic_service: None,
            credentials_file: None,
            hashing: HashingConfig { threads: 1, memory_kib: 64, iterations: 1 },
            fast_login: FastLogin::DefaultKeyFile,
            record_unauthorized: true,
            expired_blocks_ttl: Duration::from_mins(1),
        }
    }
}
