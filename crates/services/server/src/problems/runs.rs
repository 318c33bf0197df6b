//! Carries the state of the checks from one run of a node to the next, and notices a crash.
//!
//! All nodes append to one log, so a node with a new name also learns of an ongoing outage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sluice_storage::{EventLog, StorageError};
use sluice_telemetry::clock;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use super::checks::{Census, Checks, Saved};

/// How many records the log should keep.
pub const STORED_RUNS: usize = 256;
/// The beginning and the end of an outage, and a new census, are stored at once.
const SAVE_INTERVAL: Duration = Duration::from_mins(1);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, the checks begin without their earlier state.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a shutdown waits for its record, without which it counts as a crash.
const DISK_TIMEOUT: Duration = Duration::from_secs(10);
const REDIS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Record {
    /// `None` on a single node, whose name can change with its container.
    node: Option<String>,
    time: u64,
    /// `None` after a clean shutdown.
    running: Option<Census>,
    state: Saved,
}

pub(super) struct Runs {
    node: Option<String>,
    log: Arc<dyn EventLog>,
    checks: Arc<Mutex<Checks>>,
    restored: OnceCell<()>,
}

impl Runs {
    pub(super) fn new(node: Option<&str>, checks: Checks) -> Self {
        let (node, log) = (node.map(str::to_owned), checks.run_log());
        Self { node, log, checks: Arc::new(Mutex::new(checks)), restored: OnceCell::new() }
    }

    /// Runs `work` on a thread that may block. `None`: it has panicked, which was logged.
    pub(super) async fn with_checks<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Checks) -> T + Send + 'static,
    ) -> Option<T> {
        let checks = Arc::clone(&self.checks);
        tokio::task::spawn_blocking(move || work(&mut checks.lock())).await.ok()
    }

    pub(super) async fn keep_saving(&self) {
        self.restored.get_or_init(|| self.restore()).await;
        let (mut saved_outages, mut saved_census) = ((false, 0), Census::default());
        let mut due_at = Instant::now();
        loop {
            let state = self.with_checks(|checks| (checks.outages(), checks.census())).await;
            let (outages, census) = state.unwrap_or_default();
            let has_changed = outages != saved_outages || !census.resembles(&saved_census);
            if (has_changed || due_at <= Instant::now()) && self.save(Some(census.clone())).await {
                (saved_outages, saved_census) = (outages, census);
                due_at = Instant::now() + SAVE_INTERVAL;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Call this after the sessions have ended.
    pub(super) async fn save_stop(&self) {
        let save = async {
            self.restored.get_or_init(|| self.restore()).await;
            self.save(None).await
        };
        timeout(if self.node.is_some() { REDIS_TIMEOUT } else { DISK_TIMEOUT }, save).await.ok();
    }

    async fn save(&self, running: Option<Census>) -> bool {
        let Some(state) = self.with_checks(Checks::save).await else { return false };
        let record = Record { node: self.node.clone(), time: clock::wall_ms(), running, state };
        self.log.append(Vec::from_iter(serde_json::to_string(&record))).await.is_ok()
    }

    async fn restore(&self) {
        let load = async {
            loop {
                match self.load().await {
                    Ok(records) => return records,
                    Err(_) => sleep(POLL_INTERVAL).await,
                }
            }
        };
        let mut records = timeout(LOAD_TIMEOUT, load).await.unwrap_or_default();
        let own = records.iter_mut().find(|last| last.node == self.node);
        let crash = own.and_then(|last| last.running.take());
        // A node that has left long before the others knows only outdated things.
        let newest_ms = records.last().map_or(0, |record| record.time);
        records.retain(|record| Duration::from_millis(newest_ms - record.time) < 2 * SAVE_INTERVAL);
        let state = records.into_iter().map(|last| last.state).fold(Saved::default(), Saved::then);
        self.with_checks(move |checks| checks.restore(state, crash)).await;
    }

    /// Returns the last record of each node, the oldest first.
    async fn load(&self) -> Result<Vec<Record>, StorageError> {
        let (mut by_node, mut after) = (BTreeMap::new(), 0);
        loop {
            let page = self.log.read(after).await?;
            let Some((position, _)) = page.last() else { break };
            after = *position;
            let records = page.iter().filter_map(|(_, line)| serde_json::from_str(line).ok());
            by_node.extend(records.map(|record: Record| (record.node.clone(), record)));
        }
        let mut records = Vec::from_iter(by_node.into_values());
        records.sort_by_key(|record| record.time);
        Ok(records)
    }
}
