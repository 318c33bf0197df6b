//! Lets administrators view sessions, subscriptions and retained messages, disconnect clients, and
//! delete sessions and retained messages. Views are copies, so no lock is held while they are used.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::{ClientId, SubscriptionOptions, TopicFilter, check_topic_name};
use sluice_routing::RetainedCursor;
use sluice_security::{ClientType, Grant};
use sluice_storage::{
    AppendOutcome, Durability, MessageRef, Row, Table, is_integration, pending_append,
};
use sluice_telemetry::clock;

use super::config::Config;
use super::conn::Conn;
use super::directory::Directory;
use super::lifecycle;
use super::registry::{Session, all_clients};
use super::rows::{self, SessionCommand, SessionRow};
use super::sessions::Sessions;

/// How often to check whether a disconnect or the removal of a session has taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A snapshot of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionView {
    pub client_id: ClientId,
    /// The epoch of the newest connection, so it changes whenever the client connects.
    pub session_id: u64,
    /// The node that owns the session.
    pub node: Arc<str>,
    pub connected: bool,
    /// The MQTT protocol level: 3, 4 or 5.
    pub version: u8,
    /// Whether the session outlives its connection.
    pub persistent: bool,
    /// Session Expiry Interval in seconds. `u32::MAX` means that the session never expires.
    pub expiry_s: u32,
    /// When the session expires if the client does not reconnect.
    pub ends_at_ms: Option<u64>,
    /// When the client connected, in milliseconds since the Unix epoch. `None` if it is offline.
    pub connected_ms: Option<u64>,
    /// When the client disconnected, in milliseconds since the Unix epoch.
    pub disconnected_ms: Option<u64>,
    pub address: Option<String>,
    pub keep_alive_s: Option<u64>,
    pub subscriptions: usize,
    /// DEVICE or APPLICATION. A persistent session keeps the type with which it was created. For
    /// other sessions, this is the type that the client got when it authenticated.
    pub client_type: ClientType,
    /// The number of waiting or unacknowledged messages, if this node knows it without querying the
    /// storage engine.
    pub lag: Option<u64>,
    pub username: Option<String>,
    /// The authentication provider that accepted the client. `None` if the client is anonymous, or
    /// has not connected since the node started.
    pub provider: Option<String>,
    /// The authenticated identity, such as `user:alice`, that a client must have to take over the
    /// session. If `None`, any client may take it over.
    pub owner: Option<Arc<str>>,
}

/// A subscription of a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionView {
    pub client_id: ClientId,
    pub filter: TopicFilter,
    pub options: SubscriptionOptions,
    /// Whether the client is connected, to this node or another one.
    pub connected: bool,
}

/// Why a client could not be disconnected, or its session could not be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionError {
    NotFound,
    /// Storage, or the node that owns the session, did not respond in time.
    Unavailable,
}

impl Sessions {
    /// Returns up to `max` clients that have a session in the cluster, in the order of their IDs,
    /// beginning after `after`.
    pub fn clients_after(&self, after: &str, max: usize) -> Vec<ClientId> {
        match &self.context.directory {
            Some(directory) => directory.clients_after(after, max),
            None => self.context.registry.clients_after(after, max),
        }
    }

    /// Visits every session of the cluster, except those of integrations, in the order of the
    /// client IDs. Needs a thread that may block, like [`Self::view_blocking`].
    ///
    /// In these views, `subscriptions` is 0 and `lag` is `None`, because looking them up for every
    /// session is slow.
    pub fn each_summary(&self, visit: &mut dyn FnMut(SessionView)) {
        let summary = |client_id: ClientId| {
            let read = |session: &Session| self.summary_of(&client_id, session);
            let local = self.context.registry.read_blocking(&client_id, read);
            local.or_else(|| self.remote_summary(&client_id))
        };
        let clients = all_clients(|after, max| self.clients_after(after, max));
        clients.filter(|id| !is_integration(id.as_str())).filter_map(summary).for_each(visit);
    }

    /// Like [`Self::view`], for a thread that may block.
    pub fn view_blocking(&self, client_id: &ClientId) -> Option<SessionView> {
        let view = |session: &Session| self.view_of(client_id, session);
        self.context.registry.read_blocking(client_id, view).or_else(|| self.remote_view(client_id))
    }

