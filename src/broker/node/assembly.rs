//! Loads, starts and stops all parts of a node except its storage engine and its listeners. The
//! broker and the simulation tests share this code.

use std::sync::Arc;
use std::time::Duration;

use sluice_accounts::Accounts;
use sluice_delivery::{DeliveryConfig, SessionHandles};
use sluice_events::history::History;
use sluice_events::system_topics::SystemTopics;
use sluice_limits::WILL_GRACE_MS;
use sluice_payloads::{Births, Payloads, Schemas};
use sluice_routing::{
    ClusterRouting, Dispatcher, GroupBacklogs, LocalRouting, RateLimits, RetainedTable, Router,
    Routing, Subscriptions,
};
use sluice_rules::RuleStore;
use sluice_security::Security;
use sluice_server::integrations::{
    Integrations, SourcePositions, StoredOldValues, UnlistedLetters,
};
use sluice_server::problems::{Silences, WebhookChoice};
use sluice_session::{DelayedScheduler, Dependencies, Sessions};
use sluice_storage::{
    BoxFuture, Committed, Erasures, HistorySetting, LogConsumer, LogOffset, NodeId, QueueHandles,
    StorageError, Stores, TableObserver, TokenBucket,
};
use sluice_telemetry::running_time;
use tokio::task::JoinHandle;

use crate::broker::incomplete_marker::{IncompleteCommand, IncompleteMarker};
use crate::broker::limits::{rate_limits, start_quotas};
use crate::broker::running_time::RunningTimeObserver;
use crate::config::Config;
use crate::error::BoxError;

/// The log of a single node has only one partition.
pub(crate) const PARTITION: u32 = 0;
/// Retained messages, and messages from the backlog of a shared subscription, are added to a
/// client's queue only while the queue holds fewer messages than this. The rest wait. The limit is
/// capped at half the maximum length of a DEVICE queue.
const QUEUE_REFILL_LIMIT: u64 = 1000;

/// The routing of a cluster, and the future that starts it. This names no crate of the cluster, so
/// that the simulation needs no build with Kafka.
type ClusterParts = (Routing, Arc<dyn ClusterRouting>, StartCluster);
type StartCluster = BoxFuture<'static, Result<(), StorageError>>;

/// A node that has loaded the stored data, but has not started its tasks.
pub struct LoadedNode {
    node: Node,
    workers: Workers,
    incomplete_marker: Arc<IncompleteMarker>,
}

/// Who will route the messages.
enum Workers {
    Local(Box<LocalDispatcher>),
    Cluster(StartCluster),
}

struct LocalDispatcher {
    routing: LocalRouting,
    dispatcher: Dispatcher,
    committed: Committed,
    consumer: Box<dyn LogConsumer>,
    queues: QueueHandles,
}

/// A running node, which can serve connections.
pub struct Node {
    sessions: Sessions,
    integrations: Arc<Integrations>,
    payloads: Arc<Payloads>,
    security: Arc<Security>,
    accounts: Arc<Accounts>,
    routing: Routing,
    silences: Arc<Silences>,
    webhook: Arc<WebhookChoice>,
    history_setting: Arc<HistorySetting>,
    delayed: Arc<DelayedScheduler>,
    lacks_imported_data: bool,
    tasks: Vec<JoinHandle<()>>,
}

impl Node {
    /// Creates the empty tables and the rate limits with which a node joins a cluster.
    pub fn cluster_routing(
        config: &Config,
        quota_bucket: &Arc<dyn TokenBucket>,
        device_bucket: &Arc<dyn TokenBucket>,
    ) -> Routing {
        let limits = rate_limits(config, quota_bucket, device_bucket, LogOffset::ZERO);
        Routing::for_cluster(&config.routing, Arc::new(limits), refill_limit(config))
    }

