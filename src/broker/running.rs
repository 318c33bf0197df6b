//! The order in which the parts of a broker start and stop.

use std::sync::Arc;
use std::time::Duration;

use sd_notify::NotifyState;
use sluice_admin::{Admin, Api, BackupSource, HttpSocket, Info};
use sluice_events::history;
use sluice_history::explain::Explainer;
use sluice_listener::{Certificates, Listeners};
use sluice_server::monitoring::{self, Monitoring, RunningArchive};
use sluice_server::problems::Problems;
use sluice_storage::ApplicationTopics;
use sluice_telemetry::{log_stats_periodically, task};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::deadline::ShutdownDeadline;
use super::incomplete_marker::{IncompleteCommand, accept_incomplete_import};
use super::listener_reports::{self, ListenerProbe};
use super::node::Node;
use super::reload::{ConfigSource, LiveSettings, Reloader};
use super::startup::Startup;
use super::storage::{self, StorageEngine, StoredData, fenced_error};
use super::tenant_deletion::TenantDeletion;
use super::{access, health, open_files, plan, problems, running_time, systemd, topic_expiry};
use crate::config::{Config, EngineKind};
use crate::error::BoxError;
use crate::plan::Plan;

/// Creates the source of the backups that the REST API sends. The caller provides it, so that the
/// broker does not depend on the format of backups.
pub type MakeBackupSource = fn(StoredData) -> Arc<dyn BackupSource>;

fn log_startup(config: &Config) {
    let folder = &config.storage.embedded.path;
    let data = match config.storage.engine {
        EngineKind::Embedded => std::path::absolute(folder).unwrap_or_else(|_| folder.clone()),
        EngineKind::Cluster => "Kafka and Redis".into(),
    };
    let (version, commit) = (env!("CARGO_PKG_VERSION"), sluice_telemetry::commit());
    let node = &config.service.id;
    tracing::info!(version, commit, %node, data = %data.display(), "starting sluice");
    tracing::info!(
        memory_bytes = config.service.memory_bytes,
        sessions_max_bytes = config.session.sessions_max_bytes.get().map(|max| max.total),
        retained_max_bytes = config.routing.retained_max_bytes.map(|max| max.total),
        retained_max_count = config.routing.retained_max_count.map(|max| max.total),
        "memory limits"
    );
}

/// A running broker.
pub(super) struct Broker {
    node: Node,
    engine: StorageEngine,
    /// The storage for client events and the audit log.
    event_logs: history::EventLogs,
    /// Writes to `event_logs`, and loads the events of other nodes.
    history: JoinHandle<()>,
    stop_history: CancellationToken,
    archive: RunningArchive,
    listeners: Vec<JoinHandle<()>>,
    /// Sends messages to other systems.
    integrations: JoinHandle<()>,
    stop_integrations: CancellationToken,
    /// Tasks that a shutdown aborts without waiting for them, such as statistics and monitoring.
    background: Vec<JoinHandle<()>>,
    admin: JoinHandle<()>,
    stop_admin: DropGuard,
    health: health::Health,
    problems: Arc<Problems>,
    /// In a cluster, how many clients are disconnected per second at shutdown. 0: all at once.
    disconnects_per_second: usize,
    shutdown_timeout: Duration,
}

