//! Encodes and decodes the metadata of log frames, and provides helpers for database records.
//! Metadata and records start with a version, and an unknown version is an error. All numbers are
//! little endian.

use std::sync::Arc;

use bytes::{BufMut, Bytes};
use sluice_mqtt::{ClientId, Delivery, PacketId, QoS};
use sluice_storage::{
    AddressedCopy, CopyOrigin, DecisionKey, DecisionSubject, Epoch, FieldReader, GroupId,
    Incarnation, LogOffset, MovedFrom, PacketIdRange, Position, QueueKey, Row, SourceQueue,
    StorageError, Table, put_varint,
};

use super::wal::FrameKind;

const VERSION: u8 = 1;
/// Marks a frame whose table rows were written with `Durability::Unsynced`.
const UNSYNCED: u8 = 1;

// A `Delivery` is one byte: the QoS, and the RETAIN flag above it.
const QOS_MASK: u8 = 0b11;
const RETAIN_FLAG: u8 = 1 << 2;

// An addressed copy is a message for one specific queue, so it is not routed. One of the following
// bytes encodes its `CopyOrigin`.

/// A retained message, or a message that was imported from another broker.
const RETAINED: u8 = 0;
/// The result of a routing decision, such as the choice of a shared group's member. The
/// `DecisionKey` that is encoded next identifies the original message and the group.
const DECIDED: u8 = 1;
/// Moved from the queue whose key is encoded next.
const MOVED: u8 = 2;
/// Moved from the same queue as the previous moved copy in this frame.
const MOVED_FROM_SAME_QUEUE: u8 = 3;

/// Checks the version of a record, and returns a reader for its fields. Use it only for records
/// whose format has not changed since version 1.
pub(super) fn open_record<'a>(
    record: &'static str,
    bytes: &'a [u8],
) -> Result<FieldReader<'a>, StorageError> {
    FieldReader::open(record, bytes, VERSION)
}

pub(super) fn read_delivery(reader: &mut FieldReader<'_>) -> Result<Delivery, StorageError> {
    let byte = reader.u8()?;
    let qos = QoS::from_bits(byte & QOS_MASK).ok_or_else(|| reader.damaged("QoS 3"))?;
    Ok(Delivery { qos, retain: byte & RETAIN_FLAG != 0 })
}

pub(super) fn read_subscription_ids(
    reader: &mut FieldReader<'_>,
) -> Result<Arc<[u32]>, StorageError> {
    let count = reader.u16()?;
    (0..count).map(|_| reader.u32()).collect()
}

/// Reads a queue's key and incarnation.
fn read_queue(reader: &mut FieldReader<'_>) -> Result<(QueueKey, Incarnation), StorageError> {
    let len = reader.u32()? as usize;
    let bytes = reader.take(len)?;
    Ok((read_key(bytes)?, Incarnation::new(reader.u64()?)))
}

/// Reads the origin of an addressed copy. `previous` is the queue that the previous moved copy
/// came from.
fn read_origin(
    reader: &mut FieldReader<'_>,
    previous: &mut Option<Arc<SourceQueue>>,
) -> Result<CopyOrigin, StorageError> {
    match reader.u8()? {
        RETAINED => Ok(CopyOrigin::RetainedOrImported),
        DECIDED => {
            let position = Position { partition: 0, offset: LogOffset::new(reader.u64()?) };
            let index = reader.u32()?;
            let subject = DecisionSubject::new(reader.u64()?);
            Ok(CopyOrigin::Decided(DecisionKey { position, index, subject }))
        }
        tag @ (MOVED | MOVED_FROM_SAME_QUEUE) => {
            if tag == MOVED {
                let (queue, incarnation) = read_queue(reader)?;
                let epoch = if reader.u8()? == 1 { Some(Epoch::new(reader.u64()?)) } else { None };
                *previous = Some(Arc::new(SourceQueue { queue, incarnation, epoch }));
            }
            let from =
                previous.clone().ok_or_else(|| reader.damaged("a moved copy without a source"))?;
            let group = GroupId::new(reader.u64()?);
            let seq = reader.u64()?;
            Ok(CopyOrigin::Moved(MovedFrom { from, seq, group }))
        }
        other => Err(reader.damaged(&format!("unknown origin {other}"))),
    }
}

pub(super) fn read_id_range(reader: &mut FieldReader<'_>) -> Result<PacketIdRange, StorageError> {
    let first_seq = reader.u64()?;
    let first_id = reader.u16()?;
    let count = reader.u16()?;
    let first_id = PacketId::new(first_id).ok_or_else(|| reader.damaged("packet id 0"))?;
    Ok(PacketIdRange { first_seq, first_id, count })
}

