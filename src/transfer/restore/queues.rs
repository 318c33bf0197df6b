//! Fills new queues with the messages of a cluster's backup, bypassing the dispatchers.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use sluice_cluster_queues::Queues;
use sluice_migration::ImportedInFlight;
use sluice_mqtt::PacketId;
use sluice_storage::{
    GroupId, Incarnation, LogIncarnation, LogOffset, MemberId, Position, QueueAppend, QueueEntry,
    QueueHandles, QueueKey, QueuedMessage, RetentionLimits, SourceId, StorageError,
};
use sluice_storage_embedded::ClusterItem;
use tokio::sync::mpsc;

use super::seekable::SeekableBackup;
use crate::error::BoxError;
use crate::transfer::cluster_format::{decode_message, decode_queue};
use crate::transfer::writer::{ImportAppends, restore_packet_ids};

/// Limits for one *page*, the messages that are appended together.
const PAGE_MESSAGES: usize = 4096;
const PAGE_BYTES: usize = 1 << 20;
/// How many queues are opened or checked at the same time.
const PARALLEL_QUEUES: usize = 256;
/// The limits of an integration's queue until a node applies the configured ones. With the defaults
/// of a new topic, Kafka could delete a large backlog in the meantime.
const KEEP_EVERYTHING: RetentionLimits =
    RetentionLimits { max_bytes: 1 << 60, max_age: Duration::from_hours(100 * 365 * 24) };

/// The messages of one append. Each has its queue and, if it was in flight, its packet ID.
type RestoredPage = Vec<(QueueKey, (QueuedMessage, Option<PacketId>))>;

struct RestoredQueue {
    incarnation: Incarnation,
    length: u64,
    /// The packet IDs of the messages at the head of the queue that were in flight.
    in_flight: Vec<ImportedInFlight>,
}

pub(super) struct RestoredQueues {
    cluster: Queues,
    store: QueueHandles,
    groups: HashMap<GroupId, QueueKey>,
    queues: HashMap<QueueKey, RestoredQueue>,
}

impl RestoredQueues {
    pub(super) fn new(cluster: Queues, groups: HashMap<GroupId, QueueKey>) -> Self {
        Self { store: cluster.handles(), cluster, groups, queues: HashMap::new() }
    }

    /// Creates empty queues with these incarnations.
    pub(super) async fn create(
        &mut self,
        queues: &[(QueueKey, Incarnation)],
    ) -> Result<(), BoxError> {
        for chunk in queues.chunks(PARALLEL_QUEUES) {
            let opened = chunk.iter().map(|(key, incarnation)| {
                let epoch = incarnation.first_epoch();
                self.store.session.open_with_epoch(key, *incarnation, epoch)
            });
            // Sequence numbers start at 1, so the other queues have never held a message.
            if try_join_all(opened).await?.iter().any(|state| state.next_seq > 1) {
                let text = "Kafka contains topics of APPLICATION clients of another cluster: delete \
                            them, or use another TB_KAFKA_PREFIX";
                return Err(text.into());
            }
            for (key, incarnation) in chunk.iter().cloned() {
                if key.is_integration() {
                    self.store
                        .integration
                        .apply_retention(&key, incarnation, KEEP_EVERYTHING)
                        .await?;
                }
                if key.is_application() {
                    // Opening the queue started a fetch from its Kafka topic. Stop it, as a
                    // connection does when it ends.
                    self.store.session.close(&key, incarnation, 0);
                }
                self.queues
                    .insert(key, RestoredQueue { incarnation, length: 0, in_flight: Vec::new() });
            }
        }
        Ok(())
    }

    /// Stores all messages of the backup, with their packet IDs.
    pub(super) async fn fill(&mut self, backup: &Arc<SeekableBackup>) -> Result<(), BoxError> {
        // A group's messages at its members are older than its backlog, so they come first.
        for wants_held in [true, false] {
            let (sender, mut pages) = mpsc::channel(1);
            let backup = Arc::clone(backup);
            let reading = tokio::task::spawn_blocking(move || read_pages(&backup, &sender));
            while let Some(mut page) = pages.recv().await {
                page.retain(|(key, (queued, packet_id))| {
                    let is_held = key.client().is_some()
                        && queued
                            .group
                            .is_some_and(|id| packet_id.is_some() || self.groups.contains_key(&id));
                    is_held == wants_held
                });
                self.append(page).await?;
            }
            reading.await??;
        }
        for chunk in Vec::from_iter(&self.queues).chunks(PARALLEL_QUEUES) {
            let mut pending = ImportAppends::default();
            for (key, RestoredQueue { incarnation, in_flight, .. }) in chunk {
                restore_packet_ids(
                    &*self.store.session,
                    key,
                    *incarnation,
                    in_flight,
                    &mut pending,
                );
            }
            pending.wait_until_stored().await?;
        }
        Ok(())
    }

