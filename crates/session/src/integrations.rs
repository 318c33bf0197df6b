//! The sessions of integrations. An integration receives messages like a persistent APPLICATION
//! client that is always offline: routing stores them in its queue, and a worker reads them there.

use std::sync::Arc;

use sluice_mqtt::{
    ClientId, ProtocolVersion, QoS, RetainHandling, SubscriptionOptions, TopicFilter,
};
use sluice_routing::SubscriptionRow;
use sluice_storage::{
    AppendOutcome, Durability, DurableQueues, INTEGRATION_PREFIX, Publisher, QueueKey, QueueState,
    Row, StorageError, Table, pending_append,
};
use sluice_telemetry::clock;

use super::ownership;
use super::rows::{NEVER, SessionRow};
use super::sessions::Sessions;

/// The open queue of an integration.
#[derive(Clone, Debug)]
pub struct IntegrationQueue {
    pub key: QueueKey,
    pub incarnation: u64,
    pub state: QueueState,
    /// The identity under which the integration publishes the messages that it receives from its
    /// target (the external system).
    pub publisher: Publisher,
}

/// The subscription options of integrations. QoS 2 ensures that no message is downgraded. No Local
/// keeps messages that came from the target from being sent back to it.
const SUBSCRIPTION_OPTIONS: SubscriptionOptions = SubscriptionOptions {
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

impl Sessions {
    pub fn queues(&self) -> &Arc<dyn DurableQueues> {
        &self.context.queues
    }

    /// Waits while the dispatcher lags behind the log. Does not wait for a cluster overload to end,
    /// because a remote broker may drop messages while its bridge is paused. Cancel safe: yes.
    pub async fn wait_for_routing(&self) {
        self.context.wait_for_routing().await;
    }

    /// Whether this node runs the integration. In a cluster, exactly one node does.
    pub fn runs_integration(&self, id: &str) -> bool {
        let Some(directory) = &self.context.directory else { return true };
        let client_id = integration_client(id);
        directory.get(&client_id).is_some_and(|row| directory.owns(&client_id, &row))
    }

    /// The IDs of all integrations that have a session.
    pub fn integration_sessions(&self) -> Vec<String> {
        // Client IDs are sorted, so those of integrations form one range that starts at the prefix.
        let clients = super::registry::all_clients(|after, max| {
            self.clients_after(after.max(INTEGRATION_PREFIX), max)
        });
        let ids =
            clients.map_while(|id| Some(id.as_str().strip_prefix(INTEGRATION_PREFIX)?.into()));
        ids.collect()
    }

    /// The incarnation of the integration's session, or 0 if it has no session.
    pub fn integration_incarnation(&self, id: &str) -> u64 {
        let handle = self.context.session_handles.by_client(integration_client(id).as_str());
        handle.map_or(0, |handle| handle.snapshot().incarnation)
    }

    /// Opens the integration's queue on this node, and creates its session if necessary. In a
    /// cluster, this takes over the queue from the node that used it before.
    pub async fn open_integration(&self, id: &str) -> Result<IntegrationQueue, StorageError> {
        let client_id = integration_client(id);
        let mut locked = self.context.registry.lock(&client_id).await;
        // Reuse a claim that is still valid, because a new one can time out under high load.
        let is_claimed = locked.session().as_ref().is_some_and(|session| {
            let directory = self.context.directory.as_ref();
            directory.is_none_or(|directory| directory.holds_claim(&client_id, session.epoch))
        });
        if !is_claimed {
            let node = &self.context.node.0;
            let offline_since_ms = Some(clock::wall_ms());
            let clean_start = false;
            // The claim assigns the incarnation and the epoch, so both start as 0.
            let mut row =
                SessionRow::new(0, 0, node, ProtocolVersion::V5, NEVER, offline_since_ms, None)
                    .with_application(true)
                    .claiming(clean_start);
            // A cluster stores client details with each claim. For an integration, they are empty.
            row.client = self.context.is_cluster().then(Box::default);
            ownership::claim_offline(&self.context, &client_id, &mut locked, row)
                .await
                .map_err(|_| unavailable())?;
        }
        let session = locked.session().as_ref().ok_or_else(unavailable)?;
        let incarnation = session.incarnation;
        let epoch = session.epoch;
        let key = QueueKey::Application(client_id.clone());
        let state = self.context.queues.open_with_epoch(&key, incarnation, epoch).await?;
        let publisher = Publisher { client_id, incarnation, epoch };
        Ok(IntegrationQueue { key, incarnation, state, publisher })
    }

    /// Replaces the topic filters of an integration. Its queue must already exist, and receives all
    /// matching messages that are published after this function has returned. `definition` is the
    /// row with the integration's settings, if they have changed. It is stored atomically with the
    /// filters.
    pub async fn set_integration_filters(
        &self,
        id: &str,
        filters: &[TopicFilter],
        definition: Option<Row>,
    ) -> Result<(), StorageError> {
        let context = &self.context;
        let client_id = integration_client(id);
        let handle =
            context.session_handles.by_client(client_id.as_str()).ok_or_else(unavailable)?;
        let incarnation = handle.snapshot().incarnation;
        let current = context.subscriptions.filters(handle.id());
        let added = filters.iter().filter(|filter| !current.contains(filter)).map(|filter| {
            let row = SubscriptionRow { options: SUBSCRIPTION_OPTIONS, incarnation, since: None };
            let key = SubscriptionRow::key(&client_id, filter);
            Row { table: Table::Subscriptions, key, value: Some(row.encode()) }
        });
        let removed = current.iter().filter(|filter| !filters.contains(filter)).map(|filter| {
            match context.directory {
                Some(_) => SubscriptionRow::deletion(&client_id, filter, incarnation),
                None => {
                    let key = SubscriptionRow::key(&client_id, filter);
                    Row { table: Table::Subscriptions, key, value: None }
                }
            }
        });
        let rows: Vec<Row> = added.chain(removed).chain(definition).collect();
        if rows.is_empty() {
            return Ok(());
        }
        let (callback, mut pending) = pending_append();
        // In the log, these rows must not come between a retained PUBLISH and its table row.
        context.retained.with_exclusive_order_lock(|| {
            context.tables.put(rows, Durability::Durable, callback, 0);
        });
        match tokio::time::timeout(context.config.append_timeout, pending.outcome()).await {
            Ok(AppendOutcome::Stored(_)) => Ok(()),
            Ok(AppendOutcome::NotStored | AppendOutcome::InDoubt) | Err(_) => {
                Err(StorageError::Unavailable("the change could not be stored".into()))
            }
        }
    }

    /// Deletes the session of an integration, with its queue.
    pub async fn remove_integration(&self, id: &str) {
        // If this fails, the node deletes the session at its next start.
        self.remove_session(integration_client(id).as_str(), None).await.ok();
    }
}
