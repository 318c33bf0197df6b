//! The format of records in the log topic, the table topics and the state topic.
//!
//! Each record has a header with its kind, the ID of the run (the node process) that wrote it, and
//! a number. The payload depends on the kind:
//!
//! ```text
//! header `sluice`: version u8 · kind u8 · writer u64 · number u64, little endian
//!
//! kind         payload                                               number
//! Publishes    the batch                                             writer's append counter
//! PublishesWithRetained
//!              count u32 · index u32 of each retained message ·      as above
//!              the batch
//! Addressed    metadata length u32 · metadata · the batch            as above
//! Moved        as Addressed, with the source queue of each copy in   as above
//!              the metadata
//! Rows         the rows of one `put`                                 writer's put counter
//! UnsyncedRows as above                                              as above
//! TableRow     version u8 · value; no payload if deleted             position in the log
//! State        version u8 · fields                                   a commit's position, or 0
//! Membership   version u8 · fields · flag u8 in a pause request      monotonic time in ms, or 0
//! ```

use std::sync::Arc;

use bytes::Bytes;
use rdkafka::message::{Header, Headers, Message, OwnedHeaders};
use serde::{Deserialize, Serialize};
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::cluster::{Members, MembershipRecord};
use sluice_storage::{
    AddressedCopy, AddressedRecord, Batch, CopyOrigin, DecisionKey, DecisionSubject, Epoch,
    GroupId, Incarnation, LogIncarnation, LogItem, LogOffset, MessageRef, MovedFrom, Position,
    QueueKey, Row, RunId, SourceQueue, StorageError, Table, retained_row_with_publisher,
};

/// The queue from which a copy was moved, and its sequence number there.
type SourceEntry = (Arc<SourceQueue>, u64);

/// The version byte of all formats in this module. Records of another version are rejected.
const VERSION: u8 = 1;
const HEADER_NAME: &str = "sluice";
const HEADER_BYTES: usize = 18;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordKind {
    /// Messages that were published.
    Publishes = 1,
    /// Copies of messages that a node has addressed to one queue: retained messages for a
    /// new subscription, imported messages, or messages of a shared group. This kind also records
    /// that a rate limit has refused a copy, so that a replay of the log drops the same copy. See
    /// [`LogItem::Addressed`] for the meaning of a record without copies.
    Addressed = 2,
    /// The rows of one `TableStore::put`, in the log.
    Rows = 3,
    /// A row in its table's topic.
    TableRow = 4,
    /// A record of the state topic.
    State = 5,
    /// Rows that may be lost in a restart: they are applied, but not copied to their table's topic.
    UnsyncedRows = 6,
    /// A node joins, leaves, sends a heartbeat or a pause request, or declares another node failed.
    Membership = 7,
    /// Like `Publishes`, but some of the messages set or delete a retained message.
    PublishesWithRetained = 8,
    /// Like `Addressed`, but for messages of a shared group that move from other queues to this
    /// one.
    Moved = 9,
}

/// The header of every record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    pub(super) kind: RecordKind,
    /// The ID of the run that wrote the record.
    pub(super) writer: RunId,
    /// A counter, a log position or a time, depending on `kind` (see the module comment).
    pub(super) number: u64,
}

impl RecordHeader {
    pub(super) fn to_headers(self) -> OwnedHeaders {
        let mut bytes = [0_u8; HEADER_BYTES];
        bytes[0] = VERSION;
        bytes[1] = self.kind as u8;
        bytes[2..10].copy_from_slice(&self.writer.get().to_le_bytes());
        bytes[10..].copy_from_slice(&self.number.to_le_bytes());
        let header = Header { key: HEADER_NAME, value: Some(&bytes) };
        OwnedHeaders::new_with_capacity(1).insert(header)
    }

    /// Returns `None` if another program wrote the record.
    pub(super) fn of<M: Message>(message: &M) -> Result<Option<Self>, StorageError> {
        let Some(headers) = message.headers() else { return Ok(None) };
        let header = headers.iter().find(|header| header.key == HEADER_NAME);
        let Some(value) = header.and_then(|header| header.value) else { return Ok(None) };
        Self::decode(value).map(Some)
    }

