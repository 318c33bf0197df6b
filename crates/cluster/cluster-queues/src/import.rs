//! Builds the first checkpoint of a partition from the queues of an earlier data format.

use std::sync::Arc;

use bytes::Bytes;
use sluice_cluster_services::NewRecord;
use sluice_mqtt::{ClientId, PacketId};
use sluice_storage::{Epoch, LogOffset, MessageRef, PacketIdRange, QueueState, QueuedMessage};

use crate::application::TopicState;
use crate::codec::encode_message;
use crate::device::Listed;
use crate::group::{GroupEntry, Holder};
use crate::partition::Partition;
use crate::payloads::{PayloadId, PayloadInfo};

/// The state of a partition before the first record of its log. No limit applies to it.
#[derive(Default)]
pub struct Import {
    partition: Partition,
}

/// A DEVICE queue that is being built.
#[derive(Default)]
pub struct ImportedQueue {
    entries: Vec<(Listed, PayloadId)>,
    id_ranges: Vec<PacketIdRange>,
    sent_below: u64,
}

impl ImportedQueue {
    /// Adds the newest entry. It has a packet ID if it may have been sent.
    pub fn push(&mut self, message: &QueuedMessage, payload: PayloadId, id: Option<PacketId>) {
        let &QueuedMessage { seq, delivery, has_pubrec, .. } = message;
        let subscription_ids = message.subscription_ids.to_vec();
        let expires_at_ms = message.expires_at_ms.unwrap_or(u64::MAX);
        self.entries
            .push((Listed { seq, delivery, subscription_ids, expires_at_ms, has_pubrec }, payload));
        let Some(id) = id else { return };
        let continues = |range: &&mut PacketIdRange| {
            seq == self.sent_below
                && range.first_id.get().checked_add(range.count) == Some(id.get())
        };
        match self.id_ranges.last_mut().filter(continues) {
            Some(range) => range.count += 1,
            None => self.id_ranges.push(PacketIdRange { first_seq: seq, first_id: id, count: 1 }),
        }
        self.sent_below = seq + 1;
    }
}

impl Import {
    /// Adds a payload for one entry, and returns its record for the payload log. No earlier import
    /// into this log, even a failed one, may have used the same `number`.
    pub fn add_payload(
        &mut self,
        number: u64,
        message: &MessageRef,
        expires_at_ms: Option<u64>,
    ) -> (PayloadId, NewRecord) {
        let id = PayloadId::new(LogOffset::ZERO, number);
        let (.., payloads) = self.partition.parts_mut();
        payloads.insert(id, PayloadInfo::new(message, expires_at_ms, u64::MAX));
        (id, NewRecord::with_key(id.key(), encode_message(message)))
    }

    /// Uses a payload for one more entry, which has the same expiry.
    pub fn share_payload(&mut self, id: PayloadId) {
        let (.., payloads) = self.partition.parts_mut();
        payloads.hold(id);
    }

    /// Takes only the incarnation and the next sequence number from `state`.
    pub fn add_device(
        &mut self,
        client_id: &ClientId,
        epoch: Epoch,
        state: &QueueState,
        queue: ImportedQueue,
    ) {
        let ImportedQueue { entries, id_ranges, sent_below } = queue;
        let (devices, .., payloads) = self.partition.parts_mut();
        devices.restore_queue(client_id, epoch, &QueueState { id_ranges, sent_below, ..*state });
        for (entry, payload) in entries {
            devices.restore_entry(client_id, payload, payloads.info(payload), &entry);
        }
    }

    /// Adds the newest message of a group.
    pub fn add_to_group(&mut self, filter: &Arc<str>, entry: GroupEntry, holder: Option<Holder>) {
        let (_, groups, ..) = self.partition.parts_mut();
        groups.restore(filter, entry, holder);
    }

    /// Exempts a group from the limits of DEVICE queues.
    pub fn add_application_group(&mut self, filter: &Arc<str>) {
        let (_, groups, ..) = self.partition.parts_mut();
        groups.restore_application(filter);
    }

    /// The messages in a group's topic follow those of [`Self::add_to_group`].
    pub fn add_topic(&mut self, topic: TopicState, epoch: Epoch) {
        let (_, groups, applications, _) = self.partition.parts_mut();
        applications.restore(topic, epoch, groups);
    }

    pub fn encode(&self) -> Bytes {
        self.partition.encode()
    }
}
