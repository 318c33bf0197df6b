//! The format of a *pack*: a Kafka record with many messages of an integration
//! (docs/decisions/032).
//!
//! ```text
//! pack: version u8 · mark · run …
//! run:  header · batch
//! ```
//! A *run* contains consecutive messages of one publisher's batch, which are copied without being
//! decoded. The [`Mark`] holds running totals of the messages and bytes appended to the topic,
//! which are used to compute the backlog. The mark and the run headers are encoded with Postcard,
//! except for [`Mark::bytes`], which is stored in the Kafka header [`BYTES_HEADER`].

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use rdkafka::message::{Header, Headers, Message, OwnedHeaders};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{Delivery, QoS};
use sluice_storage::{
    Batch, GroupId, MessageRef, QueueEntry, QueuedMessage, SourceId, StorageError,
};

use super::counts::{Mark, RecordSummary};
use super::numbering::{MAX_PACK_MESSAGES, Numbering, pack_start};
use super::record;
use crate::kafka::format::damaged;

/// Version 1 is a [single message](record).
const VERSION: u8 = 2;
/// Enough for the headers of a typical message, even if it is alone in its run.
const ESTIMATED_HEADER_BYTES: usize = 96;
/// The name of the Kafka header that holds [`Mark::bytes`], as a big-endian `u64`.
const BYTES_HEADER: &str = "bytes";
/// The name of the Kafka header that holds the lowest number at which a record counts.
const MIN_NUMBER_HEADER: &str = "min";
/// Kafka's overhead per pack. Each pack is alone in its Kafka batch.
pub(super) const KAFKA_OVERHEAD_BYTES: usize = 98;

/// The fields that the messages of a run have in common.
#[derive(Serialize, Deserialize)]
struct RunHeader<'a> {
    /// The location of the first message in the queue log. [`SourceId::index`] increases by 1
    /// with each further message.
    source: SourceId,
    qos: u8,
    retain: bool,
    subscription_ids: Cow<'a, [u32]>,
    expires_at_ms: Option<u64>,
    group: Option<GroupId>,
    batch_bytes: usize,
}

/// A decoded record of an application log: a pack or a single message.
pub(super) struct Record {
    /// The Kafka offset plus 1.
    pub(super) number: u64,
    /// The approximate size that counts towards the topic's retention limit.
    stored_bytes: usize,
    /// `None` unless the record is a pack.
    mark: Option<Mark>,
    messages: Vec<(SourceId, QueuedMessage)>,
}

/// Packs as many entries as fit into `max_bytes`, but at least one run. Returns the pack and the
/// number of its entries.
pub(super) fn encode(mark: Mark, entries: &[QueueEntry], max_bytes: usize) -> (Vec<u8>, usize) {
    let entries = &entries[..entries.len().min(MAX_PACK_MESSAGES)];
    let size = |entry: &QueueEntry| {
        entry.message.batch().message_bytes(entry.message.index()) + ESTIMATED_HEADER_BYTES
    };
    let mut pack = Vec::with_capacity(max_bytes.min(entries.iter().map(size).sum()));
    pack.push(VERSION);
    put(&mut pack, &mark);
    let mut count = 0;
    for run in entries.chunk_by(continues_run) {
        let first = &run[0];
        let index = first.message.index();
        let parts = first.message.batch().encoded_parts(index..index + run.len());
        let header = RunHeader {
            source: first.source,
            qos: first.delivery.qos.bits(),
            retain: first.delivery.retain,
            subscription_ids: Cow::Borrowed(&first.subscription_ids),
            expires_at_ms: first.expires_at_ms,
            group: first.group,
            batch_bytes: parts.iter().map(|part| part.len()).sum(),
        };
        let run_start = pack.len();
        put(&mut pack, &header);
        if pack.len() + header.batch_bytes > max_bytes && count > 0 {
            pack.truncate(run_start);
            break;
        }
        for part in parts {
            pack.extend_from_slice(part);
        }
        count += run.len();
    }
    (pack, count)
}

/// The Kafka headers of a record, or of a pack with this mark. If the record gets a number below
/// `min_number`, it counts as empty.
pub(super) fn kafka_headers(min_number: u64, mark: Option<Mark>) -> OwnedHeaders {
    let values = [(MIN_NUMBER_HEADER, min_number)]
        .into_iter()
        .chain(mark.map(|mark| (BYTES_HEADER, mark.bytes)));
    values.fold(OwnedHeaders::new(), |headers, (key, value)| {
        headers.insert(Header { key, value: Some(&value.to_be_bytes()) })
    })
}