    pub(super) fn decode(value: &[u8]) -> Result<Self, StorageError> {
        let bytes: &[u8; HEADER_BYTES] =
            value.try_into().map_err(|_| damaged("a record header has the wrong size"))?;
        if bytes[0] != VERSION {
            return Err(damaged(&format!("a record has unknown version {}", bytes[0])));
        }
        let kind = match bytes[1] {
            1 => RecordKind::Publishes,
            2 => RecordKind::Addressed,
            3 => RecordKind::Rows,
            4 => RecordKind::TableRow,
            5 => RecordKind::State,
            6 => RecordKind::UnsyncedRows,
            7 => RecordKind::Membership,
            8 => RecordKind::PublishesWithRetained,
            9 => RecordKind::Moved,
            other => return Err(damaged(&format!("a record has unknown kind {other}"))),
        };
        let u64_at = |index: usize| {
            let mut eight = [0_u8; 8];
            eight.copy_from_slice(&bytes[index..index + 8]);
            u64::from_le_bytes(eight)
        };
        Ok(Self { kind, writer: RunId::new(u64_at(2)), number: u64_at(10) })
    }
}

// === addressed copies ===

#[derive(Serialize, Deserialize)]
struct AddressedMetadata<'a> {
    queue_kind: u8,
    queue: &'a str,
    incarnation: Incarnation,
    copies: Vec<CopyFields>,
}

/// The stored form of an [`AddressedCopy`].
#[derive(Serialize, Deserialize)]
struct CopyFields {
    qos: u8,
    retain: bool,
    subscription_ids: Vec<u32>,
    /// Set only if the message belongs to a shared group, or if a rate limit has refused the copy.
    decision: Option<DecisionFields>,
}

/// The stored form of a [`DecisionKey`]. For a moved copy, `offset` and `index` are 0.
#[derive(Serialize, Deserialize)]
struct DecisionFields {
    offset: LogOffset,
    index: u32,
    subject: DecisionSubject,
}

#[derive(Serialize, Deserialize)]
struct MovedMetadata<'a> {
    #[serde(borrow)]
    addressed: AddressedMetadata<'a>,
    /// Kind, name, incarnation and epoch of each queue that copies move from.
    #[serde(borrow)]
    sources: Vec<(u8, &'a str, Incarnation, Option<Epoch>)>,
    /// For each copy, the index of its queue in `sources` and its sequence number in that queue.
    /// `None` if the copy was not moved.
    entries: Vec<Option<(u32, u64)>>,
}

fn queue_kind(queue: &QueueKey) -> u8 {
    match queue {
        QueueKey::Device(_) => 0,
        QueueKey::DeviceGroup(_) => 1,
        QueueKey::Application(_) => 2,
        QueueKey::ApplicationGroup(_) => 3,
    }
}

fn queue_key(kind: u8, name: &str) -> Result<QueueKey, StorageError> {
    match kind {
        0 => Ok(QueueKey::Device(ClientId::new(name))),
        1 => Ok(QueueKey::DeviceGroup(Arc::from(name))),
        2 => Ok(QueueKey::Application(ClientId::new(name))),
        3 => Ok(QueueKey::ApplicationGroup(Arc::from(name))),
        other => Err(damaged(&format!("a queue has unknown kind {other}"))),
    }
}

/// Returns the kind and the payload of the record.
pub(super) fn encode_addressed(
    to: &QueueKey,
    incarnation: Incarnation,
    batch: &Batch,
    copies: &[AddressedCopy],
) -> (RecordKind, Vec<u8>) {
    let copy_fields = |copy: &AddressedCopy| {
        let Delivery { qos, retain } = copy.delivery;
        let decision = match &copy.origin {
            CopyOrigin::RetainedOrImported => None,
            CopyOrigin::Decided(DecisionKey { position, index, subject }) => {
                Some(DecisionFields { offset: position.offset, index: *index, subject: *subject })
            }
            CopyOrigin::Moved(MovedFrom { group, .. }) => Some(DecisionFields {
                offset: LogOffset::ZERO,
                index: 0,
                subject: DecisionSubject::group(*group),
            }),
        };
        let subscription_ids = copy.subscription_ids.to_vec();
        CopyFields { qos: qos.bits(), retain, subscription_ids, decision }
    };
    let addressed = AddressedMetadata {
        queue_kind: queue_kind(to),
        queue: to.name(),
        incarnation,
        copies: copies.iter().map(copy_fields).collect(),
    };
    let (kind, metadata) = if copies.iter().any(|copy| moved_from(copy).is_some()) {
        (RecordKind::Moved, encode(&moved_metadata(addressed, copies)))
    } else {
        (RecordKind::Addressed, encode(&addressed))
    };
    let mut payload = Vec::with_capacity(4 + metadata.len() + batch.body().len());
    payload.extend_from_slice(&(metadata.len() as u32).to_le_bytes());
    payload.extend_from_slice(&metadata);
    payload.extend_from_slice(batch.body());
    (kind, payload)
}

