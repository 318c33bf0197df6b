//! Appends messages to queues: one script call per queue, and one pipeline per master.

use std::sync::Arc;
use std::time::Duration;

use redis::{Cmd, Pipeline, Value};
use sluice_storage::{Appended, QueueAppend, QueueEntry, StorageError};
use sluice_telemetry::DropReason;

use super::connection::{MasterConnection, refused, unavailable};
use super::entry::encode;
use super::keys::RedisKeys;
use super::pipeline::{Reply, script_call};
use super::recent_writes::{PriorQueueState, RecentWrite};
use super::script::Script;
use super::shards::{ConnectionPurpose, Shard, Shards};
use crate::redis_settings::RedisKind;

/// Roughly the number of appends that a master processes in 10 ms.
const APPENDS_PER_PIPELINE: usize = 512;
/// A pipeline is full once its messages reach this size. The limit is needed because a pipeline
/// contains a separate copy of a message for each queue, and must complete within one read timeout.
pub(super) const PIPELINE_BYTES: usize = 4 << 20;
/// How many times an append is sent if the server lacks the script or redirects the call. With
/// Redis Cluster, `max_redirects` sets the limit instead.
const ATTEMPTS: usize = 5;
const RETRY_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Appender {
    shards: Arc<Shards>,
}

/// An append that has not been executed yet.
struct PendingQueueAppend<'a> {
    request: &'a QueueAppend,
    keys: Arc<RedisKeys>,
    /// The index of its reply.
    index: usize,
}

impl Appender {
    pub(super) fn new(shards: Arc<Shards>) -> Self {
        Self { shards }
    }

    /// Appends to the current master of each queue. The replies are in the order of the appends.
    pub(super) async fn append(
        &self,
        appends: &[QueueAppend],
    ) -> Result<Vec<Appended>, StorageError> {
        let prefix = &self.shards.settings.prefix;
        let mut pending: Vec<PendingQueueAppend<'_>> = appends
            .iter()
            .enumerate()
            .map(|(index, append)| {
                let keys = Arc::new(RedisKeys::new(prefix, &append.queue));
                PendingQueueAppend { request: append, keys, index }
            })
            .collect();
        let mut replies = vec![Appended::NoQueue; appends.len()];
        let attempts = match self.shards.settings.kind {
            RedisKind::Standalone(_) | RedisKind::Sentinel { .. } => ATTEMPTS,
            RedisKind::Cluster { max_redirects, .. } => max_redirects + 1,
        };
        for attempt in 0..attempts {
            if attempt > 0 {
                tokio::time::sleep(RETRY_DELAY).await;
                self.shards.refresh_slots().await;
            }
            for (shard, mut appends) in self.group_by_shard(std::mem::take(&mut pending)) {
                while !appends.is_empty() {
                    let rest = appends.split_off(pipeline_len(&appends));
                    pending.extend(self.send(&shard, appends, &mut replies).await?);
                    appends = rest;
                }
            }
            if pending.is_empty() {
                return Ok(replies);
            }
        }
        Err(unavailable("Redis is moving slots, failing over, or repeatedly losing its scripts"))
    }

