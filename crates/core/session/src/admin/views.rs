//! Lets administrators view sessions, their subscriptions, and their backlogs.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use sluice_delivery::SessionHandles;
use sluice_limits::RateWindows;
use sluice_mqtt::{ClientId, RequestedFilter, SubscriptionOptions, TopicFilter};
use sluice_routing::Subscriptions;
use sluice_security::{ClientType, Grant};
use sluice_storage::{INTEGRATION_PREFIX, NodeId, QueueInspector, QueueKey, is_integration};
use sluice_telemetry::clock;

use super::unacknowledged::{self, Unacknowledged};
use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::state::registry::{Registry, all_clients};
use crate::state::session::Session;

/// How long a view waits for the owner of a queue.
const LAG_TIMEOUT: Duration = Duration::from_secs(3);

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
    /// The number of waiting or unacknowledged messages, if it is known.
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
    /// The client's own filter, if a rule has rewritten it.
    pub requested: Option<RequestedFilter>,
    pub options: SubscriptionOptions,
    /// Whether the client is connected, to this node or another one.
    pub connected: bool,
}

/// Reads the sessions of all nodes.
pub struct SessionViews {
    node: NodeId,
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    queues: Arc<dyn QueueInspector>,
    limits: Arc<sluice_routing::RateLimits>,
}

