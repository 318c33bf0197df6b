//! Looks into the connections and queues of clients, whichever node has them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_security::ClientSelector;
use sluice_storage::cluster::hash_name;
use sluice_storage::{
    Incarnation, NodeId, Page, Peers, QueueInspector, QueueKey, QueueSummary, StorageError,
    is_integration,
};
use tokio::time::{Instant, timeout};

use super::answers::{ClientState, Question};
use super::empty_queue::{Emptied, within};
use super::nodes::Nodes;
use super::trace_reader::TraceReader;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::lifecycle::commands::SessionError;
use crate::publish::gate::SlowedPublisher;
use crate::state::registry::Registry;
use crate::subscribe::edit::{EditError, SubscriptionEdit};
use crate::trace::record::TraceEntry;
use crate::trace::traces::{Subject, TooManyTraces};

const STORAGE_TIMEOUT: Duration = Duration::from_secs(10);
const PAGE_BYTES: usize = 512 << 10;

/// A snapshot of a client's backlog and connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliverySnapshot {
    /// The messages that the client has not acknowledged. `None` if storage is unavailable.
    pub backlog: Option<QueueSummary>,
    /// Empty if the client's node does not answer.
    pub state: ClientState,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientCount {
    pub clients: u64,
    /// The nodes whose clients are missing from the count.
    pub silent_nodes: Vec<String>,
}

pub struct ClientInspector {
    node: NodeId,
    peers: Option<Arc<Peers>>,
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    queues: Arc<dyn QueueInspector>,
    nodes: Arc<Nodes>,
}

/// Where a session is.
struct Location {
    node: Arc<str>,
    queue: QueueKey,
    incarnation: Incarnation,
}

