//! Opens the storage engine, starts all tasks, and stops them in order. No other module opens a
//! storage engine (INV-9).

mod access;
mod check;
#[cfg(feature = "cluster")]
mod cluster;
mod deadline;
mod drop_stats;
mod folder_owner;
mod health;
mod import;
mod incomplete_marker;
mod limits;
mod login_key;
mod node;
mod open_files;
mod plan;
mod record_limit;
mod startup;
mod storage;
mod systemd;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use sluice_server::history;
use sluice_server::listener::{Certificates, Listeners};
use sluice_server::monitoring::Monitoring;
use sluice_telemetry::{log_stats_periodically, task};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::admin::{Admin, Api, HttpSocket, Info, MeasuredStorage};
use crate::config::{Config, EngineKind};
use deadline::ShutdownDeadline;
use incomplete_marker::{IncompleteCommand, accept_incomplete_import};
use startup::Startup;
use storage::StorageEngine;

pub use check::check;
pub use folder_owner::{FolderOwner, as_folder_owner};
pub use import::{IncompleteImport, import, restore_cluster};
pub use node::{LoadedNode, Node};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Runs the broker until the process receives SIGINT or SIGTERM. Ends the process if the shutdown
/// misses its deadline.
pub fn run(config: Config) -> Result<(), BoxError> {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if let Some(threads) = config.service.worker_threads {
        builder.worker_threads(threads);
    }
    let runtime = builder.enable_all().build()?;
    task::set_exit_on_essential_panic(true);
    let result = runtime.block_on(run_until_signal(config));
    // While the runtime shuts down, a task can panic because a task that it waits for is cancelled.
    // This must not turn a clean shutdown into a failure.
    task::set_exit_on_essential_panic(false);
    // After a signal during startup, a thread may still be waiting for Kafka.
    runtime.shutdown_background();
    result
}

async fn run_until_signal(config: Config) -> Result<(), BoxError> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let deadline = &ShutdownDeadline::new(config.service.shutdown_timeout);
    let shutdown = async move {
        let signal = tokio::select! {
            _ = interrupt.recv() => "SIGINT",
            _ = terminate.recv() => "SIGTERM",
        };
        tracing::info!("received {signal}, shutting down");
        deadline.start();
    };
    tokio::pin!(shutdown);
    let broker = tokio::select! {
        biased;
        // This abandons the startup. If storage is already open, the next start recovers it as
        // after a crash.
        () = &mut shutdown => return Ok(()),
        started = Broker::start(config) => started?,
    };
    broker.run_until(shutdown, deadline).await
}

fn log_startup(config: &Config) {
    let folder = &config.storage.embedded.path;
    let data = match config.storage.engine {
        EngineKind::Embedded => std::path::absolute(folder).unwrap_or_else(|_| folder.clone()),
        EngineKind::Cluster => "Kafka and Redis".into(),
    };
    let version = env!("CARGO_PKG_VERSION");
    let node = &config.service.id;
    tracing::info!(version, %node, data = %data.display(), "starting sluice");
    tracing::info!(
        memory_bytes = config.service.memory_bytes,
        sessions_max_bytes = config.session.sessions_max_bytes.map(|max| max.total),
        retained_max_bytes = config.routing.retained_max_bytes.map(|max| max.total),
        retained_max_count = config.routing.retained_max_count.map(|max| max.total),
        "memory limits"
    );
}

fn fenced_error(reason: &str) -> BoxError {
    BoxError::from(format!("this node must stop: {reason}"))
}

/// A running broker.
struct Broker {
    node: Node,
    engine: StorageEngine,
    /// The storage for client events and the audit log.
    event_logs: history::EventLogs,
    /// Writes to `event_logs`, and loads the events of other nodes.
    history: JoinHandle<()>,
    stop_history: CancellationToken,
    listeners: Vec<JoinHandle<()>>,
    /// Sends messages to other systems.
    integrations: JoinHandle<()>,
    stop_integrations: CancellationToken,
    /// Tasks that a shutdown aborts without waiting for them, such as statistics and monitoring.
    background: Vec<JoinHandle<()>>,
    admin: JoinHandle<()>,
    stop_admin: DropGuard,
    health: health::Health,
    /// In a cluster, how many clients are disconnected per second at shutdown. 0: all at once.
    disconnects_per_second: usize,
    shutdown_timeout: Duration,
}

