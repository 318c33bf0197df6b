//! Collects the messages of each shared group from its backlog and its members' queues.

use std::collections::BTreeMap;
use std::sync::Arc;

use sluice_cluster_queues::{GroupEntry, Holder};
use sluice_mqtt::{PacketId, QoS};
use sluice_storage::{Incarnation, MemberId, QueueKey, QueuedMessage, StorageError};

use crate::checkpoints::Checkpoints;
use crate::history::History;

/// How far a message had come. This is also the order in the new group.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    /// The queues of members are merged by time.
    AtMember {
        since_ms: u64,
    },
    InBacklog,
}

type Collected = (Stage, GroupEntry, Option<Box<Holder>>);

pub(super) struct Groups<'a> {
    history: &'a History,
    entries: BTreeMap<Arc<str>, Vec<Collected>>,
    /// The highest time so far in each member's queue, so that merging never reorders a queue.
    newest_ms: BTreeMap<QueueKey, u64>,
}

impl<'a> Groups<'a> {
    pub(super) fn new(history: &'a History) -> Self {
        Self { history, entries: BTreeMap::new(), newest_ms: BTreeMap::new() }
    }

    pub(super) async fn add(
        &mut self,
        filter: &Arc<str>,
        stage: Stage,
        message: &QueuedMessage,
        holder: Option<Holder>,
        checkpoints: &mut Checkpoints<'_>,
    ) -> Result<(), StorageError> {
        let payload = checkpoints.payload(&queue_of(filter), message).await?;
        let entry = GroupEntry::new(payload, &message.message, message.expires_at_ms);
        self.entries.entry(Arc::clone(filter)).or_default().push((
            stage,
            entry,
            holder.map(Box::new),
        ));
        Ok(())
    }

    /// Returns whether a group has taken this entry of a session's queue. An entry with a packet ID
    /// may have been sent, and becomes a lease. A session that has unsubscribed keeps such entries.
    /// If it has ended, they wait for any member, except with QoS 2 (MQTT-4.8.2-5).
    pub(super) async fn take(
        &mut self,
        name @ (queue, incarnation): &(QueueKey, Incarnation),
        message: &QueuedMessage,
        packet_id: Option<PacketId>,
        checkpoints: &mut Checkpoints<'_>,
    ) -> Result<bool, StorageError> {
        let has_ended = self.history.has_ended(name);
        if has_ended && packet_id.is_some() && message.delivery.qos == QoS::ExactlyOnce {
            return Ok(false);
        }
        let packet_id = packet_id.filter(|_| !has_ended);
        let group = message.group.and_then(|id| self.history.group(id));
        let group = group.filter(|group| packet_id.is_none() || group.members.contains(queue));
        let Some((group, client_id)) = group.zip(queue.client()) else { return Ok(false) };
        let holder = packet_id.map(|packet_id| Holder {
            member: MemberId::new(client_id, *incarnation),
            packet_id,
            delivery: message.delivery,
            subscription_id: message.subscription_ids.first().copied(),
            has_pubrec: message.has_pubrec,
        });
        let newest_ms = self.newest_ms.entry(queue.clone()).or_default();
        *newest_ms = message.message.batch().received_at_ms().max(*newest_ms);
        let stage = Stage::AtMember { since_ms: *newest_ms };
        self.add(&group.filter, stage, message, holder, checkpoints).await.map(|()| true)
    }

    pub(super) fn finish(self, checkpoints: &mut Checkpoints<'_>) {
        for group in self.history.groups().filter(|group| group.is_application()) {
            checkpoints.of(&queue_of(&group.filter)).add_application_group(&group.filter);
        }
        for (filter, mut entries) in self.entries {
            entries.sort_by_key(|(stage, ..)| *stage);
            let partition = checkpoints.of(&queue_of(&filter));
            for (_, entry, holder) in entries {
                partition.add_to_group(&filter, entry, holder.map(|holder| *holder));
            }
        }
    }
}

fn queue_of(filter: &Arc<str>) -> QueueKey {
    QueueKey::DeviceGroup(Arc::clone(filter))
}
