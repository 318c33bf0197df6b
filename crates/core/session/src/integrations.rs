//! The sessions of integrations. An integration receives messages like a persistent APPLICATION
//! client that is always offline: routing stores them in its queue, and a worker reads them there.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_mqtt::{
    ClientId, ProtocolVersion, QoS, RetainHandling, SubscriptionOptions, TopicFilter,
};
use sluice_routing::{SubscriptionRow, Subscriptions};
use sluice_rules::RuleStore;
use sluice_storage::facts::Journal;
use sluice_storage::{
    Durability, Epoch, Erasures, INTEGRATION_PREFIX, Incarnation, IntegrationQueues, NodeId, Peers,
    Publisher, QueueInspector, QueueKey, QueueState, Row, StorageError, Table,
};
use sluice_telemetry::clock;

use crate::claim::protocol::Claims;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::lifecycle::commands::SessionCommands;
use crate::retained::RetainedMessages;
use crate::row::claim::Claim;
use crate::row::format::{NEVER, SessionRow};
use crate::state::registry::{Registry, all_clients};
use crate::state::tables::TableWriter;

/// The open queue of an integration.
#[derive(Clone, Debug)]
pub struct IntegrationQueue {
    pub key: QueueKey,
    pub incarnation: Incarnation,
    pub state: QueueState,
    /// The identity under which the integration publishes the messages that it receives from its
    /// target (the external system).
    pub publisher: Publisher,
}

/// The subscription options of integrations. QoS 2 ensures that no message is downgraded. No Local
/// keeps messages that came from the target from being sent back to it.
pub const INTEGRATION_SUBSCRIPTION: SubscriptionOptions = SubscriptionOptions {
    qos: QoS::ExactlyOnce,
    no_local: true,
    retain_as_published: true,
    retain_handling: RetainHandling::DoNotSend,
    subscription_id: None,
};

/// The client ID of an integration's session.
pub fn integration_client(id: &str) -> ClientId {
    ClientId::new(&format!("{INTEGRATION_PREFIX}{id}"))
}

fn unavailable() -> StorageError {
    StorageError::Unavailable("cannot store the integration's session".into())
}

/// Creates, changes and deletes the sessions of integrations.
pub struct IntegrationSessions {
    node: NodeId,
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    claims: Arc<Claims>,
    commands: Arc<SessionCommands>,
    tables: TableWriter,
    queues: Arc<dyn IntegrationQueues>,
    inspector: Arc<dyn QueueInspector>,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    retained: Arc<RetainedMessages>,
    rules: Arc<RuleStore>,
    peers: Option<Arc<Peers>>,
    journal: Journal,
    erasures: Erasures,
    buffer_bytes: usize,
}