pub(super) fn new_record(capacity: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(capacity);
    out.push(VERSION);
    out
}

/// Writes a value as the difference from an earlier one. With zigzag encoding, small differences
/// need few bytes even if they are negative.
pub(super) fn put_difference(out: &mut Vec<u8>, value: u64, earlier: u64) {
    let difference = value.wrapping_sub(earlier);
    put_varint(out, (difference << 1) ^ ((difference as i64 >> 63) as u64));
}

pub(super) fn read_difference(
    reader: &mut FieldReader<'_>,
    earlier: u64,
) -> Result<u64, StorageError> {
    let stored = reader.varint()?;
    Ok(earlier.wrapping_add((stored >> 1) ^ (stored & 1).wrapping_neg()))
}

pub(super) fn put_delivery(out: &mut Vec<u8>, delivery: Delivery) {
    out.push(delivery.qos.bits() | if delivery.retain { RETAIN_FLAG } else { 0 });
}

/// Writes subscription identifiers.
pub(super) fn put_ids(out: &mut Vec<u8>, ids: &[u32]) {
    // The count is stored as a `u16`, so any further identifiers are omitted.
    let count = ids.len().min(usize::from(u16::MAX));
    out.put_u16_le(count as u16);
    for id in &ids[..count] {
        out.put_u32_le(*id);
    }
}

pub(super) fn put_id_range(out: &mut Vec<u8>, range: &PacketIdRange) {
    out.put_u64_le(range.first_seq);
    out.put_u16_le(range.first_id.get());
    out.put_u16_le(range.count);
}

/// Encodes a queue key. The same bytes are the key of the queue's record in the database.
pub(super) fn key_bytes(key: &QueueKey) -> Vec<u8> {
    let (kind, name) = match key {
        QueueKey::Device(id) => (b'c', id.as_str()),
        QueueKey::DeviceGroup(name) => (b'g', &**name),
        QueueKey::Application(id) => (b'a', id.as_str()),
        QueueKey::ApplicationGroup(name) => (b's', &**name),
    };
    let mut out = Vec::with_capacity(1 + name.len());
    out.push(kind);
    out.extend_from_slice(name.as_bytes());
    out
}

pub(super) fn read_key(bytes: &[u8]) -> Result<QueueKey, StorageError> {
    let damaged = |text: &str| StorageError::Damaged(format!("queue key: {text}"));
    let (kind, name) = bytes.split_first().ok_or_else(|| damaged("empty"))?;
    let name = std::str::from_utf8(name).map_err(|_| damaged("not UTF-8"))?;
    match kind {
        b'c' => Ok(QueueKey::Device(ClientId::new(name))),
        b'g' => Ok(QueueKey::DeviceGroup(Arc::from(name))),
        b'a' => Ok(QueueKey::Application(ClientId::new(name))),
        b's' => Ok(QueueKey::ApplicationGroup(Arc::from(name))),
        other => Err(damaged(&format!("unknown kind {other}"))),
    }
}

/// Starts a frame's metadata with a queue's key and incarnation. `extra_bytes` is a capacity hint
/// for the fields that the caller adds.
fn queue_metadata(key: &QueueKey, incarnation: Incarnation, extra_bytes: usize) -> Vec<u8> {
    let key = key_bytes(key);
    let mut out = new_record(16 + key.len() + extra_bytes);
    out.put_u32_le(key.len() as u32);
    out.extend_from_slice(&key);
    out.put_u64_le(incarnation.get());
    out
}

// === opening and removing queues ===

pub(super) fn queue_frame(key: &QueueKey, incarnation: Incarnation) -> Bytes {
    queue_metadata(key, incarnation, 0).into()
}

pub(super) fn read_queue_frame(metadata: &[u8]) -> Result<(QueueKey, Incarnation), StorageError> {
    read_queue(&mut open_record("queue frame", metadata)?)
}

// === entries whose PUBREC has arrived ===

pub(super) fn pubrec_frame(key: &QueueKey, incarnation: Incarnation, seqs: &[u64]) -> Bytes {
    let mut out = queue_metadata(key, incarnation, 8 * seqs.len());
    seqs.iter().for_each(|seq| out.put_u64_le(*seq));
    out.into()
}

pub(super) fn read_pubrec_frame(
    metadata: &[u8],
) -> Result<(QueueKey, Incarnation, Vec<u64>), StorageError> {
    let mut reader = open_record("PUBREC frame", metadata)?;
    let (key, incarnation) = read_queue(&mut reader)?;
    let mut seqs = Vec::with_capacity(reader.len() / 8);
    while !reader.is_empty() {
        seqs.push(reader.u64()?);
    }
    Ok((key, incarnation, seqs))
}