impl Broker {
    /// Loads the stored data, and then accepts connections.
    async fn start(mut config: Config) -> Result<Self, BoxError> {
        log_startup(&config);
        open_files::limit_connections(&mut config.listener);
        let plan = plan::apply(&mut config)?;
        let http = HttpSocket::bind(&config.admin)?;
        let info = Info {
            node_id: Arc::clone(&config.service.id),
            storage: storage::name(config.storage.engine),
        };
        let startup = Startup::begin(&http, &config.admin, info.clone())?;
        let (engine, stores) = StorageEngine::open(&config, startup.waiting_for()).await?;
        let log = Arc::clone(&stores.log);
        let tables = Arc::clone(&stores.tables);
        let peers = stores.peers.clone();
        let node_config = config.clone();
        let loaded =
            tokio::task::spawn_blocking(move || Node::load(&node_config, &stores)).await??;
        match loaded.incomplete_import_or_restore() {
            Some(command @ (IncompleteCommand::Restore | IncompleteCommand::OlderImport)) => {
                // Leave the cluster cleanly. Otherwise, the next restore would have to wait until
                // this node is declared failed.
                engine.stop(config.service.shutdown_timeout, |_| {}).await?;
                return Err(command.into());
            }
            Some(IncompleteCommand::Import) => accept_incomplete_import(&*tables),
            None => {}
        }
        let node = engine.unless_fenced(loaded.start()).await?;

        let mut background = Vec::new();
        if let Some(period) = config.telemetry.stats_period {
            background.push(task::spawn("statistics", log_stats_periodically(period)));
        }
        if config.telemetry.drop_stats {
            let run = sluice_telemetry::drop_stats::run();
            background.push(task::spawn("drop statistics", run));
        }
        let shared_drop_stats = engine.drop_stats();
        if let Some(store) = shared_drop_stats.clone() {
            background.push(task::spawn("shared drop statistics", drop_stats::share(store)));
        }
        let topics = engine.application_topics();
        if let Some(topics) = topics.clone() {
            background
                .push(task::spawn("topics", node.sessions().remove_orphans_periodically(topics)));
        }
        if let Some(plan) = plan.clone() {
            background.push(task::spawn("plan", plan::log_expiry(plan)));
        }

        let health = health::Health::new(&config, log, engine.queue_health(), node.sessions());
        let monitoring = Monitoring::new(
            Arc::clone(&config.service.id),
            node.sessions().draining().clone(),
            engine.node_reports(),
        );
        let monitoring = Arc::new(monitoring);
        let drain = node.sessions().drain_when_requested(config.service.disconnects_per_second);
        background.push(task::spawn("drain", drain));
        let event_logs = engine.events(&config);
        let stop_history = CancellationToken::new();
        let history =
            node.sessions().start_history(event_logs.clone(), config.history, stop_history.clone());

        let certificates = Certificates::default();
        let stop_admin = CancellationToken::new();
        let api = Api {
            certificates: certificates.clone(),
            security: Arc::clone(node.security()),
            sessions: node.sessions(),
            integrations: Arc::clone(node.integrations()),
            throughput: node.limits().throughput.clone(),
            plan,
            drop_stats: shared_drop_stats,
            topics,
            backups: engine.backups(&config, &node),
            storage: storage::name(config.storage.engine),
            measured_storage: match engine.node_reports() {
                Some(redis) => MeasuredStorage::Redis(redis),
                None => MeasuredStorage::Folder(config.storage.embedded.path.clone()),
            },
            peers: peers.clone(),
            monitoring: Arc::clone(&monitoring),
            settings: Arc::clone(&config.settings),
            stop: stop_admin.clone(),
        };
        engine.unless_fenced(access::prepare(&node, &config, peers.as_deref())).await??;
        startup.finish().await?;
        let admin = Admin::new(&http, &config.admin, info, Arc::new(health.clone()), Some(api))?;
        let listeners = Listeners::bind(&config.listener, certificates)?;
        let addresses = listeners.addresses();
        let listeners = listeners.start(&node.sessions());
        health.set_listening(true);
        // Start monitoring only after the listeners. Otherwise, the first report would say that the
        // node is down.
        let monitored_health = health.clone();
        let integrations = Arc::clone(node.integrations());
        let statuses = move || integrations.statuses();
        let run = Arc::clone(&monitoring).run(move || monitored_health.problems(), statuses);
        background.push(task::spawn("monitoring", run));
        if let Some(interval) = config.system_topics_interval {
            let sessions = node.sessions();
            let system_topics = Arc::clone(sessions.system_topics());
            let run = system_topics.publish_state(monitoring, move || sessions.total(), interval);
            background.push(task::spawn("system topics", run));
        }
        let admin = task::spawn("admin", admin.run(stop_admin.clone()));
        let stop_integrations = CancellationToken::new();
        let run = Arc::clone(node.integrations()).run(stop_integrations.clone());
        let integrations = task::spawn_essential("integrations", run);
        for (listener, address) in addresses {
            let listener = listener.text();
            tracing::info!(listener, %address, "listening for MQTT connections");
        }
        let address = http.local_addr();
        let console = config.admin.console_url(address);
        tracing::info!(%address, %console, "listening for HTTP requests");
        if let Some(interval) = systemd::watchdog_interval() {
            let run = systemd::run_watchdog(interval);
            background.push(task::spawn("systemd watchdog", run));
        }
        systemd::notify(systemd::READY);
        tracing::info!("ready to accept connections");
        Ok(Self {
            node,
            engine,
            event_logs,
            history,
            stop_history,
            listeners,
            integrations,
            stop_integrations,
            background,
            admin,
            stop_admin: stop_admin.drop_guard(),
            health,
            disconnects_per_second: match config.storage.engine {
                EngineKind::Embedded => 0,
                EngineKind::Cluster => config.service.disconnects_per_second,
            },
            shutdown_timeout: config.service.shutdown_timeout,
        })
    }

