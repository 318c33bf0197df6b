//! Finds positions in an application log, and counts the messages between them. For an
//! integration, this can require reading a few records to find a [`Mark`]: the number of messages
//! that precede a record.
//!
//! Here, a *position* is the sequence number of the next message to read, and a *record number* is
//! a Kafka offset plus 1 (see [`super::numbering`]).

use std::sync::Arc;

use sluice_storage::StorageError;

use super::consumer_pool::{ConsumerPool, LogBounds};
use super::counts::Mark;
use super::delivery_state::DeliveryState;
use super::log::ApplicationLog;
use super::numbering::Numbering;
use super::pack::KAFKA_OVERHEAD_BYTES;
use crate::kafka::threads::blocking;

/// How many records on each side of a record are searched for a mark, in successive attempts. The
/// first attempt is enough unless several nodes have appended there.
const SEARCH_DISTANCES: [u64; 4] = [1, 4, 16, 64];

impl ApplicationLog {
    /// The number of messages from `position` to the end of an integration's log.
    pub(super) fn count_from(&self, position: u64) -> u64 {
        self.counts.lock().between(position, self.end())
    }

    /// Restores an integration's message and byte counts from its saved [`Mark`]s.
    pub(super) fn restore_message_counts(&self, state: &DeliveryState) {
        if let Some([position, end]) = state.marks {
            let mut counts = self.counts.lock();
            counts.insert(position);
            counts.extend_to(end);
        }
    }

    /// The marks to save with an integration's position. They are needed to count the dropped
    /// messages after retention has removed the record at the position, or all records.
    pub(super) fn marks_to_save(&self, position: u64) -> Option<[Mark; 2]> {
        (self.numbering == Numbering::Packed).then(|| {
            let counts = self.counts.lock();
            [counts.estimate(self.numbering.record_of(position)), counts.end()]
        })
    }

    /// The number of the first record that has messages from `position` on.
    pub(super) fn first_unfinished_record(&self, position: u64) -> u64 {
        let record = self.numbering.record_of(position);
        if self.numbering.index_of(position) == 0 {
            return record;
        }
        let counts = self.counts.lock();
        let next = self.numbering.start_of(record + 1, position);
        let is_finished = counts.get(record + 1).is_some() && counts.between(position, next) == 0;
        record + u64::from(is_finished)
    }

    /// Skips all messages before this record. Returns how many of them were not acknowledged.
    pub(super) fn discard_below(&self, state: &mut DeliveryState, record: u64) -> u64 {
        let from = state.acked_below();
        let discarded = state.discard_below(self.numbering.start_of(record, from));
        match self.numbering {
            Numbering::Consecutive => discarded,
            Numbering::Packed => {
                let mut counts = self.counts.lock();
                let discarded = counts.count_removed(from, state.acked_below());
                counts.forget_below(self.numbering.record_of(state.acked_below()));
                discarded
            }
        }
    }

    /// Records the current bounds of the log, and for an integration finds their marks.
    pub(super) async fn set_bounds(
        self: &Arc<Self>,
        consumers: &Arc<ConsumerPool>,
        bounds: LogBounds,
    ) -> Result<(), StorageError> {
        if self.numbering == Numbering::Packed {
            if self.counts.lock().end().record < bounds.end {
                let end = self.find_mark(consumers, bounds.end).await?;
                self.counts.lock().extend_to(end);
            }
            let low = self.find_mark(consumers, bounds.low).await?;
            self.counts.lock().low = low;
        }
        self.extend_to(bounds.end);
        Ok(())
    }

    /// Finds and keeps the mark of a record at which an integration will start to read.
    pub(super) async fn load_mark(
        self: &Arc<Self>,
        consumers: &Arc<ConsumerPool>,
        record: u64,
    ) -> Result<(), StorageError> {
        if self.numbering == Numbering::Packed {
            let mark = self.find_mark(consumers, record).await?;
            self.counts.lock().insert(mark);
        }
        Ok(())
    }

    /// Advances the end of the log after this node has appended messages. `record` is the number
    /// of the last appended record. For an integration, that record is a pack with all of them.
    pub(super) async fn appended(
        self: &Arc<Self>,
        consumers: &Arc<ConsumerPool>,
        record: u64,
        messages: usize,
        payload_bytes: usize,
    ) {
        if self.numbering == Numbering::Packed {
            let bytes = payload_bytes + KAFKA_OVERHEAD_BYTES;
            let known = self.counts.lock().get(record);
            let end = match known {
                Some(mark) => mark.after(messages, bytes),
                // Another node has also appended, so read the mark from Kafka. If that fails, use
                // an estimate instead of returning an error, because the pack is already stored.
                None => self.find_mark(consumers, record + 1).await.unwrap_or_else(|error| {
                    tracing::warn!(kafka_topic = self.topic, %error, "cannot count messages");
                    self.counts.lock().estimate(record).after(messages, bytes)
                }),
            };
            self.counts.lock().extend_to(end);
        }
        self.extend_to(record + 1);
    }

    /// Returns the mark of a record, or a lower bound if the records around it are damaged or gone.
    async fn find_mark(
        self: &Arc<Self>,
        consumers: &Arc<ConsumerPool>,
        record: u64,
    ) -> Result<Mark, StorageError> {
        if let Some(known) = self.counts.lock().get(record) {
            return Ok(known);
        }
        let (log, consumers) = (Arc::clone(self), Arc::clone(consumers));
        blocking(move || {
            let mut best = log.counts.lock().estimate(record);
            for distance in SEARCH_DISTANCES {
                let numbers = record.saturating_sub(distance)..record + distance;
                let neighbors = consumers.look_up(&log.topic, numbers, |found| found.summary())?;
                let reaches_record = neighbors.first().is_some_and(|first| first.number <= record)
                    && neighbors.last().is_some_and(|last| last.number + 1 >= record);
                if !reaches_record {
                    break;
                }
                let (mark, is_exact) = log.counts.lock().calculate(record, &neighbors);
                best = mark;
                if is_exact {
                    break;
                }
            }
            Ok(best)
        })
        .await
    }

    /// The position of the first message that was received at this time or later.
    pub(super) async fn find_by_time(
        self: &Arc<Self>,
        consumers: &Arc<ConsumerPool>,
        time_ms: u64,
    ) -> Result<u64, StorageError> {
        let (log, pool) = (Arc::clone(self), Arc::clone(consumers));
        let position = blocking(move || {
            let Some(record) = pool.first_since(&log.topic, time_ms)? else {
                return Ok(log.numbering.end(pool.bounds(&log.topic)?.end));
            };
            // With `LogAppendTime`, all messages of the record may be older than `time_ms`.
            let mut found = pool.look_up(&log.topic, record..record + 1, |found| {
                found.first_since(time_ms).or_else(|| found.first_since(0))
            })?;
            found.pop().flatten().ok_or_else(|| {
                let (offset, topic) = (record - 1, &log.topic);
                StorageError::Unavailable(format!("cannot read offset {offset} of topic {topic}"))
            })
        })
        .await?;
        self.load_mark(consumers, self.numbering.record_of(position)).await?;
        Ok(position)
    }
}
