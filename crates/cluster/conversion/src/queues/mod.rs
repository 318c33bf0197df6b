//! Converts the old queues, and adds the copies of the tail that they lack.

mod groups;
mod lists;
mod topics;

use std::pin::pin;
use std::sync::Arc;

use futures_util::TryStreamExt;
use sluice_cluster_services::Logs;
use sluice_storage::{
    GroupId, Incarnation, LogOffset, QueueEntry, QueueKey, QueuedMessage, StorageError,
};
use sluice_storage_cluster::ApplicationLogs;
use sluice_telemetry::{DropReason, fail_point};

use self::groups::{Groups, Stage};
use self::lists::Lists;
use self::topics::Topics;
use crate::checkpoints::Checkpoints;
use crate::history::{Destination, History};
use crate::old_kafka::OldLog;
use crate::old_redis::{Access, OldRedis};

pub(crate) struct Queues<'a> {
    history: &'a History,
    /// The time to live of a message for DEVICE clients that has no expiry of its own.
    ttl_ms: u64,
    lists: Lists<'a>,
    topics: Topics<'a>,
    groups: Groups<'a>,
    checkpoints: Checkpoints<'a>,
}

impl<'a> Queues<'a> {
    pub(crate) fn new(
        history: &'a History,
        applications: &'a ApplicationLogs,
        checkpoints: Checkpoints<'a>,
        ttl_ms: u64,
    ) -> Self {
        let (lists, topics) = (Lists::new(history), Topics::new(history, applications));
        Self { history, ttl_ms, lists, topics, groups: Groups::new(history), checkpoints }
    }

    /// Returns the messages that the old queues had lost without counting them.
    pub(crate) async fn read_redis(
        &mut self,
        redis: OldRedis<'_>,
    ) -> Result<Vec<(QueueKey, DropReason, u64)>, StorageError> {
        let Self { history, lists, topics, groups, checkpoints, .. } = self;
        let mut dropped = Vec::new();
        let mut queues = pin!(redis.open_all(history.queues_to_read(), Access::Freeze));
        while let Some((queue, state, mut entries)) = queues.try_next().await? {
            fail_point::hit("conversion.frozen");
            if !state.is_stored && history.has_ended(&(queue.clone(), state.queue.incarnation)) {
                continue;
            }
            if queue.is_application() {
                topics.add(queue, state);
                continue;
            }
            let trimmed = (queue.clone(), DropReason::QueueLimitExceeded, state.trimmed.into());
            lists.add(queue.clone(), state, &mut entries, groups, checkpoints).await?;
            let evicted = (queue, DropReason::StorageDamaged, entries.evicted());
            dropped.extend([trimmed, evicted].into_iter().filter(|(.., count)| *count > 0));
        }
        Ok(dropped)
    }

    /// `seal` is the position after the tail.
    pub(crate) async fn read_tail(
        &mut self,
        logs: &dyn Logs,
        seal: LogOffset,
    ) -> Result<(), StorageError> {
        let history = self.history;
        let mut first_undecided = None;
        let mut log = OldLog::open(logs, history.start()).await?;
        while let Some((position, record)) = log.next_old().await? {
            for (destination, entry) in history.copies(position, &record.content) {
                match destination {
                    Destination::Queue(queue, incarnation) => {
                        self.append((queue, incarnation), entry).await?
                    }
                    Destination::Group(_) => first_undecided = first_undecided.or(Some(position)),
                }
            }
        }
        // A decision follows its message by many records, but undecided messages must come last.
        let Some(first_undecided) = first_undecided else { return Ok(()) };
        log = OldLog::open(logs, first_undecided).await?;
        while let Some((position, record)) = log.next_old().await? {
            for (destination, mut entry) in history.copies(position, &record.content) {
                if let Destination::Group(filter) = destination {
                    // This source is above those in a topic, and is the same in every attempt.
                    entry.source.position.offset += seal.get();
                    self.append_undecided(&filter, entry).await?;
                }
            }
        }
        Ok(())
    }

    async fn append(
        &mut self,
        name: (QueueKey, Incarnation),
        entry: QueueEntry,
    ) -> Result<(), StorageError> {
        if name.0.is_application() {
            return self.topics.append(name, entry).await;
        }
        let (source, message) = (entry.source, queued(entry, self.ttl_ms));
        self.lists.append(&name, source, message, &mut self.groups, &mut self.checkpoints).await
    }

    async fn append_undecided(
        &mut self,
        filter: &Arc<str>,
        entry: QueueEntry,
    ) -> Result<(), StorageError> {
        if let Some(backlog) = self.history.backlog(filter).filter(|(to, _)| to.is_application()) {
            return self.topics.append(backlog.clone(), entry).await;
        }
        let group = self.history.group(GroupId::of(filter));
        let is_application = group.is_some_and(|group| group.is_application());
        let message = queued(entry, if is_application { u64::MAX } else { self.ttl_ms });
        self.groups.add(filter, Stage::InBacklog, &message, None, &mut self.checkpoints).await
    }

    pub(crate) async fn finish(self) -> Result<Checkpoints<'a>, StorageError> {
        let Self { lists, topics, mut groups, mut checkpoints, .. } = self;
        lists.finish(&mut checkpoints);
        topics.finish(&mut groups, &mut checkpoints).await?;
        groups.finish(&mut checkpoints);
        Ok(checkpoints)
    }
}

/// The result has no sequence number yet.
fn queued(entry: QueueEntry, ttl_ms: u64) -> QueuedMessage {
    let QueueEntry { message, delivery, subscription_ids, expires_at_ms, group, .. } = entry;
    let expires_at_ms = expires_at_ms.or(message.batch().received_at_ms().checked_add(ttl_ms));
    QueuedMessage {
        seq: 0,
        message,
        delivery,
        subscription_ids,
        expires_at_ms,
        group,
        has_pubrec: false,
    }
}