    /// Aborts the tasks of a fenced node, and returns the error to exit with. There is no clean
    /// shutdown, because other nodes have taken over this node's sessions. Open connections end
    /// when the process exits. After a restart, this node joins the cluster as a new member.
    fn abort(&self, reason: &str) -> BoxError {
        self.listeners.iter().chain(&self.background).for_each(JoinHandle::abort);
        self.node.abort();
        self.integrations.abort();
        self.history.abort();
        self.admin.abort();
        fenced_error(reason)
    }

    /// Runs until `shutdown` resolves. Then stops the listeners, the integrations, the connections,
    /// the dispatcher, the storage engine and the admin server, in this order. A cluster node
    /// gradually disconnects its clients before it stops the integrations.
    async fn run_until(
        mut self,
        shutdown: impl Future<Output = ()>,
        deadline: &ShutdownDeadline,
    ) -> Result<(), BoxError> {
        // The node serves clients until `serve` completes, so it must stop at once if it is fenced
        // before then. If it is fenced later, stopping the storage engine returns the error.
        let serve = async {
            shutdown.await;
            systemd::notify(systemd::STOPPING);
            self.health.set_listening(false);
            self.listeners.iter().for_each(JoinHandle::abort);
            deadline.set_step("disconnecting clients gradually");
            self.node.move_clients(self.disconnects_per_second).await;
            deadline.set_step("stopping integrations");
            self.stop_integrations.cancel();
            // The error only says that the task has panicked, which was logged.
            drop((&mut self.integrations).await);
        };
        let fenced = tokio::select! {
            biased;
            reason = self.engine.fenced() => Some(reason),
            () = serve => None,
        };
        if let Some(reason) = fenced {
            // Dropping the storage engine can block on Kafka, so this needs a deadline too.
            deadline.set_step("stopping after this node was fenced");
            deadline.start();
            return Err(self.abort(&reason));
        }
        self.background.iter().for_each(JoinHandle::abort);
        // Aborting the history task would lose the events that it is storing.
        self.stop_history.cancel();
        let history = Arc::clone(self.node.sessions().history());
        deadline.set_step("stopping connections and the dispatcher");
        self.node.stop(self.shutdown_timeout).await;
        deadline.set_step("storing the event history and audit log");
        drop(self.history.await);
        history::flush(&history, &self.event_logs).await;
        self.engine.stop(self.shutdown_timeout, |step| deadline.set_step(step)).await?;
        deadline.set_step("stopping the HTTP server");
        drop(self.stop_admin);
        self.admin.await?;
        Ok(())
    }
}