fn moved_from(copy: &AddressedCopy) -> Option<&MovedFrom> {
    match &copy.origin {
        CopyOrigin::Moved(moved_from) => Some(moved_from),
        CopyOrigin::RetainedOrImported | CopyOrigin::Decided(_) => None,
    }
}

fn moved_metadata<'a>(
    addressed: AddressedMetadata<'a>,
    copies: &'a [AddressedCopy],
) -> MovedMetadata<'a> {
    let mut sources: Vec<&SourceQueue> = Vec::new();
    let mut entries = Vec::with_capacity(copies.len());
    for copy in copies {
        entries.push(moved_from(copy).map(|MovedFrom { from, seq, .. }| {
            let known = sources.iter().position(|source| **source == **from);
            let index = known.unwrap_or_else(|| {
                sources.push(from);
                sources.len() - 1
            });
            (index as u32, *seq)
        }));
    }
    let source_fields = |source: &&'a SourceQueue| {
        (queue_kind(&source.queue), source.queue.name(), source.incarnation, source.epoch)
    };
    MovedMetadata { addressed, sources: sources.iter().map(source_fields).collect(), entries }
}

/// Returns the queue and the sequence number from which each copy of a `Moved` record was moved.
fn decode_source_entries(
    metadata: &MovedMetadata<'_>,
) -> Result<Vec<Option<SourceEntry>>, StorageError> {
    let mut sources = Vec::with_capacity(metadata.sources.len());
    for (kind, name, incarnation, epoch) in &metadata.sources {
        let queue = queue_key(*kind, name)?;
        sources.push(Arc::new(SourceQueue { queue, incarnation: *incarnation, epoch: *epoch }));
    }
    let decode_one = |entry: &Option<(u32, u64)>| {
        let Some((index, seq)) = *entry else { return Ok(None) };
        let from = sources.get(index as usize).cloned();
        let from = from.ok_or_else(|| damaged("a moved copy has no source"))?;
        Ok(Some((from, seq)))
    };
    metadata.entries.iter().map(decode_one).collect()
}

fn decode_addressed(kind: RecordKind, payload: &[u8]) -> Result<LogItem, StorageError> {
    let truncated = || damaged("the metadata of addressed copies is truncated");
    let (length, rest) = payload.split_first_chunk::<4>().ok_or_else(truncated)?;
    let length = u32::from_le_bytes(*length) as usize;
    let (metadata, body) = rest.split_at_checked(length).ok_or_else(truncated)?;
    let (metadata, entries) = if kind == RecordKind::Moved {
        let metadata: MovedMetadata<'_> = decode(metadata, "a record of moved copies")?;
        let entries = decode_source_entries(&metadata)?;
        (metadata.addressed, entries)
    } else {
        (decode(metadata, "a record of addressed copies")?, Vec::new())
    };
    let mut entries = entries.into_iter();
    let mut copies = Vec::with_capacity(metadata.copies.len());
    for CopyFields { qos, retain, subscription_ids, decision } in metadata.copies {
        let qos =
            QoS::from_bits(qos).ok_or_else(|| damaged("an addressed copy has no valid QoS"))?;
        let origin = match (decision, entries.next().flatten()) {
            (None, None) => CopyOrigin::RetainedOrImported,
            (Some(DecisionFields { offset, index, subject }), None) => {
                let position = Position { partition: 0, offset };
                CopyOrigin::Decided(DecisionKey { position, index, subject })
            }
            (Some(DecisionFields { subject, .. }), Some((from, seq))) => {
                CopyOrigin::Moved(MovedFrom { from, seq, group: GroupId::new(subject.get()) })
            }
            (None, Some(_)) => return Err(damaged("a moved copy has no group")),
        };
        copies.push(AddressedCopy {
            delivery: Delivery { qos, retain },
            subscription_ids: Arc::from(subscription_ids),
            origin,
        });
    }
    let to = queue_key(metadata.queue_kind, metadata.queue)?;
    let batch = Arc::new(Batch::parse(Bytes::copy_from_slice(body))?);
    if batch.len() != copies.len() {
        return Err(damaged("a record has different numbers of addressed copies and messages"));
    }
    let copies = Arc::from(copies);
    Ok(LogItem::Addressed(AddressedRecord::new(to, metadata.incarnation, batch, copies)))
}

