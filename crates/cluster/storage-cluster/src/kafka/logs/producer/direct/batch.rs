//! The batches of one log: their sequence numbers, and what Kafka's answers mean for them
//! (docs/decisions/020 and 021). No I/O.

use bytes::{Bytes, BytesMut};
use kafka_protocol::ResponseError;
use kafka_protocol::records::{
    Compression, NO_PARTITION_LEADER_EPOCH, Record, RecordBatchEncoder, RecordEncodeOptions,
    TimestampType,
};
use sluice_cluster_services::{LogId, NewRecord, WriteError, Written};
use sluice_telemetry::clock;
use tokio::time::Instant;

use crate::kafka::format::CONTROL_HEADER;
use crate::kafka::logs::client::number_at;
use crate::kafka::logs::producer::backlog::log_refusal;

/// A log takes a new producer ID here, long before its sequence numbers would wrap.
const LAST_SEQUENCE: i32 = 1 << 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProducerId {
    pub(super) id: i64,
    pub(super) epoch: i16,
}

/// The offset of a batch, or why it has none. A lost answer is a `NetworkException`.
pub(super) type Answer = Result<u64, ResponseError>;

/// Kafka counts sequence numbers per producer ID and log. So each log changes its ID by itself.
#[derive(Clone, Copy, Debug, Default)]
enum Sequence {
    #[default]
    Unused,
    Next(ProducerId, i32),
    /// This log must never use the ID again.
    Spent(ProducerId),
}

#[derive(Default)]
struct Batch {
    /// With their indexes in the log's request.
    records: Vec<(usize, NewRecord)>,
    /// Every attempt has the same sequence numbers, by which Kafka recognizes a duplicate.
    encoded: Option<Bytes>,
    /// An earlier attempt may have stored the batch.
    is_in_doubt: bool,
}

#[derive(Default)]
pub(super) struct Batches {
    sequence: Sequence,
    current: Option<Batch>,
}

impl Batches {
    pub(super) fn has_batch(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn has_spent(&self, producer: ProducerId) -> bool {
        matches!(self.sequence, Sequence::Spent(spent) if spent == producer)
    }

    pub(super) fn begin(&mut self, records: Vec<(usize, NewRecord)>) {
        debug_assert!(!self.has_batch());
        self.current = (!records.is_empty()).then(|| Batch { records, ..Batch::default() });
    }

    /// The bytes to send. `None` without a batch, or if the log has spent even the `newest` ID.
    pub(super) fn encoded(
        &mut self,
        log: LogId,
        newest: ProducerId,
        compression: Compression,
    ) -> Option<Bytes> {
        let Batch { records, encoded, .. } = self.current.as_mut()?;
        let (producer, first) = match self.sequence {
            Sequence::Next(producer, first) => (producer, first),
            Sequence::Spent(spent) if spent == newest => return None,
            Sequence::Unused | Sequence::Spent(_) => (newest, 0),
        };
        self.sequence = Sequence::Next(producer, first);
        let now = Instant::now();
        for (_, record) in records.iter_mut() {
            if record.mark_if_late(now) {
                *encoded = None;
            }
        }
        let encode = || encode(log, records, producer, first, compression);
        Some(encoded.get_or_insert_with(encode).clone())
    }

    /// Returns the outcomes of the records, or `None` if the batch must be sent again.
    pub(super) fn settle(&mut self, log: LogId, answer: Answer) -> Option<Vec<(usize, Written)>> {
        let (Some(batch), Sequence::Next(producer, first)) = (&mut self.current, self.sequence)
        else {
            unreachable!("only a batch that was sent gets an answer")
        };
        let outcome = match answer {
            Ok(offset) => Ok(offset),
            // Even a broker that is no longer the leader may have passed the batch on.
            Err(error) if error.is_retriable() && error != ResponseError::CorruptMessage => {
                batch.is_in_doubt = true;
                return None;
            }
            // Kafka has forgotten an idle producer. In contrast, `OutOfOrderSequenceNumber` means
            // that earlier records are missing, so their writers must not continue.
            Err(ResponseError::UnknownProducerId) if !batch.is_in_doubt && first > 0 => {
                (self.sequence, batch.encoded) = (Sequence::Spent(producer), None);
                return None;
            }
            Err(error) => {
                log_refusal(log, &error);
                let is_absent = !batch.is_in_doubt && refuses_the_records(error);
                Err(if is_absent { WriteError::NotStored } else { WriteError::InDoubt })
            }
        };
        let records = self.current.take()?.records;
        self.sequence = match first + records.len() as i32 {
            next @ ..LAST_SEQUENCE if outcome.is_ok() => Sequence::Next(producer, next),
            _ => Sequence::Spent(producer),
        };
        let written = |place: u64| outcome.map(|offset| number_at(offset + place));
        Some(records.iter().zip(0..).map(|((index, _), place)| (*index, written(place))).collect())
    }
}

fn refuses_the_records(error: ResponseError) -> bool {
    matches!(
        error,
        ResponseError::MessageTooLarge
            | ResponseError::RecordListTooLarge
            | ResponseError::InvalidRecord
            | ResponseError::PolicyViolation
    )
}

fn encode(
    log: LogId,
    records: &[(usize, NewRecord)],
    producer: ProducerId,
    first_sequence: i32,
    compression: Compression,
) -> Bytes {
    let timestamp = clock::wall_ms() as i64;
    // Kafka takes a null value as a deletion.
    let or_null = |bytes: &Bytes| (!bytes.is_empty()).then(|| bytes.clone());
    let header = || ("sluice".into(), Some(Bytes::from_static(CONTROL_HEADER)));
    let content_bytes = records.iter().map(|(_, it)| it.key.len() + it.value.len()).sum();
    let records: Vec<_> = (records.iter().zip(0..))
        .map(|((_, record), place)| Record {
            transactional: false,
            control: false,
            delete_horizon: false,
            partition_leader_epoch: NO_PARTITION_LEADER_EPOCH,
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            timestamp_type: TimestampType::Creation,
            offset: i64::from(place),
            sequence: first_sequence + place,
            timestamp,
            key: or_null(&record.key),
            value: or_null(&record.value),
            headers: (log == LogId::CONTROL).then(header).into_iter().collect(),
        })
        .collect();
    let encode_with = |compression| {
        let mut batch = BytesMut::with_capacity(content_bytes + 64 * (1 + records.len()));
        let options = RecordEncodeOptions { version: 2, compression };
        RecordBatchEncoder::encode(&mut batch, &records, &options)
            .expect("a batch is smaller than 2 GiB, and all codecs are built in");
        batch.freeze()
    };
    let batch = encode_with(compression);
    // Compression makes random bytes longer, perhaps too long for the topic.
    let has_grown = compression != Compression::None && batch.len() > content_bytes;
    if has_grown { encode_with(Compression::None) } else { batch }
}

#[cfg(test)]
mod tests {
    use kafka_protocol::records::RecordBatchDecoder;