fn read_header(message: &impl Message, key: &str) -> Option<u64> {
    let header = message.headers()?.iter().find(|header| header.key == key)?;
    Some(u64::from_be_bytes(header.value?.try_into().ok()?))
}

fn continues_run(last: &QueueEntry, next: &QueueEntry) -> bool {
    Arc::ptr_eq(last.message.batch(), next.message.batch())
        && next.message.index() == last.message.index() + 1
        && next.source == SourceId { index: last.source.index + 1, ..last.source }
        && next.delivery == last.delivery
        && next.subscription_ids.iter().eq(last.subscription_ids.iter())
        && next.expires_at_ms == last.expires_at_ms
        && next.group == last.group
}

fn put(pack: &mut Vec<u8>, fields: &impl Serialize) {
    postcard::to_extend(fields, pack).expect("serializing plain data into a `Vec` cannot fail");
}

fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> Result<T, StorageError> {
    let (fields, rest) = postcard::take_from_bytes(bytes)
        .map_err(|error| damaged(&format!("cannot decode a pack: {error:?}")))?;
    *bytes = rest;
    Ok(fields)
}

impl Record {
    pub(super) fn from_kafka(message: &impl Message) -> Result<Self, StorageError> {
        let number = u64::try_from(message.offset()).unwrap_or(0) + 1;
        let counts = read_header(message, MIN_NUMBER_HEADER).is_none_or(|min| number >= min);
        let mut record = Self::decode(number, message.payload().filter(|_| counts))?;
        if let Some(mark) = &mut record.mark {
            mark.bytes = read_header(message, BYTES_HEADER).unwrap_or(0);
        }
        Ok(record)
    }

    fn decode(number: u64, payload: Option<&[u8]>) -> Result<Self, StorageError> {
        let stored_bytes = payload.map_or(0, <[u8]>::len) + KAFKA_OVERHEAD_BYTES;
        let messages = match payload {
            Some([VERSION, fields @ ..]) => return Self::decode_pack(number, stored_bytes, fields),
            None | Some([]) => Vec::new(),
            Some(single) => vec![record::decode(number, single)?],
        };
        Ok(Self { number, stored_bytes, mark: None, messages })
    }

    fn decode_pack(
        number: u64,
        stored_bytes: usize,
        mut rest: &[u8],
    ) -> Result<Self, StorageError> {
        let mark = Some(take(&mut rest)?);
        let mut messages = Vec::new();
        while !rest.is_empty() {
            let run: RunHeader<'_> = take(&mut rest)?;
            let qos =
                QoS::from_bits(run.qos).ok_or_else(|| damaged("a pack has an invalid QoS"))?;
            let body =
                rest.split_off(..run.batch_bytes).ok_or_else(|| damaged("a pack is truncated"))?;
            let batch = Arc::new(Batch::parse(Bytes::copy_from_slice(body))?);
            if messages.len() + batch.len() > MAX_PACK_MESSAGES {
                return Err(damaged("a pack has too many messages"));
            }
            let subscription_ids: Arc<[u32]> = Arc::from(run.subscription_ids);
            for index in 0..batch.len() {
                let source = SourceId { index: run.source.index + index as u32, ..run.source };
                let message = QueuedMessage {
                    seq: pack_start(number) + messages.len() as u64,
                    message: MessageRef::new(Arc::clone(&batch), index),
                    delivery: Delivery { qos, retain: run.retain },
                    subscription_ids: Arc::clone(&subscription_ids),
                    expires_at_ms: run.expires_at_ms,
                    group: run.group,
                    has_pubrec: false,
                };
                messages.push((source, message));
            }
        }
        Ok(Self { number, stored_bytes, mark, messages })
    }

    pub(super) fn summary(&self) -> RecordSummary {
        RecordSummary {
            number: self.number,
            messages: self.messages.len(),
            bytes: self.stored_bytes,
            mark: self.mark,
        }
    }

    /// The sequence number of the first message that was received at this time or later.
    pub(super) fn first_since(&self, time_ms: u64) -> Option<u64> {
        let mut messages = self.messages.iter().map(|(_, queued)| queued);
        let found = messages.find(|queued| queued.message.batch().received_at_ms() >= time_ms);
        found.map(|queued| queued.seq)
    }

