//! Decides which entries of a publisher's batch are new messages.

use std::sync::Arc;

use sluice_mqtt::QoS;
use sluice_storage::{Batch, MessageKind};

use super::deduplicator::Deduplicator;

pub(crate) struct DuplicateFilter {
    dedup: Arc<Deduplicator>,
}

impl DuplicateFilter {
    pub(crate) fn new(dedup: Arc<Deduplicator>) -> Self {
        Self { dedup }
    }

    /// Whether `batch.view(index)` is a message to deliver: neither a PUBREL nor a duplicate. This
    /// also updates the deduplicator, so call it at most once per batch and index, in log order.
    pub(crate) fn is_new_message(&self, batch: &Batch, index: usize) -> bool {
        let view = batch.view(index);
        let publisher = batch.publisher();
        match (view.kind, view.packet_id) {
            (MessageKind::Publish, Some(id)) if view.qos == QoS::ExactlyOnce => {
                self.dedup.admit_publish(publisher, id)
            }
            (MessageKind::Publish, _) => true,
            (MessageKind::Will, _) => self.dedup.admit_will(publisher),
            (MessageKind::Release, id) => {
                if let Some(id) = id {
                    self.dedup.release(publisher, id);
                }
                false
            }
        }
    }
}
