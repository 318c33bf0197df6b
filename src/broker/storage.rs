//! Opens the configured storage engine.
#![cfg_attr(
    not(feature = "cluster"),
    allow(unused_variables, reason = "only the cluster engine uses all parameters")
)]

use std::future::{Future, pending};
use std::sync::Arc;
use std::time::Duration;

use sluice_limits::{ADMIN_CONNECTIONS, RESERVED_FILES};
use sluice_server::history;
use sluice_storage::{ApplicationTopics, DropStats, EventLog, NodeReports, StorageError, Stores};
use sluice_storage_embedded::{Embedded, EmbeddedSettings, EventFiles, STATE_FILES, SyncMode};

#[cfg(feature = "cluster")]
use super::cluster::ClusterStorage;
use super::startup::WaitingFor;
use super::{BoxError, Node, fenced_error};
use crate::admin::BackupSource;
use crate::config::{Config, EngineKind};

/// The typical size of a history or audit log event on disk.
const EVENT_BYTES: u64 = 250;
/// The history and the audit log may each use the size of the volume divided by this.
const EVENTS_VOLUME_DIVISOR: u64 = 32;

// The reserved file descriptors must cover the embedded engine's database (fjall), HTTP
// connections, and all other uses: the log, the listeners, the runtime and connections to an
// authentication service.
const _: () = {
    let other_files = 180;
    assert!(STATE_FILES + ADMIN_CONNECTIONS + other_files <= RESERVED_FILES);
};

/// A function that describes the current problem of a component, or returns `None` if it is
/// healthy.
pub(super) type HealthCheck = Arc<dyn Fn() -> Option<String> + Send + Sync>;

pub(super) fn name(engine: EngineKind) -> &'static str {
    match engine {
        EngineKind::Embedded => "embedded",
        EngineKind::Cluster => "cluster",
    }
}

/// The running storage engine.
pub(super) enum StorageEngine {
    Embedded(Embedded),
    #[cfg(feature = "cluster")]
    Cluster(ClusterStorage),
}

impl StorageEngine {
    pub(super) async fn open(
        config: &Config,
        waiting_for: &WaitingFor,
    ) -> Result<(Self, Stores), BoxError> {
        match config.storage.engine {
            EngineKind::Embedded => open_embedded(config).await,
            #[cfg(feature = "cluster")]
            EngineKind::Cluster => {
                let (cluster, stores) = ClusterStorage::open(config, waiting_for).await?;
                Ok((StorageEngine::Cluster(cluster), stores))
            }
            #[cfg(not(feature = "cluster"))]
            EngineKind::Cluster => {
                unreachable!("the configuration is invalid without this feature")
            }
        }
    }

    /// Waits until this node is fenced, and returns the reason. Cancel safe: yes.
    pub(super) async fn fenced(&self) -> String {
        match self {
            StorageEngine::Embedded(_) => pending().await,
            #[cfg(feature = "cluster")]
            StorageEngine::Cluster(cluster) => cluster.fenced().await,
        }
    }

    /// Runs a step of startup or of an import, but fails as soon as this node is fenced. A fenced
    /// node may no longer read the log, so a step that waits for the log would never finish.
    pub(super) async fn unless_fenced<T>(
        &self,
        step: impl Future<Output = T>,
    ) -> Result<T, BoxError> {
        tokio::select! {
            biased;
            reason = self.fenced() => Err(fenced_error(&reason)),
            output = step => Ok(output),
        }
    }

    /// The health check for the store of DEVICE queues, if that store is separate from the log.
    pub(super) fn queue_health(&self) -> Option<HealthCheck> {
        match self {
            StorageEngine::Embedded(_) => None,
            #[cfg(feature = "cluster")]
            StorageEngine::Cluster(cluster) => Some(cluster.queue_health()),
        }
    }

    pub(super) fn application_topics(&self) -> Option<Arc<dyn ApplicationTopics>> {
        match self {
            StorageEngine::Embedded(_) => None,
            #[cfg(feature = "cluster")]
            StorageEngine::Cluster(cluster) => Some(cluster.application_topics()),
        }
    }

    /// The store through which cluster nodes share the statistics of dropped messages.
    pub(super) fn drop_stats(&self) -> Option<Arc<dyn DropStats>> {
        match self {
            StorageEngine::Embedded(_) => None,
            #[cfg(feature = "cluster")]
            StorageEngine::Cluster(cluster) => Some(cluster.drop_stats()),
        }
    }

