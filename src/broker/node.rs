//! Loads, starts and stops all parts of a node except its storage engine and its listeners. The
//! broker and the simulation tests share this code.

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::SessionHandles;
use sluice_events::system_topics::SystemTopics;
use sluice_limits::{QUEUE_REFILL_LIMIT, WILL_GRACE_MS};
use sluice_routing::{
    ClusterRouting, Dispatcher, Eligible, GroupBacklogs, GroupRedelivery, Progress, RateLimits,
    RetainedTable, SharedSubscriptions, Subscriptions, decode_dispatcher_state,
};
use sluice_security::Security;
use sluice_server::integrations::Integrations;
use sluice_session::{Dependencies, Sessions};
use sluice_storage::{Committed, DurableQueues, LogConsumer, NodeId, PublishLog, Stores};
use tokio::task::JoinHandle;

use super::incomplete_marker::{IncompleteCommand, IncompleteMarker};
use crate::config::Config;
use crate::error::BoxError;

/// The publish log has only one partition.
pub(crate) const PARTITION: u32 = 0;

/// A node that has loaded the stored data, but has not started its tasks.
pub struct LoadedNode {
    sessions: Sessions,
    integrations: Arc<Integrations>,
    security: Arc<Security>,
    dispatcher: Dispatcher,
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
        let dispatcher = dispatcher(config, stores, &committed)?;
        let security = Security::new(config.security.clone(), Arc::clone(&stores.tables));
        // `security` loads the settings table. It passes each row on to `incomplete_marker`, which
        // passes all rows but its own to the shared subscriptions.
        let incomplete_marker =
            IncompleteMarker::new(Arc::clone(dispatcher.subscriptions.shared()) as _);
        security.load(Arc::clone(&incomplete_marker) as _)?;
        let sessions = Sessions::new(session_dependencies(config, stores, &dispatcher, &security));
        let integrations = Integrations::load(
            sessions.clone(),
            config.integrations.clone(),
            Arc::clone(&stores.tables),
        )?;
        // Load the sessions last: this may write rows, so all other tables must be loaded first.
        sessions.load(Duration::from_millis(WILL_GRACE_MS))?;
        let log = Arc::clone(&stores.log);
        Ok(LoadedNode {
            sessions,
            integrations,
            security,
            dispatcher,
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
        self.sessions.move_clients(per_second).await;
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
            dispatcher,
            log,
            committed,
            consumer,
            ..
        } = self;
        let session_handles = Arc::clone(&dispatcher.session_handles);
        let subscriptions = Arc::clone(&dispatcher.subscriptions);
        let progress = Arc::clone(&dispatcher.progress);
        let backlogs = Arc::clone(&dispatcher.group_state.backlogs);
        let limits = Arc::clone(&dispatcher.limits);
        let queues = Arc::clone(&dispatcher.queues);
        GroupRedelivery::new(dispatcher.clone()).return_after_crash(committed.position).await;
        let log_end = log.end(PARTITION).offset;
        let mut tasks = super::limits::start_quotas(&dispatcher.limits);
        tasks.push(dispatcher.start(consumer, committed.decided));
        if committed.position.offset < log_end {
            progress.wait_routed(log_end).await;
        }
        remove_orphan_queues(&*queues, &session_handles, &backlogs);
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
    queues: &dyn DurableQueues,
    sessions: &SessionHandles,
    backlogs: &GroupBacklogs,
) {
    for (queue, incarnation) in queues.list() {
        let has_owner = match queue.group_filter() {
            Some(filter) => backlogs.exists(filter, incarnation),
            None => sessions
                .by_client(queue.name())
                .is_some_and(|session| session.snapshot().incarnation == incarnation),
        };
        if !has_owner {
            tracing::info!(%queue, "removing a queue without an owner");
            queues.remove(&queue, incarnation);
        }
    }
}

fn dispatcher(
    config: &Config,
    stores: &Stores,
    committed: &Committed,
) -> Result<Dispatcher, BoxError> {
    let session_handles = Arc::new(SessionHandles::default());
    let routing = &config.routing;
    let log_end = stores.log.end(PARTITION).offset;
    let (dedup, group_state) = decode_dispatcher_state(committed, log_end)?;
    group_state.limit_unacknowledged(config.routing.shared_unacknowledged_bytes);
    let shared =
        SharedSubscriptions::new(routing.shared_policy, routing.shared_skip_non_writable_apps);
    let subscriptions =
        Subscriptions::new(Arc::clone(&session_handles)).with_shared(Arc::new(shared));
    Ok(Dispatcher {
        limits: Arc::new(super::limits::rate_limits(config, stores, log_end)),
        subscriptions: Arc::new(subscriptions),
        session_handles,
        retained: Arc::new(RetainedTable::new(
            routing.retained_max_count,
            routing.retained_max_bytes,
        )),
        dedup: Arc::new(dedup),
        group_state: Arc::new(group_state),
        // Retained messages and messages from a group's backlog may fill at most half of a client's
        // queue, which leaves space for new messages.
        refill_limit: (config.storage.device_queue_messages as u64 / 2)
            .clamp(1, QUEUE_REFILL_LIMIT as u64),
        replay_end: log_end,
        log: Arc::clone(&stores.log),
        queues: Arc::clone(&stores.queues),
        progress: Arc::new(Progress::starting_at(committed.position)),
        queue_writer: Arc::default(),
        live_messages: Arc::default(),
        cluster: stores.peers.clone().map(|peers| Arc::new(ClusterRouting::new(peers))),
        eligible: match routing.shared_skip_non_writable {
            true => Eligible::Available,
            false => Eligible::Connected,
        },
        no_subscription_ids: Arc::from([]),
    })
}

/// Collects the components that all sessions share.
fn session_dependencies(
    config: &Config,
    stores: &Stores,
    dispatcher: &Dispatcher,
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
        queues: Arc::clone(&stores.queues),
        session_handles: Arc::clone(&dispatcher.session_handles),
        subscriptions: Arc::clone(&dispatcher.subscriptions),
        retained: Arc::clone(&dispatcher.retained),
        dedup: Arc::clone(&dispatcher.dedup),
        progress: Arc::clone(&dispatcher.progress),
        queue_writer: Arc::clone(&dispatcher.queue_writer),
        live_messages: Arc::clone(&dispatcher.live_messages),
        history: Arc::default(),
        system_topics: Arc::new(SystemTopics::new(dispatcher.clone())),
        security: Arc::clone(security),
        limits: Arc::clone(&dispatcher.limits),
        retained_expiry_period: config.routing.retained_expiry_period,
        max_message_ttl,
        peers: stores.peers.clone(),
        groups: GroupRedelivery::new(dispatcher.clone()),
        refill_limit: dispatcher.refill_limit,
    }
}
