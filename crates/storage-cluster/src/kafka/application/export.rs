//! Reads application logs for a backup, with a separate Kafka consumer.

use std::sync::Arc;
use std::time::Duration;

use rdkafka::error::KafkaError;
use rdkafka::topic_partition_list::Offset;
use sluice_storage::{Epoch, Incarnation, QueueKey, StorageError, VisitQueued};
use tokio::time::Instant;

use super::Inner;
use super::delivery_state::DeliveryState;
use super::numbering::Numbering;
use super::pack::Record;
use crate::kafka::scan::{
    incomplete_read, is_permanent, is_unsupported, may_have_skipped, open_consumer, unreadable,
};
use crate::redis::SessionRef;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);

pub(crate) struct ApplicationExport(pub(super) Arc<Inner>);

impl ApplicationExport {
    /// Visits the unacknowledged messages of one queue. Blocks the calling thread.
    pub(crate) fn read_queue(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        visit: &mut VisitQueued<'_>,
    ) -> Result<(), StorageError> {
        let Inner { settings, admin, context, .. } = &*self.0;
        let config = self.0.topic_config(queue, incarnation);
        let topic = settings.topic_name(&config);
        if !context.consumers.topic_exists(&topic)? && !admin.topic_exists(&topic)? {
            return Ok(());
        }
        let (mut state, end) = self.load_state(queue, incarnation, &topic)?;
        let numbering = Numbering::of(queue);
        let queue_state = state.queue_state(incarnation, numbering.end(end));
        let mut next = state.acked_below();
        if numbering.record_of(next) >= end {
            return Ok(());
        }
        // A record's number is its Kafka offset plus 1.
        let from = Offset::Offset(numbering.record_of(next) as i64 - 1);
        let consumer =
            open_consumer(&settings.consumer(&config), &Arc::default(), &topic, 1, from)?;
        let mut last_read_at = Instant::now();
        while numbering.record_of(next) < end {
            match consumer.poll(POLL_TIMEOUT) {
                Some(Ok(found)) => {
                    let record = Record::from_kafka(&found)?;
                    for (source, mut message) in record.read_from(numbering, &mut next) {
                        let seq = message.seq;
                        let Some(has_pubrec) = state.register_record(seq, source) else { continue };
                        message.has_pubrec = has_pubrec;
                        visit(queue, &message, queue_state.sent_id(seq))?;
                        // Acknowledging keeps this private copy of the state small. The copy is
                        // never stored.
                        state.ack(&[seq], 0);
                    }
                    last_read_at = Instant::now();
                }
                Some(Err(KafkaError::PartitionEOF(_))) => break,
                Some(Err(error)) if may_have_skipped(&error) => {
                    return Err(incomplete_read(&topic));
                }
                // The session has ended meanwhile.
                Some(Err(_)) if !admin.topic_exists(&topic)? => break,
                Some(Err(error)) if is_permanent(&error) || is_unsupported(&error) => {
                    return Err(unreadable(&topic, &error));
                }
                Some(Err(_)) | None if last_read_at.elapsed() > settings.config.command_timeout => {
                    let text = format!("timed out reading topic {topic}");
                    return Err(StorageError::Unavailable(text));
                }
                Some(Err(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Returns the delivery state that a new connection of the client would load, and the record
    /// number after the last record in the topic.
    fn load_state(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        topic: &str,
    ) -> Result<(DeliveryState, u64), StorageError> {
        let context = &self.0.context;
        // Reading ignores the epoch.
        let session = SessionRef { queue: queue.clone(), incarnation, epoch: Epoch::NONE };
        let stored = context.runtime.block_on(context.states.read(&session))?;
        let bounds = context.consumers.bounds(topic)?;
        let state = stored.as_deref().map(DeliveryState::decode).transpose()?;
        let mut state = state.unwrap_or_else(DeliveryState::new);
        // See `Inner::open_with_epoch` for why integrations differ.
        if stored.is_none() || !queue.is_integration() {
            state.discard_below(bounds.committed.min(bounds.end));
        }
        state.discard_below(Numbering::of(queue).start_of(bounds.low, state.acked_below()));
        Ok((state, bounds.end))
    }
}
