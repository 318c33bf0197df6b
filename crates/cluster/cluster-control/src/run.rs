//! What the tasks of a run share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use sluice_cluster_services::{Layout, LogId, SavedRow, Services};
use sluice_storage::{
    AppendCallback, AtomicLogOffset, Durability, LogOffset, Peers, Position, Row, RunId,
    StorageError, Table, TableObserver, TableStore,
};
use sluice_telemetry::task;
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

use crate::appender::Appender;
use crate::record::{Body, Progress};
use crate::settings::Settings;
use crate::state::{Address, ClusterState};
use crate::tables::{RetainedTopic, Rows, Unsaved};
use crate::watched::Watched;

/// The run that works on each partition.
pub(crate) type Workers = BTreeMap<LogId, Address>;

/// No code holds two of these locks at once.
pub(crate) struct Run {
    pub(crate) settings: Settings,
    pub(crate) services: Services,
    pub(crate) layout: Layout,
    pub(crate) peers: Arc<Peers>,
    pub(crate) appender: Arc<Appender>,
    pub(crate) retained: RetainedTopic,
    pub(crate) observers: RwLock<BTreeMap<Table, Arc<dyn TableObserver>>>,

    // The reader of the control log writes these.
    pub(crate) state: Mutex<ClusterState>,
    pub(crate) rows: Rows,
    pub(crate) unsaved: Mutex<Unsaved>,
    pub(crate) workers: Watched<Workers>,
    pub(crate) position: AtomicLogOffset,
    pub(crate) advanced: Notify,
    pub(crate) floor: AtomicLogOffset,

    /// The last report of each partition's worker, on whichever node.
    pub(crate) progress: Mutex<BTreeMap<LogId, Progress>>,
    /// The last record that this node has read from each log.
    pub(crate) read: Mutex<BTreeMap<LogId, LogOffset>>,
    pub(crate) offers_work: AtomicBool,
    /// This node has not read its own heartbeats for some time.
    pub(crate) is_stalled: AtomicBool,
    /// When it last read one.
    pub(crate) last_heartbeat: Mutex<Instant>,
    /// The runs that cannot reach a log.
    pub(crate) unreachable: Mutex<BTreeMap<RunId, LogId>>,
    /// This node cannot reach a log that others can.
    pub(crate) is_cut_off: AtomicBool,
    /// Why workers of this node cannot do their work.
    pub(crate) worker_problems: Mutex<BTreeMap<LogId, String>>,
    /// The workers of this node that do not serve their logs yet, and since when they try.
    pub(crate) starting_workers: Mutex<BTreeMap<LogId, Instant>>,
    /// The main runtime, which also serves the clients.
    pub(crate) runtime: Handle,
    /// `None` when the run has ended.
    tasks: Mutex<Option<Vec<AbortHandle>>>,
}

impl Run {
    pub(crate) fn new(
        services: Services,
        settings: Settings,
        state: ClusterState,
        rows: Rows,
        recovered: Vec<SavedRow>,
        retained: RetainedTopic,
    ) -> Self {
        Self {
            layout: state.layout(),
            peers: Arc::new(Peers::new(&settings.node, settings.run, state.members().clone())),
            appender: Appender::new(Arc::clone(&services.logs), settings.run),
            retained,
            observers: RwLock::default(),
            rows,
            unsaved: Mutex::new(Unsaved::new(state.clone(), recovered)),
            workers: Watched::default(),
            position: AtomicLogOffset::new(state.position()),
            advanced: Notify::new(),
            floor: AtomicLogOffset::new(state.position()),
            state: Mutex::new(state),
            progress: Mutex::default(),
            read: Mutex::default(),
            offers_work: AtomicBool::new(false),
            is_stalled: AtomicBool::new(false),
            last_heartbeat: Mutex::new(Instant::now()),
            unreachable: Mutex::default(),
            is_cut_off: AtomicBool::new(false),
            worker_problems: Mutex::default(),
            starting_workers: Mutex::default(),
            runtime: Handle::current(),
            tasks: Mutex::new(Some(Vec::new())),
            settings,
            services,
        }
    }

    pub(crate) fn position(&self) -> LogOffset {
        self.position.load(Ordering::Acquire)
    }

    pub(crate) fn floor(&self) -> LogOffset {
        self.floor.load(Ordering::Acquire)
    }

    pub(crate) fn progress(&self, log: LogId) -> Progress {
        self.progress.lock().get(&log).copied().unwrap_or_default()
    }

    pub(crate) fn logs_of(&self, worker: RunId) -> Vec<LogId> {
        let workers = self.workers.borrow();
        workers.iter().filter(|(_, at)| at.run() == worker).map(|(log, _)| *log).collect()
    }

    pub(crate) fn set_unreachable(&self, run: RunId, log: Option<LogId>) {
        match log {
            Some(log) => self.unreachable.lock().insert(run, log),
            None => self.unreachable.lock().remove(&run),
        };
    }

    pub(crate) fn spawn(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        self.spawn_on(&self.runtime, name, future)
    }

    /// See [`Settings::urgent_runtime`].
    pub(crate) fn spawn_urgent(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn_on(self.settings.urgent_runtime.as_ref().unwrap_or(&self.runtime), name, future);
    }

    fn spawn_on(
        &self,
        runtime: &Handle,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) -> JoinHandle<()> {
        let task = task::spawn_on(runtime, name, async move {
            let _essential = task::ExitOnPanic(name);
            future.await;
        });
        match &mut *self.tasks.lock() {
            Some(tasks) => {
                if tasks.len() == tasks.capacity() {
                    tasks.retain(|task| !task.is_finished());
                    tasks.reserve(tasks.len());
                }
                tasks.push(task.abort_handle());
            }
            None => task.abort(),
        }
        task
    }

    /// Ends the run, and makes the process exit.
    pub(crate) fn fence(&self, reason: &str) {
        self.peers.fence(reason);
        self.end();
    }

    /// Ends the run, and makes the node start again.
    pub(crate) fn rejoin(&self, reason: &str) {
        self.peers.fence_until_restart(reason);
        self.end();
    }

    /// Ends the run if the cluster has got more partitions since this node loaded its state.
    pub(crate) fn check_layout(&self, found: Layout) -> Result<(), StorageError> {
        if found.worked_logs().count() > self.layout.worked_logs().count() {
            self.fence("partitions were added while this node was starting");
            return Err(StorageError::Fenced);
        }
        Ok(())
    }

    pub(crate) fn end(&self) {
        let tasks = self.tasks.lock().take();
        tasks.iter().flatten().for_each(AbortHandle::abort);
        self.appender.close();
        // Observers can refer to this run.
        let observers = std::mem::take(&mut *self.observers.write());
        drop(observers);
    }
}

/// The control log has one partition.
pub(crate) fn control_position(offset: LogOffset) -> Position {
    Position { partition: 0, offset }
}

impl TableStore for Run {
    /// All rows are durable.
    fn put(&self, rows: Vec<Row>, _: Durability, callback: Arc<dyn AppendCallback>, id: u64) {
        debug_assert!(rows.iter().all(|row| row.table != Table::Retained));
        self.appender.put(Body::Rows(rows), callback, id);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError> {
        for SavedRow { position, row } in self.rows.of(table) {
            visit(control_position(position), &row.key, &row.value.unwrap_or_default());
        }
        Ok(())
    }

    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>) {
        self.observers.write().insert(table, observer);
    }
}
