//! Decides which entries of a publisher's batch are new messages.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_mqtt::QoS;
use sluice_storage::{Batch, MessageKind, Publisher};

use super::deduplicator::Deduplicator;

pub(crate) struct DuplicateFilter {
    dedup: Arc<Deduplicator>,
    /// The sessions, if a record of an earlier connection can follow those of a later one.
    late_publishers: Option<Arc<SessionHandles>>,
}

impl DuplicateFilter {
    /// For a log that stores the records of a client's connections in order.
    pub(crate) fn new(dedup: Arc<Deduplicator>) -> Self {
        Self { dedup, late_publishers: None }
    }

    /// For a log with several writers, which a PUBLISH can reach late (see `recent_resumptions`).
    pub(crate) fn with_late_publishes(
        dedup: Arc<Deduplicator>,
        session_handles: Arc<SessionHandles>,
    ) -> Self {
        Self { dedup, late_publishers: Some(session_handles) }
    }

    /// Whether `batch.view(index)` is a message to deliver: neither a PUBREL nor a duplicate. This
    /// also updates the deduplicator, so call it at most once per batch and index, in log order.
    pub(crate) fn is_new_message(&self, batch: &Batch, index: usize) -> bool {
        let view = batch.view(index);
        let publisher = batch.publisher();
        match (view.kind, view.packet_id) {
            (MessageKind::Publish, Some(id)) if view.qos == QoS::ExactlyOnce => {
                // Ignore a PUBLISH from a superseded connection: a later connection may already
                // have repeated and finished this exchange. If it has not, nothing is lost: the
                // client never got a PUBREC, so it will repeat the PUBLISH.
                !self.is_superseded(publisher) && self.dedup.admit_publish(publisher, id)
            }
            (MessageKind::Publish, _) => true,
            (MessageKind::Will, _) => self.dedup.admit_will(publisher),
            (MessageKind::Release, id) => {
                if let Some(id) = id {
                    self.dedup.release(publisher, id);
                }
                self.supersede_earlier_connections(publisher);
                false
            }
        }
    }

    /// Whether a later connection of this client has already finished a QoS 2 exchange. Only in a
    /// cluster can a record from an earlier connection follow those from a later one.
    fn is_superseded(&self, publisher: &Publisher) -> bool {
        let Some(session_handles) = &self.late_publishers else { return false };
        let handle = session_handles.by_client(publisher.client_id.as_str());
        // The handle covers exchanges that finished after this node started. The deduplicator also
        // covers those from before a restart.
        handle.is_some_and(|handle| handle.finished_epoch() > publisher.epoch)
            || self.dedup.has_later_connection(publisher)
    }

    /// Records that this connection has finished a QoS 2 exchange. See [`Self::is_superseded`].
    fn supersede_earlier_connections(&self, publisher: &Publisher) {
        let Some(session_handles) = &self.late_publishers else { return };
        if let Some(handle) = session_handles.by_client(publisher.client_id.as_str()) {
            handle.set_finished_epoch(publisher.epoch);
        }
        self.dedup.record_finished_exchange(publisher);
    }
}