impl IntegrationSessions {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
        claims: &Arc<Claims>,
        commands: &Arc<SessionCommands>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: dependencies.node.clone(),
            registry: Arc::clone(registry),
            engine: Arc::clone(engine),
            claims: Arc::clone(claims),
            commands: Arc::clone(commands),
            tables: TableWriter::new(dependencies),
            queues: Arc::clone(&dependencies.queues.integration),
            inspector: Arc::clone(&dependencies.queues.inspect),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            retained: RetainedMessages::new(dependencies),
            rules: Arc::clone(&dependencies.rules),
            peers: dependencies.peers.clone(),
            journal: dependencies.journal.clone(),
            erasures: dependencies.erasures.clone(),
            buffer_bytes: dependencies.config.integration_buffer_bytes,
        })
    }

    /// How many bytes of messages an integration may read ahead from its queue.
    pub fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }

    pub fn rules(&self) -> &Arc<RuleStore> {
        &self.rules
    }

    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    pub fn erasures(&self) -> &Erasures {
        &self.erasures
    }

    pub fn retained(&self) -> &Arc<RetainedMessages> {
        &self.retained
    }

    pub fn queues(&self) -> &Arc<dyn IntegrationQueues> {
        &self.queues
    }

    /// Whether this node runs the integration. In a cluster, exactly one node does.
    pub fn runs(&self, id: &str) -> bool {
        self.engine.owns(&integration_client(id))
    }

    /// Whether this node is cut off from its cluster, so that [`Self::runs`] may be outdated.
    pub fn is_isolated(&self) -> bool {
        self.peers.as_ref().is_some_and(|peers| peers.is_isolated())
    }

    /// The IDs of all integrations that have a session.
    pub fn ids(&self) -> Vec<String> {
        // Client IDs are sorted, so those of integrations form one range that starts at the prefix.
        let clients =
            all_clients(|after, max| self.engine.clients_after(after.max(INTEGRATION_PREFIX), max));
        let ids =
            clients.map_while(|id| Some(id.as_str().strip_prefix(INTEGRATION_PREFIX)?.into()));
        ids.collect()
    }

    /// The incarnation of the integration's session, or [`Incarnation::NONE`] if it has no session.
    pub fn incarnation(&self, id: &str) -> Incarnation {
        let handle = self.session_handles.by_client(integration_client(id).as_str());
        handle.map_or(Incarnation::NONE, |handle| handle.snapshot().incarnation)
    }

    /// The sequence number of the integration's oldest unsent message. Any node can ask.
    pub async fn first_waiting(&self, id: &str) -> Result<Option<u64>, StorageError> {
        let key = QueueKey::Application(integration_client(id));
        let page = self.inspector.peek(&key, self.incarnation(id), 0, 1, 1).await?;
        Ok(page.messages.first().map(|first| first.seq))
    }

    /// Opens the integration's queue on this node, and creates its session if necessary. In a
    /// cluster, this takes over the queue from the node that used it before.
    pub async fn open(&self, id: &str) -> Result<IntegrationQueue, StorageError> {
        let client_id = integration_client(id);
        let mut locked = self.registry.lock(&client_id).await;
        // Reuse a claim that is still valid, because a new one can time out under high load.
        let is_claimed = locked
            .session()
            .as_ref()
            .is_some_and(|session| self.engine.holds_claim(&client_id, session.epoch));
        if !is_claimed {
            let node = &self.node.0;
            let offline_since_ms = Some(clock::wall_ms());
            let clean_start = false;
            // The claim assigns the incarnation and the epoch.
            let row = SessionRow::new(
                Incarnation::NONE,
                Epoch::NONE,
                node,
                ProtocolVersion::V5,
                NEVER,
                offline_since_ms,
                None,
            )
            .with_application(true);
            self.claims
                .claim_offline(&client_id, &mut locked, Claim::new(row, clean_start))
                .await
                .map_err(|_| unavailable())?;
        }
        let session = locked.session().as_ref().ok_or_else(unavailable)?;
        let incarnation = session.incarnation;
        let epoch = session.epoch;
        let key = QueueKey::Application(client_id.clone());
        let state = self.queues.open_with_epoch(&key, incarnation, epoch).await?;
        let publisher = Publisher { client_id, incarnation, epoch };
        Ok(IntegrationQueue { key, incarnation, state, publisher })
    }

    /// Replaces the topic filters of an integration. Its queue must already exist, and receives all
    /// matching messages that are published after this function has returned. `definition` is the
    /// row with the integration's settings, if they have changed. It is stored atomically with the
    /// filters.
    pub async fn set_filters(
        &self,
        id: &str,
        filters: &[TopicFilter],
        definition: Option<Row>,
    ) -> Result<(), StorageError> {
        let client_id = integration_client(id);
        let handle = self.session_handles.by_client(client_id.as_str()).ok_or_else(unavailable)?;
        let incarnation = handle.snapshot().incarnation;
        let current = self.subscriptions.filters(handle.id());
        let added = filters.iter().filter(|filter| !current.contains(filter)).map(|filter| {
            let row =
                SubscriptionRow { options: INTEGRATION_SUBSCRIPTION, incarnation, since: None };
            let key = SubscriptionRow::key(&client_id, filter);
            Row { table: Table::Subscriptions, key, value: Some(row.encode()) }
        });
        let removed = current
            .iter()
            .filter(|filter| !filters.contains(filter))
            .map(|filter| self.engine.subscription_deletion(&client_id, filter, incarnation));
        let rows: Vec<Row> = added.chain(removed).chain(definition).collect();
        if rows.is_empty() {
            return Ok(());
        }
        match self.tables.put_subscriptions(rows, Durability::Durable).await {
            Some(_) => Ok(()),
            None => Err(StorageError::Unavailable("the change could not be stored".into())),
        }
    }

    /// Deletes the session of an integration, with its queue.
    pub async fn remove(&self, id: &str) {
        // If this fails, the node deletes the session at its next start.
        self.commands.remove_session(integration_client(id).as_str(), None).await.ok();
    }
}