/// Decodes a record of messages.
pub(super) fn decode_messages(kind: RecordKind, payload: &[u8]) -> Result<LogItem, StorageError> {
    let body = match kind {
        RecordKind::Addressed | RecordKind::Moved => return decode_addressed(kind, payload),
        RecordKind::PublishesWithRetained => split_retained_indices(payload)?.1,
        _ => payload,
    };
    Ok(LogItem::Publishes(Arc::new(Batch::parse(Bytes::copy_from_slice(body))?)))
}

// === publishes with retained messages ===

pub(super) fn encode_publishes_with_retained(retained: &[u32], batch: &Batch) -> Vec<u8> {
    let mut payload = Vec::with_capacity(4 + 4 * retained.len() + batch.body().len());
    payload.extend_from_slice(&(retained.len() as u32).to_le_bytes());
    retained.iter().for_each(|index| payload.extend_from_slice(&index.to_le_bytes()));
    payload.extend_from_slice(batch.body());
    payload
}

/// Returns the indices of the retained messages, and the batch.
fn split_retained_indices(payload: &[u8]) -> Result<(&[[u8; 4]], &[u8]), StorageError> {
    let truncated = || damaged("a record of retained messages is truncated");
    let (count, rest) = payload.split_first_chunk::<4>().ok_or_else(truncated)?;
    let count = u32::from_le_bytes(*count) as usize;
    let (indices, body) = rest.split_at_checked(count.saturating_mul(4)).ok_or_else(truncated)?;
    Ok((indices.as_chunks::<4>().0, body))
}

/// The rows that a `PublishesWithRetained` record sets or deletes, in order. A deletion has a value
/// too, which names its publisher, so that an outdated deletion can be ignored. See
/// [`retained_row_with_publisher`].
pub(super) fn retained_rows(payload: &[u8], batch: &Arc<Batch>) -> Result<Vec<Row>, StorageError> {
    let (indices, _) = split_retained_indices(payload)?;
    let row = |index: &[u8; 4]| {
        let index = u32::from_le_bytes(*index) as usize;
        if index >= batch.len() {
            return Err(damaged("a retained message is not in its batch"));
        }
        Ok(retained_row_with_publisher(&MessageRef::new(Arc::clone(batch), index)))
    };
    indices.iter().map(row).collect()
}

// === rows ===

/// Table, key and value.
type RowFields<'a> = (u8, &'a [u8], Option<&'a [u8]>);

pub(super) fn encode_rows(rows: &[Row]) -> Vec<u8> {
    encode(&rows.iter().map(row_fields).collect::<Vec<_>>())
}

fn row_fields(row: &Row) -> RowFields<'_> {
    (row.table as u8, &row.key, row.value.as_deref())
}

pub(super) fn decode_rows(payload: &[u8]) -> Result<Vec<Row>, StorageError> {
    let rows: Vec<RowFields<'_>> = decode(payload, "a record of rows")?;
    let row = |(table, key, value): RowFields<'_>| {
        let table = Table::from_number(table);
        let table = table.ok_or_else(|| damaged("a row belongs to an unknown table"))?;
        let key = Bytes::copy_from_slice(key);
        Ok(Row { table, key, value: value.map(Bytes::copy_from_slice) })
    };
    rows.into_iter().map(row).collect()
}

