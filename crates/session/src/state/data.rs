//! The parts of a session that routing and storage keep: its subscriptions, its queue, and its QoS
//! 2 exchanges.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_mqtt::ClientId;
use sluice_routing::{Deduplicator, Subscriptions};
use sluice_storage::{
    BatchBuilder, Durability, PublishLog, Publisher, QueueLifecycle, WarnOnFailure,
};
use sluice_telemetry::clock;

use super::session::Session;
use crate::client::inbound_state::ExchangeState;
use crate::dependencies::Dependencies;

/// Reads and deletes the data of a session outside the registry.
pub(crate) struct SessionData {
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    dedup: Arc<Deduplicator>,
    queues: Arc<dyn QueueLifecycle>,
    log: Arc<dyn PublishLog>,
}

impl SessionData {
    pub(crate) fn new(dependencies: &Dependencies) -> Self {
        Self {
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            dedup: Arc::clone(&dependencies.dedup),
            queues: Arc::clone(&dependencies.queues.session) as _,
            log: Arc::clone(&dependencies.log),
        }
    }

    /// Deletes the in-memory subscriptions, the queue and the QoS 2 exchanges of an ended session,
    /// but not its table rows.
    pub(crate) fn delete(&self, client_id: &ClientId, session: &Session) {
        if let Some(handle) = self.session_handles.by_client(client_id.as_str()) {
            self.subscriptions.remove_all(handle.id());
        }
        self.queues.remove(&session.queue(client_id), session.incarnation);
        self.close_exchanges(client_id, session);
    }

    /// QoS 2 exchanges end with the session (MQTT-3.1.2-4). This appends a PUBREL record to the log
    /// for each open exchange, so that the dispatcher forgets the exchange only after it has
    /// handled its message.
    pub(crate) fn close_exchanges(&self, client_id: &ClientId, session: &Session) {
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

    /// Adds the QoS 2 exchanges that are open in the dispatcher, but unknown to the session.
    pub(crate) fn add_open_exchanges(&self, client_id: &ClientId, session: &Session) {
        let mut exchanges = session.inbound_state.exchanges();
        for id in self.dedup.open_exchanges_of(client_id, session.incarnation) {
            // The QoS 2 message is in the log. But if it has the RETAIN flag, the row for the
            // retained message may not have been stored. In the state `InDoubt`, a repeated PUBLISH
            // is stored again.
            if exchanges.get(id).is_none() {
                exchanges.set(id, ExchangeState::InDoubt);
            }
        }
    }
}
