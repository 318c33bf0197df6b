//! Reads all queues for a backup, and restores shared groups (docs/decisions/028). The queues of
//! sessions are restored through their [handles](Queues::handles).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::Hash;
use std::sync::Arc;

use sluice_cluster_services::Topic;
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS};
use sluice_storage::{
    GroupId, Incarnation, MemberId, MessageRef, QueueKey, QueuedMessage, StorageError, split_part,
};
use xxhash_rust::xxh3::Xxh3Default;

use crate::application::{ApplicationOp, TopicState};
use crate::group::{GroupEntry, Holder};
use crate::node::Queues;
use crate::payloads::PayloadId;
use crate::snapshot::Snapshot;

/// The limits for the messages that are loaded together.
const PAGE_BYTES: usize = 8 << 20;
const PAGE_MESSAGES: usize = 8192;
/// Far more messages than a group has when its overflow ends.
const REMEMBERED_MESSAGES: usize = 1 << 20;

/// The sessions of a backup, each with its queue.
pub type ExportedSessions = BTreeMap<ClientId, (QueueKey, Incarnation)>;

impl Queues {
    /// Visits the unacknowledged messages of all groups and of these sessions, each queue in order.
    /// A message has a packet ID if it may have been sent. If it belongs to a group, it then counts
    /// as part of its member's queue.
    pub async fn export<E: From<StorageError>>(
        &self,
        sessions: &ExportedSessions,
        mut visit: impl FnMut(&QueueKey, &QueuedMessage, Option<PacketId>) -> Result<(), E>,
    ) -> Result<(), E> {
        let control = self.requests().control();
        let mut visit = |queue: &QueueKey, message: &QueuedMessage, packet_id| {
            visit(queue.whole_group().as_ref().unwrap_or(queue), message, packet_id)
        };
        for log in control.layout().logs(Topic::Queue) {
            let snapshot = Snapshot::load(control, log).await?;
            export_devices(&snapshot, sessions, &mut visit).await?;
            self.export_others(&snapshot, sessions, false, &mut visit).await?;
        }
        // A group's own messages precede those of its parts.
        for log in control.layout().logs(Topic::Queue).filter(|_| !control.spreads().is_empty()) {
            let snapshot = Snapshot::load(control, log).await?;
            self.export_others(&snapshot, sessions, true, &mut visit).await?;
        }
        Ok(())
    }

