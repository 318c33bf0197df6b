//! The entry point of this crate: loads sessions, serves connections, and shuts down.

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use sluice_events::history::{self, History};
use sluice_events::system_topics::SystemTopics;
use sluice_mqtt::TopicFilter;
use sluice_routing::LiveSubscription;
use sluice_rules::RuleStore;
use sluice_security::Standing;
use sluice_storage::{AppendSource, StorageError};
use sluice_telemetry::{ListenerId, task};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::admin::inspector::ClientInspector;
use crate::admin::rewrites::RewriteEditor;
use crate::admin::shares::Shares;
use crate::admin::tenant_data::TenantData;
use crate::admin::views::SessionViews;
use crate::assembly::{Components, assemble};
use crate::client::incoming::IncomingConnection;
use crate::config::Config;
use crate::connection::task::AcceptedClient;
use crate::dependencies::Dependencies;
use crate::drain::Drain;
use crate::integrations::IntegrationSessions;
use crate::lifecycle::commands::SessionCommands;
use crate::orphan_topics::OrphanTopics;
use crate::publish::server::ServerPublisher;
use crate::retained::RetainedMessages;
use crate::state::quotas::checks::TenantQuotas;
use crate::state::reporter::WantedEvents;

/// All sessions of this node. Cheap to clone.
#[derive(Clone)]
pub struct Sessions {
    components: Arc<Components>,
}

impl Sessions {
    pub fn new(dependencies: Dependencies) -> Self {
        Self { components: Arc::new(assemble(&dependencies)) }
    }

    /// Loads stored sessions, then subscriptions, then retained messages, before clients can
    /// connect (STO-11). Clients that were connected when the process ended have `will_grace` to
    /// reconnect before their Wills are published.
    pub fn load(&self, will_grace: Duration) -> Result<(), StorageError> {
        self.components.loader.load(will_grace)
    }

    /// Restores the packet IDs of the open QoS 2 exchanges found during log replay.
    pub async fn restore_qos2_exchanges(&self) {
        self.components.loader.restore_qos2_exchanges().await;
    }

    /// Starts the background tasks: timers, keep-alive checks, and others. A cluster node must
    /// have joined and caught up with the log, because this also adopts its sessions.
    pub fn start(&self) -> Vec<JoinHandle<()>> {
        self.start_with_timers_after(std::future::ready(()))
    }

    /// Like [`Self::start`], but Wills wait for `access_is_loaded`, because their senders may have
    /// lost their access while the node was down.
    pub fn start_with_timers_after(
        &self,
        access_is_loaded: impl Future<Output = ()> + Send + 'static,
    ) -> Vec<JoinHandle<()>> {
        let parts = &*self.components;
        let (timers, grace) =
            (Arc::clone(&parts.lifecycle).run_timers(), parts.loader.end_grace_period());
        let mut tasks = vec![
            task::spawn_essential("session timers", async {
                access_is_loaded.await;
                tokio::join!(biased; timers, grace);
            }),
            task::spawn_essential("keep-alive check", Arc::clone(&parts.checks).run()),
            task::spawn_essential("log monitor", Arc::clone(&parts.log_monitor).run()),
            task::spawn_essential("shared groups", Arc::clone(&parts.members).run()),
            task::spawn_essential(
                "permission changes",
                Arc::clone(&parts.checks).apply_permission_changes(),
            ),
            task::spawn_essential(
                "denied wills",
                Arc::clone(&parts.checks).cancel_denied_wills(Arc::clone(&parts.lifecycle)),
            ),
            task::spawn("tenant usage", Arc::clone(self.quotas()).run_meter()),
            task::spawn_essential("clock check", Arc::clone(&parts.clock_check).run()),
        ];
        tasks.push(match &parts.ownership {
            Some(ownership) => {
                task::spawn_essential("session ownership", Arc::clone(ownership).start())
            }
            None => {
                task::spawn_essential("retained expiry", Arc::clone(&parts.retained).run_expiry())
            }
        });
        if let Some(directory) = parts.directory.clone() {
            parts.members.serve_roster(Box::new(move |member| directory.presence(member)));
            tasks.push(task::spawn("questions", Arc::clone(&parts.nodes).serve()));
        }
        let retries = Arc::clone(&parts.engine).retry_failed_writes();
        tasks.push(task::spawn_essential("unstored sessions", retries));
        tasks
    }

    /// Returns the function with which a listener tells which client certificates it trusts.
    pub fn trust_observer(&self, listener: &ListenerId) -> impl Fn(Standing) + Send + Sync + use<> {
        let (judge, listener) = (Arc::clone(&self.components.judge), listener.clone());
        move |standing| judge.set_trust(listener.name(), standing)
    }

