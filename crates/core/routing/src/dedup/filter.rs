//! Decides which entries of a publisher's batch are new messages.

use std::sync::Arc;

use parking_lot::Mutex;
use sluice_mqtt::QoS;
use sluice_storage::{Batch, LogOffset, MessageKind};

use super::deduplicator::Deduplicator;

pub(crate) struct DuplicateFilter {
    dedup: Arc<Deduplicator>,
    /// The duplicates in the current log batch.
    skipped: Mutex<Vec<(LogOffset, u32)>>,
}

impl DuplicateFilter {
    pub(crate) fn new(dedup: Arc<Deduplicator>) -> Self {
        Self { dedup, skipped: Mutex::default() }
    }

    pub(crate) fn take_skipped(&self) -> Vec<(LogOffset, u32)> {
        std::mem::take(&mut self.skipped.lock())
    }

    /// Whether `batch.view(index)` is a message to deliver: neither a PUBREL nor a duplicate. This
    /// also updates the deduplicator, so call it at most once per batch and index, in log order.
    pub(crate) fn is_new_message(&self, offset: LogOffset, batch: &Batch, index: usize) -> bool {
        let view = batch.view(index);
        let publisher = batch.publisher();
        let is_new = match (view.kind, view.packet_id) {
            (MessageKind::Publish, Some(id)) if view.qos == QoS::ExactlyOnce => {
                self.dedup.admit_publish(publisher, id)
            }
            (MessageKind::Publish, _) => true,
            (MessageKind::Will, _) => self.dedup.admit_will(publisher),
            (MessageKind::Release, id) => {
                if let Some(id) = id {
                    self.dedup.release(publisher, id);
                }
                return false;
            }
        };
        if !is_new {
            self.skipped.lock().push((offset, index as u32));
        }
        is_new
    }
}
