//! A node with in-memory storage, for tests.

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery as delivery;
use sluice_events::system_topics::SystemTopics;
use sluice_limits::DataLimit;
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::{self as routing, Router, Routing};
use sluice_rules::RuleStore;
use sluice_security::{self as security, Security};
use sluice_storage::{Committed, LocalLog, NodeId, Stores};
use sluice_storage_testing::{Memory, MemoryConfig};
use tokio::task::JoinHandle;

use crate::assembly::Components;
use crate::config::{Config, TotalRate};
use crate::dependencies::Dependencies;
use crate::sessions::Sessions;

pub(crate) const MAX_RETAINED: u64 = 100;
pub(crate) const REFILL_LIMIT: u64 = 100;

pub(crate) fn routing_config() -> routing::Config {
    let retained_max_count = Some(DataLimit { total: MAX_RETAINED, per_client: MAX_RETAINED });
    routing::Config { retained_max_count, ..routing::Config::for_test() }
}

pub(crate) fn config(inbound_budget_bytes: usize) -> Config {
    Config {
        claim_timeout: Duration::from_secs(5),
        disconnect_wait: Duration::from_millis(500),
        pre_connect_packets: 100,
        read_ahead_messages: 100,
        read_ahead_bytes: 1 << 16,
        inbound_budget_bytes,
        integration_buffer_bytes: 32 << 20,
        append_timeout: Duration::from_secs(5),
        dispatch_lag_allowed: Duration::from_secs(1),
        dispatch_lag_max_bytes: 1 << 30,
        dispatch_lag_max_age: Duration::from_mins(1),
        receive_maximum: 100,
        max_keep_alive_secs: None,
        max_topic_segments: None,
        topic_alias_max: 0,
        allow_root_wildcard: true,
        shared_subscriptions: true,
        allow_unregistered_app_shares: true,
        max_subscriptions_per_client: None.into(),
        max_plus_filters: None.into(),
        max_shared_filters: None.into(),
        max_replays_per_client: 4,
        max_replays: 32,
        sessions_limit: None.into(),
        sessions_max_bytes: None.into(),
        application_clients_limit: None.into(),
        max_session_expiry_secs: None,
        v3_session_ttl_secs: None,
        max_client_id_bytes: 1024,
        v31_max_client_id_chars: 23,
        response_info: None,
        incoming_rate: None,
        total_rate: TotalRate::default(),
        new_sessions_until_ms: None,
        disconnects_logged_per_minute: None,
    }
}

fn delivery() -> delivery::DeliveryConfig {
    delivery::DeliveryConfig {
        write_buffer_high_bytes: 1 << 16,
        write_buffer_low_bytes: 1 << 15,
        v3_receive_maximum: 100,
        delayed_messages: 100,
        delayed_bytes: 1 << 20,
        delayed_memory: delivery::DelayedMemory::new(1 << 20),
        backlog_memory: delivery::BacklogMemory::new(usize::MAX),
        delayed_ttl: Duration::from_mins(1),
        topic_alias_max: 0,
        topic_alias_min_bytes: 0,
        outgoing_rate: None,
        erasures: Default::default(),
    }
}

/// A node with in-memory storage.
pub struct Node {
    pub memory: Memory,
    pub sessions: Sessions,
    pub(crate) dependencies: Dependencies,
    pub(crate) dispatcher: Option<JoinHandle<()>>,
}

impl Node {
    pub fn new(inbound_budget_bytes: usize) -> Self {
        Self::with(config(inbound_budget_bytes))
    }

    pub(crate) fn with(config: Config) -> Self {
        Self::with_storage(Memory::new(MemoryConfig::default()), config, Duration::ZERO)
    }

    pub(crate) fn with_storage(memory: Memory, config: Config, will_grace: Duration) -> Self {
        Self::with_log(memory, config, will_grace, |log| log)
    }

    /// `wrap_log` can observe what is appended to the log.
    pub(crate) fn with_log(
        memory: Memory,
        config: Config,
        will_grace: Duration,
        wrap_log: impl FnOnce(Arc<dyn LocalLog>) -> Arc<dyn LocalLog>,
    ) -> Self {
        let mut stores = memory.stores();
        let log = wrap_log(stores.local_log.take().expect("a single node"));
        stores.log = Arc::clone(&log) as _;
        let (routing, local, dispatcher) = Routing::for_single_node(
            &routing_config(),
            &log,
            &stores.queues,
            &Committed::default(),
            Arc::default(),
            REFILL_LIMIT,
        )
        .expect("there is no state to decode");
        let mut node =
            Self::load(memory, &stores, routing, Router::Local(local), config, will_grace);
        let (committed, consumer) = log.consumer(0);
        node.dispatcher = Some(dispatcher.start(consumer, committed.decided));
        node
    }

    pub(crate) fn load(
        memory: Memory,
        stores: &Stores,
        routing: Routing,
        router: Router,
        config: Config,
        will_grace: Duration,
    ) -> Self {
        let name = stores.peers.as_ref().map_or("n", |peers| &**peers.node());
        let system_topics = SystemTopics::new(Arc::clone(&routing.subscriptions), routing.unlogged);
        let security = Security::new(security::Config::default(), Arc::clone(&stores.tables));
        let shares = Arc::clone(routing.subscriptions.shared());
        let dependencies = Dependencies {
            config,
            delivery: Arc::new(delivery()),
            node: NodeId(Arc::from(name)),
            log: Arc::clone(&stores.log),
            tables: Arc::clone(&stores.tables),
            queues: stores.queues.clone(),
            session_handles: routing.session_handles,
            subscriptions: routing.subscriptions,
            retained: routing.retained,
            router,
            security,
            rules: RuleStore::new(Arc::clone(&stores.tables), shares),
            live_messages: routing.live_messages,
            message_history: Arc::clone(&stores.history),
            erasures: Default::default(),
            journal: stores.facts.journal().clone(),
            delayed: routing.delayed,
            history: Arc::default(),
            system_topics: Arc::new(system_topics),
            limits: routing.limits,
            retained_expiry_period: Duration::from_mins(1),
            peers: stores.peers.clone(),
            leases: stores.leases.clone(),
            group_quota: routing.group_quota,
            refill_limit: routing.refill_limit,
        };
        let sessions = Sessions::new(dependencies.clone());
        sessions.load(will_grace).expect("the store loads");
        Self { memory, sessions, dependencies, dispatcher: None }
    }

    pub(crate) fn stop_dispatcher(&self) {
        self.dispatcher.iter().for_each(JoinHandle::abort);
    }

    pub(crate) fn components(&self) -> &Components {
        self.sessions.components()
    }

    /// Returns the filters of the client's subscriptions. The client must have a session.
    pub fn filters(&self, client_id: &ClientId) -> Vec<TopicFilter> {
        let handle = self.dependencies.session_handles.by_client(client_id.as_str());
        self.dependencies.subscriptions.filters(handle.expect("a session").id())
    }

    /// Locks the client's session until the result is dropped.
    pub async fn lock_session<'a>(&'a self, client_id: &ClientId) -> impl Sized + use<'a> {
        self.components().registry.lock(client_id).await
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop_dispatcher();
    }
}
