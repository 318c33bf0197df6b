//! Loads, starts and stops all parts of a node except its storage engine and its listeners. The
//! broker and the simulation tests share this code.

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::SessionHandles;
use sluice_events::system_topics::SystemTopics;
use sluice_limits::WILL_GRACE_MS;
use sluice_routing::{Dispatcher, GroupBacklogs, RateLimits, Routing, Subscriptions};
use sluice_security::Security;
use sluice_server::integrations::Integrations;
use sluice_session::{Dependencies, Sessions};
use sluice_storage::{
    Committed, LogConsumer, NodeId, PublishLog, QueueHandles, StorageError, Stores,
};
use tokio::task::JoinHandle;

use super::incomplete_marker::{IncompleteCommand, IncompleteMarker};
use crate::config::Config;
use crate::error::BoxError;

/// The publish log has only one partition.
pub(crate) const PARTITION: u32 = 0;
/// Retained messages, and messages from the backlog of a shared subscription, are added to a
/// client's queue only while the queue holds fewer messages than this. The rest wait. The limit is
/// capped at half the maximum length of a DEVICE queue.
const QUEUE_REFILL_LIMIT: u64 = 1000;

/// A node that has loaded the stored data, but has not started its tasks.
pub struct LoadedNode {
    sessions: Sessions,
    integrations: Arc<Integrations>,
    security: Arc<Security>,
    routing: Routing,
    dispatcher: Dispatcher,
    queues: QueueHandles,
    log: Arc<dyn PublishLog>,
    committed: Committed,
    consumer: Box<dyn LogConsumer>,
    incomplete_marker: Arc<IncompleteMarker>,
}

/// A running node, which can serve connections.
pub struct Node {
    sessions: Sessions,
    integrations: Arc<Integrations>,
    security: Arc<Security>,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    limits: Arc<RateLimits>,
    backlogs: Arc<GroupBacklogs>,
    tasks: Vec<JoinHandle<()>>,
}

impl Node {
    /// Loads the stored data. This function blocks.
    pub fn load(config: &Config, stores: &Stores) -> Result<LoadedNode, BoxError> {
        let (committed, consumer) = stores.log.consumer(PARTITION);
        let (routing, dispatcher) = routing(config, stores, &committed)?;
        let security = Security::new(config.security.clone(), Arc::clone(&stores.tables));
        // `security` loads the settings table. It passes each row on to `incomplete_marker`, which
        // passes all rows but its own to the shared subscriptions.
        let incomplete_marker =
            IncompleteMarker::new(Arc::clone(routing.subscriptions.shared()) as _);
        security.load(Arc::clone(&incomplete_marker) as _)?;
        let sessions = Sessions::new(session_dependencies(config, stores, &routing, &security));
        let integrations =
            Integrations::load(&sessions, config.integrations.clone(), Arc::clone(&stores.tables))?;
        // Load the sessions last: this may write rows, so all other tables must be loaded first.
        sessions.load(Duration::from_millis(WILL_GRACE_MS))?;
        let queues = stores.queues.clone();
        let log = Arc::clone(&stores.log);
        Ok(LoadedNode {
            sessions,
            integrations,
            security,
            routing,
            dispatcher,
            queues,
            log,
            committed,
            consumer,
            incomplete_marker,
        })
    }

    pub fn sessions(&self) -> Sessions {
        self.sessions.clone()
    }

    pub fn integrations(&self) -> &Arc<Integrations> {
        &self.integrations
    }

    /// Authentication, authorization, and the admin accounts.
    pub fn security(&self) -> &Arc<Security> {
        &self.security
    }

    /// The handles through which the dispatcher delivers messages to sessions.
    pub fn session_handles(&self) -> &Arc<SessionHandles> {
        &self.session_handles
    }

    pub(super) fn subscriptions(&self) -> &Arc<Subscriptions> {
        &self.subscriptions
    }

    pub fn backlogs(&self) -> &Arc<GroupBacklogs> {
        &self.backlogs
    }

    pub fn limits(&self) -> &RateLimits {
        &self.limits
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
    pub(super) fn incomplete_import_or_restore(&self) -> Option<IncompleteCommand> {
        self.incomplete_marker.incomplete()
    }

    /// Starts all tasks. Returns after routing the messages that the previous run left in the log,
    /// so that the first clients find them in their queues.
    pub async fn start(self) -> Node {
        let LoadedNode {
            sessions,
            integrations,
            security,
            routing,
            dispatcher,
            queues,
            log,
            committed,
            consumer,
            ..
        } = self;
        let Routing { session_handles, subscriptions, progress, backlogs, limits, groups, .. } =
            routing;
        groups.return_after_crash(committed.position).await;
        let log_end = log.end(PARTITION).offset;
        let mut tasks = super::limits::start_quotas(&limits);
        tasks.push(dispatcher.start(consumer, committed.decided));
        if committed.position.offset < log_end {
            progress.wait_routed(log_end).await;
        }
        remove_orphan_queues(&queues, &session_handles, &backlogs);
        sessions.restore_qos2_exchanges().await;
        tasks.extend(sessions.start());
        tasks.extend(security.start());
        Node {
            sessions,
            integrations,
            security,
            session_handles,
            subscriptions,
            limits,
            backlogs,
            tasks,
        }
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

fn routing(
    config: &Config,
    stores: &Stores,
    committed: &Committed,
) -> Result<(Routing, Dispatcher), StorageError> {
    let limits = super::limits::rate_limits(config, stores, stores.log.end(PARTITION).offset);
    // Retained messages and messages from a group's backlog may fill at most half of a client's
    // queue, which leaves space for new messages.
    let refill_limit =
        (config.storage.device_queue_messages as u64 / 2).clamp(1, QUEUE_REFILL_LIMIT);
    Routing::new(&config.routing, stores, committed, Arc::new(limits), refill_limit)
}

/// Collects the components that all sessions share.
fn session_dependencies(
    config: &Config,
    stores: &Stores,
    routing: &Routing,
    security: &Arc<Security>,
) -> Dependencies {
    let storage = &config.storage;
    let application_ttls = [storage.application.ttl, storage.application_shared.ttl];
    let max_message_ttl =
        application_ttls.into_iter().flatten().fold(storage.device_message_ttl, Duration::max);
    Dependencies {
        config: config.session.clone(),
        delivery: Arc::new(config.delivery.clone()),
        node: NodeId(Arc::clone(&config.service.id)),
        log: Arc::clone(&stores.log),
        tables: Arc::clone(&stores.tables),
        queues: stores.queues.clone(),
        session_handles: Arc::clone(&routing.session_handles),
        subscriptions: Arc::clone(&routing.subscriptions),
        retained: Arc::clone(&routing.retained),
        dedup: Arc::clone(&routing.dedup),
        progress: Arc::clone(&routing.progress),
        queue_writer: Arc::clone(&routing.queue_writer),
        live_messages: Arc::clone(&routing.live_messages),
        history: Arc::default(),
        system_topics: Arc::new(SystemTopics::new(
            Arc::clone(&routing.subscriptions),
            Arc::clone(&routing.unlogged),
        )),
        security: Arc::clone(security),
        limits: Arc::clone(&routing.limits),
        retained_expiry_period: config.routing.retained_expiry_period,
        max_message_ttl,
        peers: stores.peers.clone(),
        groups: routing.groups.clone(),
        group_quota: Arc::clone(&routing.group_quota),
        refill_limit: routing.refill_limit,
    }
}
