//! The interface between the broker and either storage engine.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use sluice_admin::{Component, MeasuredStorage};
#[cfg(feature = "cluster")]
use sluice_cluster::Cluster;
use sluice_events::history::EventLogs;
use sluice_server::monitoring::Archive;
use sluice_server::problems::Probe;
use sluice_storage::{
    ApplicationTopics, DropStats, NearlyFull, NodeReports, QueueSetting, StorageError,
};
use sluice_storage_embedded::Backups;

use crate::config::{Config, StorageConfig};
use crate::error::BoxError;

/// A running storage engine.
pub(super) trait Engine {
    fn services(&self, config: &Config) -> EngineServices;

    #[cfg(feature = "cluster")]
    fn cluster(&self) -> Option<Cluster> {
        None
    }

    /// Adapts the engine to the limits of the history from now on. Call this once they are loaded.
    fn follow_history(&self) {}

    /// The size of the largest packet that the engine can ever store.
    fn max_packet_bytes(&self) -> usize {
        usize::MAX
    }

    /// Waits until this node is fenced, and returns the reason. Must be cancel safe.
    fn fenced(&self) -> LocalBoxFuture<'_, String>;

    /// Whether this node is fenced, and would work again after a restart.
    fn may_rejoin(&self) -> bool {
        false
    }

    /// Writes all pending data, and stops. Calls `on_step` with a description before each step.
    fn stop(
        self: Box<Self>,
        timeout: Duration,
        on_step: &dyn Fn(&'static str),
    ) -> LocalBoxFuture<'_, Result<(), BoxError>>;
}

/// The parts of a broker that depend on its engine, apart from the log, the tables and the queues.
pub(crate) struct EngineServices {
    pub(crate) health: EngineHealth,
    /// The store for the event history and audit log.
    pub(crate) event_logs: EventLogs,
    /// The store for the history of problems.
    pub(crate) problem_log: Arc<dyn sluice_storage::EventLog>,
    /// The store for the state of the checks for problems.
    pub(crate) run_log: Arc<dyn sluice_storage::EventLog>,
    pub(crate) nearly_full_queues: Probe<NearlyFull>,
    pub(crate) limits: EngineLimits,
    pub(crate) archive: Archive,
    pub(crate) stored_data: StoredData,
    pub(crate) measured_storage: MeasuredStorage,
    pub(crate) application_topics: Option<Arc<dyn ApplicationTopics>>,
    /// The store through which cluster nodes share the statistics of dropped messages.
    pub(crate) drop_stats: Option<Arc<dyn DropStats>>,
    /// The store through which cluster nodes exchange their status reports.
    pub(crate) node_reports: Option<Arc<dyn NodeReports>>,
    /// How many clients are disconnected per second at shutdown. 0: all at once.
    pub(crate) disconnects_per_second: usize,
}

/// What a reload needs from the engine.
pub(crate) struct EngineLimits {
    /// Returns `false` if the engine cannot take the value while it runs.
    pub(crate) raise: Box<dyn Fn(QueueSetting, u64) -> bool + Send + Sync>,
    /// See [`Engine::max_packet_bytes`].
    pub(crate) max_packet_bytes: usize,
    /// `None` without Kafka.
    pub(crate) topics: Option<Mutex<ReloadTopics>>,
}

/// Applies the setting with this key to Kafka, given the client IDs of all integrations. Returns
/// `false` if it cannot. Blocks.
pub(crate) type ReloadTopics =
    Box<dyn FnMut(&str, &StorageConfig, &[String]) -> Result<bool, StorageError> + Send>;

/// Checks the resources that an engine needs besides its log, such as the disk or Redis.
pub(crate) type EngineHealth = Arc<dyn Fn() -> Vec<Component> + Send + Sync>;

/// Read access to all data of a running engine, for backups.
#[allow(clippy::large_enum_variant, reason = "a process has only one value")]
pub enum StoredData {
    Folder(Backups),
    #[cfg(feature = "cluster")]
    Cluster(Cluster),
}

pub(crate) fn fenced_error(reason: &str) -> BoxError {
    BoxError::from(format!("this node must stop: {reason}"))
}

/// Opens a storage engine on a thread that can block.
pub(super) async fn blocking<T: Send + 'static>(
    open: impl FnOnce() -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let panicked = |error| StorageError::Unavailable(format!("opening storage failed: {error}"));
    tokio::task::spawn_blocking(open).await.map_err(panicked)?
}
