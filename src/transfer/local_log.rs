//! On a single node, queues point into the log. The broker is not running during an import, so this
//! module does the work of the dispatcher: it reads the log, and adds the messages to their queues.

use std::sync::Arc;

use sluice_storage::{
    AddressedCopy, AddressedRecord, Appended, LocalLog, LogBatch, LogConsumer, LogIncarnation,
    LogItem, MessageRef, Position, QueueAppend, QueueAppender, QueueEntry, SourceId,
};

use crate::broker::PARTITION;
use crate::error::BoxError;

pub(super) struct LogFollower {
    log: Arc<dyn LocalLog>,
    consumer: Box<dyn LogConsumer>,
    /// Each commit stores this unchanged.
    dispatcher_state: Vec<u8>,
    /// All records before this position have been processed.
    position: Position,
}

impl LogFollower {
    pub(super) fn new(log: Arc<dyn LocalLog>) -> Self {
        let (committed, consumer) = log.consumer(PARTITION);
        Self { log, consumer, dispatcher_state: committed.state, position: committed.position }
    }

    pub(super) fn log(&self) -> &dyn LocalLog {
        &*self.log
    }

    /// Reads the log up to its end. Fails if a message is not addressed to a queue, because only
    /// the dispatcher can find its subscribers.
    pub(super) async fn catch_up(&mut self, queues: &dyn QueueAppender) -> Result<(), BoxError> {
        while self.position < self.log.end(PARTITION) {
            let batch = self.consumer.next().await?;
            if queues.append(queue_appends(&batch)?).await?.contains(&Appended::NoQueue) {
                return Err("the log contains messages for a queue that does not exist".into());
            }
            self.consumer.routed(batch.end);
            self.consumer.commit(batch.end, &mut || self.dispatcher_state.clone());
            self.position = batch.end;
        }
        Ok(())
    }
}

/// Converts a batch from the log into the entries to append to queues.
fn queue_appends(batch: &LogBatch) -> Result<Vec<QueueAppend>, BoxError> {
    let mut appends = Vec::new();
    for (position, item) in &batch.items {
        let LogItem::Addressed(record) = item else {
            let text = "the broker stopped before it had routed all messages: start and stop it \
                        before the import";
            return Err(text.into());
        };
        appends.push(queue_append(record, batch.incarnation, *position));
    }
    Ok(appends)
}

/// The entries of the record at this position.
pub(super) fn queue_append(
    record: &AddressedRecord,
    incarnation: LogIncarnation,
    position: Position,
) -> QueueAppend {
    let entry = |(index, copy): (usize, &AddressedCopy)| {
        let message = MessageRef::new(Arc::clone(record.batch()), index);
        QueueEntry {
            source: SourceId { incarnation, position, index: index as u32 },
            expires_at_ms: message.expires_at_ms(),
            message,
            delivery: copy.delivery,
            subscription_ids: Arc::clone(&copy.subscription_ids),
            group: None,
        }
    };
    let entries = record.copies().iter().enumerate().map(entry).collect();
    QueueAppend { queue: record.to().clone(), incarnation: record.incarnation(), entries }
}