    /// Returns the messages whose sequence numbers are at least `position`, and advances `position`
    /// past this record.
    pub(super) fn read_from(
        mut self,
        numbering: Numbering,
        position: &mut u64,
    ) -> Vec<(SourceId, QueuedMessage)> {
        if self.number < numbering.record_of(*position) {
            // The record was fetched before the stream was reopened at another offset.
            return Vec::new();
        }
        let start = match self.mark {
            Some(_) => pack_start(self.number),
            None => numbering.start_of(self.number, *position),
        };
        // An earlier build may have appended a single message after a pack. Renumber it like a
        // pack, or its sequence number would be below `position`, and it would be skipped.
        if let [(_, single)] = self.messages.as_mut_slice() {
            single.seq = start;
        }
        self.messages.retain(|(_, message)| message.seq >= *position);
        *position = numbering.start_of(self.number + 1, start);
        self.messages
    }
}

#[cfg(test)]
mod tests {
    use sluice_storage::{LogIncarnation, LogOffset, Position};
    use sluice_storage_testing::contract::batch_of;

    use super::*;

    const MARK: Mark = Mark { record: 4, messages: 30, bytes: 0 };

    /// The entries for all messages of one batch.
    fn entries(count: usize) -> Vec<QueueEntry> {
        let payloads: Vec<String> = (0..count).map(|number| number.to_string()).collect();
        let batch = batch_of("p", &Vec::from_iter(payloads.iter().map(String::as_str)), Some(60));
        let position = Position { partition: 0, offset: LogOffset::new(2) };
        let entry = |index| QueueEntry {
            source: SourceId { incarnation: LogIncarnation::new(9), position, index: index as u32 },
            message: MessageRef::new(Arc::clone(&batch), index),
            delivery: Delivery { qos: QoS::ExactlyOnce, retain: true },
            subscription_ids: Arc::from([7]),
            expires_at_ms: None,
            group: Some(GroupId::new(5)),
        };
        (0..count).map(entry).collect()
    }

    /// STO-14: the sequence numbers are part of message IDs, so they must not change either.
    #[test]
    fn the_stored_form_does_not_change() {
        let entries = entries(2);
        let body = entries[0].message.batch().body();
        // Version, mark (two numbers), source (four numbers), QoS, retain, one subscription ID
        // (count and value), no expiry, a group (flag and value), the length of the batch.
        let fields = [2, 4, 30, 9, 0, 2, 0, 2, 1, 1, 7, 0, 1, 5, body.len() as u8];
        let stored = [&fields[..], body].concat();
        assert_eq!(encode(MARK, &entries, usize::MAX), (stored.clone(), 2));
        let record = Record::decode(4, Some(&stored)).expect("decodes");
        assert_eq!((record.mark, record.messages[1].1.seq), (Some(MARK), 1_000_000_010_001));
        assert!(Record::decode(4, Some(&stored[..stored.len() - 1])).is_err());
    }

    #[test]
    fn messages_of_one_batch_keep_their_own_fields() {
        let mut entries = entries(16);
        entries[1].delivery.qos = QoS::AtMostOnce;
        entries[3].subscription_ids = Arc::from([]);
        entries[5].expires_at_ms = Some(1);
        entries[7].group = None;
        entries[9].source.position.offset += 1;
        entries.remove(12);
        let (pack, _) = encode(MARK, &entries, usize::MAX);
        let messages = Record::decode(1, Some(&pack)).expect("decodes").messages;
        assert_eq!(messages.len(), entries.len());
        for ((source, read), entry) in messages.iter().zip(&entries) {
            assert_eq!((*source, read.message.view()), (entry.source, entry.message.view()));
            assert_eq!((read.delivery, read.group), (entry.delivery, entry.group));
            assert_eq!(read.subscription_ids, entry.subscription_ids);
            assert_eq!(read.expires_at_ms, entry.expires_at_ms);
        }
    }

    #[test]
    fn a_pack_is_limited_in_messages_and_bytes() {
        assert_eq!(encode(MARK, &entries(3000), usize::MAX).1, MAX_PACK_MESSAGES);
        let runs: Vec<_> = entries(100).into_iter().step_by(2).collect();
        assert_eq!(encode(MARK, &runs, 1).1, 1);
        let (pack, count) = encode(MARK, &runs, 500);
        assert!((400..=500).contains(&pack.len()), "{} bytes", pack.len());
        assert_eq!(Record::decode(1, Some(&pack)).expect("decodes").messages.len(), count);
    }
}