    /// Loads the stored data. This function blocks.
    pub fn load(
        config: &Config,
        stores: &Stores,
        cluster: Option<ClusterParts>,
    ) -> Result<LoadedNode, BoxError> {
        let (routing, router, workers) = match cluster {
            Some((routing, router, start)) => {
                (routing, Router::Cluster(router), Workers::Cluster(start))
            }
            None => {
                let (routing, local) = LocalDispatcher::load(config, stores)?;
                (routing, Router::Local(local.routing.clone()), Workers::Local(Box::new(local)))
            }
        };
        let security = Security::new(config.security.clone(), Arc::clone(&stores.tables));
        let accounts =
            Accounts::new(config.accounts.clone(), &security, Arc::clone(&stores.tables));
        // `security` loads the settings table. Each observer passes the rows on to the next.
        let (erasures, mut history_config) = (Erasures::default(), config.message_history.clone());
        history_config.policy.erasures = erasures.clone();
        let history_setting = HistorySetting::new(history_config, &stores.history, &stores.tables);
        let only_public = config.integrations.only_public_addresses;
        let webhook = WebhookChoice::new(config.problems.webhook.clone(), only_public);
        let schemas = Schemas::new(&stores.tables);
        let births = Births::new(&stores.history, &routing.retained, &router, security.tenants());
        let payloads = Payloads::new(Arc::clone(&schemas), births);
        let history = Arc::<History>::default();
        let unlisted_letters = Arc::<UnlistedLetters>::default();
        let source_positions = SourcePositions::new(Arc::clone(&history.restores));
        let old_values = StoredOldValues::new(Arc::clone(&history.restores));
        let last_observers: Vec<Arc<dyn TableObserver>> = vec![
            Arc::clone(routing.subscriptions.shared()) as _,
            Arc::clone(&routing.delayed) as _,
            Arc::clone(&history_setting) as _,
            Arc::new(erasures.clone()),
            Arc::clone(&unlisted_letters) as _,
            Arc::clone(&webhook) as _,
            Arc::clone(&history.restores) as _,
            Arc::clone(&source_positions) as _,
            Arc::clone(&old_values) as _,
            Arc::new(RunningTimeObserver),
            schemas,
        ];
        let silences = Silences::new(Arc::new(last_observers));
        let rules = RuleStore::new(Arc::clone(&stores.tables), Arc::clone(&silences) as _);
        let incomplete_marker = IncompleteMarker::new(Arc::clone(&rules) as _);
        security.load(accounts.settings_reader(), Arc::clone(&incomplete_marker) as _)?;
        running_time::start();
        history_setting.activate();
        let sessions = Sessions::new(session_dependencies(
            config,
            stores,
            &routing,
            router,
            &security,
            rules,
            (history, erasures),
        ));
        let integrations = Integrations::load(
            &sessions,
            config.integrations.clone(),
            Arc::clone(&stores.tables),
            Some(Arc::clone(&payloads)),
            unlisted_letters,
            source_positions,
            old_values,
        )?;
        // Load the sessions last: this may write rows, so all other tables must be loaded first.
        sessions.load(Duration::from_millis(WILL_GRACE_MS))?;
        let node = Self {
            sessions,
            integrations,
            payloads,
            security,
            accounts,
            delayed: DelayedScheduler::new(&routing.delayed, &routing.retained, stores),
            routing,
            silences,
            webhook,
            history_setting,
            lacks_imported_data: incomplete_marker.lacks_imported_data(),
            tasks: Vec::new(),
        };
        Ok(LoadedNode { node, workers, incomplete_marker })
    }

    pub fn sessions(&self) -> Sessions {
        self.sessions.clone()
    }

    pub fn integrations(&self) -> &Arc<Integrations> {
        &self.integrations
    }

    pub(crate) fn payloads(&self) -> &Arc<Payloads> {
        &self.payloads
    }

    pub(crate) fn accounts(&self) -> &Arc<Accounts> {
        &self.accounts
    }

    /// The authentication and authorization of clients.
    pub fn security(&self) -> &Arc<Security> {
        &self.security
    }

    /// The handles through which the dispatcher delivers messages to sessions.
    pub fn session_handles(&self) -> &Arc<SessionHandles> {
        &self.routing.session_handles
    }

    pub(crate) fn subscriptions(&self) -> &Arc<Subscriptions> {
        &self.routing.subscriptions
    }

    pub(crate) fn retained(&self) -> &Arc<RetainedTable> {
        &self.routing.retained
    }

    pub(crate) fn silences(&self) -> &Arc<Silences> {
        &self.silences
    }

    pub(crate) fn webhook(&self) -> &Arc<WebhookChoice> {
        &self.webhook
    }

    pub(crate) fn history_setting(&self) -> &Arc<HistorySetting> {
        &self.history_setting
    }

    pub(crate) fn delayed(&self) -> &Arc<DelayedScheduler> {
        &self.delayed
    }

    /// Whether the last import did not finish.
    pub(crate) fn lacks_imported_data(&self) -> bool {
        self.lacks_imported_data
    }

    pub fn limits(&self) -> &Arc<RateLimits> {
        &self.routing.limits
    }

    /// Disconnects the clients gradually, so that they connect to other nodes.
    pub async fn move_clients(&self, per_second: usize) {
        self.sessions.drain().move_clients(per_second).await;
    }

    /// Stops the connections, and then the dispatcher. The caller stops the storage engine.
    pub async fn stop(self, timeout: Duration) {
        self.sessions.stop(timeout).await;
        self.abort();
        for task in self.tasks {
            // The error only says that the task was aborted.
            drop(task.await);
        }
    }