impl ClientInspector {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
        nodes: &Arc<Nodes>,
    ) -> Self {
        Self {
            node: dependencies.node.clone(),
            peers: dependencies.peers.clone(),
            registry: Arc::clone(registry),
            engine: Arc::clone(engine),
            queues: Arc::clone(&dependencies.queues.inspect),
            nodes: Arc::clone(nodes),
        }
    }

    async fn locate(&self, name: &str) -> Option<Location> {
        let client_id = ClientId::new(name);
        if let Some(session) = self.registry.lock(&client_id).await.session() {
            let (queue, incarnation) = (session.queue(&client_id), session.incarnation);
            return Some(Location { node: Arc::clone(&self.node.0), queue, incarnation });
        }
        let row = self.engine.shared_row(&client_id)?;
        let members = self.peers.as_ref()?.members();
        let node = members.owner(hash_name(name), &row.node, row.epoch.claim_offset())?.into();
        let queue = QueueKey::of(&client_id, row.is_application());
        Some(Location { node, queue, incarnation: row.incarnation })
    }

    /// Integrations have sessions too, but manage their queues themselves.
    async fn locate_client(&self, client_id: &str) -> Result<Location, SessionError> {
        let location = self.locate(client_id).await.filter(|_| !is_integration(client_id));
        location.ok_or(SessionError::NotFound)
    }

    /// Returns `None` if the client has no session.
    pub async fn delivery_state(&self, client_id: &str) -> Option<DeliverySnapshot> {
        let Location { node, queue, incarnation } = self.locate(client_id).await?;
        let state = self.nodes.ask(&node, Question::State { client_id: client_id.to_owned() });
        let state: ClientState = state.await.unwrap_or_default();
        let backlog = match state.connection.as_ref().and_then(|conn| conn.messages_in_memory) {
            Some(messages) => Some(QueueSummary { messages, oldest_ms: None }),
            None => self.queues.summary(&queue, incarnation).await.ok(),
        };
        Some(DeliverySnapshot { backlog, state })
    }

    /// Returns queued messages above the sequence number `after`, the oldest first.
    pub async fn queued_messages(
        &self,
        client_id: &str,
        after: u64,
        limit: usize,
    ) -> Result<Page, SessionError> {
        let Location { queue, incarnation, .. } = self.locate_client(client_id).await?;
        let page = self.queues.peek(&queue, incarnation, after, limit, PAGE_BYTES);
        match timeout(STORAGE_TIMEOUT, page).await {
            Ok(Ok(page)) => Ok(page),
            Ok(Err(StorageError::Fenced)) => Err(SessionError::NotFound),
            Ok(Err(_)) | Err(_) => Err(SessionError::Unavailable),
        }
    }

    /// Deletes the waiting messages of a persistent session. Disconnects its client first.
    pub async fn empty_queue(&self, client_id: &str) -> Result<Emptied, SessionError> {
        let Location { node, .. } = self.locate_client(client_id).await?;
        let question = Question::EmptyQueue { client_id: client_id.to_owned() };
        self.nodes.ask(&node, question).await.unwrap_or(Err(SessionError::Unavailable))
    }

    /// Changes the subscriptions of a session, connected or not.
    pub async fn edit_subscriptions(
        &self,
        client_id: &str,
        edit: SubscriptionEdit,
    ) -> Result<(), EditError> {
        let location = self.locate_client(client_id).await.map_err(|_| EditError::NoSession)?;
        let question = Question::EditSubscriptions { client_id: client_id.to_owned(), edit };
        self.nodes.ask(&location.node, question).await.unwrap_or(Err(EditError::Unavailable))
    }

    /// The number of waiting messages of each client that has any. A cluster leaves out persistent
    /// APPLICATION clients.
    pub async fn backlogs(&self) -> Result<HashMap<ClientId, u64>, SessionError> {
        let queued = within(Instant::now() + STORAGE_TIMEOUT, self.queues.backlogs()).await?;
        let answers = self.nodes.ask_all::<Vec<(String, u64)>>(Question::BacklogsInMemory).await;
        let in_memory = answers.into_iter().filter_map(|(_, answer)| answer).flatten();
        let of_client = |(queue, depth): (QueueKey, u64)| Some((queue.client()?.clone(), depth));
        let queued = queued.into_iter().filter_map(of_client);
        Ok(queued.chain(in_memory.map(|(name, depth)| (ClientId::new(&name), depth))).collect())
    }

    /// Whether the rules of each client allow it to receive the topic. A client that has not logged
    /// in since its node started has no known rules.
    pub async fn may_receive(&self, topic: String, client_ids: Vec<String>) -> Vec<Option<bool>> {
        let mut allowed = vec![None; client_ids.len()];
        let question = Question::MayReceive { topic, client_ids };
        for (_, answers) in self.nodes.ask_all::<Vec<Option<bool>>>(question).await {
            for (known, answer) in allowed.iter_mut().zip(answers.unwrap_or_default()) {
                *known = known.or(answer);
            }
        }
        allowed
    }

    /// The publishers that wait at the gate of each node, or `None` if the node does not answer.
    pub async fn slowed_publishers(&self) -> Vec<(String, Option<Vec<SlowedPublisher>>)> {
        self.nodes.ask_all(Question::SlowedPublishers).await
    }

    /// Starts to record the packets of a client on all nodes, for a reader from `tenant`. Also
    /// returns the first entries.
    pub async fn trace(
        &self,
        client_id: &str,
        tenant: Option<&str>,
        with_payloads: bool,
    ) -> Result<(TraceReader, Vec<TraceEntry>), TooManyTraces> {
        let subject = Subject { client_id: client_id.to_owned(), tenant: tenant.map(Into::into) };
        TraceReader::start(&self.nodes, subject, with_payloads).await
    }

    /// Counts the selected clients that are connected to any node.
    pub async fn count(&self, selector: ClientSelector) -> ClientCount {
        let mut count = ClientCount::default();
        for (node, answer) in self.nodes.ask_all::<u64>(Question::Count(Box::new(selector))).await {
            match answer {
                Some(clients) => count.clients += clients,
                None => count.silent_nodes.push(node),
            }
        }
        count
    }
}
