//! Reads and commits the offsets of a consumer.

use std::collections::HashMap;

use rdkafka::consumer::{BaseConsumer, CommitMode, Consumer, ConsumerContext};
use rdkafka::error::KafkaError;
use rdkafka::{Offset, TopicPartitionList};

/// An offset for each topic and partition.
pub(super) type Offsets = HashMap<(String, i32), i64>;

pub(super) fn commit(
    consumer: &BaseConsumer<impl ConsumerContext>,
    offsets: &Offsets,
) -> Result<(), KafkaError> {
    if offsets.is_empty() {
        return Ok(());
    }
    let list = offsets.iter().map(|(key, offset)| (key.clone(), Offset::Offset(*offset)));
    consumer.commit(&list.collect(), CommitMode::Sync)
}

/// Omits the partitions that have no offset.
pub(super) fn offsets_of(list: &TopicPartitionList) -> Result<Offsets, KafkaError> {
    let mut offsets = Offsets::new();
    for element in list.elements() {
        element.error()?;
        if let Offset::Offset(offset) = element.offset() {
            offsets.insert((element.topic().to_owned(), element.partition()), offset);
        }
    }
    Ok(offsets)
}
