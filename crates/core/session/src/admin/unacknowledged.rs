//! The connections of this node that owe acknowledgements.

use sluice_mqtt::ClientId;
use sluice_storage::{Epoch, Incarnation, QueueInspector, QueueKey};
use sluice_telemetry::metrics;

use crate::state::registry::Registry;

#[derive(Clone, Debug)]
pub struct Unacknowledged {
    pub client_id: ClientId,
    pub incarnation: Incarnation,
    pub epoch: Epoch,
    pub keep_alive_s: u64,
    /// Including those in flight.
    pub messages: u64,
    pub in_flight: u16,
    /// How many messages the connection has acknowledged. Wraps around.
    pub acknowledged: u32,
}

pub(crate) fn find(registry: &Registry, queues: &dyn QueueInspector) -> Vec<Unacknowledged> {
    if metrics::INFLIGHT.get() == 0 && metrics::NON_WRITABLE_CLIENTS.get() == 0 {
        return Vec::new();
    }
    let mut busy = Vec::new();
    for conn in registry.connections() {
        let status = conn.outbox.status();
        if status.in_flight > 0 || status.paused {
            busy.push((conn, status));
        }
    }
    let found = busy.into_iter().map(|(conn, status)| {
        let queue = QueueKey::of(&conn.client_id, conn.application.is_some());
        let queued = if conn.persistent { queues.depth(&queue) } else { 0 };
        Unacknowledged {
            client_id: conn.client_id.clone(),
            incarnation: conn.incarnation,
            epoch: conn.epoch,
            keep_alive_s: conn.keep_alive_s(),
            messages: queued.max(status.delayed as u64 + u64::from(status.in_flight)),
            in_flight: status.in_flight,
            acknowledged: status.acknowledged,
        }
    });
    found.filter(|client| client.messages > 0).collect()
}