    pub async fn view(&self, client_id: &str) -> Option<SessionView> {
        let client_id = ClientId::new(client_id);
        let mut locked = self.context.registry.lock(&client_id).await;
        if let Some(session) = locked.session() {
            return Some(self.view_of(&client_id, session));
        }
        self.remote_view(&client_id)
    }

    pub fn subscriptions_count(&self, client_id: &ClientId) -> usize {
        let handle = self.context.session_handles.by_client(client_id.as_str());
        handle.map_or(0, |handle| self.context.subscriptions.count(handle.id()))
    }

    /// Returns the view of another node's session, from its row in the log.
    fn remote_view(&self, client_id: &ClientId) -> Option<SessionView> {
        let summary = self.remote_summary(client_id)?;
        Some(SessionView { subscriptions: self.subscriptions_count(client_id), ..summary })
    }

    fn remote_summary(&self, client_id: &ClientId) -> Option<SessionView> {
        let directory = self.context.directory.as_ref()?;
        let row = directory.get(client_id)?;
        let connected = directory.is_connected_elsewhere(&row);
        let client = row.client.as_deref();
        let online = client.filter(|_| connected);
        let is_application = match row.expiry_s > 0 {
            true => row.is_application(),
            false => client.is_some_and(|client| client.application),
        };
        Some(SessionView {
            client_id: client_id.clone(),
            session_id: row.epoch,
            node: Arc::from(&*row.node),
            connected,
            version: row.version().level(),
            persistent: row.expiry_s > 0,
            expiry_s: row.expiry_s,
            ends_at_ms: row.expires_at_ms(),
            connected_ms: online.map(|client| client.connected_ms),
            disconnected_ms: row.offline_since_ms,
            address: online.and_then(|client| client.address).map(|ip| ip.to_string()),
            keep_alive_s: online.map(|client| u64::from(client.keep_alive_s)),
            subscriptions: 0,
            client_type: if is_application { ClientType::Application } else { ClientType::Device },
            lag: None,
            username: client.and_then(|client| client.username.clone()),
            provider: client.and_then(|client| client.provider.clone()),
            owner: row.owner.clone(),
        })
    }

    fn view_of(&self, client_id: &ClientId, session: &Session) -> SessionView {
        let conn = session.conn.as_deref();
        // In a cluster, the queues of offline DEVICE clients are not open.
        let knows_depth =
            conn.is_some() || session.application.is_some() || !self.context.is_cluster();
        let depth = || self.context.queues.depth(&session.queue(client_id));
        SessionView {
            subscriptions: self.subscriptions_count(client_id),
            lag: conn.and_then(Conn::messages_in_memory).or_else(|| knows_depth.then(depth)),
            ..self.summary_of(client_id, session)
        }
    }

    fn summary_of(&self, client_id: &ClientId, session: &Session) -> SessionView {
        let conn = session.conn.as_deref();
        let grant = session.grant.as_deref();
        let client_type = match (session.expiry_s > 0, session.application.is_some()) {
            (_, true) => ClientType::Application,
            (true, false) => ClientType::Device,
            (false, false) => grant.map_or_else(ClientType::default, Grant::client_type),
        };
        SessionView {
            client_id: client_id.clone(),
            session_id: session.epoch,
            node: Arc::clone(&self.context.node.0),
            connected: conn.is_some(),
            version: session.version.level(),
            persistent: session.expiry_s > 0,
            expiry_s: session.expiry_s,
            ends_at_ms: session.expires_at_ms().map(clock::to_wall),
            connected_ms: conn.map(|conn| conn.connected_ms),
            disconnected_ms: session.offline_since_ms.map(clock::to_wall),
            address: conn
                .and_then(|conn| conn.peer.address)
                .map(|address| address.ip().to_string()),
            keep_alive_s: conn.map(|conn| conn.keep_alive_s()),
            subscriptions: 0,
            client_type,
            lag: None,
            username: grant.and_then(|grant| grant.username()).map(str::to_owned),
            provider: grant.map(|grant| grant.provider().to_owned()),
            owner: session.owner.clone(),
        }
    }