impl Broker {
    /// Loads the stored data, and then accepts connections.
    pub(super) async fn start(
        mut config: Config,
        source: ConfigSource,
        backups: MakeBackupSource,
    ) -> Result<Self, BoxError> {
        log_startup(&config);
        open_files::limit_connections(&mut config.listener);
        let plan = plan::apply(&mut config)?;
        let http = HttpSocket::bind(&config.admin)?;
        let info = Info {
            node_id: Arc::clone(&config.service.id),
            storage: storage::name(config.storage.engine),
        };
        let startup = Startup::begin(&http, &config, info.clone())?;
        let (engine, stores) = StorageEngine::open(&config, startup.waiting_for()).await?;
        engine.limit_packets(&mut config);
        let log = Arc::clone(&stores.log);
        let tables = Arc::clone(&stores.tables);
        let peers = stores.peers.clone();
        #[cfg(feature = "cluster")]
        let cluster = engine.cluster().map(|cluster| cluster.for_sessions());
        #[cfg(not(feature = "cluster"))]
        let cluster = None;
        let (node_config, node_stores) = (config.clone(), stores.clone());
        let load = move || Node::load(&node_config, &node_stores, cluster);
        let loaded = tokio::task::spawn_blocking(load).await??;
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
        let access_is_loaded = CancellationToken::new();
        let started = loaded.start_with_timers_after(access_is_loaded.clone().cancelled_owned());
        let node = engine.unless_fenced(started).await??;
        let services = engine.services(&config);
        let events = Arc::clone(node.sessions().history());
        events.restores.announce(&events.audit, &*tables);

        let mut background =
            start_housekeeping(&config, &node, services.application_topics.clone(), plan.clone());
        background.push(running_time::keep_stored(Arc::clone(&tables)));
        if let Some((topics, peers)) = services.application_topics.clone().zip(peers.clone()) {
            let run =
                topic_expiry::run(&config.storage, topics, peers, Arc::clone(node.integrations()));
            background.push(task::spawn("topic expiry", run));
        }

        let health = health::Health::new(log, services.health, &node);
        let monitoring = Monitoring::new(
            Arc::clone(&config.service.id),
            node.sessions().drain().draining().clone(),
            services.node_reports,
            peers.clone(),
        );
        let monitoring = Arc::new(monitoring);
        let archive = services.archive.start(Arc::clone(&monitoring));
        let problems = Problems::new(
            config.problems.clone(),
            Arc::clone(&monitoring),
            Arc::clone(node.silences()),
            tables,
            services.problem_log,
            Arc::clone(node.webhook()),
        );
        let event_logs = services.event_logs;
        let stop_history = CancellationToken::new();
        let history =
            node.sessions().start_history(event_logs.clone(), config.history, stop_history.clone());

        let certificates = Certificates::default();
        let stop_admin = CancellationToken::new();
        let settings = watch::Sender::new(Arc::clone(&config.settings));
        let (reloads, reload_requests) = mpsc::channel(1);
        let api = Api {
            certificates: certificates.clone(),
            accounts: Arc::clone(node.accounts()),
            security: Arc::clone(node.security()),
            sessions: node.sessions(),
            integrations: Arc::clone(node.integrations()),
            message_history: Arc::clone(&stores.history),
            history_setting: Arc::clone(node.history_setting()),
            payloads: Arc::clone(node.payloads()),
            explainer: Explainer::new(
                &stores,
                Arc::clone(node.sessions().history()),
                sluice_session::session_route,
            ),
            delayed: Arc::clone(node.delayed()),
            throughput: Arc::clone(&node.limits().throughput),
            plan: plan.clone().map(plan::info),
            drop_stats: services.drop_stats,
            topics: services.application_topics,
            backups: backups(services.stored_data),
            storage: storage::name(config.storage.engine),
            measured_storage: services.measured_storage,
            peers: peers.clone(),
            monitoring: Arc::clone(&monitoring),
            problems: Arc::clone(&problems),
            settings: settings.subscribe(),
            reloads,
            stop: stop_admin.clone(),
        };
        engine.unless_fenced(access::prepare(&node, &config, peers.as_deref())).await??;
        engine.follow_history();
        problems.note_start(startup.finish().await?);
        let admin = Admin::new(&http, &config.admin, info, Arc::new(health.clone()), Some(api))?;
        let listeners = Listeners::bind(&config.listener, certificates.clone())?;
        let settings =
            LiveSettings::new(settings, &config, plan, &node, &listeners, services.limits);
        let reloader = Reloader::new(source, settings, certificates.clone(), &node);
        background.push(task::spawn("reload", reloader.run(reload_requests)));
        let (queues, run_log) = (services.nearly_full_queues, services.run_log);
        let checks =
            problems::checks(&config, &node, &health, &listeners, certificates, queues, run_log);
        let (addresses, reports) = (listeners.addresses(), listener_reports::probe(&listeners));
        // Before the listeners, so that even the first subscriber finds a retained state.
        background.extend(start_system_topics(&config, &node, &monitoring));
        let listeners = listeners.start(&node.sessions());
        access_is_loaded.cancel();
        health.set_listening(true);
        let access_check = sluice_session::delayed_access_check(Arc::clone(node.security()));
        let publisher = Arc::clone(node.sessions().publisher());
        let delayed = Arc::clone(node.delayed()).run(access_check, publisher);
        background.push(task::spawn_essential("delayed messages", delayed));
        let deletion = TenantDeletion::new(&node).run(peers.clone());
        background.push(task::spawn_essential("tenant deletion", deletion));
        // Start monitoring only after the listeners. Otherwise, the first report would say that the
        // node is down.
        background.push(start_monitoring(&node, monitoring, health.clone(), reports));
        background.push(Arc::clone(&problems).start(checks));
        let admin = task::spawn("admin", admin.run(stop_admin.clone()));
        let stop_integrations = CancellationToken::new();
        let run = Arc::clone(node.integrations().supervisor()).run(stop_integrations.clone());
        let integrations = task::spawn_essential("integrations", run);
        for (listener, address) in addresses {
            let listener = listener.name();
            tracing::info!(listener, %address, "listening for MQTT connections");
        }
        let address = http.local_addr();
        let console = config.admin.console_url(address);
        tracing::info!(%address, %console, "listening for HTTP requests");
        if let Some(interval) = systemd::watchdog_interval() {
            let run = systemd::run_watchdog(interval);
            background.push(task::spawn("systemd watchdog", run));
        }
        systemd::notify(&NotifyState::Ready);
        tracing::info!("ready to accept connections");
        Ok(Self {
            node,
            engine,
            event_logs,
            history,
            stop_history,
            archive,
            listeners,
            integrations,
            stop_integrations,
            background,
            admin,
            stop_admin: stop_admin.drop_guard(),
            health,
            problems,
            disconnects_per_second: services.disconnects_per_second,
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
    pub(super) async fn run_until(
        mut self,
        shutdown: impl Future<Output = ()>,
        deadline: &ShutdownDeadline,
    ) -> Result<(), BoxError> {
        // The node serves clients until `serve` completes, so it must stop at once if it is fenced
        // before then. If it is fenced later, stopping the storage engine returns the error.
        let mut is_stopping = false;
        let serve = async {
            shutdown.await;
            is_stopping = true;
            systemd::notify(&NotifyState::Stopping);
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
            if !is_stopping && self.engine.may_rejoin() {
                tracing::warn!(reason, "restarting to rejoin the cluster");
                let Err(error) = sluice_platform::restart();
                tracing::error!(%error, "cannot restart");
            }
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
        tokio::join!(self.node.stop(self.shutdown_timeout), self.problems.announce_stop());
        deadline.set_step("storing the event history and audit log");
        drop(self.history.await);
        tokio::join!(history::flush(&history, &self.event_logs), self.archive.stop());
        self.problems.stop().await;
        self.engine.stop(self.shutdown_timeout, |step| deadline.set_step(step)).await?;
        deadline.set_step("stopping the HTTP server");
        drop(self.stop_admin);
        self.admin.await?;
        Ok(())
    }
}

/// Starts the background tasks that need no listener.
fn start_housekeeping(
    config: &Config,
    node: &Node,
    topics: Option<Arc<dyn ApplicationTopics>>,
    plan: Option<Plan>,
) -> Vec<JoinHandle<()>> {
    let mut background = Vec::new();
    if let Some(period) = config.telemetry.stats_period {
        background.push(task::spawn("statistics", log_stats_periodically(period)));
    }
    if config.telemetry.drop_stats {
        let run = sluice_telemetry::drop_stats::run();
        background.push(task::spawn("drop statistics", run));
    }
    if let Some(topics) = topics
        && let Some(orphans) = node.sessions().orphan_topics().cloned()
    {
        background.push(task::spawn("topics", orphans.remove_periodically(topics)));
    }
    if let Some(plan) = plan {
        background.push(task::spawn("plan", plan::log_expiry(plan)));
    }
    let drain = Arc::clone(node.sessions().drain())
        .drain_when_requested(config.service.disconnects_per_second);
    background.push(task::spawn("drain", drain));
    background
}

fn start_monitoring(
    node: &Node,
    monitoring: Arc<Monitoring>,
    health: health::Health,
    listeners: ListenerProbe,
) -> JoinHandle<()> {
    let supervisor = Arc::clone(node.integrations().supervisor());
    let statuses = move || supervisor.statuses();
    let tenants = Arc::clone(node.security().tenants());
    let run = monitoring.run(move || health.problems(), statuses, listeners, tenants);
    task::spawn("monitoring", run)
}

fn start_system_topics(
    config: &Config,
    node: &Node,
    monitoring: &Arc<Monitoring>,
) -> Option<JoinHandle<()>> {
    let sessions = node.sessions();
    let run = monitoring::publish_state(
        Arc::clone(monitoring),
        Arc::clone(sessions.system_topics()),
        Arc::clone(node.subscriptions()),
        move || sessions.total(),
        config.system_topics_interval?,
    );
    Some(task::spawn("system topics", run))
}