    /// Aborts all tasks except those that serve connections.
    pub fn abort(&self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl LoadedNode {
    pub(crate) fn incomplete_import_or_restore(&self) -> Option<IncompleteCommand> {
        self.incomplete_marker.incomplete()
    }

    /// Starts all tasks.
    pub async fn start(self) -> Result<Node, StorageError> {
        self.start_with_timers_after(std::future::ready(())).await
    }

    /// Like [`Self::start`], but publishes no Will before `access_is_loaded` completes.
    pub(crate) async fn start_with_timers_after(
        self,
        access_is_loaded: impl Future<Output = ()> + Send + 'static,
    ) -> Result<Node, StorageError> {
        let mut node = self.node;
        match self.workers {
            Workers::Local(local) => {
                node.tasks = local.start(&node.routing).await;
                node.sessions.restore_qos2_exchanges().await;
            }
            Workers::Cluster(start) => start.await?,
        }
        node.history_setting.prepare().await;
        node.tasks.extend(node.sessions.start_with_timers_after(access_is_loaded));
        node.tasks.extend(node.security.start());
        node.tasks.extend(node.accounts.start());
        Ok(node)
    }
}

impl LocalDispatcher {
    fn load(config: &Config, stores: &Stores) -> Result<(Routing, Self), BoxError> {
        let log = stores.local_log.as_ref().ok_or("a single node needs a log of its own")?;
        let (committed, consumer) = log.consumer(PARTITION);
        let log_end = log.end(PARTITION).offset;
        let limits = rate_limits(config, &stores.quota_bucket, &stores.device_bucket, log_end);
        let queues = stores.queues.clone();
        let (shared, routing, dispatcher) = Routing::for_single_node(
            &config.routing,
            log,
            &queues,
            &committed,
            Arc::new(limits),
            refill_limit(config),
        )?;
        Ok((shared, Self { routing, dispatcher, committed, consumer, queues }))
    }

    /// Returns after routing the messages that the previous run left in the log, so that the first
    /// clients find them in their queues.
    async fn start(self, shared: &Routing) -> Vec<JoinHandle<()>> {
        let Self { routing, dispatcher, committed, consumer, queues } = self;
        routing.groups.return_after_crash().await;
        let log_end = routing.log.end(PARTITION).offset;
        let mut tasks = start_quotas(&shared.limits);
        tasks.push(dispatcher.start(consumer, committed.decided));
        if committed.position.offset < log_end {
            routing.progress.wait_routed(log_end).await;
        }
        remove_orphan_queues(&queues, &shared.session_handles, &routing.backlogs);
        tasks
    }
}

/// Removes the queues that belong to no session and no shared group. A queue is left behind if the
/// node stops after its owner has ended, but before the queue's removal is stored.
///
/// Call this after the replay, which can create backlogs, and before clients can connect.
fn remove_orphan_queues(
    queues: &QueueHandles,
    sessions: &SessionHandles,
    backlogs: &GroupBacklogs,
) {
    for (queue, incarnation) in queues.inspect.list() {
        let has_owner = match queue.group_filter() {
            Some(filter) => backlogs.exists(filter, incarnation),
            None => sessions
                .by_client(queue.name())
                .is_some_and(|session| session.snapshot().incarnation == incarnation),
        };
        if !has_owner {
            tracing::info!(%queue, "removing a queue without an owner");
            queues.session.remove(&queue, incarnation);
        }
    }
}

/// Retained messages and messages from a group's backlog may fill at most half of a client's queue,
/// which leaves space for new messages.
fn refill_limit(config: &Config) -> u64 {
    (config.storage.device_queue_messages as u64 / 2).clamp(1, QUEUE_REFILL_LIMIT)
}

/// Collects the components that all sessions share.
fn session_dependencies(
    config: &Config,
    stores: &Stores,
    routing: &Routing,
    router: Router,
    security: &Arc<Security>,
    rules: Arc<RuleStore>,
    (history, erasures): (Arc<History>, Erasures),
) -> Dependencies {
    Dependencies {
        config: config.session.clone(),
        delivery: Arc::new(DeliveryConfig {
            erasures: erasures.clone(),
            ..config.delivery.clone()
        }),
        node: NodeId(Arc::clone(&config.service.id)),
        log: Arc::clone(&stores.log),
        tables: Arc::clone(&stores.tables),
        queues: stores.queues.clone(),
        session_handles: Arc::clone(&routing.session_handles),
        subscriptions: Arc::clone(&routing.subscriptions),
        retained: Arc::clone(&routing.retained),
        router,
        live_messages: Arc::clone(&routing.live_messages),
        history,
        erasures,
        journal: stores.facts.journal().clone(),
        delayed: Arc::clone(&routing.delayed),
        message_history: Arc::clone(&stores.history),
        system_topics: Arc::new(SystemTopics::new(
            Arc::clone(&routing.subscriptions),
            Arc::clone(&routing.unlogged),
        )),
        security: Arc::clone(security),
        rules,
        limits: Arc::clone(&routing.limits),
        retained_expiry_period: config.routing.retained_expiry_period,
        peers: stores.peers.clone(),
        leases: stores.leases.clone(),
        group_quota: Arc::clone(&routing.group_quota),
        refill_limit: routing.refill_limit,
    }
}
