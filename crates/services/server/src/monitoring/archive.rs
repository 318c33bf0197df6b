//! Stores the charts and the statistics of dropped messages, so that they survive a restart.

use std::sync::Arc;
use std::time::Duration;

use sluice_storage::{DropStats, EventLog, StorageError};
use sluice_telemetry::{clock, task};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::drop_file::DropFile;
use super::drop_stats;
use super::nodes::Monitoring;
use super::series::{Scale, Step};

const SAVE_INTERVAL: Duration = Duration::from_mins(1);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a shutdown waits for storage.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

pub enum DropStore {
    File(DropFile),
    Cluster(Arc<dyn DropStats>),
}

pub struct Archive {
    fine: Arc<dyn EventLog>,
    coarse: Arc<dyn EventLog>,
    drops: DropStore,
}

/// Dropping this ends the task.
pub struct RunningArchive {
    task: JoinHandle<()>,
    stop: CancellationToken,
}

impl Archive {
    /// `open` gets the name of a log, and the number of events that it must keep.
    pub fn new(open: impl Fn(&'static str, usize) -> Arc<dyn EventLog>, drops: DropStore) -> Self {
        // Nodes repeat some steps when they stop.
        let open = |name, scale: Scale| open(name, scale.steps_kept() + 500);
        let (fine, coarse) = (open("seconds", Scale::Fine), open("minutes", Scale::Coarse));
        Self { fine, coarse, drops }
    }

    pub fn start(self, monitoring: Arc<Monitoring>) -> RunningArchive {
        let stop = CancellationToken::new();
        RunningArchive { task: task::spawn("archive", self.run(monitoring, stop.clone())), stop }
    }

    async fn run(self, monitoring: Arc<Monitoring>, stop: CancellationToken) {
        let drops = async {
            match &self.drops {
                DropStore::File(file) => file.run(&stop).await,
                DropStore::Cluster(store) => drop_stats::share(&**store, &stop).await,
            }
        };
        tokio::join!(
            drops,
            keep_series(&monitoring, Scale::Fine, &*self.fine, &stop),
            keep_series(&monitoring, Scale::Coarse, &*self.coarse, &stop),
        );
    }
}

impl RunningArchive {
    /// Stores the latest changes.
    pub async fn stop(mut self) {
        self.stop.cancel();
        drop(timeout(STOP_TIMEOUT, &mut self.task).await);
    }
}

impl Drop for RunningArchive {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Every node records the totals of the whole cluster, so one of them stores these.
async fn keep_series(
    monitoring: &Monitoring,
    scale: Scale,
    log: &dyn EventLog,
    stop: &CancellationToken,
) {
    let mut unsaved = scale.index(clock::wall_ms());
    let stored = loop {
        match stop.run_until_cancelled(load(log)).await {
            Some(Ok(steps)) => break steps,
            Some(Err(_)) => sleep(RETRY_PAUSE).await,
            None => return,
        }
    };
    monitoring.recorder().lock().restore(scale, stored, clock::wall_ms());
    let mut is_last = false;
    while !is_last {
        is_last = stop.run_until_cancelled(sleep(SAVE_INTERVAL)).await.is_none();
        // The current step is incomplete.
        let end = scale.index(clock::wall_ms()) + u64::from(is_last);
        let lines = monitoring.recorder().lock().encode(scale, unsaved..end);
        let must_save = !lines.is_empty() && (is_last || monitoring.stores_series());
        if !must_save || log.append(lines).await.is_ok() {
            unsaved = end;
        }
    }
}

async fn load(log: &dyn EventLog) -> Result<Vec<Step>, StorageError> {
    let (mut steps, mut after) = (Vec::new(), 0);
    loop {
        let page = log.read(after).await?;
        let Some((position, _)) = page.last() else { return Ok(steps) };
        after = *position;
        steps.extend(page.iter().filter_map(|(_, line)| Step::decode(line)));
    }
}
