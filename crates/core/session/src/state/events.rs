//! Records what happens to clients, in the event history and in the log output.

use std::cmp::Ordering;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_events::history::{
    ClientEvent, ClientEventKind, EventConnection, EventSubscription, History,
};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, ReasonCode, SubscriptionOptions, TopicFilter};
use sluice_storage::NodeId;
use sluice_telemetry::{Throttle, clock, metrics};

use super::reporter::Reporter;
use crate::client::conn::{Conn, EndReason};
use crate::dependencies::Dependencies;
use crate::row::format::SessionRow;

/// These limits keep one client, or a port scanner, from displacing the events of all others.
const SUBSCRIPTION_EVENTS_PER_MINUTE: u8 = 50;
const TLS_FAILURES_PER_MINUTE: usize = 60;

static DENIAL_LOG: Throttle = Throttle::per_minute();

/// Records the client events of this node.
pub(crate) struct Events {
    node: NodeId,
    history: Arc<History>,
    reporter: Reporter,
    /// Limits log lines about disconnected clients. `None` if disconnects are not logged.
    disconnect_log: Option<Throttle>,
    /// Those of the last minute.
    tls_failures: Mutex<Vec<ClientEvent>>,
}

impl Events {
    pub(crate) fn new(dependencies: &Dependencies) -> Arc<Self> {
        Arc::new(Self {
            node: dependencies.node.clone(),
            history: Arc::clone(&dependencies.history),
            reporter: Reporter::new(dependencies),
            disconnect_log: dependencies.config.disconnects_logged_per_minute.map(Throttle::bursts),
            tls_failures: Mutex::default(),
        })
    }

    pub(crate) fn reporter(&self) -> &Reporter {
        &self.reporter
    }

    /// Creates a history event for a client, without connection details.
    pub(crate) fn event(&self, kind: ClientEventKind, client_id: &ClientId) -> ClientEvent {
        ClientEvent::new(clock::wall_ms(), kind, client_id.as_str(), &self.node.0)
    }

    /// Creates a history event for a connected client.
    fn connection_event(&self, kind: ClientEventKind, conn: &Conn) -> ClientEvent {
        let username = conn.grant.as_ref().and_then(|grant| grant.username());
        ClientEvent {
            mqtt_version: Some(conn.version.level()),
            address: conn.peer.address.map(|address| address.ip()),
            username: username.map(Into::into),
            connection: Some(Box::new(EventConnection {
                epoch: conn.epoch.get(),
                connected_ms: Some(conn.connected_ms),
                port: conn.peer.local_port,
                keep_alive_s: Some(conn.keep_alive_s()),
                expiry_s: Some(conn.expiry_s),
            })),
            ..self.event(kind, &conn.client_id)
        }
    }

    pub(crate) fn record_event(&self, event: ClientEvent) {
        self.history.clients.record(event);
    }

    /// Adds a history event without connection details.
    pub(crate) fn record(&self, kind: ClientEventKind, client_id: &ClientId) {
        self.record_event(self.event(kind, client_id));
    }

    pub(crate) fn record_connect(&self, conn: &Conn) {
        self.record_event(ClientEvent {
            clean_start: Some(conn.clean_start),
            session_present: Some(conn.incarnation.first_epoch() != conn.epoch),
            persistent: Some(conn.expiry_s > 0),
            ..self.connection_event(ClientEventKind::Connected, conn)
        });
    }

    /// There is no `conn` if an administrator has changed an offline session.
    pub(crate) fn record_subscribed(
        &self,
        client_id: &ClientId,
        conn: Option<&Conn>,
        filter: &TopicFilter,
        options: SubscriptionOptions,
    ) {
        self.record_limited(client_id, conn, ClientEventKind::Subscribed, |event| {
            let (qos, no_local) = (Some(options.qos.bits()), options.no_local);
            event.subscription = Some(EventSubscription { qos, no_local, ..about(filter) }.into());
            let own = conn.map_or(Mount::root(), Conn::mount).own_filter(filter);
            event.reason = own.as_ref().and_then(TopicFilter::unserved_prefix).map(|prefix| {
                format!("nothing will arrive: Sluice does not serve the prefix {prefix:.64}/")
                    .into()
            });
        });
    }

    pub(crate) fn record_unsubscribed(
        &self,
        client_id: &ClientId,
        conn: Option<&Conn>,
        filter: &TopicFilter,
        reason: Option<&str>,
    ) {
        self.record_limited(client_id, conn, ClientEventKind::Unsubscribed, |event| {
            event.reason = reason.map(Into::into);
            event.subscription = Some(about(filter).into());
        });
    }

    /// A subscription cannot follow new rewrite rules to `filter`.
    pub(crate) fn record_unmoved(
        &self,
        client_id: &ClientId,
        conn: Option<&Conn>,
        filter: &TopicFilter,
        reason: &str,
    ) {
        self.record_limited(client_id, conn, ClientEventKind::SubscribeDenied, |event| {
            event.reason = Some(reason.into());
            event.subscription = Some(about(filter).into());
        });
    }

