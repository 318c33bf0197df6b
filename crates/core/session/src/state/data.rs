//! The parts of a session that routing and storage keep: its subscriptions, its queue, and its QoS
//! 2 exchanges.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_mqtt::ClientId;
use sluice_routing::Subscriptions;
use sluice_storage::{
    BatchBuilder, Durability, PublishLog, Publisher, QueueLifecycle, WarnOnFailure,
};
use sluice_telemetry::clock;

use super::session::Session;
use crate::dependencies::Dependencies;

/// Deletes the data of a session outside the registry, on a single node.
pub(crate) struct SessionData {
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    queues: Arc<dyn QueueLifecycle>,
    log: Arc<dyn PublishLog>,
}

impl SessionData {
    pub(crate) fn new(dependencies: &Dependencies) -> Self {
        Self {
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            queues: Arc::clone(&dependencies.queues.session) as _,
            log: Arc::clone(&dependencies.log),
        }
    }

    /// Deletes the in-memory subscriptions, the queue and the QoS 2 exchanges of an ended session,
    /// but not its table rows.
    pub(crate) fn delete(&self, client_id: &ClientId, session: &Session) {
        self.delete_subscriptions(client_id);
        self.queues.remove(&session.queue(client_id), session.incarnation);
        self.close_exchanges(client_id, session);
    }

    pub(crate) fn delete_subscriptions(&self, client_id: &ClientId) {
        if let Some(handle) = self.session_handles.by_client(client_id.as_str()) {
            self.subscriptions.remove_all(handle.id());
        }
    }

    /// QoS 2 exchanges end with the session (MQTT-3.1.2-4). This appends a PUBREL record to the log
    /// for each open exchange, so that the dispatcher forgets the exchange only after it has
    /// handled its message.
    fn close_exchanges(&self, client_id: &ClientId, session: &Session) {
        let open = session.inbound_state.exchanges().ids();
        if open.is_empty() {
            return;
        }
        let incarnation = session.incarnation;
        let epoch = session.epoch;
        let publisher = Publisher { client_id: client_id.clone(), incarnation, epoch };
        let mut batch = BatchBuilder::new(Arc::new(publisher), clock::wall_ms());
        open.into_iter().for_each(|id| batch.push_release(id));
        let callback = Arc::new(WarnOnFailure("the end of a session's QoS 2 exchanges"));
        self.log.append(batch.finish(), Durability::Unsynced, callback, 0);
    }
}
