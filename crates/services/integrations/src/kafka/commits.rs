//! Commits the records that the reader has handed over, as they are completed.

use std::sync::Arc;

use rdkafka::consumer::{BaseConsumer, ConsumerContext};
use rdkafka::error::KafkaError;
use tokio::sync::mpsc::Receiver;

use super::offsets::{Offsets, commit};
use crate::Message;

#[derive(Default)]
pub(super) struct Commits {
    /// The other end of [`crate::Feed::completed`]. Only a reader has it.
    pub(super) completed: Option<Receiver<usize>>,
    /// The current batch, and the offsets after it, which include the markers of transactions.
    current: Option<(Arc<Vec<Message>>, Offsets)>,
    committed: Offsets,
    /// The failure of a commit inside a poll.
    error: Option<KafkaError>,
}

impl Commits {
    pub(super) fn is_closed(&self) -> bool {
        self.completed.as_ref().is_none_or(Receiver::is_closed)
    }

    /// `batch` must contain all records that were polled and are not committed.
    pub(super) fn begin(&mut self, batch: Arc<Vec<Message>>, ends: Offsets) {
        self.current = Some((batch, ends));
    }

    /// Blocks until the current batch is committed, or the feed is closed.
    pub(super) fn finish(
        &mut self,
        consumer: &BaseConsumer<impl ConsumerContext>,
    ) -> Result<(), KafkaError> {
        self.error.take().map_or(Ok(()), Err)?;
        let Some((batch, ends)) = self.current.take() else { return Ok(()) };
        while let Some(count) = self.completed.as_mut().and_then(Receiver::blocking_recv) {
            let mut offsets = ends.clone();
            for Message { topic, id, .. } in batch[count..].iter().rev() {
                offsets.insert((topic.clone(), id.incarnation as i32), id.seq as i64);
            }
            offsets.retain(|key, offset| self.committed.get(key) != Some(offset));
            commit(consumer, &offsets)?;
            self.committed.extend(offsets);
            if count == batch.len() {
                break;
            }
        }
        Ok(())
    }

    pub(super) fn before_rebalance(&mut self, consumer: &BaseConsumer<impl ConsumerContext>) {
        self.error = self.finish(consumer).err();
        self.committed.clear();
    }
}
