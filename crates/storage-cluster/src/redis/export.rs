//! Reads queues for a backup.

use std::sync::Arc;

use redis::{Pipeline, Value};
use sluice_storage::{Incarnation, QueueKey, QueueState, QueuedMessage, StorageError, VisitQueued};
use sluice_telemetry::task;
use tokio::runtime::Handle;

use super::connection::unavailable;
use super::keys::{KeyKind, RedisKeys};
use super::queues::{parse_page, parse_ranges, unexpected};
use super::script::Script;
use super::shards::{ConnectionPurpose, Shards};

/// Pages are small, because reading one blocks Redis and delays the requests of live sessions.
const PAGE_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(crate) struct RedisExport(pub(super) Arc<Shards>);

impl RedisExport {
    /// A number that increases whenever this node sees a new or restarted Redis master.
    pub(crate) fn master_changes(&self) -> usize {
        self.0.health.master_term_count()
    }

    /// Visits the unacknowledged messages of each queue, given by its key and incarnation. Blocks.
    pub(crate) fn read_queues(
        &self,
        runtime: &Handle,
        queues: &[&(QueueKey, Incarnation)],
        visit: &mut VisitQueued<'_>,
    ) -> Result<(), StorageError> {
        // Most queues have only one page, so read the first pages of all queues concurrently.
        let read_first = |queue: &&(QueueKey, Incarnation)| {
            let (this, (queue, incarnation)) = (self.clone(), (*queue).clone());
            let read = async move { this.page(&queue, incarnation, 0).await };
            task::spawn_on(runtime, "backup of a queue", read)
        };
        let first_pages: Vec<_> = queues.iter().map(read_first).collect();
        for ((queue, incarnation), first) in queues.iter().zip(first_pages) {
            let first = runtime.block_on(first).map_err(|_| unavailable("the node is stopping"))?;
            let (state, mut messages) = first?;
            while let Some(last) = messages.last().map(|message| message.seq) {
                // Skip the messages that were appended after the first page was read.
                for message in messages.iter().filter(|message| message.seq < state.next_seq) {
                    visit(queue, message, state.sent_id(message.seq))?;
                }
                if last + 1 >= state.next_seq {
                    break;
                }
                (_, messages) = runtime.block_on(self.page(queue, *incarnation, last))?;
            }
        }
        Ok(())
    }

    /// Reads the state of a queue, and a page of its messages after the sequence number `after`.
    async fn page(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        after: u64,
    ) -> Result<(QueueState, Vec<QueuedMessage>), StorageError> {
        let keys = RedisKeys::new(&self.0.settings.prefix, queue);
        let mut call = Pipeline::new();
        call.cmd("EVALSHA").arg(Script::Export.sha()).arg(3);
        for kind in [KeyKind::Meta, KeyKind::List, KeyKind::Spilled] {
            call.arg(keys.key(kind));
        }
        call.arg(&keys.identity).arg(&incarnation.get().to_le_bytes());
        call.arg(after).arg(PAGE_BYTES).ignore_errors();
        let mut fields =
            match self.0.run_script(keys.slot, ConnectionPurpose::General, &call).await?.0 {
                Value::Array(fields) => fields.into_iter(),
                Value::Int(0) => return Ok((QueueState::default(), Vec::new())),
                _ => return Err(unexpected()),
            };
        let (Some(Value::Int(next)), Some(Value::Int(sent)), Some(Value::BulkString(ids))) =
            (fields.next(), fields.next(), fields.next())
        else {
            return Err(unexpected());
        };
        let next_seq = next as u64;
        let sent_below = sent as u64;
        let id_ranges = parse_ranges(&ids)?;
        // The remaining fields are pairs of a sequence number and an entry.
        let entries = fields.len() as u64 / 2;
        let messages = parse_page(&mut fields, entries)?;
        Ok((QueueState { incarnation, next_seq, sent_below, id_ranges }, messages))
    }
}