    /// `filter` is `None` if it is invalid.
    pub(crate) fn record_denial(
        &self,
        conn: &Conn,
        filter: Option<&TopicFilter>,
        code: ReasonCode,
        reason: &str,
    ) {
        if let (Some(filter), ReasonCode::NotAuthorized) = (filter, code) {
            self.reporter.subscribe_denied(conn, filter);
        }
        if let Some(suppressed) = DENIAL_LOG.ready() {
            let (client_id, filter) = (conn.client_id.as_str(), filter.map(TopicFilter::as_str));
            tracing::info!(client_id, filter, reason, suppressed, "subscription denied");
        }
        self.record_limited(
            &conn.client_id,
            Some(conn),
            ClientEventKind::SubscribeDenied,
            |event| {
                event.subscription = filter.map(|filter| about(filter).into());
                (event.reason, event.reason_code) = (Some(reason.into()), Some(code.byte()));
            },
        );
    }

    /// Subscription events give way to connects and disconnects, which `$SYS` publishes.
    fn record_limited(
        &self,
        client_id: &ClientId,
        conn: Option<&Conn>,
        kind: ClientEventKind,
        fill: impl FnOnce(&mut ClientEvent),
    ) {
        if self.history.clients.is_congested() {
            return;
        }
        match conn.map_or(0, Conn::count_subscription_event).cmp(&SUBSCRIPTION_EVENTS_PER_MINUTE) {
            Ordering::Less => {
                let mut event = self.event(kind, client_id);
                fill(&mut event);
                self.record_event(event);
            }
            Ordering::Equal => self.record(ClientEventKind::EventsOmitted, client_id),
            Ordering::Greater => {}
        }
    }

    pub(crate) fn record_tls_failure(&self, address: Option<IpAddr>, reason: &str) {
        let event = self.event(ClientEventKind::TlsFailed, &ClientId::new(""));
        let event = ClientEvent { address, reason: Some(reason.into()), ..event };
        let mut recent = self.tls_failures.lock();
        recent.retain(|earlier| earlier.time.abs_diff(event.time) < 60_000);
        let is_same =
            |earlier: &ClientEvent| earlier.address == address && earlier.reason == event.reason;
        if recent.len() < TLS_FAILURES_PER_MINUTE && !recent.iter().any(is_same) {
            recent.push(event.clone());
            self.record_event(event);
        }
    }

    /// Adds a history event for a connection that ended because its node failed. `row` is the
    /// session's row at that time.
    pub(crate) fn record_lost_connection(&self, client_id: &ClientId, row: &SessionRow, time: u64) {
        let client = row.client.as_deref();
        let address = client.and_then(|client| client.address);
        let username = client.and_then(|client| client.username.as_deref());
        let reason = match self.history.restores.is_fresh() {
            true => ClientEvent::RESTORED.into(),
            false => format!("connection lost: node {} failed", row.node).into(),
        };
        self.record_event(ClientEvent {
            time,
            node_id: row.node.as_str().into(),
            mqtt_version: Some(row.version().level()),
            address,
            username: username.map(Into::into),
            reason: Some(reason),
            connection: Some(Box::new(EventConnection {
                epoch: row.epoch.get(),
                connected_ms: client.map(|client| client.connected_ms),
                ..EventConnection::default()
            })),
            ..self.event(ClientEventKind::Disconnected, client_id)
        });
    }

    /// Logs why a client was disconnected, and adds it to the client's history.
    pub(crate) fn log_disconnect(&self, conn: &Conn, end: EndReason) {
        let Conn { client_id, peer, .. } = conn;
        let text = conn.describe_end(end);
        let reason = Some(text.as_str().into());
        let traffic = Some(Box::new(conn.traffic()));
        let reason_code = end.reason().map(|reason| reason.byte());
        let event = self.connection_event(ClientEventKind::Disconnected, conn);
        self.record_event(ClientEvent { reason, reason_code, traffic, ..event });
        match end {
            EndReason::ProtocolError(_) => metrics::CONNECTION_ERROR.inc(),
            EndReason::StorageFailed => {
                tracing::warn!(%client_id, reason = %end, "closing connection: storage failed");
                return;
            }
            EndReason::Closed
            | EndReason::Disconnect(_)
            | EndReason::DisconnectWithWill(_)
            | EndReason::TakenOver
            | EndReason::KeepAlive
            | EndReason::Server(_) => {}
        }
        if let Some(suppressed) = self.disconnect_log.as_ref().and_then(Throttle::ready) {
            let suppressed = (suppressed > 0).then_some(suppressed);
            tracing::info!(%client_id, %peer, reason = %text, suppressed, "client disconnected");
        }
    }
}

fn about(filter: &TopicFilter) -> EventSubscription {
    EventSubscription { topic_filter: filter.as_str().into(), ..EventSubscription::default() }
}