/// Encodes a row's value for its table's topic. Deleted rows have no payload there.
pub(super) fn encode_value(value: &[u8]) -> Vec<u8> {
    let mut payload = Vec::with_capacity(1 + value.len());
    payload.push(VERSION);
    payload.extend_from_slice(value);
    payload
}

pub(super) fn decode_value(payload: &[u8]) -> Result<Bytes, StorageError> {
    match payload.split_first() {
        Some((&VERSION, value)) => Ok(Bytes::copy_from_slice(value)),
        _ => Err(damaged("a row has an unknown version")),
    }
}

// === records of the state topic ===

/// The key prefix of [`PinnedProperties`] records in the state topic.
pub(super) const PINNED_KEY: &str = "pinned";

/// The key prefix of the `DataFormat` records: one text record for each format ever written.
pub(super) const FORMAT_KEY: &str = "format";

/// Properties of the cluster that are fixed at its first start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PinnedProperties {
    /// A random number that distinguishes this log from earlier ones that were deleted.
    pub(super) incarnation: LogIncarnation,
    /// The number of partitions of each topic.
    pub(super) partitions: Vec<(String, u32)>,
}

/// How far a node has processed the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Commit {
    /// The dispatcher has processed all records below this position.
    pub(super) position: LogOffset,
    /// All rows below this position are in their table topics.
    pub(super) tables_written_below: LogOffset,
    /// The cluster members at `position`.
    pub(super) members: Members,
    /// The dispatcher's state at `position`.
    pub(super) state: Vec<u8>,
}

/// A membership record that makes or withdraws a [request](sluice_storage::Backpressure) to pause
/// publishers.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PauseRequest {
    /// A heartbeat that changes nothing. Earlier builds read only this field.
    heartbeat: MembershipRecord,
    pub(super) wants_pause: bool,
}

impl PauseRequest {
    pub(super) fn new(node: &str, wants_pause: bool) -> Self {
        let heartbeat = MembershipRecord::Heartbeat {
            node: node.into(),
            commit: LogOffset::ZERO,
            tables_written_below: LogOffset::ZERO,
        };
        Self { heartbeat, wants_pause }
    }

    /// Returns `None` for any other membership record.
    pub(super) fn decode(payload: &[u8]) -> Option<Self> {
        let request: Self = decode_state(payload).ok()?;
        matches!(request.heartbeat, MembershipRecord::Heartbeat { commit: LogOffset::ZERO, .. })
            .then_some(request)
    }
}

/// Encodes a version byte and the fields. This encoding is used for the state topic, for membership
/// records and for application logs.
pub(super) fn encode_state<T: Serialize>(state: &T) -> Vec<u8> {
    encode_state_with_capacity(state, 0)
}

/// Like [`encode_state`], for callers that know the approximate size of the result.
pub(super) fn encode_state_with_capacity<T: Serialize>(state: &T, capacity: usize) -> Vec<u8> {
    let mut payload = Vec::with_capacity(capacity);
    payload.push(VERSION);
    postcard::to_io(state, payload).expect("serializing plain data into a `Vec` cannot fail")
}

pub(super) fn decode_state<'a, T: Deserialize<'a>>(payload: &'a [u8]) -> Result<T, StorageError> {
    match payload.split_first() {
        Some((&VERSION, fields)) => decode(fields, "a state record"),
        _ => Err(damaged("a state record has an unknown version")),
    }
}

fn encode<T: Serialize>(fields: &T) -> Vec<u8> {
    postcard::to_stdvec(fields).expect("serializing plain data into a `Vec` cannot fail")
}

fn decode<'a, T: Deserialize<'a>>(bytes: &'a [u8], kind: &str) -> Result<T, StorageError> {
    postcard::from_bytes(bytes).map_err(|error| damaged(&format!("cannot decode {kind}: {error}")))
}

pub(super) fn damaged(text: &str) -> StorageError {
    StorageError::Damaged(text.to_owned())
}

#[cfg(test)]
mod tests {
    use sluice_storage_testing::contract::batch_of;

    use super::*;