    use super::*;

    const LOG: LogId = LogId::CONTROL;
    const OLD: ProducerId = ProducerId { id: 1, epoch: 0 };
    const NEW: ProducerId = ProducerId { id: 2, epoch: 0 };

    /// Returns the producer ID and the sequence number of the next attempt.
    fn send(batches: &mut Batches, newest: ProducerId) -> Option<(i64, i32)> {
        if !batches.has_batch() {
            batches.begin(vec![(0, NewRecord::new("a")), (2, NewRecord::new("b"))]);
        }
        let mut bytes = batches.encoded(LOG, newest, Compression::None)?;
        let records = RecordBatchDecoder::decode(&mut bytes).unwrap().records;
        assert!(bytes.is_empty() && records.len() == 2);
        Some((records[0].producer_id, records[0].sequence))
    }

    fn in_flight(sequence: i32) -> Batches {
        let mut batches = Batches { sequence: Sequence::Next(OLD, sequence), current: None };
        assert_eq!(send(&mut batches, OLD), Some((1, sequence)));
        batches
    }

    #[test]
    fn a_retry_keeps_its_numbers_even_if_there_is_a_newer_id() {
        let mut batches = in_flight(4);
        assert_eq!(batches.settle(LOG, Err(ResponseError::NotLeaderOrFollower)), None);
        assert_eq!(send(&mut batches, NEW), Some((1, 4)));
        let outcomes = batches.settle(LOG, Ok(7)).unwrap();
        assert_eq!(outcomes, [(0, Ok(number_at(7))), (2, Ok(number_at(8)))]);
        assert_eq!(send(&mut batches, NEW), Some((1, 6)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_retry_marks_its_records_and_keeps_its_numbers() {
        let second = std::time::Duration::from_secs(1);
        let mut batches = Batches { sequence: Sequence::Next(OLD, 4), current: None };
        let timely =
            NewRecord { late_from: Some(Instant::now() + second), ..NewRecord::new("a\0") };
        batches.begin(vec![(0, timely), (1, NewRecord::new("b\0"))]);
        for expected in ["a\0", "a\x01", "a\x01"] {
            let mut bytes = batches.encoded(LOG, OLD, Compression::None).unwrap();
            let records = RecordBatchDecoder::decode(&mut bytes).unwrap().records;
            let sent: Vec<_> =
                records.into_iter().map(|it| (it.sequence, it.value.unwrap())).collect();
            assert_eq!(sent, [(4, expected.into()), (5, "b\0".into())]);
            assert_eq!(batches.settle(LOG, Err(ResponseError::NetworkException)), None);
            tokio::time::advance(second).await;
        }
    }

    #[test]
    fn the_numbers_of_a_failed_batch_are_never_used_again() {
        for (has_lost_answer, error, outcome) in [
            (false, ResponseError::MessageTooLarge, WriteError::NotStored),
            (true, ResponseError::MessageTooLarge, WriteError::InDoubt),
            (true, ResponseError::UnknownProducerId, WriteError::InDoubt),
            (true, ResponseError::DuplicateSequenceNumber, WriteError::InDoubt),
            (false, ResponseError::OutOfOrderSequenceNumber, WriteError::InDoubt),
            (false, ResponseError::UnknownServerError, WriteError::InDoubt),
        ] {
            let mut batches = in_flight(4);
            if has_lost_answer {
                assert_eq!(batches.settle(LOG, Err(ResponseError::NetworkException)), None);
            }
            let outcomes = batches.settle(LOG, Err(error)).unwrap();
            assert_eq!(outcomes, [(0, Err(outcome)), (2, Err(outcome))], "{error}");
            assert_eq!((send(&mut batches, OLD), send(&mut batches, NEW)), (None, Some((2, 0))));
        }
    }

    #[test]
    fn a_forgotten_or_exhausted_id_is_replaced() {
        let mut forgotten = in_flight(4);
        assert_eq!(forgotten.settle(LOG, Err(ResponseError::UnknownProducerId)), None);
        let mut exhausted = in_flight(LAST_SEQUENCE - 1);
        assert!(exhausted.settle(LOG, Ok(0)).is_some());
        for mut batches in [forgotten, exhausted] {
            assert_eq!((send(&mut batches, OLD), send(&mut batches, NEW)), (None, Some((2, 0))));
        }
    }
}