    /// Returns the subscriptions of a client.
    pub fn subscriptions(&self, client_id: &str) -> Vec<SubscriptionView> {
        let Some(handle) = self.context.session_handles.by_client(client_id) else {
            return Vec::new();
        };
        let subscriptions = &self.context.subscriptions;
        let connected = handle.is_connected() || handle.is_connected_remotely();
        let view = |filter: TopicFilter| {
            let options = subscriptions.get(handle.id(), &filter)?.options;
            let client_id = handle.client_id().clone();
            Some(SubscriptionView { client_id, filter, options, connected })
        };
        subscriptions.filters(handle.id()).into_iter().filter_map(view).collect()
    }

    /// Returns the subscription of a client with exactly this filter.
    pub fn subscription(
        &self,
        client_id: &ClientId,
        filter: &TopicFilter,
    ) -> Option<SubscriptionView> {
        let handle = self.context.session_handles.by_client(client_id.as_str())?;
        let options = self.context.subscriptions.get(handle.id(), filter)?.options;
        let connected = handle.is_connected() || handle.is_connected_remotely();
        Some(SubscriptionView {
            client_id: client_id.clone(),
            filter: filter.clone(),
            options,
            connected,
        })
    }

    /// Visits the client and the filter of every subscription.
    pub fn each_subscription(&self, visit: &mut dyn FnMut(ClientId, TopicFilter)) {
        self.context.session_handles.each(|handle| {
            for filter in self.context.subscriptions.filters(handle.id()) {
                visit(handle.client_id().clone(), filter);
            }
        });
    }

    /// Ends the client's connection with 0x98 (Administrative action). Fails if the client is not
    /// connected, or if `session_id` is given and differs from [`SessionView::session_id`].
    pub async fn disconnect(
        &self,
        client_id: &str,
        session_id: Option<u64>,
    ) -> Result<(), SessionError> {
        let client_id = ClientId::new(client_id);
        let mut locked = self.context.registry.lock(&client_id).await;
        let Some(session) = locked.session() else {
            drop(locked);
            return self.send_command(&client_id, session_id, SessionCommand::Disconnect).await;
        };
        if session.matches_id(session_id) && lifecycle::disconnect(session) {
            Ok(())
        } else {
            Err(SessionError::NotFound)
        }
    }

    /// Ends the session and deletes its data. A connected client is disconnected with 0x98 first.
    /// Fails if the session does not exist, or if `session_id` is given and differs from
    /// [`SessionView::session_id`]. Also fails for the session of an integration, which is only
    /// deleted together with the integration.
    pub async fn remove(
        &self,
        client_id: &str,
        session_id: Option<u64>,
    ) -> Result<(), SessionError> {
        if is_integration(client_id) {
            return Err(SessionError::NotFound);
        }
        self.remove_session(client_id, session_id).await
    }

    pub(crate) async fn remove_session(
        &self,
        client_id: &str,
        session_id: Option<u64>,
    ) -> Result<(), SessionError> {
        let client_id = ClientId::new(client_id);
        let mut locked = self.context.registry.lock(&client_id).await;
        let Some(session) = locked.session() else {
            drop(locked);
            return self.send_command(&client_id, session_id, SessionCommand::Remove).await;
        };
        if !session.matches_id(session_id) {
            return Err(SessionError::NotFound);
        }
        let epoch = session.epoch;
        lifecycle::remove(&self.context, &client_id, &mut locked);
        drop(locked);
        let removed = self.wait_until_removed(&client_id, epoch);
        let removed = tokio::time::timeout(self.context.config.append_timeout, removed).await;
        removed.map_err(|_| SessionError::Unavailable)
    }

    /// Sends a command to the node that owns the session, through the log, and waits until it is
    /// executed.
    async fn send_command(
        &self,
        client_id: &ClientId,
        session_id: Option<u64>,
        command: SessionCommand,
    ) -> Result<(), SessionError> {
        let Some(directory) = &self.context.directory else { return Err(SessionError::NotFound) };
        let executed =
            self.repeat_command_until_executed(directory, client_id, session_id, command);
        let executed = tokio::time::timeout(self.context.config.append_timeout, executed).await;
        executed.unwrap_or(Err(SessionError::Unavailable))
    }