    /// The store through which cluster nodes exchange their status reports.
    pub(super) fn node_reports(&self) -> Option<Arc<dyn NodeReports>> {
        match self {
            StorageEngine::Embedded(_) => None,
            #[cfg(feature = "cluster")]
            StorageEngine::Cluster(cluster) => Some(cluster.node_reports()),
        }
    }

    /// The store for the event history and audit log.
    pub(super) fn events(&self, config: &Config) -> history::EventLogs {
        let max_events = config.history.max_events;
        match self {
            StorageEngine::Embedded(_) => {
                let folder = &config.storage.embedded.path;
                let volume_bytes = config.storage.embedded.volume_bytes.unwrap_or(u64::MAX);
                let open = |name| -> Arc<dyn EventLog> {
                    let max_bytes =
                        (max_events as u64 * EVENT_BYTES).min(volume_bytes / EVENTS_VOLUME_DIVISOR);
                    Arc::new(EventFiles::new(folder, name, max_bytes))
                };
                history::EventLogs { clients: open("clients"), changes: open("administration") }
            }
            #[cfg(feature = "cluster")]
            StorageEngine::Cluster(cluster) => cluster.events(max_events),
        }
    }

    pub(super) fn backups(&self, config: &Config, node: &Node) -> BackupSource {
        match self {
            StorageEngine::Embedded(embedded) => {
                BackupSource::Embedded(embedded.backups(&config.storage.embedded.path))
            }
            #[cfg(feature = "cluster")]
            StorageEngine::Cluster(cluster) => BackupSource::Cluster(cluster.backups(config, node)),
        }
    }

    /// Writes all pending data, and stops. Calls `on_step` with a description before each step.
    pub(super) async fn stop(
        self,
        timeout: Duration,
        on_step: impl Fn(&'static str),
    ) -> Result<(), BoxError> {
        match self {
            StorageEngine::Embedded(embedded) => {
                on_step("writing to disk");
                tokio::task::spawn_blocking(move || embedded.stop()).await??;
                Ok(())
            }
            #[cfg(feature = "cluster")]
            StorageEngine::Cluster(cluster) => cluster.stop(timeout, on_step).await,
        }
    }
}

async fn open_embedded(config: &Config) -> Result<(StorageEngine, Stores), BoxError> {
    let embedded = &config.storage.embedded;
    let mut settings = EmbeddedSettings::default();
    settings.wal.segment_bytes = embedded.segment_bytes;
    settings.wal.sync = embedded.sync;
    settings.wal.group_commit = embedded.group_commit;
    settings.checkpoint_every = embedded.checkpoint_period;
    settings.queue_limit = config.storage.device_queue_messages as u64;
    settings.burst_bytes = config.storage.device_burst_bytes;
    settings.queue_ttl = config.storage.device_message_ttl;
    settings.application_bytes = config.storage.application.bytes;
    settings.application_ttl = config.storage.application.ttl;
    settings.shared_bytes = config.storage.application_shared.bytes;
    settings.shared_ttl = config.storage.application_shared.ttl;
    let total_rate = config.session.total_rate.windows.as_ref();
    settings.quota_windows = super::limits::bucket_windows(total_rate);
    settings.device_rate_windows =
        super::limits::bucket_windows(config.routing.device_persisted_rate.as_ref());
    if embedded.sync == SyncMode::Never {
        tracing::warn!(
            "acknowledged messages can be lost in a power failure (storage.embedded.sync=never)"
        );
    }
    if let Some(bytes) = config.service.memory_bytes {
        settings.fit_memory(bytes);
    }
    let embedded = embedded.clone();
    let open = move || {
        if let Some(bytes) = embedded.usable_bytes() {
            settings.fit_disk(bytes);
        }
        Embedded::open(&embedded.path, settings)
    };
    let (embedded, stores) = blocking(open).await?;
    Ok((StorageEngine::Embedded(embedded), stores))
}

/// Opens a storage engine on a thread that can block.
pub(super) async fn blocking<T: Send + 'static>(
    open: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let panicked = |error| StorageError::Unavailable(format!("opening storage failed: {error}"));
    tokio::task::spawn_blocking(open).await.map_err(panicked)?
}
