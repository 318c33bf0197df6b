//! The handle through which the other parts of a node use the control log.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_cluster_services::{Layout, LogId, LogReader, ReadFrom, SavedRow, Services};
use sluice_storage::{
    BoxFuture, LogIncarnation, LogOffset, Peers, RunId, StorageError, Table, TableStore,
};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::checkpoint::{self, Checkpoint};
use crate::downlink::{self, Downlink};
use crate::growth::{self, Growth};
use crate::losses::{self, GuardedReader};
use crate::reader::ControlReader;
use crate::record::{Body, Progress, Spread, StoredCheckpoint};
use crate::run::Run;
use crate::settings::Settings;
use crate::startup::{self, in_time};
use crate::state::{Address, PastLayout, Spreads};
use crate::tables::changes::Change;
use crate::tables::{Feed, RetainedTopic};
use crate::trimming::Keeper;
use crate::workers::{self, Assignment, Work};
use crate::{liveness, reach, table_writer, trimming, witness};

const LEAVE_RETRY_PAUSE: Duration = Duration::from_millis(200);

/// One run of a node. Clones share it.
///
/// Call [`open`](Self::open), [`join`](Self::join), [`start`](Self::start) and
/// [`work`](Self::work), in this order. End with [`stop`](Self::stop) or [`abort`](Self::abort),
/// also after an error.
#[derive(Clone)]
pub struct Control {
    run: Arc<Run>,
    incarnation: LogIncarnation,
    downlink: Arc<Downlink>,
    parts: Arc<Mutex<Parts>>,
}

/// What each step of startup leaves for a later one.
#[derive(Default)]
struct Parts {
    feed: Option<Arc<dyn Feed>>,
    keeper: Option<Keeper>,
    joined: Option<Joined>,
    supervisors: Vec<JoinHandle<()>>,
}

struct Joined {
    control: ControlReader,
    downlink: Box<dyn LogReader>,
    gaps: Vec<Range<LogOffset>>,
}

impl Control {
    // === starting and stopping ===

    /// Loads the table topics, or founds a new cluster.
    pub async fn open(services: Services, settings: Settings) -> Result<Self, StorageError> {
        startup::load(services, settings).await.map(Self::of)
    }

    pub(crate) fn of(run: Arc<Run>) -> Self {
        let downlink = Arc::new(Downlink::new(Arc::clone(&run.services.logs)));
        let incarnation = run.state.lock().incarnation();
        Self { run, incarnation, downlink, parts: Arc::default() }
    }

    /// Call this before [`Self::join`].
    pub fn set_feed(&self, feed: Arc<dyn Feed>) {
        self.parts.lock().feed = Some(feed);
    }

    /// Call this before [`Self::start`].
    pub fn set_keeper(&self, keeper: Keeper) {
        self.parts.lock().keeper = Some(keeper);
    }

    /// Replays the control log, joins the cluster and starts the heartbeats. The tables then stand
    /// still until [`Self::start`], so that the caller can load and observe them.
    pub async fn join(&self) -> Result<(), StorageError> {
        let feed = self.parts.lock().feed.take();
        let mut control = ControlReader::new(&self.run, feed)?;
        let gaps = startup::join(&self.run, &mut control).await?;
        self.run.spawn_urgent("heartbeat", liveness::send_heartbeats(Arc::clone(&self.run)));
        growth::keep_layout(&self.run).await?;
        let downlink = self.downlink.open(&self.run).await?;
        self.parts.lock().joined = Some(Joined { control, downlink, gaps });
        Ok(())
    }

    /// Follows the control log and the downlink, and waits until this node has caught up. Further
    /// calls only wait.
    pub async fn start(&self) -> Result<(), StorageError> {
        self.spawn_tasks();
        self.read_back().await.map(drop)
    }

    fn spawn_tasks(&self) {
        let Some(joined) = self.parts.lock().joined.take() else { return };
        let (run, handlers) = (|| Arc::clone(&self.run), self.downlink.take_handlers());
        self.run.spawn_urgent("control reader", joined.control.follow());
        self.spawn("downlink", downlink::receive(run(), joined.downlink, handlers));
        self.spawn("witness", witness::keep_witness(run(), joined.gaps));
        self.run.spawn_urgent("reach", reach::check_reach(run(), self.address().log()));
        self.spawn("seen records", losses::note_seen(run()));
        self.spawn("table writer", table_writer::write_tables(run()));
        let keeper = self.parts.lock().keeper.take();
        self.spawn("trimming", trimming::trim_logs(run(), keeper));
    }