    fn group_by_shard<'a>(
        &self,
        appends: Vec<PendingQueueAppend<'a>>,
    ) -> Vec<(Arc<Shard>, Vec<PendingQueueAppend<'a>>)> {
        let mut groups: Vec<(Arc<Shard>, Vec<PendingQueueAppend<'a>>)> = Vec::new();
        for append in appends {
            let shard = self.shards.of_slot(append.keys.slot);
            match groups.iter_mut().find(|(known, _)| Arc::ptr_eq(known, &shard)) {
                Some((_, group)) => group.push(append),
                None => groups.push((shard, vec![append])),
            }
        }
        groups
    }

    /// Sends one pipeline. Returns the appends that must be sent again.
    async fn send<'a>(
        &self,
        shard: &Arc<Shard>,
        appends: Vec<PendingQueueAppend<'a>>,
        replies: &mut [Appended],
    ) -> Result<Vec<PendingQueueAppend<'a>>, StorageError> {
        let connection = self.shards.connection(shard, ConnectionPurpose::Append).await?;
        let mut pipeline = Pipeline::with_capacity(appends.len());
        let mut writes = Vec::with_capacity(appends.len());
        for append in &appends {
            let (command, bytes) = self.command(&append.keys, append.request);
            pipeline.add_command(command.clone());
            let keys = Arc::clone(&append.keys);
            writes.push(RecentWrite {
                keys,
                command,
                queue_before: None,
                duplicates: 0,
                removes_unacked_entries: false,
                opens_backlog: false,
                bytes,
            });
        }
        let values = match connection.run(pipeline.ignore_errors(), appends.len()).await {
            Ok(values) => values,
            Err(error) => {
                shard.drop_connection(ConnectionPurpose::Append, &connection);
                return Err(error);
            }
        };
        let sent = appends.into_iter().zip(writes);
        let (retries, needs_scripts) =
            self.handle_replies(shard, &connection, sent.zip(values), replies)?;
        if needs_scripts {
            connection.load_scripts().await?;
        }
        Ok(retries)
    }

    /// Returns the command and its approximate size in bytes.
    fn command(&self, keys: &RedisKeys, append: &QueueAppend) -> (Cmd, usize) {
        let settings = &self.shards.settings;
        let ttl_ms = u64::try_from(settings.queue_ttl.as_millis()).unwrap_or(u64::MAX);
        let mut cmd = script_call(Script::Append, keys);
        cmd.arg(&keys.identity)
            .arg(&append.incarnation.get().to_le_bytes())
            .arg(settings.queue_limit);
        // The script detects duplicates by where the messages come from: `source` identifies the
        // log and its partition, and `positions` each message in it (see `lua/append.lua`).
        let mut source = Vec::with_capacity(12);
        let mut positions = Vec::with_capacity(12 * append.entries.len());
        if let Some(first) = append.entries.first() {
            source.extend_from_slice(&first.source.incarnation.get().to_le_bytes());
            source.extend_from_slice(&first.source.position.partition.to_le_bytes());
        }
        for entry in &append.entries {
            positions.extend_from_slice(&entry.source.position.offset.get().to_le_bytes());
            positions.extend_from_slice(&entry.source.index.to_le_bytes());
        }
        let mut bytes = source.len() + positions.len();
        // The script uses `now_ms` to find expired entries. Take the earlier of this node's time
        // and the newest message's receive time, so that one wrong clock cannot empty a queue.
        let newest_ms = append.entries.last().map(|entry| entry.message.batch().received_at_ms());
        let now_ms = newest_ms.unwrap_or(0).min(sluice_telemetry::clock::expiry_ms());
        cmd.arg(source).arg(positions).arg(now_ms);
        for entry in &append.entries {
            let received_at_ms = entry.message.batch().received_at_ms();
            let default_expiry = received_at_ms.saturating_add(ttl_ms);
            let encoded = encode(entry, entry.expires_at_ms.unwrap_or(default_expiry));
            bytes += encoded.len();
            cmd.arg(encoded);
        }
        (cmd, bytes)
    }

    /// Returns the appends that must be sent again, and whether the scripts must be loaded first.
    fn handle_replies<'a>(
        &self,
        shard: &Arc<Shard>,
        connection: &Arc<MasterConnection>,
        answered: impl Iterator<Item = ((PendingQueueAppend<'a>, RecentWrite), Value)>,
        replies: &mut [Appended],
    ) -> Result<(Vec<PendingQueueAppend<'a>>, bool), StorageError> {
        let mut retries = Vec::new();
        let mut needs_scripts = false;
        let mut executed = Vec::new();
        let mut last_error = None;
        for ((append, write), value) in answered {
            match Reply::new(value) {
                Reply::Value(value) => match self.parse_reply(&append, value) {
                    Ok(reply) => {
                        replies[append.index] = reply;
                        // An empty append changes nothing, so a failover cannot lose it.
                        if let Appended::Added { first_seq, skipped } = reply
                            && !append.request.entries.is_empty()
                        {
                            // After a failover, this append is replayed. The new master may lack
                            // the entries that were skipped as duplicates, and then stores them
                            // too. So the replay must start at their sequence numbers, which
                            // directly precede `first_seq`. If all entries were duplicates, their
                            // sequence numbers are unknown, so `duplicates` records their count.
                            let all_skipped = skipped == append.request.entries.len();
                            let (next_seq, duplicates) = match all_skipped {
                                true => (first_seq, skipped as u64),
                                false => (first_seq.saturating_sub(skipped as u64).max(1), 0),
                            };
                            let incarnation = append.request.incarnation;
                            let queue_before = Some(PriorQueueState { incarnation, next_seq });
                            executed.push(RecentWrite { queue_before, duplicates, ..write });
                        }
                    }
                    Err(error) => last_error = Some(error),
                },
                Reply::NoScript => {
                    needs_scripts = true;
                    retries.push(append);
                }
                Reply::Moved | Reply::Ask(_) => retries.push(append),
                Reply::Migrating => last_error = Some(self.shards.redirected()),
                Reply::TryAgain { reason, must_reconnect } => {
                    if must_reconnect {
                        shard.drop_connection(ConnectionPurpose::Append, connection);
                    }
                    last_error = Some(refused(reason));
                }
                // A retry cannot repair this queue, so leave its reply at `NoQueue`, and continue
                // with the others.
                Reply::Failed(error) => {
                    let queue = &append.request.queue;
                    tracing::error!(%queue, %error, "cannot append to a queue");
                }
            }
        }
        if let Err(error) = self.shards.record_writes(shard, connection, executed) {
            shard.drop_connection(ConnectionPurpose::Append, connection);
            return Err(error);
        }
        last_error.map_or(Ok((retries, needs_scripts)), Err)
    }

    fn parse_reply(
        &self,
        append: &PendingQueueAppend<'_>,
        value: Value,
    ) -> Result<Appended, StorageError> {
        let unexpected =
            || StorageError::Damaged("Redis sent an unexpected reply to an append".into());
        let fields = match value {
            Value::Int(0) => return Ok(Appended::NoQueue),
            Value::Array(fields) => fields,
            _ => return Err(unexpected()),
        };
        let [
            Value::Int(first),
            Value::Int(skipped),
            Value::Int(depth),
            Value::Int(dropped),
            Value::Int(expired),
        ] = fields[..]
        else {
            return Err(unexpected());
        };
        append.keys.count_dropped(DropReason::QueueLimitExceeded, dropped as u64);
        append.keys.count_dropped(DropReason::MessageExpired, expired as u64);
        let first_seq = first as u64;
        let skipped = skipped as usize;
        let next_seq = first_seq + (append.request.entries.len() - skipped) as u64;
        self.shards.open_queues.update_after_append(append.keys.tag, depth as u64, next_seq);
        Ok(Appended::Added { first_seq, skipped })
    }
}

