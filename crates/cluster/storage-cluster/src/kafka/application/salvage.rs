//! Reads what is readable in an application log, for a repair.

use sluice_cluster_queues::VisitMessage;
use sluice_cluster_queues::application::TopicState;
use sluice_storage::{SourceId, StorageError};

use super::delivery_state::DeliveryState;
use super::names::topic_config;
use super::numbering::Numbering;
use super::pack::Record;
use crate::kafka::readable::ReadableTopics;
use crate::kafka::settings::KafkaSettings;

/// A [`ReadTopic`](sluice_cluster_queues::ReadTopic). Blocks.
pub(in crate::kafka) fn read_undelivered(
    topics: &ReadableTopics,
    settings: &KafkaSettings,
    topic: &TopicState,
    visit: &mut VisitMessage<'_>,
) -> Result<Option<SourceId>, StorageError> {
    let name = settings.topic_name(&topic_config(settings, &topic.queue, topic.incarnation));
    let (place, numbering) = ((name.as_str(), 0), Numbering::of(&topic.queue));
    let stored = if topics.partitions(&name)?.is_some() { topics.offsets(place)? } else { 0..0 };
    let mut state = DeliveryState::decode(&topic.delivery)?;
    let sent = state.queue_state(topic.incarnation, numbering.end(topic.end));
    let mut position = state.acked_below();
    let undelivered = numbering.record_of(position) - 1;
    topics.skip(place, undelivered.max(stored.end)..topic.end - 1)?;
    let mut unread = undelivered.max(stored.start)..stored.end;
    while !unread.is_empty() {
        for record in topics.page(place, &mut unread, |message, _| Record::from_kafka(message))? {
            for (source, mut message) in record.read_from(numbering, &mut position) {
                if let Some(has_pubrec) = state.register_record(message.seq, source) {
                    message.has_pubrec = has_pubrec;
                    visit(&topic.queue, &message, sent.sent_id(message.seq))?;
                }
            }
        }
        state.discard_below(position);
    }
    Ok(state.last_source())
}