// === reserved packet IDs ===

pub(super) fn id_range_frame(
    key: &QueueKey,
    incarnation: Incarnation,
    range: &PacketIdRange,
) -> Bytes {
    let mut out = queue_metadata(key, incarnation, 12);
    put_id_range(&mut out, range);
    out.into()
}

pub(super) fn read_id_range_frame(
    metadata: &[u8],
) -> Result<(QueueKey, Incarnation, PacketIdRange), StorageError> {
    let mut reader = open_record("id range frame", metadata)?;
    let (key, incarnation) = read_queue(&mut reader)?;
    Ok((key, incarnation, read_id_range(&mut reader)?))
}

// === addressed copies ===

pub(super) fn addressed_frame(
    to: &QueueKey,
    incarnation: Incarnation,
    copies: &[AddressedCopy],
) -> Bytes {
    const ESTIMATED_COPY_BYTES: usize = 29;
    let mut out = queue_metadata(to, incarnation, ESTIMATED_COPY_BYTES * copies.len());
    let mut previous: Option<&Arc<SourceQueue>> = None;
    for copy in copies {
        put_delivery(&mut out, copy.delivery);
        put_ids(&mut out, &copy.subscription_ids);
        match &copy.origin {
            CopyOrigin::RetainedOrImported => out.push(RETAINED),
            CopyOrigin::Decided(DecisionKey { position, index, subject }) => {
                out.push(DECIDED);
                out.put_u64_le(position.offset.get());
                out.put_u32_le(*index);
                out.put_u64_le(subject.get());
            }
            CopyOrigin::Moved(MovedFrom { from, seq, group }) => {
                let is_same_queue = previous.is_some_and(|previous| previous == from);
                out.push(if is_same_queue { MOVED_FROM_SAME_QUEUE } else { MOVED });
                if !is_same_queue {
                    put_source(&mut out, from);
                }
                previous = Some(from);
                out.put_u64_le(group.get());
                out.put_u64_le(*seq);
            }
        }
    }
    out.into()
}

fn put_source(out: &mut Vec<u8>, from: &SourceQueue) {
    let key = key_bytes(&from.queue);
    out.put_u32_le(key.len() as u32);
    out.extend_from_slice(&key);
    out.put_u64_le(from.incarnation.get());
    out.push(u8::from(from.epoch.is_some()));
    if let Some(epoch) = from.epoch {
        out.put_u64_le(epoch.get());
    }
}

/// The key and the incarnation of the target queue, and one copy for each message of the frame.
pub(super) type AddressedFrameMetadata = (QueueKey, Incarnation, Arc<[AddressedCopy]>);

pub(super) fn read_addressed_frame(
    metadata: &[u8],
) -> Result<AddressedFrameMetadata, StorageError> {
    let mut reader = open_record("addressed frame", metadata)?;
    let (key, incarnation) = read_queue(&mut reader)?;
    let mut copies = Vec::new();
    let mut previous = None;
    while !reader.is_empty() {
        let delivery = read_delivery(&mut reader)?;
        let subscription_ids = read_subscription_ids(&mut reader)?;
        let origin = read_origin(&mut reader, &mut previous)?;
        copies.push(AddressedCopy { delivery, subscription_ids, origin });
    }
    Ok((key, incarnation, copies.into()))
}

// === rows ===

/// Encodes the metadata and the body of a frame with table rows.
pub(super) fn rows_frame(rows: &[Row], unsynced: bool) -> (Bytes, Bytes) {
    let mut metadata = new_record(2);
    metadata.push(if unsynced { UNSYNCED } else { 0 });
    // The table, the key's length, the flag for the value, and the value's length.
    const ROW_HEADER_BYTES: usize = 1 + 4 + 1 + 4;
    let size =
        |row: &Row| ROW_HEADER_BYTES + row.key.len() + row.value.as_ref().map_or(0, Bytes::len);
    let mut body = Vec::with_capacity(rows.iter().map(size).sum());
    for row in rows {
        body.push(row.table as u8);
        body.put_u32_le(row.key.len() as u32);
        body.extend_from_slice(&row.key);
        match &row.value {
            Some(value) => {
                body.push(1);
                body.put_u32_le(value.len() as u32);
                body.extend_from_slice(value);
            }
            None => body.push(0),
        }
    }
    (metadata.into(), body.into())
}

/// Whether the rows were written with `Durability::Unsynced`. Recovery ignores such rows, because
/// they belong to sessions that do not survive a restart.
pub(super) fn read_unsynced_flag(metadata: &[u8]) -> Result<bool, StorageError> {
    let mut reader = open_record("rows frame", metadata)?;
    match reader.u8()? {
        0 => Ok(false),
        UNSYNCED => Ok(true),
        other => Err(reader.damaged(&format!("unknown flags {other}"))),
    }
}