    async fn repeat_command_until_executed(
        &self,
        directory: &Directory,
        client_id: &ClientId,
        session_id: Option<u64>,
        command: SessionCommand,
    ) -> Result<(), SessionError> {
        loop {
            let row = directory.get(client_id);
            let is_requested = |row: &SessionRow| session_id.is_none_or(|id| id == row.epoch);
            let row = row.filter(is_requested).ok_or(SessionError::NotFound)?;
            if command == SessionCommand::Disconnect && !directory.is_connected_elsewhere(&row) {
                return Err(SessionError::NotFound);
            }
            let command_row = rows::command(client_id, row.epoch, command);
            let position = self.context.put_durably(command_row).await;
            let command_offset = position.ok_or(SessionError::Unavailable)?.offset;
            let is_done = |latest: &SessionRow| {
                let is_offline = latest.offline_since_ms.is_some();
                latest.epoch != row.epoch || (command == SessionCommand::Disconnect && is_offline)
            };
            let latest = loop {
                match directory.get(client_id) {
                    Some(latest) if !is_done(&latest) => tokio::time::sleep(POLL_INTERVAL).await,
                    latest => break latest,
                }
            };
            // If a newer claim precedes the command in the log, the command had no effect, and is
            // sent again. In a cluster, an epoch is the log offset of its claim.
            if latest
                .is_none_or(|latest| latest.epoch == row.epoch || latest.epoch > command_offset)
            {
                return Ok(());
            }
        }
    }

    /// Waits until the session is deleted, and the deletion is stored durably. Otherwise, the
    /// session would reappear after a restart. Returns early if the client has connected again.
    async fn wait_until_removed(&self, client_id: &ClientId, epoch: u64) {
        loop {
            let mut locked = self.context.registry.lock(client_id).await;
            match locked.session() {
                Some(session) if session.epoch == epoch => {}
                Some(_) => return,
                None => {
                    // Store the deletion again, durably. It follows all rows that were written when
                    // the session ended, so it also makes those rows durable. The session's lock
                    // ensures that the deletion precedes any later claim on this node.
                    let row = match self.context.directory {
                        Some(_) => rows::ended(client_id, epoch),
                        None => rows::tombstone(client_id),
                    };
                    if self.context.put_durably(row).await.is_some() {
                        return;
                    }
                }
            }
            drop(locked);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub fn config(&self) -> &Config {
        &self.context.config
    }

    // === retained messages ===

    /// Waits until all retained messages that were acknowledged before this call are visible. They
    /// become visible when they are routed. Gives up if routing is far behind.
    pub async fn wait_for_retained(&self) {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let routed = self.context.progress.wait_routed(self.context.log.end(0).offset);
        drop(tokio::time::timeout(TIMEOUT, routed).await);
    }

    pub fn retained(&self, topic: &str) -> Option<MessageRef> {
        self.context.retained.get(topic)
    }

    /// Returns one page of the retained messages that match a filter, and the cursor for the next
    /// page. Without a filter, all messages match.
    pub fn retained_page(
        &self,
        filter: Option<&str>,
        from: Option<&RetainedCursor>,
    ) -> (Vec<MessageRef>, Option<RetainedCursor>) {
        self.context.retained.page(filter, from)
    }

    /// Deletes the retained message of a topic. Returns `false` if the topic is invalid, or if the
    /// deletion was not stored and applied in time.
    pub async fn delete_retained(&self, topic: &str) -> bool {
        if check_topic_name(topic).is_err() {
            return false;
        }
        let key = bytes::Bytes::copy_from_slice(topic.as_bytes());
        let row = Row { table: Table::Retained, key, value: None };
        let (callback, mut pending) = pending_append();
        // In the log, the deletion must not come between a retained PUBLISH and its table row.
        self.context.retained.with_exclusive_order_lock(|| {
            self.context.tables.put(vec![row], Durability::Durable, callback, 0);
        });
        let wait = tokio::time::timeout(self.context.config.append_timeout, pending.outcome());
        let Ok(AppendOutcome::Stored(position)) = wait.await else { return false };
        // The deletion takes effect for all clients when the dispatcher has reached it.
        let routed = self.context.progress.wait_routed(position.offset + 1);
        tokio::time::timeout(self.context.config.append_timeout, routed).await.is_ok()
    }
}

impl Session {
    /// Whether the session has this [`SessionView::session_id`]. `None` matches any session.
    fn matches_id(&self, session_id: Option<u64>) -> bool {
        session_id.is_none_or(|id| id == self.epoch)
    }
}
