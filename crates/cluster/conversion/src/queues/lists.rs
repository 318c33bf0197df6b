//! The queues whose messages are in Redis: those of DEVICE clients, and their groups' backlogs.

use std::collections::HashMap;

use sluice_cluster_queues::ImportedQueue;
use sluice_storage::{Incarnation, QueueKey, QueuedMessage, SourceId, StorageError};

use super::groups::{Groups, Stage};
use crate::checkpoints::Checkpoints;
use crate::format_1::queue::OldState;
use crate::history::History;
use crate::old_redis::Entries;

type Name = (QueueKey, Incarnation);

pub(super) struct Lists<'a> {
    history: &'a History,
    lists: HashMap<Name, (OldState, ImportedQueue)>,
}

impl<'a> Lists<'a> {
    pub(super) fn new(history: &'a History) -> Self {
        Self { history, lists: HashMap::new() }
    }

    pub(super) async fn add(
        &mut self,
        queue: QueueKey,
        mut state: OldState,
        entries: &mut Entries<'_>,
        groups: &mut Groups<'_>,
        checkpoints: &mut Checkpoints<'_>,
    ) -> Result<(), StorageError> {
        // Until its last report, a connection may send every entry that has a packet ID.
        let session = queue.client().and_then(|client_id| self.history.session(client_id));
        let session = session.filter(|session| session.incarnation == state.queue.incarnation);
        if !state.is_final || session.is_some_and(|session| session.epoch > state.epoch) {
            state.queue.sent_below = u64::MAX;
        }
        let name = (queue, state.queue.incarnation);
        self.lists.insert(name.clone(), (state, ImportedQueue::default()));
        while let Some(message) = entries.next().await? {
            self.push(&name, &message, groups, checkpoints).await?;
        }
        Ok(())
    }

    /// Adds a copy of the tail, unless the queue has had it. It gets the sequence number that an old
    /// node gave it or would have given it, because moves and packet IDs refer to that number.
    pub(super) async fn append(
        &mut self,
        name: &Name,
        source: SourceId,
        mut message: QueuedMessage,
        groups: &mut Groups<'_>,
        checkpoints: &mut Checkpoints<'_>,
    ) -> Result<(), StorageError> {
        let Some((state, _)) = self.lists.get_mut(name) else { return Ok(()) };
        if (source.position.offset, source.index) <= state.last_source {
            return Ok(());
        }
        message.seq = state.queue.next_seq;
        message.has_pubrec = state.early_pubrecs.contains(&message.seq);
        state.queue.next_seq += 1;
        self.push(name, &message, groups, checkpoints).await
    }

    async fn push(
        &mut self,
        name: &Name,
        message: &QueuedMessage,
        groups: &mut Groups<'_>,
        checkpoints: &mut Checkpoints<'_>,
    ) -> Result<(), StorageError> {
        if self.history.is_moved(name, message) {
            return Ok(());
        }
        if let Some(filter) = name.0.group_filter() {
            return groups.add(filter, Stage::InBacklog, message, None, checkpoints).await;
        }
        let (state, imported) = self.lists.get_mut(name).expect("the queue was added");
        let packet_id = state.queue.sent_id(message.seq);
        if !groups.take(name, message, packet_id, checkpoints).await?
            && !self.history.has_ended(name)
        {
            imported.push(message, checkpoints.payload(&name.0, message).await?, packet_id);
        }
        Ok(())
    }

    pub(super) fn finish(self, checkpoints: &mut Checkpoints<'_>) {
        for (name, (state, imported)) in self.lists {
            if let Some(client_id) = name.0.client().filter(|_| !self.history.has_ended(&name)) {
                checkpoints.of(&name.0).add_device(client_id, state.epoch, &state.queue, imported);
            }
        }
    }
}