/// The rows in a frame of any kind that must survive a restart.
pub(super) fn read_durable_rows(
    kind: FrameKind,
    metadata: &Bytes,
    body: &Bytes,
) -> Result<Vec<Row>, StorageError> {
    if kind == FrameKind::Publishes {
        read_rows(metadata)
    } else if kind == FrameKind::Rows && !read_unsynced_flag(metadata)? {
        read_rows(body)
    } else {
        Ok(Vec::new())
    }
}

pub(super) fn read_rows(body: &Bytes) -> Result<Vec<Row>, StorageError> {
    let mut reader = FieldReader::new("rows frame", body);
    let mut rows = Vec::new();
    while !reader.is_empty() {
        let number = reader.u8()?;
        let table = Table::from_number(number)
            .ok_or_else(|| reader.damaged(&format!("unknown table {number}")))?;
        let len = reader.u32()? as usize;
        let key = body.slice_ref(reader.take(len)?);
        let value = match reader.u8()? {
            0 => None,
            1 => {
                let len = reader.u32()? as usize;
                Some(body.slice_ref(reader.take(len)?))
            }
            other => return Err(reader.damaged(&format!("unknown value flag {other}"))),
        };
        rows.push(Row { table, key, value });
    }
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn device_queue() -> QueueKey {
        QueueKey::Device(ClientId::new("c/ü"))
    }

    #[test]
    fn metadata_is_decoded_as_it_was_encoded() {
        let seqs = [1, 5, u64::MAX];
        let read = read_pubrec_frame(&pubrec_frame(&device_queue(), Incarnation::new(7), &seqs))
            .expect("reads");
        assert_eq!(read, (device_queue(), Incarnation::new(7), seqs.to_vec()));
        let range = PacketIdRange { first_seq: 9, first_id: PacketId::MAX, count: 64 };
        let read =
            read_id_range_frame(&id_range_frame(&device_queue(), Incarnation::new(8), &range))
                .expect("reads");
        assert_eq!(read, (device_queue(), Incarnation::new(8), range));
        let delivery = Delivery { qos: QoS::ExactlyOnce, retain: true };
        let position = Position { partition: 0, offset: LogOffset::new(1 << 40) };
        let ids = Arc::from([1, 268_435_455]);
        let source = |epoch| {
            Arc::new(SourceQueue { queue: device_queue(), incarnation: Incarnation::new(4), epoch })
        };
        let moved_from = |from: &Arc<SourceQueue>, seq| {
            CopyOrigin::Moved(MovedFrom { from: Arc::clone(from), seq, group: GroupId::new(9) })
        };
        let (first, other) = (source(None), source(Some(Epoch::new(u64::MAX))));
        let copies = [
            CopyOrigin::RetainedOrImported,
            CopyOrigin::Decided(DecisionKey::for_group(position, 7, GroupId::new(u64::MAX))),
            moved_from(&first, 1),
            moved_from(&first, 2),
            moved_from(&other, u64::MAX),
        ];
        let copies = copies.map(|origin| AddressedCopy {
            delivery,
            subscription_ids: Arc::clone(&ids),
            origin,
        });
        let group = QueueKey::DeviceGroup(Arc::from("g"));
        let read = read_addressed_frame(&addressed_frame(&group, Incarnation::new(3), &copies))
            .expect("reads");
        assert_eq!(read, (group, Incarnation::new(3), Arc::from(copies)));
        let rows = [
            Row { table: Table::Settings, key: Bytes::from("k"), value: Some(Bytes::new()) },
            Row { table: Table::Retained, key: Bytes::new(), value: None },
        ];
        let (metadata, body) = rows_frame(&rows, true);
        assert!(read_unsynced_flag(&metadata).expect("reads"));
        assert_eq!(read_rows(&body).expect("reads"), rows);
    }

    /// STO-14: the error for an unknown version names the version.
    #[test]
    fn the_error_names_an_unsupported_version() {
        let mut metadata = queue_frame(&device_queue(), Incarnation::new(7)).to_vec();
        metadata[0] = 9;
        let refused = read_queue_frame(&metadata).expect_err("refused").to_string();
        assert!(refused.contains("queue frame: unsupported version 9"), "{refused}");
        // Truncated metadata is an error, too.
        for len in 0..metadata.len() {
            assert!(
                read_queue_frame(&queue_frame(&device_queue(), Incarnation::new(7))[..len])
                    .is_err(),
                "cut at {len}"
            );
        }
    }
}