    /// Takes a share of the partitions, and runs `work` for each. A worker that returns before it
    /// is stopped is started again.
    pub async fn work(
        &self,
        work: impl Fn(Assignment) -> BoxFuture<'static, Result<(), StorageError>>
        + Send
        + Sync
        + 'static,
    ) -> Result<(), StorageError> {
        let work: Work = Arc::new(work);
        self.run.offers_work.store(true, Ordering::Release);
        for log in self.layout().worked_logs() {
            let supervise = workers::supervise(Arc::clone(&self.run), log, Arc::clone(&work));
            let supervisor = self.run.spawn("worker", supervise);
            self.parts.lock().supervisors.push(supervisor);
        }
        // If this record is lost, the failure detector repeats it.
        self.run.appender.announce(Body::Ready);
        self.read_back().await.map(drop)
    }

    /// Stops the workers, leaves the cluster, and ends all tasks. After an error, the other nodes
    /// recover as after a crash.
    pub async fn stop(&self, timeout: Duration) -> Result<(), StorageError> {
        self.spawn_tasks();
        self.run.workers.change(|_| self.run.offers_work.store(false, Ordering::Release));
        let supervisors = std::mem::take(&mut self.parts.lock().supervisors);
        let leave = async {
            for supervisor in supervisors {
                // The error only says that the task was aborted.
                drop(supervisor.await);
            }
            while !self.peers().is_fenced() && self.address_of(self.run()).is_some() {
                if self.run.appender.submit(Body::Leave).await.is_err() {
                    tokio::time::sleep(LEAVE_RETRY_PAUSE).await;
                }
            }
            if self.peers().is_fenced() { Err(StorageError::Fenced) } else { Ok(()) }
        };
        let left = in_time(timeout, leave).await;
        self.abort();
        left.map_err(|error| {
            let text = format!("cannot tell the other nodes that this node has left ({error})");
            StorageError::Unavailable(text)
        })
    }

    /// Ends all tasks, as a crash does.
    pub fn abort(&self) {
        self.run.end();
        // The feed and the handlers can refer to this handle.
        let parts = std::mem::take(&mut *self.parts.lock());
        drop((parts, self.downlink.take_handlers()));
    }

