//! Log records that a node addresses to one queue or session.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, Delivery};

use super::copy_origin::{CopyOrigin, DecisionKey, MovedFrom};
use crate::ids::{Epoch, GroupId, Incarnation, QueueKey};
use crate::record::{Batch, BatchBuilder, Publisher};

/// How to deliver one message of an [`AddressedRecord`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressedCopy {
    pub delivery: Delivery,
    pub subscription_ids: Arc<[u32]>,
    pub origin: CopyOrigin,
}

impl AddressedCopy {
    /// The decision that this copy records. A [return](crate::MovedFrom::returned) also counts as
    /// one: it decides that the message goes to the backlog of its group.
    pub fn decision(&self) -> Option<DecisionKey> {
        match &self.origin {
            CopyOrigin::RetainedOrImported => None,
            CopyOrigin::Decided(decision) => Some(*decision),
            CopyOrigin::Moved(moved_from) => moved_from.returned_source(),
        }
    }

    /// The queue entry that keeps the message until this copy is stored, if there is one.
    pub fn source_entry(&self) -> Option<&MovedFrom> {
        match &self.origin {
            CopyOrigin::Moved(moved_from) => Some(moved_from).filter(|it| it.seq >> 63 == 0),
            CopyOrigin::RetainedOrImported | CopyOrigin::Decided(_) => None,
        }
    }

    /// The message's shared group, if it has one. Not meaningful for [`AddressedKind::Refusals`].
    pub fn group(&self) -> Option<GroupId> {
        match &self.origin {
            CopyOrigin::RetainedOrImported => None,
            CopyOrigin::Decided(decision) => Some(decision.group()),
            CopyOrigin::Moved(moved_from) => Some(moved_from.group),
        }
    }
}

/// Keeps earlier owners of a session from moving messages out of its queue (docs/decisions/010).
///
/// If a queue has several fences, the greatest applies: the one with the highest epoch, and for
/// equal epochs, a closed one. `Ord` depends on the order of the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fence {
    /// A move out of the queue has no effect if its connection epoch is lower than this one.
    pub epoch: Epoch,
    /// The session is about to end, so further messages for it return to their groups.
    pub is_closed: bool,
}

/// The meaning of an [`AddressedRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressedKind {
    /// Copies for the queue or session: retained messages, and messages of a shared group.
    Copies,
    /// Copies that a rate limit has refused. The record has no destination.
    Refusals,
    /// A fence for the queue of a session.
    Fence(Fence),
    /// Deletes the backlog of a shared group.
    BacklogDeletion,
}

/// A record for one queue or session.
///
/// All kinds are stored as the same four fields. Only the constructors and [`Self::kind`] know how
/// these fields express the kind.
#[derive(Clone, Debug)]
pub struct AddressedRecord {
    to: QueueKey,
    incarnation: Incarnation,
    batch: Arc<Batch>,
    copies: Arc<[AddressedCopy]>,
}

impl AddressedRecord {
    /// A flag in the incarnation of moved copies: the receiving member has no durable queue.
    pub const NO_QUEUE: u64 = 1 << 63;

    /// A record with one copy for each message of the batch. Engines also use this to rebuild a
    /// record of any kind from its stored fields.
    #[inline]
    pub fn new(
        to: QueueKey,
        incarnation: Incarnation,
        batch: Arc<Batch>,
        copies: Arc<[AddressedCopy]>,
    ) -> Self {
        Self { to, incarnation, batch, copies }
    }

    /// Replaces the batch with one that contains the same messages.
    #[must_use]
    pub fn with_batch(self, batch: Arc<Batch>) -> Self {
        Self { batch, ..self }
    }

    pub fn refusals(batch: Arc<Batch>, copies: Arc<[AddressedCopy]>) -> Self {
        // No real group has an empty name.
        Self::new(QueueKey::DeviceGroup(Arc::from("")), Incarnation::NONE, batch, copies)
    }

    /// `queue` must belong to a client.
    pub fn fence(queue: QueueKey, incarnation: Incarnation, fence: Fence, now_ms: u64) -> Self {
        debug_assert!(queue.client().is_some());
        // The header of the batch holds the fence, with `is_closed` in place of an incarnation.
        let batch = empty_batch(Incarnation::new(fence.is_closed.into()), fence.epoch, now_ms);
        Self::new(queue, incarnation, batch, Arc::from([]))
    }

    /// `queue` must belong to a shared group.
    pub fn backlog_deletion(queue: QueueKey, incarnation: Incarnation, now_ms: u64) -> Self {
        debug_assert!(queue.group_filter().is_some());
        let batch = empty_batch(Incarnation::NONE, Epoch::NONE, now_ms);
        Self::new(queue, incarnation, batch, Arc::from([]))
    }

    #[inline]
    pub fn kind(&self) -> AddressedKind {
        match &self.to {
            QueueKey::DeviceGroup(name) if name.is_empty() => AddressedKind::Refusals,
            _ if !self.copies.is_empty() => AddressedKind::Copies,
            QueueKey::Device(_) | QueueKey::Application(_) => {
                let Publisher { incarnation, epoch, .. } = **self.batch.publisher();
                AddressedKind::Fence(Fence { epoch, is_closed: incarnation != Incarnation::NONE })
            }
            QueueKey::DeviceGroup(_) | QueueKey::ApplicationGroup(_) => {
                AddressedKind::BacklogDeletion
            }
        }
    }

    #[inline]
    pub fn to(&self) -> &QueueKey {
        &self.to
    }

    /// The incarnation of the queue or session.
    #[inline]
    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    #[inline]
    pub fn batch(&self) -> &Arc<Batch> {
        &self.batch
    }

    #[inline]
    pub fn copies(&self) -> &Arc<[AddressedCopy]> {
        &self.copies
    }
}

fn empty_batch(incarnation: Incarnation, epoch: Epoch, now_ms: u64) -> Arc<Batch> {
    let publisher = Publisher { client_id: ClientId::new(""), incarnation, epoch };
    BatchBuilder::new(Arc::new(publisher), now_ms).finish()
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::QoS;

    use super::*;

    #[test]
    fn the_stored_fields_determine_the_kind() {
        let (client, incarnation) = (QueueKey::Device(ClientId::new("c")), Incarnation::new(3));
        for is_closed in [false, true] {
            let fence = Fence { epoch: Epoch::new(7), is_closed };
            let record = AddressedRecord::fence(client.clone(), incarnation, fence, 0);
            assert_eq!(record.kind(), AddressedKind::Fence(fence));
        }
        let group = QueueKey::DeviceGroup(Arc::from("$share/g/t"));
        let deletion = AddressedRecord::backlog_deletion(group.clone(), incarnation, 0);
        assert_eq!(deletion.kind(), AddressedKind::BacklogDeletion);

        let copy = AddressedCopy {
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            origin: CopyOrigin::RetainedOrImported,
        };
        let (batch, copies) = (|| Arc::clone(deletion.batch()), || Arc::from([copy.clone()]));
        assert_eq!(AddressedRecord::refusals(batch(), copies()).kind(), AddressedKind::Refusals);
        for to in [client, group] {
            let record = AddressedRecord::new(to, incarnation, batch(), copies());
            assert_eq!(record.kind(), AddressedKind::Copies);
        }
    }
}