/// How many of these appends go into the next pipeline.
fn pipeline_len(appends: &[PendingQueueAppend<'_>]) -> usize {
    let mut bytes = 0;
    for (index, append) in appends.iter().take(APPENDS_PER_PIPELINE).enumerate() {
        for QueueEntry { message, .. } in &append.request.entries {
            bytes += message.batch().message_bytes(message.index());
        }
        if bytes >= PIPELINE_BYTES {
            return index + 1;
        }
    }
    appends.len().min(APPENDS_PER_PIPELINE)
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::{ClientId, Delivery, QoS};
    use sluice_storage::{Incarnation, LogIncarnation, MessageRef, Position, QueueKey, SourceId};
    use sluice_storage_testing::contract::batch_of;

    use super::*;

    /// The length of the first pipeline if a message of this size goes to 1000 queues.
    fn pipeline_len_for(payload_bytes: usize) -> usize {
        let payload = "m".repeat(payload_bytes);
        let entry = QueueEntry {
            source: SourceId {
                incarnation: LogIncarnation::new(1),
                position: Position::default(),
                index: 0,
            },
            message: MessageRef::new(batch_of("p", &[&payload], None), 0),
            delivery: Delivery { qos: QoS::AtLeastOnce, retain: false },
            subscription_ids: Arc::from([]),
            expires_at_ms: None,
            group: None,
        };
        let queue = QueueKey::Device(ClientId::new("c"));
        let keys = Arc::new(RedisKeys::new("", &queue));
        let request = QueueAppend { queue, incarnation: Incarnation::new(1), entries: vec![entry] };
        let append =
            |index| PendingQueueAppend { request: &request, keys: Arc::clone(&keys), index };
        pipeline_len(&(0..1000).map(append).collect::<Vec<_>>())
    }

    /// INV-5.
    #[test]
    fn large_messages_make_pipelines_shorter() {
        assert_eq!(pipeline_len_for(100), APPENDS_PER_PIPELINE);
        assert_eq!(pipeline_len_for(1 << 20), 4);
        assert_eq!(pipeline_len_for(10 << 20), 1);
    }
}
