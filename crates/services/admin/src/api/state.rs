//! The parts of the broker that the handlers use.

use std::error::Error;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

use sluice_accounts::Accounts;
use sluice_history::explain::Explainer;
use sluice_limits::quota::Quota;
use sluice_listener::Certificates;
use sluice_payloads::Payloads;
use sluice_security::Security;
use sluice_server::integrations::Integrations;
use sluice_server::monitoring::Monitoring;
use sluice_server::problems::Problems;
use sluice_session::{DelayedScheduler, Sessions};
use sluice_settings::EffectiveSetting;
use sluice_storage::{
    ApplicationTopics, DropStats, Erasures, History, HistorySetting, NodeReports, Peers,
    StorageError,
};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::http::error::ApiError;

/// REST list requests that are processed concurrently. Further requests wait.
const MAX_CONCURRENT_LIST_REQUESTS: usize = 2;

/// Limits how many [`blocking`] jobs run at the same time.
static BLOCKING_PERMITS: Semaphore = Semaphore::const_new(MAX_CONCURRENT_LIST_REQUESTS);

/// The components that the REST API uses. While the node starts, they do not exist yet, and only
/// `/actuator` is available.
pub struct Api {
    pub accounts: Arc<Accounts>,
    pub security: Arc<Security>,
    pub sessions: Sessions,
    pub integrations: Arc<Integrations>,
    pub message_history: Arc<dyn History>,
    pub history_setting: Arc<HistorySetting>,
    pub delayed: Arc<DelayedScheduler>,
    pub explainer: Explainer,
    pub payloads: Arc<Payloads>,
    /// The throughput quota.
    pub throughput: Arc<Quota>,
    /// The signed license, if one is installed.
    pub plan: Option<PlanInfo>,
    /// Statistics of the messages that other nodes have dropped. `None`: there is only one node.
    pub drop_stats: Option<Arc<dyn DropStats>>,
    /// Kafka topics of APPLICATION sessions and groups. `None`: the storage engine has none.
    pub topics: Option<Arc<dyn ApplicationTopics>>,
    pub backups: Arc<dyn BackupSource>,
    /// The storage engine's name.
    pub storage: &'static str,
    /// The data folder or Redis deployment whose size `/api/storage` reports.
    pub measured_storage: MeasuredStorage,
    /// The members of the cluster. `None`: there is only one node.
    pub peers: Option<Arc<Peers>>,
    pub monitoring: Arc<Monitoring>,
    pub problems: Arc<Problems>,
    /// The settings in force.
    pub settings: watch::Receiver<Arc<[EffectiveSetting]>>,
    pub reloads: mpsc::Sender<ReloadRequest>,
    /// Certificates of all listeners, which administrators can reload.
    pub certificates: Certificates,
    /// Cancelled when the server stops. Streaming responses must end then.
    pub stop: CancellationToken,
}

impl Api {
    pub(super) fn erasures(&self) -> Erasures {
        self.message_history.policy().erasures.clone()
    }
}

/// Asks this node to read its files again.
pub type ReloadRequest = oneshot::Sender<ReloadReport>;

/// The outcome of a reload.
#[derive(Default)]
pub struct ReloadReport {
    /// The keys of the changed settings that are now in force.
    pub applied: Vec<String>,
    /// The keys of the other changed settings.
    pub needs_restart: Vec<String>,
    /// What these settings need besides a restart, and warnings about the credentials file.
    pub notes: Vec<String>,
    pub errors: Vec<String>,
}

impl ReloadReport {
    /// How the audit log describes the reload.
    pub fn action(&self) -> &'static str {
        if self.errors.is_empty() {
            "configuration reloaded"
        } else {
            "configuration reloaded with errors"
        }
    }
}

/// The limits of a plan, as `/api/license/throughput` shows them.
pub struct PlanInfo {
    pub name: String,
    /// PUBLISH packets per second.
    pub throughput: u32,
    /// `None`: no limit.
    pub sessions: Option<u32>,
    /// In seconds since the Unix epoch.
    pub expires_at_s: u64,
}

/// The storage from which backups are made.
pub trait BackupSource: Send + Sync {
    /// Starts a backup. Returns `None` if another backup is running on this node. May block.
    fn start(&self) -> Result<Option<WriteBackup>, StorageError>;
}

/// Writes a backup that has been started. It blocks.
pub type WriteBackup =
    Box<dyn FnOnce(&mut dyn Write) -> Result<(), Box<dyn Error + Send + Sync>> + Send>;

/// The storage whose usage the REST API reports.
#[derive(Clone)]
pub enum MeasuredStorage {
    Folder(PathBuf),
    /// Redis, whose memory usage is queried through [`NodeReports::memory`].
    Redis(Arc<dyn NodeReports>),
}

/// Runs slow `work`, such as a search of all sessions, on a thread that may block. At most
/// [`MAX_CONCURRENT_LIST_REQUESTS`] such jobs run at the same time.
pub(super) async fn blocking<T: Send + 'static>(
    api: Arc<Api>,
    work: impl FnOnce(&Api) -> T + Send + 'static,
) -> Result<T, ApiError> {
    let (sender, output) = tokio::sync::oneshot::channel();
    run_blocking(Box::new(move || drop(sender.send(work(&api))))).await?;
    output.await.map_err(|_| ApiError::storage())
}

/// Not generic, so that Tokio's code for tasks is compiled once.
async fn run_blocking(work: Box<dyn FnOnce() + Send>) -> Result<(), ApiError> {
    let Ok(permit) = BLOCKING_PERMITS.acquire().await else { return Err(ApiError::storage()) };
    let job = tokio::task::spawn_blocking(move || {
        work();
        drop(permit);
    });
    Ok(job.await?)
}
