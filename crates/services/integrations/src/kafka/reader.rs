//! Reads records as a member of the consumer group, on a thread of its own.
//!
//! The reader polls the next batch while the current one is being stored, but hands it over only
//! after the commit. A rebalance also waits for that commit, and so repeats no record.

use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::{mem, ptr, slice, thread};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use rdkafka::Message as _;
use rdkafka::bindings::{rd_kafka_header_get_all, rd_kafka_message_headers};
use rdkafka::consumer::Consumer;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use rdkafka::message::BorrowedMessage;
use rdkafka::types::RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR as NO_ERROR;
use sluice_mqtt::disallowed::is_disallowed;
use sluice_telemetry::clock;
use tokio::sync::mpsc::{Receiver, Sender};

use super::group::{Group, GroupSettings};
use super::ledger::is_missing;
use super::offsets::offsets_of;
use super::turns::Round;
use crate::{FeedBatch, Message, MessageId};

/// An idle reader notices this late that it should stop.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The wait for the next batch can delay a commit by this much.
const READ_AHEAD_TIMEOUT: Duration = Duration::from_millis(10);

/// The other end of a [`crate::Feed`].
pub(super) struct Reader {
    pub(super) batches: Sender<FeedBatch>,
    pub(super) max_records: usize,
    pub(super) max_bytes: usize,
}

#[derive(Default)]
struct Batch {
    records: Vec<Message>,
    bytes: usize,
}

impl Reader {
    /// Reads until the feed is closed. Joins the group again whenever the partitions have changed, or
    /// Kafka lacks the next record.
    pub(super) fn run(
        &self,
        settings: &GroupSettings,
        mut completed: Receiver<usize>,
    ) -> Result<(), String> {
        while !completed.is_closed() {
            let group = Group::open(settings.clone()).map_err(|error| error.reason)?;
            group.join().map_err(|error| error.reason)?;
            let commits = &group.consumer.context().commits;
            commits.lock().completed = Some(completed);
            let read = self.read(&group);
            completed = commits.lock().completed.take().expect("it was set above");
            match read {
                Err(error) if needs_new_offset(&error) => thread::sleep(POLL_TIMEOUT),
                read => read.map_err(|error| error.to_string())?,
            }
        }
        Ok(())
    }

    fn read(&self, group: &Group) -> Result<(), KafkaError> {
        let (consumer, context) = (&group.consumer, group.consumer.context());
        let ledger = &group.settings.ledger;
        let (mut next, mut round, mut is_member) = (Batch::default(), Round::default(), false);
        while !context.commits.lock().is_closed() && !ledger.lock().must_rejoin {
            if context.has_rebalanced.swap(false, Ordering::Relaxed) {
                // All partitions were revoked. Their next owners read these records again.
                (next, is_member) = (Batch::default(), true);
                round.end(consumer)?;
            }
            self.fill(group, &mut next, POLL_TIMEOUT)?;
            if !is_member || context.has_rebalanced.load(Ordering::Relaxed) {
                continue;
            }
            round.add_batch(consumer, &next.records, self.is_full(&next))?;
            let records = Arc::new(mem::take(&mut next).records);
            let ends = offsets_of(&consumer.position()?)?;
            ledger.lock().reached.extend(ends.clone());
            context.commits.lock().begin(Arc::clone(&records), ends);
            if self.batches.blocking_send(Ok(records)).is_err() {
                break;
            }
            let filled = self.fill(group, &mut next, READ_AHEAD_TIMEOUT);
            context.commits.lock().finish(consumer).and(filled)?;
        }
        Ok(())
    }

    fn is_full(&self, batch: &Batch) -> bool {
        batch.records.len() >= self.max_records || batch.bytes >= self.max_bytes
    }

    /// Waits only for the first record. Returns at a rebalance, at the latest.
    fn fill(&self, group: &Group, batch: &mut Batch, wait: Duration) -> Result<(), KafkaError> {
        while !self.is_full(batch) {
            let timeout = if batch.records.is_empty() { wait } else { Duration::ZERO };
            let record = match group.consumer.poll(timeout) {
                Some(Ok(record)) => record,
                Some(Err(error)) if !is_about_connection(&error) => return Err(error),
                Some(Err(_)) | None => break,
            };
            let message = to_message(&record);
            let size = |pair: &(String, String)| size_of_val(pair) + pair.0.len() + pair.1.len();
            batch.bytes += message.user_properties.iter().map(size).sum::<usize>();
            batch.bytes += record.key_len() + record.payload_len();
            batch.records.push(message);
        }
        Ok(())
    }
}

/// Only a new join decides where a partition continues, and counts what was lost.
fn needs_new_offset(error: &KafkaError) -> bool {
    matches!(error, KafkaError::MessageConsumption(code) if *code == RDKafkaErrorCode::AutoOffsetReset || is_missing(*code))
}

/// librdkafka reconnects by itself. A lasting failure shows when the lag is measured.
fn is_about_connection(error: &KafkaError) -> bool {
    matches!(
        error,
        KafkaError::MessageConsumption(
            RDKafkaErrorCode::AllBrokersDown
                | RDKafkaErrorCode::BrokerTransportFailure
                | RDKafkaErrorCode::OperationTimedOut
                | RDKafkaErrorCode::Resolve
        )
    )
}

fn to_message(record: &BorrowedMessage<'_>) -> Message {
    let now_ms = clock::wall_ms();
    let received_ms = record.timestamp().to_millis().map_or(now_ms, |ms| now_ms.min(ms as u64));
    let (incarnation, seq) = (record.partition() as u64, record.offset() as u64);
    Message {
        id: MessageId { incarnation, seq, received_ms },
        topic: record.topic().to_owned(),
        payload: Bytes::copy_from_slice(record.payload().unwrap_or_default()),
        qos: 1,
        correlation_data: record.key().map(Bytes::copy_from_slice),
        user_properties: (0..).map_while(|index| header(record, index)).map(to_text).collect(),
        received_ms,
        ..Message::default()
    }
}

fn to_text((name, value): (&CStr, &[u8])) -> (String, String) {
    let name = name.to_string_lossy();
    match str::from_utf8(value).ok().filter(|text| !is_disallowed(text)) {
        Some(text) => (name.into_owned(), text.to_owned()),
        None => (format!("{name}.base64"), STANDARD.encode(value)),
    }
}

#[expect(unsafe_code, reason = "rdkafka's own accessor panics if a name is not UTF-8")]
fn header<'a>(record: &'a BorrowedMessage<'_>, index: usize) -> Option<(&'a CStr, &'a [u8])> {
    let (mut headers, mut name, mut value, mut len) =
        (ptr::null_mut(), ptr::null(), ptr::null(), 0);
    // SAFETY: the record owns its headers. After a success, `name` ends with a zero byte, and `value`
    // is null or has `len` bytes.
    unsafe {
        if rd_kafka_message_headers(record.ptr(), &mut headers) != NO_ERROR
            || rd_kafka_header_get_all(headers, index, &mut name, &mut value, &mut len) != NO_ERROR
        {
            return None;
        }
        let value = if value.is_null() { &[] } else { slice::from_raw_parts(value.cast(), len) };
        Some((CStr::from_ptr(name), value))
    }
}