    /// Starts a task that stores and loads the event history and the audit log, and publishes new
    /// client events under `$SYS`.
    pub fn start_history(
        &self,
        logs: history::EventLogs,
        config: history::Config,
        stop: CancellationToken,
    ) -> JoinHandle<()> {
        let is_cluster = self.components.directory.is_some();
        let publish = Arc::clone(self.system_topics()).event_publisher(is_cluster);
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
        Arc::clone(&self.components.connections).open(read, write, incoming).await
    }

    /// Lets the log thread read the sockets of a listener (docs/decisions/031).
    pub fn set_append_source(&self, source: Weak<dyn AppendSource>) {
        self.components.publishing.set_append_source(source);
    }

    /// Returns why this node is not ready for clients, or `None` if it is ready.
    pub fn problem(&self) -> Option<String> {
        self.components.readiness.problem()
    }

    /// The event history and audit log of all nodes.
    pub fn history(&self) -> &Arc<History> {
        &self.components.history
    }

    /// Adds a failed TLS handshake to the history, unless it repeats a recent one.
    pub fn record_tls_failure(&self, address: Option<IpAddr>, reason: &str) {
        self.components.events.record_tls_failure(address, reason);
    }

    pub fn system_topics(&self) -> &Arc<SystemTopics> {
        &self.components.system_topics
    }

    /// The number of sessions on all nodes, connected or not.
    pub fn total(&self) -> u64 {
        self.components.engine.count()
    }

    /// The number of clients that are connected to this node.
    pub fn connected(&self) -> usize {
        self.components.registry.connected()
    }

    /// Rejects new clients, disconnects all others with 0x8B (Server shutting down; v3.x
    /// connections are just closed), and waits until all connections have ended, up to `timeout`.
    /// Then waits briefly for the dispatcher to commit the state of the shared groups.
    pub async fn stop(&self, timeout: Duration) {
        self.components.drain.stop(timeout).await;
        self.components.members.wait_for_commit().await;
        self.quotas().stop().await;
    }

    pub fn quotas(&self) -> &Arc<TenantQuotas> {
        self.components.registry.quotas()
    }

    pub fn views(&self) -> &Arc<SessionViews> {
        &self.components.views
    }

    pub fn inspector(&self) -> &ClientInspector {
        &self.components.inspector
    }

    pub fn commands(&self) -> &Arc<SessionCommands> {
        &self.components.commands
    }

    pub fn rewrites(&self) -> &RewriteEditor {
        &self.components.rewrites
    }

    pub fn rules(&self) -> &Arc<RuleStore> {
        &self.components.rules
    }

    /// Returns the filters that a client's topic rules must allow for a SUBSCRIBE, or why it is
    /// refused under any rules.
    pub fn checked_filters(
        &self,
        mount: &sluice_mqtt::mount::Mount,
        filter: &TopicFilter,
        client: &sluice_rules::Client<'_>,
    ) -> Result<Vec<TopicFilter>, &'static str> {
        self.components.subscribing.checked_filters(mount, filter, client)
    }

    pub fn shares(&self) -> &Arc<Shares> {
        &self.components.shares
    }

    pub fn tenant_data(&self) -> &TenantData {
        &self.components.tenant_data
    }

    pub fn retained(&self) -> &Arc<RetainedMessages> {
        &self.components.retained
    }

    pub fn publisher(&self) -> &Arc<ServerPublisher> {
        &self.components.publisher
    }

    pub fn integrations(&self) -> &Arc<IntegrationSessions> {
        &self.components.integrations
    }

    pub fn wanted_events(&self) -> &Arc<WantedEvents> {
        self.components.events.reporter().wanted()
    }

    pub fn drain(&self) -> &Arc<Drain> {
        &self.components.drain
    }

    /// `None` on a single node.
    pub fn orphan_topics(&self) -> Option<&Arc<OrphanTopics>> {
        self.components.orphan_topics.as_ref()
    }

    pub fn config(&self) -> &Config {
        &self.components.config
    }

    /// Returns a stream of the messages that are routed from now on and match the filter. If
    /// `publisher` is set, it contains only the messages from this client ID.
    pub fn live_messages(
        &self,
        filter: TopicFilter,
        publisher: Option<String>,
    ) -> LiveSubscription {
        self.components.live_messages.subscribe(filter, publisher)
    }

    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn components(&self) -> &Components {
        &self.components
    }
}
