//! Reports a client's backlog and flow control state to administrators.

use sluice_delivery::OutboxStatus;
use sluice_limits::RateWindows;
use sluice_mqtt::ClientId;
use sluice_storage::{QueueKey, QueueSummary};

use super::conn::Conn;
use super::sessions::Sessions;

/// A snapshot of a client's backlog and flow control state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliverySnapshot {
    /// The messages that the client has not acknowledged. `None` if storage is unavailable, or for
    /// an APPLICATION client whose session is on another node.
    pub backlog: Option<QueueSummary>,
    /// `None` if the client is not connected to this node.
    pub connection: Option<ConnectionState>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionState {
    pub outbox: OutboxStatus,
    /// Sluice has stopped reading from the client for the moment.
    pub reading_paused: bool,
}

impl Sessions {
    /// Returns `None` if the client has no session.
    pub async fn delivery_state(&self, client_id: &str) -> Option<DeliverySnapshot> {
        let client_id = ClientId::new(client_id);
        let mut locked = self.context.registry.lock(&client_id).await;
        let local = locked
            .session()
            .as_ref()
            .map(|session| (session.queue(&client_id), session.incarnation, session.conn.clone()));
        // Release the lock first, because reading the backlog can take some time.
        drop(locked);
        let Some((queue, incarnation, conn)) = local else {
            return self.delivery_state_elsewhere(&client_id).await;
        };
        let backlog = match conn.as_deref().and_then(Conn::messages_in_memory) {
            Some(messages) => Some(QueueSummary { messages, oldest_ms: None }),
            None => self.context.queues.summary(&queue, incarnation).await.ok(),
        };
        let connection = conn.map(|conn| ConnectionState {
            outbox: conn.outbox.status(),
            reading_paused: conn.is_read_paused(),
        });
        Some(DeliverySnapshot { backlog, connection })
    }

    /// Returns the rate limits for messages from each client, and for QoS 0 messages to each
    /// client.
    pub fn rate_limits(&self) -> (Option<&RateWindows>, Option<&RateWindows>) {
        let context = &self.context;
        (context.config.incoming_rate.as_ref(), context.delivery.outgoing_rate.as_ref())
    }

    /// Returns the state of a session that another node owns.
    async fn delivery_state_elsewhere(&self, client_id: &ClientId) -> Option<DeliverySnapshot> {
        let row = self.context.directory.as_ref()?.get(client_id)?;
        let is_application = row.is_application();
        let backlog = if is_application {
            None
        } else {
            let queue = QueueKey::of(client_id, is_application);
            self.context.queues.summary(&queue, row.incarnation).await.ok()
        };
        Some(DeliverySnapshot { backlog, connection: None })
    }
}
