//! Records what happens to clients, in the event history and in the log output.

use std::sync::Arc;

use sluice_events::history::{ClientEvent, ClientEventKind, History};
use sluice_mqtt::ClientId;
use sluice_storage::NodeId;
use sluice_telemetry::{Throttle, clock, metrics};

use crate::client::conn::{Conn, EndReason};
use crate::dependencies::Dependencies;
use crate::row::format::SessionRow;

/// Records the client events of this node.
pub(crate) struct Events {
    node: NodeId,
    history: Arc<History>,
    /// Limits log lines about disconnected clients. `None` if disconnects are not logged.
    disconnect_log: Option<Throttle>,
}

impl Events {
    pub(crate) fn new(dependencies: &Dependencies) -> Arc<Self> {
        Arc::new(Self {
            node: dependencies.node.clone(),
            history: Arc::clone(&dependencies.history),
            disconnect_log: dependencies.config.disconnects_logged_per_minute.map(Throttle::bursts),
        })
    }

    /// Creates a history event for a client, without connection details.
    pub(crate) fn event(&self, kind: ClientEventKind, client_id: &ClientId) -> ClientEvent {
        ClientEvent {
            time: clock::wall_ms(),
            kind,
            client_id: client_id.as_str().into(),
            node_id: (&*self.node.0).into(),
            mqtt_version: None,
            address: None,
            username: None,
            reason: None,
            reason_code: None,
        }
    }

    /// Creates a history event for a connected client.
    fn connection_event(&self, kind: ClientEventKind, conn: &Conn) -> ClientEvent {
        let username = conn.grant.as_ref().and_then(|grant| grant.username());
        ClientEvent {
            mqtt_version: Some(conn.version.level()),
            address: conn.peer.address.map(|address| address.ip()),
            username: username.map(Into::into),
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
        self.record_event(self.connection_event(ClientEventKind::Connected, conn));
    }

    /// Adds a history event for a connection that ended because its node failed. `row` is the
    /// session's row at that time.
    pub(crate) fn record_lost_connection(&self, client_id: &ClientId, row: &SessionRow, time: u64) {
        let client = row.client.as_deref();
        let address = client.and_then(|client| client.address);
        let username = client.and_then(|client| client.username.as_deref());
        self.record_event(ClientEvent {
            time,
            node_id: row.node.as_str().into(),
            mqtt_version: Some(row.version().level()),
            address,
            username: username.map(Into::into),
            reason: Some(format!("connection lost: node {} failed", row.node).into()),
            ..self.event(ClientEventKind::Disconnected, client_id)
        });
    }

    /// Logs why a client was disconnected, and adds it to the client's history.
    pub(crate) fn log_disconnect(&self, conn: &Conn, end: EndReason) {
        let Conn { client_id, peer, .. } = conn;
        let reason = Some(end.to_string().into());
        let reason_code = end.reason().map(|reason| reason.byte());
        let event = self.connection_event(ClientEventKind::Disconnected, conn);
        self.record_event(ClientEvent { reason, reason_code, ..event });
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
            tracing::info!(%client_id, %peer, reason = %end, suppressed, "client disconnected");
        }
    }
}
