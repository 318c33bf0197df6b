//! The entry point of the `session` module: loads sessions, serves connections, and shuts down.

use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_mqtt::ReasonCode;
use sluice_routing::Deduplicator;
use sluice_storage::{AppendSource, StorageError};
use sluice_telemetry::task;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::conn::EndReason;
use super::context::{Context, Dependencies};
use super::inbound_state::ExchangeState;
use super::incoming::IncomingConnection;
use super::registry::all_clients;
use super::session_task::AcceptedClient;
use super::{background, loading, readiness, session_task};
use sluice_events::history::{self, ClientEvent, History};
use sluice_events::system_topics::SystemTopics;

/// How often [`Sessions::stop`] repeats its request to end all connections.
const STOP_INTERVAL: Duration = Duration::from_millis(10);

/// All sessions of this node. Cheap to clone.
#[derive(Clone)]
pub struct Sessions {
    pub(crate) context: Arc<Context>,
}

impl Sessions {
    pub fn new(dependencies: Dependencies) -> Self {
        Self { context: Context::new(dependencies) }
    }

    /// Loads stored sessions, then subscriptions, then retained messages, before clients can
    /// connect (STO-11). Clients that were connected when the process ended have `will_grace` to
    /// reconnect before their Wills are published.
    pub fn load(&self, will_grace: Duration) -> Result<(), StorageError> {
        loading::load(&self.context, will_grace)
    }

    /// Restores the packet IDs of the open QoS 2 exchanges found during log replay.
    pub async fn restore_qos2_exchanges(&self) {
        let (dedup, registry) = (&self.context.dedup, &self.context.registry);
        let open = dedup.open_exchanges();
        let mut clients: Vec<_> = open.iter().map(|(key, ..)| key.clone()).collect();
        if clients.iter().any(Deduplicator::is_hash) {
            // The deduplicator keeps only the hash of a long client ID, so check all sessions.
            clients = all_clients(|id, max| registry.clients_after(id, max)).collect();
        }
        let mut restored = HashSet::new();
        for client_id in clients {
            let mut locked = registry.lock(&client_id).await;
            let Some(session) = locked.session() else { continue };
            for id in dedup.open_exchanges_of(&client_id, session.incarnation) {
                // The message is in the log, but if it has the RETAIN flag, its table row may be
                // missing. In the state `InDoubt`, a repeated PUBLISH is stored again.
                session.inbound_state.exchanges().set(id, ExchangeState::InDoubt);
                restored.insert(session.incarnation);
            }
        }
        // On a single node, the remaining exchanges belong to sessions that have ended. In a
        // cluster, every node keeps them, because the client may resume its session on any node.
        for (key, incarnation, _) in open {
            if !self.context.is_cluster() && !restored.contains(&incarnation) {
                dedup.remove_session(&key, incarnation);
            }
        }
    }

    /// Starts the background tasks: timers, keep-alive checks, and others.
    pub fn start(&self) -> Vec<JoinHandle<()>> {
        background::start(&self.context)
    }

    /// Starts a task that stores and loads the event history and the audit log, and publishes new
    /// client events under `$SYS`.
    pub fn start_history(
        &self,
        logs: history::EventLogs,
        config: history::Config,
        stop: CancellationToken,
    ) -> JoinHandle<()> {
        let system_topics = Arc::clone(self.system_topics());
        let publish = move |events: &[(u64, ClientEvent)]| system_topics.publish_events(events);
        let run = history::run(Arc::clone(self.history()), logs, config, publish, stop);
        task::spawn("history", run)
    }

    /// Serves one connection until it ends. Dropping the future loses no acknowledged message.
    pub async fn serve<R, W>(&self, read: R, write: W, incoming: Box<IncomingConnection>)
    where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        if let Some(client) = Box::pin(self.open(read, write, incoming)).await {
            client.serve(()).await;
        }
    }

    /// Reads and answers CONNECT. Returns `None` if the client was rejected.
    pub async fn open<R, W>(
        &self,
        read: R,
        write: W,
        incoming: Box<IncomingConnection>,
    ) -> Option<AcceptedClient<R>>
    where
        R: AsyncRead + Unpin + Send + 'static,
        W: AsyncWrite + Unpin + Send + 'static,
    {
        session_task::open(Arc::clone(&self.context), read, write, incoming).await
    }

    /// Lets the log thread read the sockets of a listener (docs/decisions/031).
    pub fn set_append_source(&self, source: Weak<dyn AppendSource>) {
        // Charging a message to the throughput quota means counting its subscribers, which can take
        // too long for the log thread.
        if self.context.limits.throughput.is_none() {
            self.context.log.set_source(source);
        }
    }

    /// Returns why this node is not ready for clients, or `None` if it is ready.
    pub fn problem(&self) -> Option<String> {
        let (_, lag_ms) = self.context.log.lag();
        let delay = Duration::from_millis(lag_ms).max(self.context.queue_writer.age());
        readiness::problem(delay, &self.context.rejections)
    }

    pub fn integration_buffer_bytes(&self) -> usize {
        self.context.config.integration_buffer_bytes
    }

    /// The event history and audit log of all nodes.
    pub fn history(&self) -> &Arc<History> {
        &self.context.history
    }

    pub fn system_topics(&self) -> &Arc<SystemTopics> {
        &self.context.system_topics
    }

    /// The number of sessions on all nodes, connected or not.
    pub fn total(&self) -> u64 {
        match &self.context.directory {
            Some(directory) => directory.count(),
            None => self.context.session_counter.count(),
        }
    }

    /// The number of clients that are connected to this node.
    pub fn connected(&self) -> usize {
        self.context.registry.connected()
    }

    /// Rejects new clients, disconnects all others with 0x8B (Server shutting down; v3.x
    /// connections are just closed), and waits until all connections have ended, up to `timeout`.
    /// Then waits briefly for the dispatcher to commit the state of the shared groups.
    pub async fn stop(&self, timeout: Duration) {
        let connections = &self.context.connections;
        connections.close();
        let all_ended = async {
            loop {
                let end = EndReason::Server(ReasonCode::ServerShuttingDown);
                self.context.registry.each_connection(|conn| conn.end(end));
                // Repeat until all connections have ended, because a client whose handshake was in
                // progress may be registered later.
                if tokio::time::timeout(STOP_INTERVAL, connections.wait()).await.is_ok() {
                    break;
                }
            }
        };
        if tokio::time::timeout(timeout, all_ended).await.is_err() {
            tracing::warn!(
                connections = connections.len(),
                "closing connections that did not end in time"
            );
        }
        self.context.groups.wait_for_commit().await;
    }
}