    async fn append(&mut self, page: RestoredPage) -> Result<(), BoxError> {
        let mut appends: HashMap<QueueKey, QueueAppend> = HashMap::new();
        let mut groups = HashSet::new();
        for (key, (queued, packet_id)) in page {
            // A message of a group that no longer exists stays in the queue of its member.
            let group = key.group_filter().map(|filter| GroupId::of(filter)).or(queued.group);
            if let Some(group) = group.and_then(|id| self.groups.get(&id)) {
                let member = key.client().zip(self.queues.get(&key));
                let member = member.map(|(id, queue)| MemberId::new(id, queue.incarnation));
                self.cluster.restore_to_group(group, queued, member.zip(packet_id)).await?;
                groups.insert(group);
                continue;
            }
            let queue = self.queues.get_mut(&key).ok_or("the backup has an unknown queue")?;
            // Keep a packet ID only if all earlier messages of the queue have one, too.
            if let Some(packet_id) = packet_id
                && queue.in_flight.len() as u64 == queue.length
            {
                queue.in_flight.push(ImportedInFlight { packet_id, has_pubrec: queued.has_pubrec });
            }
            queue.length += 1;
            // Queues detect duplicates by the `SourceId`, which is normally a message's place in
            // the log. No log has incarnation 0, so messages that are routed after the restore are
            // not mistaken for duplicates of these.
            let position = Position { partition: 0, offset: LogOffset::new(queue.length) };
            let source = SourceId { incarnation: LogIncarnation::NONE, position, index: 0 };
            let QueuedMessage { message, delivery, subscription_ids, expires_at_ms, group, .. } =
                queued;
            let entry =
                QueueEntry { source, message, delivery, subscription_ids, expires_at_ms, group };
            let incarnation = queue.incarnation;
            let new_append =
                |key: &QueueKey| QueueAppend { queue: key.clone(), incarnation, entries: vec![] };
            appends.entry(key).or_insert_with_key(new_append).entries.push(entry);
        }
        self.store.append.append(appends.into_values().collect()).await?;
        try_join_all(groups.into_iter().map(|group| self.cluster.wait_for_group(group))).await?;
        Ok(())
    }

    /// Fails if a queue has not kept all its messages.
    pub(super) async fn check(&self) -> Result<(), BoxError> {
        let filled: Vec<_> = self.queues.iter().filter(|(_, queue)| queue.length > 0).collect();
        for chunk in filled.chunks(PARALLEL_QUEUES) {
            let summaries =
                chunk.iter().map(|(key, queue)| self.store.inspect.summary(key, queue.incarnation));
            for ((key, queue), summary) in chunk.iter().zip(try_join_all(summaries).await?) {
                let stored = summary.messages;
                let length = queue.length;
                if stored < length {
                    return Err(format!("{key} has only {stored} of {length} messages").into());
                }
            }
        }
        Ok(())
    }
}

/// Reads the backup and sends its messages to `pages`. This function blocks.
fn read_pages(backup: &SeekableBackup, pages: &mpsc::Sender<RestoredPage>) -> Result<(), BoxError> {
    let cancelled = |_| StorageError::Unavailable("the restore was cancelled".into());
    let mut page = RestoredPage::new();
    let mut bytes = 0;
    let mut add = |item: ClusterItem<'_>| {
        let ClusterItem::Message { queue, message } = item else { return Ok(()) };
        page.push((decode_queue(queue)?, decode_message(message)?));
        bytes += message.len();
        if page.len() == PAGE_MESSAGES || bytes > PAGE_BYTES {
            bytes = 0;
            pages.blocking_send(std::mem::take(&mut page)).map_err(cancelled)?;
        }
        Ok(())
    };
    backup.read()?.read_cluster(&mut add, &mut |_| {})?;
    Ok(pages.blocking_send(page).map_err(cancelled)?)
}