    /// Exports the groups and topics: either those of parts, or the others.
    async fn export_others<E: From<StorageError>>(
        &self,
        snapshot: &Snapshot,
        sessions: &ExportedSessions,
        parts: bool,
        visit: &mut impl FnMut(&QueueKey, &QueuedMessage, Option<PacketId>) -> Result<(), E>,
    ) -> Result<(), E> {
        let is_wanted = |name: &str| split_part(name).is_some() == parts;
        export_groups(snapshot, sessions, |name, _| is_wanted(name), visit).await?;
        for (topic, first_seq) in snapshot.applications().topics() {
            match topic.queue.client() {
                _ if !is_wanted(topic.queue.name()) => {}
                None => self.export_overflow(snapshot, topic, first_seq, visit).await?,
                Some(id) if queue_of(sessions, id, topic.incarnation) == Some(&topic.queue) => {
                    self.export_topic(topic, first_seq, visit).await?;
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// If the overflow ends meanwhile, its rest is in the group. The messages have got new IDs
    /// there, so only their contents show which of them were already read from the topic.
    async fn export_overflow<E: From<StorageError>>(
        &self,
        snapshot: &Snapshot,
        topic: TopicState,
        first_seq: u64,
        visit: &mut impl FnMut(&QueueKey, &QueuedMessage, Option<PacketId>) -> Result<(), E>,
    ) -> Result<(), E> {
        let (group, mut newest) = (topic.queue.clone(), VecDeque::new());
        let mut remember = |queue: &QueueKey, queued: &QueuedMessage, packet_id| {
            if newest.len() == REMEMBERED_MESSAGES {
                newest.pop_front();
            }
            newest.push_back(fingerprint(&queued.message));
            visit(queue, queued, packet_id)
        };
        if self.export_topic(topic, first_seq, &mut remember).await? {
            return Ok(());
        }
        let mut exported = BTreeMap::<u128, usize>::new();
        newest.into_iter().for_each(|message| *exported.entry(message).or_default() += 1);
        let mut unless_exported = |queue: &QueueKey, queued: &QueuedMessage, packet_id| {
            match exported.get_mut(&fingerprint(&queued.message)).filter(|count| **count > 0) {
                Some(count) => *count -= 1,
                None => visit(queue, queued, packet_id)?,
            }
            Ok(())
        };
        let known = snapshot.groups().entries().filter(|(filter, ..)| &***filter == group.name());
        let known: BTreeSet<_> = known.map(|(_, entry, _)| entry.payload()).collect();
        let is_new = |filter: &str, id| filter == group.name() && !known.contains(&id);
        let control = self.requests().control();
        let later = Snapshot::load(control, control.layout().queue_log(&group)).await?;
        export_groups(&later, &ExportedSessions::new(), is_new, &mut unless_exported).await
    }

    /// Returns `false` if the queue has ended meanwhile, so that its topic may be gone.
    async fn export_topic<E: From<StorageError>>(
        &self,
        mut topic: TopicState,
        first_seq: u64,
        visit: &mut impl FnMut(&QueueKey, &QueuedMessage, Option<PacketId>) -> Result<(), E>,
    ) -> Result<bool, E> {
        let client = self.applications().client();
        match client.wait_until_forwarded(&topic.queue).await? {
            Some(now) if now.incarnation == topic.incarnation => topic.end = now.end,
            Some(_) | None => return Ok(false),
        }
        let mut next = 1;
        while next < topic.end {
            let page = self.applications().topics().read(&topic, PAGE_BYTES).await?;
            for (message, packet_id) in
                page.messages.iter().filter(|(read, _)| read.seq >= first_seq)
            {
                visit(&topic.queue, message, *packet_id)?;
            }
            (topic.delivery, next) = (page.delivery, page.next);
        }
        let now = client.wait_until_forwarded(&topic.queue).await?;
        Ok(now.is_some_and(|now| now.incarnation == topic.incarnation))
    }

    /// Deletes all groups. No client may be connected to the cluster.
    pub fn clear_groups(&self) {
        for partition in 0..self.requests().partitions() {
            self.requests().send(partition, &ApplicationOp::ClearGroups);
        }
    }

    /// Adds a message to a group, whatever its limits. Follow each few MiB of messages with
    /// [`Self::wait_for_group`].
    pub async fn restore_to_group(
        &self,
        group: &QueueKey,
        message: QueuedMessage,
        sent_to: Option<(MemberId, PacketId)>,
    ) -> Result<(), StorageError> {
        self.applications().client().restore(group, message, sent_to).await
    }

    /// Waits until the restored messages are in the group, or in the topic of its overflow.
    pub async fn wait_for_group(&self, group: &QueueKey) -> Result<(), StorageError> {
        self.applications().client().wait_until_forwarded(group).await.map(drop)
    }
}

fn fingerprint(message: &MessageRef) -> u128 {
    let (batch, view, mut hasher) = (message.batch(), message.view(), Xxh3Default::new());
    (batch.publisher().client_id.as_str(), batch.received_at_ms()).hash(&mut hasher);
    (view.topic, view.properties, view.payload).hash(&mut hasher);
    hasher.digest128()
}

fn queue_of<'a>(
    sessions: &'a ExportedSessions,
    client_id: &ClientId,
    incarnation: Incarnation,
) -> Option<&'a QueueKey> {
    sessions.get(client_id).filter(|(_, exported)| *exported == incarnation).map(|(queue, _)| queue)
}

async fn export_devices<E: From<StorageError>>(
    snapshot: &Snapshot,
    sessions: &ExportedSessions,
    visit: &mut impl FnMut(&QueueKey, &QueuedMessage, Option<PacketId>) -> Result<(), E>,
) -> Result<(), E> {
    let queues = snapshot.devices().filter_map(|(client_id, state, entries)| {
        let queue = queue_of(sessions, &client_id, state.incarnation)?;
        Some(
            entries
                .into_iter()
                .map(move |(entry, id)| (id, (queue, state.sent_id(entry.seq), entry))),
        )
    });
    with_messages(snapshot, queues.flatten(), |(queue, packet_id, entry), message| {
        visit(queue, &entry.with(message), packet_id)
    })
    .await
}

async fn export_groups<E: From<StorageError>>(
    snapshot: &Snapshot,
    sessions: &ExportedSessions,
    include: impl Fn(&str, PayloadId) -> bool,
    visit: &mut impl FnMut(&QueueKey, &QueuedMessage, Option<PacketId>) -> Result<(), E>,
) -> Result<(), E> {
    let groups = snapshot.groups();
    let entries = groups
        .entries()
        .filter(|(filter, entry, _)| include(filter, entry.payload()))
        .map(|(filter, entry, holder)| (entry.payload(), (filter, entry, holder)));
    with_messages(snapshot, entries, |(filter, entry, holder), message| {
        let mut queued = unleased(filter, &entry, message);
        if let Some(Holder { member, packet_id, delivery, subscription_id, has_pubrec }) = holder {
            if let Some(queue) =
                queue_of(sessions, &ClientId::new(&member.client_id), member.incarnation)
            {
                queued.subscription_ids = subscription_id.into_iter().collect();
                return visit(
                    queue,
                    &QueuedMessage { delivery, has_pubrec, ..queued },
                    Some(packet_id),
                );
            }
            // No other member may receive this message (MQTT-4.8.2-5).
            if delivery.qos == QoS::ExactlyOnce {
                return Ok(());
            }
        }
        let is_application = groups.backlog(filter).is_some_and(|backlog| backlog.application);
        let of_kind =
            if is_application { QueueKey::ApplicationGroup } else { QueueKey::DeviceGroup };
        if queued.delivery.qos.is_acknowledged() {
            visit(&of_kind(Arc::clone(filter)), &queued, None)?;
        }
        Ok(())
    })
    .await
}

fn unleased(filter: &str, entry: &GroupEntry, message: MessageRef) -> QueuedMessage {
    let view = message.view();
    QueuedMessage {
        seq: 0,
        delivery: Delivery { qos: view.qos, retain: view.retain },
        subscription_ids: Arc::from([]),
        expires_at_ms: entry.expires_at_ms(),
        group: Some(GroupId::of(filter)),
        has_pubrec: false,
        message,
    }
}

/// Visits each entry with its message, unless that was delivered or dropped since the snapshot.
async fn with_messages<T, E: From<StorageError>>(
    snapshot: &Snapshot,
    mut entries: impl Iterator<Item = (PayloadId, T)>,
    mut visit: impl FnMut(T, MessageRef) -> Result<(), E>,
) -> Result<(), E> {
    loop {
        let (mut ids, mut page, mut bytes) = (Vec::new(), Vec::new(), 0);
        while bytes < PAGE_BYTES
            && ids.len() < PAGE_MESSAGES
            && let Some((id, entry)) = entries.next()
        {
            bytes += snapshot.payloads().info(id).bytes as usize;
            ids.push(id);
            page.push(entry);
        }
        if page.is_empty() {
            return Ok(());
        }
        for (entry, message) in page.into_iter().zip(snapshot.messages(&ids).await?) {
            message.map_or(Ok(()), |message| visit(entry, message))?;
        }
    }
}