    #[test]
    fn decoding_returns_what_was_encoded() {
        let to = QueueKey::Device(ClientId::new("{ö} "));
        let delivery = Delivery { qos: QoS::ExactlyOnce, retain: true };
        let position = Position { partition: 0, offset: LogOffset::MAX };
        let decided =
            CopyOrigin::Decided(DecisionKey::for_group(position, 3, GroupId::new(u64::MAX)));
        let subscription_ids: Arc<[u32]> = Arc::from([1_u32, 268_435_455]);
        let from = SourceQueue {
            queue: QueueKey::DeviceGroup(Arc::from("g")),
            incarnation: Incarnation::new(4),
            epoch: Some(Epoch::new(8)),
        };
        let moved = CopyOrigin::Moved(MovedFrom {
            from: Arc::new(from),
            seq: u64::MAX,
            group: GroupId::new(5),
        });
        let batch = batch_of("node", &["a"], Some(9));
        for (origin, expected_kind) in [
            (CopyOrigin::RetainedOrImported, RecordKind::Addressed),
            (decided, RecordKind::Addressed),
            (moved, RecordKind::Moved),
        ] {
            let subscription_ids = Arc::clone(&subscription_ids);
            let copies: Arc<[AddressedCopy]> =
                Arc::from([AddressedCopy { delivery, subscription_ids, origin }]);
            let (kind, payload) = encode_addressed(&to, Incarnation::new(7), &batch, &copies);
            assert_eq!(kind, expected_kind);
            let item = decode_messages(kind, &payload).expect("decodes");
            let LogItem::Addressed(read) = item else {
                panic!("{item:?} does not contain addressed copies");
            };
            assert_eq!((read.to(), read.incarnation().get(), read.copies()), (&to, 7, &copies));
            assert_eq!(read.batch().body(), batch.body());
            for cut in 0..payload.len() - batch.body().len() {
                assert!(decode_messages(kind, &payload[..cut]).is_err(), "cut at {cut}");
            }
        }
        let row = |value: Option<&'static [u8]>| Row {
            table: Table::Retained,
            key: Bytes::from_static(b"k\0"),
            value: value.map(Bytes::from_static),
        };
        let rows = vec![row(None), row(Some(b"")), row(Some(b"v"))];
        assert_eq!(decode_rows(&encode_rows(&rows)).expect("decodes"), rows);
    }

    /// A PUBLISH and the retained message that it sets are stored in one record. The row of an
    /// empty message names its publisher too, so that an outdated deletion can be ignored.
    #[test]
    fn a_record_contains_its_retained_rows() {
        let batch = batch_of("p", &["a", "b", ""], None);
        let payload = encode_publishes_with_retained(&[0, 2], &batch);
        let LogItem::Publishes(read) =
            decode_messages(RecordKind::PublishesWithRetained, &payload).expect("decodes")
        else {
            panic!("expected publishes");
        };
        assert_eq!(read.body(), batch.body());
        let row = |index| retained_row_with_publisher(&MessageRef::new(Arc::clone(&batch), index));
        assert_eq!(retained_rows(&payload, &read).expect("decodes"), [row(0), row(2)]);
        // The count and the two indices take 12 bytes.
        for cut in 0..12 {
            assert!(
                decode_messages(RecordKind::PublishesWithRetained, &payload[..cut]).is_err(),
                "cut at {cut}"
            );
        }
        assert!(retained_rows(&encode_publishes_with_retained(&[3], &batch), &read).is_err());
    }

    #[test]
    fn unknown_versions_and_kinds_are_rejected() {
        let header =
            RecordHeader { kind: RecordKind::Rows, writer: RunId::new(1), number: u64::MAX };
        let headers = header.to_headers();
        let bytes = headers.get(0).value.expect("has a value").to_vec();
        assert_eq!(RecordHeader::decode(&bytes).expect("decodes"), header);
        // Byte 0 is the version, and byte 1 the kind.
        for (offset, value) in [(0, 2), (0, 0), (1, 0), (1, 10)] {
            let mut other = bytes.clone();
            other[offset] = value;
            assert!(RecordHeader::decode(&other).is_err());
        }
        assert!(RecordHeader::decode(&bytes[1..]).is_err());
        assert!(decode_value(&[9, 9]).is_err() && decode_value(&[]).is_err());
    }
}
