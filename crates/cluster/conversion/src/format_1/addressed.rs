//! Log records with copies for one queue.
//!
//! ```text
//! metadata length u32 · metadata · the batch
//! ```

use std::sync::Arc;

use bytes::Bytes;
use serde::Deserialize;
use sluice_mqtt::{ClientId, Delivery, QoS};
use sluice_storage::{
    AddressedCopy, AddressedRecord, Batch, CopyOrigin, DecisionKey, DecisionSubject, Epoch,
    GroupId, Incarnation, LogOffset, MovedFrom, Position, QueueKey, SourceQueue, StorageError,
};

use super::fields::{damaged, decode};

/// The queue from which a copy was moved, and its sequence number there.
type SourceEntry = (Arc<SourceQueue>, u64);

#[derive(Deserialize)]
struct AddressedMetadata<'a> {
    queue_kind: u8,
    queue: &'a str,
    incarnation: Incarnation,
    copies: Vec<CopyFields>,
}

/// The stored form of an [`AddressedCopy`].
#[derive(Deserialize)]
struct CopyFields {
    qos: u8,
    retain: bool,
    subscription_ids: Vec<u32>,
    /// Set only if the message belongs to a shared group, or if a rate limit has refused the copy.
    decision: Option<DecisionFields>,
}

/// The stored form of a [`DecisionKey`]. For a moved copy, `offset` and `index` are 0.
#[derive(Deserialize)]
struct DecisionFields {
    offset: LogOffset,
    index: u32,
    subject: DecisionSubject,
}

#[derive(Deserialize)]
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

fn queue_key(kind: u8, name: &str) -> Result<QueueKey, StorageError> {
    match kind {
        0 => Ok(QueueKey::Device(ClientId::new(name))),
        1 => Ok(QueueKey::DeviceGroup(Arc::from(name))),
        2 => Ok(QueueKey::Application(ClientId::new(name))),
        3 => Ok(QueueKey::ApplicationGroup(Arc::from(name))),
        other => Err(damaged(&format!("a queue has unknown kind {other}"))),
    }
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

pub(super) fn decode_addressed(
    payload: &[u8],
    has_moves: bool,
) -> Result<AddressedRecord, StorageError> {
    let truncated = || damaged("the metadata of addressed copies is truncated");
    let (length, rest) = payload.split_first_chunk::<4>().ok_or_else(truncated)?;
    let length = u32::from_le_bytes(*length) as usize;
    let (metadata, body) = rest.split_at_checked(length).ok_or_else(truncated)?;
    let (metadata, entries) = if has_moves {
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
    Ok(AddressedRecord::new(to, metadata.incarnation, batch, copies))
}
