//! Keeps a backlog in some partitions from holding up the others.
//!
//! Two partitions can fill a response, and librdkafka asks for the same ones first whenever its
//! queue has been full. So a busy reader regularly pauses the partitions that it has served, until
//! the others have had their turn. Larger responses would also be fair, but take too much memory.

use std::collections::HashSet;
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::{Offset, TopicPartitionList};
use tokio::time::Instant;

use super::group::GroupContext;
use crate::Message;

/// The time before the first pause of a round. A pause discards the partition's fetched records.
const UNPAUSED: Duration = Duration::from_secs(2);

/// A round ends when every partition has been served, or the remaining ones have no records.
#[derive(Default)]
pub(super) struct Round {
    served: HashSet<(String, i32)>,
    first_full_batch: Option<Instant>,
    has_paused: bool,
}

impl Round {
    /// A paused partition later continues after the last record that was polled.
    pub(super) fn add_batch(
        &mut self,
        consumer: &BaseConsumer<GroupContext>,
        records: &[Message],
        is_full: bool,
    ) -> Result<(), KafkaError> {
        let runs =
            records.chunk_by(|a, b| a.id.incarnation == b.id.incarnation && a.topic == b.topic);
        self.served.extend(runs.map(|run| (run[0].topic.clone(), run[0].id.incarnation as i32)));
        let is_due = self.has_paused
            || is_full
                && self.first_full_batch.get_or_insert_with(Instant::now).elapsed() > UNPAUSED;
        if records.is_empty() || is_due && self.served.len() >= consumer.assignment()?.count() {
            return self.end(consumer);
        }
        if is_due {
            self.has_paused = true;
            consumer.pause(&self.served_list())?;
        }
        Ok(())
    }

    /// Must also follow a rebalance, because a pause outlasts it.
    pub(super) fn end(&mut self, consumer: &BaseConsumer<GroupContext>) -> Result<(), KafkaError> {
        let ended = std::mem::take(self);
        if ended.has_paused { consumer.resume(&ended.served_list()) } else { Ok(()) }
    }

    fn served_list(&self) -> TopicPartitionList {
        self.served.iter().map(|key| (key.clone(), Offset::Invalid)).collect()
    }
}
