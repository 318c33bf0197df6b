//! What the parts of a cluster need to know about sessions.

use std::sync::{Arc, Weak};

use sluice_cluster_control::Rows;
use sluice_cluster_queues::{QueueSink, SessionState};
use sluice_delivery::{Outbox, SessionHandles};
use sluice_mqtt::ClientId;
use sluice_routing::{SessionRoute, SubscriptionRow};
use sluice_session::{resolve_session, resolve_subscription, session_route};
use sluice_storage::{
    Incarnation, LogOffset, Position, QueueEntry, Row, StorageError, Table, delayed,
};

/// Resolves conflicts between the rows of different nodes.
pub(crate) fn resolve(offset: LogOffset, rows: &Rows, row: Row) -> Option<Row> {
    let before = rows.value(row.table, &row.key);
    let before = before.as_deref();
    match row.table {
        Table::Sessions => resolve_session(Position { partition: 0, offset }, before, row),
        Table::Subscriptions => {
            let key = SubscriptionRow::parse_key(&row.key).ok();
            let session =
                key.and_then(|(client, _)| rows.value(Table::Sessions, client.as_str().as_bytes()));
            resolve_subscription(session.as_deref(), before, row)
        }
        Table::Settings if sluice_tenants::is_outdated(&row, before) => None,
        Table::Settings => resolve_setting(rows, row),
        Table::Retained | Table::Credentials | Table::Blocked | Table::Integrations => Some(row),
    }
}

/// Ignores the late row of a delayed QoS 2 message, whose exchange the client's next connection may
/// have finished.
fn resolve_setting(rows: &Rows, row: Row) -> Option<Row> {
    let Some((writer, row)) = delayed::writer(&row) else { return Some(row) };
    let session = rows.value(Table::Sessions, writer.client_id.as_str().as_bytes());
    let session = session.and_then(|value| session_route(&writer.client_id, &value).ok());
    session.is_none_or(|session| session.epoch <= writer.epoch).then_some(row)
}

pub(crate) fn session_state(client: &ClientId, value: &[u8]) -> Result<SessionState, StorageError> {
    let SessionRoute { incarnation, epoch, is_connected, .. } = session_route(client, value)?;
    Ok(SessionState { incarnation, epoch, is_connected })
}

/// Passes new entries of queues to the connections of this node, which refer to the queues.
pub(crate) struct Outboxes(pub(crate) Weak<SessionHandles>);

impl Outboxes {
    fn of(&self, client: &ClientId) -> Option<Arc<Outbox>> {
        self.0.upgrade()?.by_client(client.as_str())?.snapshot().outbox
    }
}

impl QueueSink for Outboxes {
    fn offer(
        &self,
        client: &ClientId,
        incarnation: Incarnation,
        first_seq: u64,
        entries: &[QueueEntry],
        live: bool,
    ) {
        if let Some(outbox) = self.of(client) {
            outbox.offer_queued(incarnation, first_seq, entries, live);
        }
    }

    fn extended(&self, client: &ClientId, incarnation: Incarnation, end: u64) {
        if let Some(outbox) = self.of(client) {
            outbox.queue_extended(incarnation, end);
        }
    }
}