    /// Starts a task that ends with the run. If it panics, the process exits.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.run.spawn(name, task);
    }

    /// Ends the run, and makes the process exit.
    pub fn fence(&self, reason: &str) {
        self.run.fence(reason);
    }

    /// Ends a run that has missed records, and makes the node start again.
    pub fn rejoin(&self, reason: &str) {
        self.run.rejoin(reason);
    }

    /// Gives the cluster more partitions. This run must have been the last one, and have stopped.
    pub async fn grow(&self, growth: Growth) -> Result<(), StorageError> {
        growth::grow(&self.run, growth).await
    }

    // === the cluster ===

    pub fn services(&self) -> &Services {
        &self.run.services
    }

    pub fn layout(&self) -> Layout {
        self.run.layout
    }

    pub fn incarnation(&self) -> LogIncarnation {
        self.incarnation
    }

    pub fn node(&self) -> &str {
        &self.run.settings.node
    }

    pub fn run(&self) -> RunId {
        self.run.settings.run
    }

    /// See [`Settings::is_repair`].
    pub fn is_repair(&self) -> bool {
        self.run.settings.is_repair
    }

    pub fn peers(&self) -> &Arc<Peers> {
        &self.run.peers
    }

    /// Why this node is not ready.
    pub fn problem(&self) -> Option<String> {
        let problems = [
            (&self.run.is_stalled, "heartbeats do not return from Kafka"),
            (&self.run.is_cut_off, "this node cannot reach a Kafka broker that other nodes reach"),
        ];
        let own = problems.into_iter().find(|(holds, _)| holds.load(Ordering::Relaxed));
        self.run.services.logs.problem().or(own.map(|(_, text)| text.to_owned()))
    }

    /// A worker that cannot do its work, or records that Kafka has lost in the last hour.
    pub fn damage(&self) -> Option<String> {
        let failing = self.run.worker_problems.lock().values().next().cloned();
        failing.or_else(|| losses::describe(&self.run))
    }

    /// The partitions of this node whose workers have long been trying to start.
    pub fn stalled_partitions(&self) -> Vec<LogId> {
        workers::stalled(&self.run)
    }

    /// Reports that Kafka lacks queued messages of this payload log's partition. No run exits.
    pub fn report_damage(&self, log: LogId) {
        // This position lets at most one report per minute count.
        let position = self.run.state.lock().last_settle();
        losses::report(&self.run, log, position, LogOffset::ZERO);
    }

    /// A reader that reports a lost tail, and returns no records in its place. If the reader has
    /// returned lost records, this run exits.
    pub fn reader(&self, log: LogId, from: ReadFrom) -> Box<dyn LogReader> {
        Box::new(GuardedReader::new(&self.run, log, from))
    }

    // === the control log and the tables ===

    /// The last record that this node has applied.
    pub fn position(&self) -> LogOffset {
        self.run.position()
    }

    /// Waits until this node has applied the log up to a position. Cancel safe: yes.
    pub async fn wait_for(&self, position: LogOffset) {
        loop {
            let advanced = self.run.advanced.notified();
            if self.position() >= position {
                return;
            }
            advanced.await;
        }
    }

    /// Waits until this node has applied a record that it has written after this call, and thus
    /// all records that were stored before the call. Callers share such records. Returns the
    /// position reached, or [`StorageError::Fenced`] if the run has ended. There is no time limit.
    pub fn read_back(
        &self,
    ) -> impl Future<Output = Result<LogOffset, StorageError>> + Send + use<> {
        self.run.appender.read_back()
    }

    /// Until this time, no client of this node can have moved to another node unnoticed. Only the
    /// order of repeated messages may depend on this, because clocks can stand still.
    pub fn clients_stay_until(&self) -> Instant {
        self.run.appender.current_at() + liveness::CLIENTS_STAY
    }

    /// The lowest control position of the dispatchers' checkpoints.
    pub fn floor(&self) -> LogOffset {
        self.run.floor()
    }

    /// All tables except for [`Table::Retained`].
    pub fn tables(&self) -> Arc<dyn TableStore> {
        Arc::<Run>::clone(&self.run)
    }

    /// The position and the value of a key's current row.
    pub fn row(&self, table: Table, key: &[u8]) -> Option<(LogOffset, Bytes)> {
        self.run.rows.get(table, key)
    }

    pub fn retained(&self) -> &RetainedTopic {
        &self.run.retained
    }

    // === shared groups ===

    pub fn spreads(&self) -> Arc<Spreads> {
        Arc::clone(&self.run.state.lock().spreads)
    }

    /// Also fails if the state has no room for another spread.
    pub async fn spread(&self, spread: Spread) -> Result<(), StorageError> {
        self.run.appender.submit(Body::Spread(spread)).await
    }

    // === workers ===

    /// `None` if no node is ready to work.
    pub fn worker_of(&self, log: LogId) -> Option<Address> {
        self.run.workers.borrow().get(&log).copied()
    }

    /// The last report of a log's worker.
    pub fn progress(&self, log: LogId) -> Progress {
        self.run.progress(log)
    }

    /// The newest checkpoint that Kafka still has. Before the first one, the state is empty. The
    /// control position is at least the floor.
    pub async fn load_checkpoint(&self, log: LogId) -> Result<Checkpoint, StorageError> {
        checkpoint::load(&self.run, log).await
    }

    /// Returns once this checkpoint or a later one counts. The records up to its position are then
    /// deleted in a few minutes.
    pub async fn save_checkpoint(&self, log: LogId, new: Checkpoint) -> Result<(), StorageError> {
        checkpoint::save(&self.run, log, new).await
    }

    pub fn checkpoint_position(&self, log: LogId) -> LogOffset {
        self.newest_checkpoint(log).position
    }

    // === the past ===

    /// See [`Settings::retention`].
    pub fn retention(&self) -> Duration {
        self.run.settings.retention
    }

    /// Oldest first.
    pub fn past_layouts(&self) -> Vec<PastLayout> {
        self.run.state.lock().past_layouts.clone()
    }

    /// The last loss of each log.
    pub fn losses(&self) -> Vec<(LogId, LogOffset)> {
        self.run.state.lock().losses().map(|loss| (loss.log, loss.position)).collect()
    }

    pub fn newest_checkpoint(&self, log: LogId) -> StoredCheckpoint {
        checkpoint::newest(&self.run, log)
    }

    /// The state in an earlier checkpoint of a log. `None` if it was deleted.
    pub async fn load_old_state(
        &self,
        log: LogId,
        stored: &StoredCheckpoint,
    ) -> Result<Option<Bytes>, StorageError> {
        checkpoint::load_old(&self.run, log, stored).await
    }

    /// The first current rows after a key, in an order that depends only on their keys.
    pub fn rows_after(&self, table: Table, key: Option<Bytes>, limit: usize) -> Vec<SavedRow> {
        self.run.rows.after(table, key, limit)
    }

    /// Those that may not be in [`LogId::ROW_CHANGES`] yet.
    pub fn unsaved_changes(&self) -> Vec<Change> {
        self.run.rows.changes_up_to(LogOffset::MAX)
    }

    // === the downlink ===

    pub fn downlink(&self) -> &Downlink {
        &self.downlink
    }

    /// # Panics
    ///
    /// Before [`Self::join`] has returned.
    pub fn address(&self) -> Address {
        self.downlink.address()
    }

    /// `None` unless the run is alive.
    pub fn address_of(&self, run: RunId) -> Option<Address> {
        self.run.state.lock().address_of(run)
    }

    /// The addresses of all live runs.
    pub fn addresses(&self) -> Vec<Address> {
        self.run.state.lock().addresses().collect()
    }

    /// The address of the node's live run.
    pub fn address_of_node(&self, node: &str) -> Option<Address> {
        let state = self.run.state.lock();
        state.address_of(state.members().get(node)?.run)
    }
}