impl SessionViews {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: dependencies.node.clone(),
            registry: Arc::clone(registry),
            engine: Arc::clone(engine),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            queues: Arc::clone(&dependencies.queues.inspect),
            limits: Arc::clone(&dependencies.limits),
        })
    }

    /// Returns up to `max` clients that have a session in the cluster, in the order of their IDs,
    /// beginning after `after`.
    pub fn clients_after(&self, after: &str, max: usize) -> Vec<ClientId> {
        self.engine.clients_after(after, max)
    }

    /// The cluster's sessions whose client IDs start with `prefix`, except those of integrations, in
    /// natural order. Needs a thread that may block, like [`Self::view_blocking`].
    ///
    /// In these views, `subscriptions` is 0 and `lag` is `None`, because looking them up for every
    /// session is slow.
    pub fn summaries(&self, prefix: &str) -> impl Iterator<Item = SessionView> {
        let summary = |client_id: ClientId| {
            let read = |session: &Session| self.summary_of(&client_id, session);
            let local = self.registry.read_blocking(&client_id, read);
            local.or_else(|| self.remote_summary(&client_id))
        };
        self.listed(prefix).filter(|id| !is_integration(id.as_str())).filter_map(summary)
    }

    fn listed(&self, prefix: &str) -> impl Iterator<Item = ClientId> {
        let page = move |after: &str, max| {
            self.session_handles.listed_after(if after.is_empty() { prefix } else { after }, max)
        };
        all_clients(page).take_while(move |id| id.as_str().starts_with(prefix))
    }

    /// The number of sessions of a tenant or of all, except those of integrations.
    pub fn count(&self, tenant: Option<&str>) -> usize {
        match tenant {
            Some(tenant) => self.registry.quotas().sessions_of(tenant) as usize,
            None => {
                let integrations = self.listed(INTEGRATION_PREFIX).count();
                (self.engine.count() as usize).saturating_sub(integrations)
            }
        }
    }

    /// Like [`Self::view`], for a thread that may block. See also [`Self::add_remote_lags`].
    pub fn view_blocking(&self, client_id: &ClientId) -> Option<SessionView> {
        let view = |session: &Session| self.view_of(client_id, session);
        self.registry.read_blocking(client_id, view).or_else(|| self.remote_view(client_id))
    }

    /// [`SessionView::disconnected_ms`], without waiting. It may be `None` while the session changes.
    pub fn disconnected_ms(&self, client_id: &ClientId) -> Option<u64> {
        let local = self.registry.try_read(client_id, |it| it.disconnected_ms());
        local.unwrap_or_else(|| self.engine.shared_row(client_id)?.offline_since_ms)
    }

    pub async fn view(&self, client_id: &str) -> Option<SessionView> {
        let client_id = ClientId::new(client_id);
        let mut locked = self.registry.lock(&client_id).await;
        let local = locked.session().as_ref().map(|session| self.view_of(&client_id, session));
        drop(locked);
        let mut view = local.or_else(|| self.remote_view(&client_id))?;
        self.add_remote_lag(&mut view).await;
        Some(view)
    }

    /// In a cluster, asks the owners of their queues for the `lag` of persistent sessions.
    pub async fn add_remote_lags(&self, views: &mut [SessionView]) {
        join_all(views.iter_mut().map(|view| self.add_remote_lag(view))).await;
    }

    async fn add_remote_lag(&self, view: &mut SessionView) {
        let row = self.engine.shared_row(&view.client_id);
        let row = row.filter(|row| row.is_application() || (row.has_queue() && view.lag.is_none()));
        let Some(row) = row else { return };
        let queue = QueueKey::of(&view.client_id, row.is_application());
        let summary = self.queues.summary(&queue, row.incarnation);
        if let Ok(Ok(summary)) = tokio::time::timeout(LAG_TIMEOUT, summary).await {
            view.lag = Some(summary.messages);
        }
    }

    /// The clients of this node that have messages to acknowledge. Visits every connection.
    pub fn unacknowledged(&self) -> Vec<Unacknowledged> {
        unacknowledged::find(&self.registry, &*self.queues)
    }

    pub fn subscriptions_count(&self, client_id: &ClientId) -> usize {
        let handle = self.session_handles.by_client(client_id.as_str());
        handle.map_or(0, |handle| self.subscriptions.count(handle.id()))
    }

    /// Returns the view of another node's session, from its row in the log.
    fn remote_view(&self, client_id: &ClientId) -> Option<SessionView> {
        let summary = self.remote_summary(client_id)?;
        Some(SessionView { subscriptions: self.subscriptions_count(client_id), ..summary })
    }

    fn remote_summary(&self, client_id: &ClientId) -> Option<SessionView> {
        let row = self.engine.shared_row(client_id)?;
        let connected = self.engine.is_connected_elsewhere(&row);
        let client = row.client.as_deref();
        let online = client.filter(|_| connected);
        let is_application = match row.expiry_s > 0 {
            true => row.is_application(),
            false => client.is_some_and(|client| client.application),
        };
        Some(SessionView {
            client_id: client_id.clone(),
            session_id: row.epoch.get(),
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
        // In a cluster, the queues of offline clients are not open.
        let knows_depth = conn.is_some() || !self.engine.has_remote_queues();
        let depth = || self.queues.depth(&session.queue(client_id));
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
            session_id: session.epoch.get(),
            node: Arc::clone(&self.node.0),
            connected: conn.is_some(),
            version: session.version.level(),
            persistent: session.expiry_s > 0,
            expiry_s: session.expiry_s,
            ends_at_ms: session.expires_at_ms().map(clock::to_wall),
            connected_ms: conn.map(|conn| conn.connected_ms),
            disconnected_ms: session.disconnected_ms(),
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
        let Some(handle) = self.session_handles.by_client(client_id) else {
            return Vec::new();
        };
        let subscriptions = &self.subscriptions;
        let connected = handle.is_connected() || handle.is_connected_remotely();
        let view = |filter: TopicFilter| {
            let options = subscriptions.get(handle.id(), &filter)?.options;
            let client_id = handle.client_id().clone();
            let requested = subscriptions.requested(handle.id(), &filter);
            Some(SubscriptionView { client_id, filter, requested, options, connected })
        };
        subscriptions.filters(handle.id()).into_iter().filter_map(view).collect()
    }

    /// Returns the subscription of a client with exactly this filter.
    pub fn subscription(
        &self,
        client_id: &ClientId,
        filter: &TopicFilter,
    ) -> Option<SubscriptionView> {
        let handle = self.session_handles.by_client(client_id.as_str())?;
        let options = self.subscriptions.get(handle.id(), filter)?.options;
        let connected = handle.is_connected() || handle.is_connected_remotely();
        Some(SubscriptionView {
            client_id: client_id.clone(),
            filter: filter.clone(),
            requested: self.subscriptions.requested(handle.id(), filter),
            options,
            connected,
        })
    }

    /// Visits the client and the filter of every subscription.
    pub fn each_subscription(&self, visit: &mut dyn FnMut(ClientId, TopicFilter)) {
        self.session_handles.each(|handle| {
            for filter in self.subscriptions.filters(handle.id()) {
                visit(handle.client_id().clone(), filter);
            }
        });
    }

    /// Like [`Self::each_subscription`], for the clients that follow `after`, until about `max`
    /// clients and subscriptions are visited. Returns where to continue, or `None` at the end.
    pub fn some_subscriptions(
        &self,
        after: &str,
        max: usize,
        visit: &mut dyn FnMut(&ClientId, TopicFilter),
    ) -> Option<ClientId> {
        let mut visited = 0;
        self.session_handles.listed_after(after, max).into_iter().find(|client_id| {
            let handle = self.session_handles.by_client(client_id.as_str());
            let filters = handle.map_or(Vec::new(), |it| self.subscriptions.filters(it.id()));
            visited += 1 + filters.len();
            filters.into_iter().for_each(|filter| visit(client_id, filter));
            visited >= max
        })
    }

    /// Returns the number of subscriptions that match a topic, and up to `limit` of them.
    pub fn subscribers(&self, topic: &str, limit: usize) -> (usize, Vec<SubscriptionView>) {
        let (handle_ids, total) = self.subscriptions.matching(topic, limit);
        let mut views = Vec::new();
        for handle_id in handle_ids {
            let Some(handle) = self.session_handles.by_id(handle_id) else { continue };
            let subscriptions = self.subscriptions(handle.client_id().as_str()).into_iter();
            views.extend(
                subscriptions.filter(|view| sluice_mqtt::matches(view.filter.plain(), topic)),
            );
        }
        views.truncate(limit);
        (total, views)
    }

    /// Returns the rate limits for messages from each client, and for QoS 0 messages to each
    /// client.
    pub fn rate_limits(&self) -> (Option<RateWindows>, Option<RateWindows>) {
        (self.limits.incoming.windows(), self.limits.outgoing.windows())
    }
}
