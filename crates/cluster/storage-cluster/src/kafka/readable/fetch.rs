//! Fetches one partition up to its first damaged batch.
//!
//! librdkafka cannot do this. After a wrong checksum, it parses arbitrary bytes of the response,
//! which can abort the process.

use std::ops::Range;

use bytes::{Buf, Bytes};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::fetch_request::{FetchPartition, FetchTopic};
use kafka_protocol::messages::fetch_response::AbortedTransaction;
use kafka_protocol::messages::{FetchRequest, TopicName};
use kafka_protocol::records::{Record, RecordBatchDecoder};
use rdkafka::message::{Header, OwnedHeaders, OwnedMessage, Timestamp};
use sluice_storage::StorageError;

use crate::kafka::admin::TopicAdmin;
use crate::kafka::logs::DirectFetches;

const READ_COMMITTED: i8 = 1;
/// Where a batch has the distance from its first offset to its last.
const LAST_OFFSET_DELTA_AT: usize = 23;

pub(super) enum Fetched {
    /// Each record with its leader epoch, and the offset at which to continue.
    Records(Vec<(OwnedMessage, u32)>, u64),
    /// The next batch is damaged. It claims to begin at this offset.
    Damaged(u64),
}

/// Kafka sends the first batch whole, even if it exceeds `max_bytes`. Blocks.
pub(super) fn fetch(
    admin: &TopicAdmin,
    brokers: &DirectFetches,
    (topic, partition): (&str, u32),
    offsets: Range<u64>,
    max_bytes: i32,
) -> Result<Fetched, StorageError> {
    let unavailable = |text: &str| StorageError::Unavailable(text.into());
    let metadata = admin.metadata(topic)?;
    let mut partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
    let leader = partitions.find(|found| found.id() == partition as i32).map(|it| it.leader());
    let leader = metadata.brokers().iter().find(|broker| Some(broker.id()) == leader);
    let leader = leader.ok_or_else(|| unavailable("it has no leader"))?;
    let wanted = FetchPartition::default()
        .with_partition(partition as i32)
        .with_fetch_offset(offsets.start as i64)
        .with_partition_max_bytes(max_bytes);
    let name = TopicName(topic.to_owned().into());
    let request = FetchRequest::default()
        .with_isolation_level(READ_COMMITTED)
        .with_topics(vec![FetchTopic::default().with_topic(name).with_partitions(vec![wanted])]);
    let topics = brokers.call(leader.host(), leader.port() as u16, request)?.responses;
    // Above a quota, the answer is empty.
    let answer = topics.into_iter().flat_map(|topic| topic.partitions).next().unwrap_or_default();
    match (ResponseError::try_from_code(answer.error_code), answer.records) {
        (Some(ResponseError::CorruptMessage), _) => Ok(Fetched::Damaged(offsets.start)),
        (Some(error), _) => Err(unavailable(&error.to_string())),
        (None, Some(batches)) if !batches.is_empty() => {
            Ok(decode(batches, answer.aborted_transactions.unwrap_or_default(), offsets))
        }
        (None, _) => Err(unavailable("Kafka sends no records")),
    }
}

/// Only the first batch can count as damaged, because Kafka may cut off a later one.
fn decode(mut batches: Bytes, mut aborted: Vec<AbortedTransaction>, wanted: Range<u64>) -> Fetched {
    let first = batches.clone().try_get_u64().unwrap_or(wanted.start);
    let (mut committed, mut unread) = (Vec::new(), wanted.clone());
    while let Some((records, end)) = next_batch(&mut batches, &unread) {
        for record in records {
            let includes = |transaction: &AbortedTransaction| {
                transaction.producer_id.0 == record.producer_id
                    && transaction.first_offset <= record.offset
            };
            if record.control {
                aborted.retain(|transaction| !includes(transaction));
            } else if unread.contains(&(record.offset as u64)) && !aborted.iter().any(includes) {
                committed.push(message(record));
            }
        }
        unread.start = end;
    }
    if unread == wanted {
        Fetched::Damaged(first)
    } else {
        Fetched::Records(committed, unread.start)
    }
}

/// Also returns the offset behind the batch, whose last records compaction may have removed.
fn next_batch(batches: &mut Bytes, unread: &Range<u64>) -> Option<(Vec<Record>, u64)> {
    let first = batches.clone().try_get_u64().ok()?;
    let delta = batches.get(LAST_OFFSET_DELTA_AT..)?.try_get_u32().ok()?;
    // The checksum does not cover the first offset.
    let last = first.checked_add(delta.into()).filter(|last| unread.contains(last))?;
    Some((RecordBatchDecoder::decode(batches).ok()?.records, last + 1))
}

/// The decoders of Sluice's records take this type. They need neither its topic nor its partition.
fn message(record: Record) -> (OwnedMessage, u32) {
    let headers = record.headers.iter().fold(OwnedHeaders::new(), |headers, (key, value)| {
        headers.insert(Header { key: key.as_str(), value: value.as_deref() })
    });
    let (value, key) = (record.value.map(Vec::from), record.key.map(Vec::from));
    let (topic, time) = (String::new(), Timestamp::NotAvailable);
    let message = OwnedMessage::new(value, key, topic, time, 0, record.offset, Some(headers));
    (message, u32::try_from(record.partition_leader_epoch).unwrap_or(0))
}
