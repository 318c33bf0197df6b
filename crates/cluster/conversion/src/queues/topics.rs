//! The queues whose messages are in Kafka: those of APPLICATION clients, of their groups, and of
//! integrations. They keep their topics, whose readers skip a copy that is appended again.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{TryStreamExt, stream};
use sluice_cluster_queues::application::TopicState;
use sluice_storage::{Incarnation, QueueEntry, QueueKey, StorageError};
use sluice_storage_cluster::ApplicationLogs;
use sluice_telemetry::fail_point;

use super::groups::Groups;
use crate::checkpoints::Checkpoints;
use crate::format_1::queue::OldState;
use crate::history::History;

const MAX_UNWRITTEN_BYTES: usize = 8 << 20;
const PAGE_BYTES: usize = 1 << 20;
const CONCURRENT_TOPICS: usize = 16;

type Name = (QueueKey, Incarnation);

pub(super) struct Topics<'a> {
    history: &'a History,
    logs: &'a ApplicationLogs,
    states: BTreeMap<Name, OldState>,
    unwritten: BTreeMap<Name, Vec<QueueEntry>>,
    unwritten_bytes: usize,
}

impl<'a> Topics<'a> {
    pub(super) fn new(history: &'a History, logs: &'a ApplicationLogs) -> Self {
        Self {
            history,
            logs,
            states: BTreeMap::new(),
            unwritten: BTreeMap::new(),
            unwritten_bytes: 0,
        }
    }

    pub(super) fn add(&mut self, queue: QueueKey, state: OldState) {
        self.states.insert((queue, state.queue.incarnation), state);
    }

    /// Ignores a copy for a queue that was not added.
    pub(super) async fn append(
        &mut self,
        name: Name,
        mut entry: QueueEntry,
    ) -> Result<(), StorageError> {
        if self.states.contains_key(&name) {
            entry.message = entry.message.detached();
            self.unwritten_bytes += size_of::<QueueEntry>() + entry.message.batch().memory();
            self.unwritten.entry(name).or_default().push(entry);
        }
        if self.unwritten_bytes > MAX_UNWRITTEN_BYTES { self.write().await } else { Ok(()) }
    }

    async fn write(&mut self) -> Result<(), StorageError> {
        let (logs, unwritten) = (self.logs, std::mem::take(&mut self.unwritten));
        self.unwritten_bytes = 0;
        let write = |((queue, incarnation), entries): (Name, Vec<QueueEntry>)| async move {
            logs.append_unrouted(&queue, incarnation, &entries).await?;
            fail_point::hit("conversion.appended");
            Ok(())
        };
        stream::iter(unwritten.into_iter().map(Ok))
            .try_for_each_concurrent(CONCURRENT_TOPICS, write)
            .await
    }

    pub(super) async fn finish(
        mut self,
        groups: &mut Groups<'_>,
        checkpoints: &mut Checkpoints<'_>,
    ) -> Result<(), StorageError> {
        self.write().await?;
        let members: BTreeSet<_> = self.history.groups().flat_map(|group| &group.members).collect();
        for (name, OldState { epoch, delivery, .. }) in std::mem::take(&mut self.states) {
            let (queue, incarnation) = name.clone();
            let end = self.logs.end(&queue, incarnation).await?.unwrap_or(1);
            let mut topic = TopicState { queue, incarnation, delivery, end };
            self.logs.resume_at_commit(&mut topic).await?;
            remove(&mut topic, &self.history.moved(&name))?;
            let has_ended = self.history.has_ended(&name);
            if has_ended || members.contains(&topic.queue) {
                self.give_to_groups(&mut topic, groups, checkpoints).await?;
            }
            if !has_ended {
                checkpoints.of(&name.0).add_topic(topic, epoch);
            }
        }
        Ok(())
    }

    /// Takes the messages of shared groups out of a member's topic.
    async fn give_to_groups(
        &self,
        topic: &mut TopicState,
        groups: &mut Groups<'_>,
        checkpoints: &mut Checkpoints<'_>,
    ) -> Result<(), StorageError> {
        let (name, reader) = ((topic.queue.clone(), topic.incarnation), self.logs.topics());
        let (mut unread, mut next, mut taken) = (topic.clone(), 1, Vec::new());
        while next < topic.end {
            let page = match reader.read(&unread, PAGE_BYTES).await {
                // The rest stays with the member, whose connection reports the damage.
                Err(StorageError::Damaged(_)) => break,
                page => page?,
            };
            for (message, packet_id) in &page.messages {
                if groups.take(&name, message, *packet_id, checkpoints).await? {
                    taken.push(message.seq);
                }
            }
            (unread.delivery, next) = (page.delivery, page.next);
        }
        remove(topic, &taken)
    }
}

fn remove(topic: &mut TopicState, seqs: &[u64]) -> Result<(), StorageError> {
    if !seqs.is_empty() {
        topic.delivery = ApplicationLogs::state_without(&topic.delivery, seqs)?;
    }
    Ok(())
}
