//! What an owner sends to one node through the downlink: notices, with each of their payloads once.
//!
//! ```text
//! record:  version · Frame · a piece of a bundle
//! bundle:  Item …
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use ahash::AHashMap;
use serde::{Deserialize, Serialize};
use sluice_cluster_control::Address;
use sluice_cluster_services::RecordNumber;
use sluice_storage::{MessageRef, StorageError};
use tokio::time::Instant;

use crate::codec::{self, StoredMessage};
use crate::effects::{Addressee, Notice};
use crate::large_messages::LargeMessages;
use crate::payloads::PayloadId;

const MAX_FRAME_BYTES: usize = 32;
/// The sender of a bundle that is incomplete for this long has failed.
const ABANDONED_AFTER: Duration = Duration::from_mins(10);

#[derive(Serialize, Deserialize)]
struct Frame {
    partition: u32,
    /// Rises with each bundle that a run sends.
    bundle: u64,
    piece: u32,
    is_last: bool,
}

#[derive(Serialize, Deserialize)]
enum Item<'a> {
    Payload(StoredMessage),
    /// Refers to earlier payloads of the bundle by their index.
    Notice(Addressee, &'a [u8], Vec<u32>),
    Applied(RecordNumber),
    Announced,
}

pub(crate) enum Received<'a> {
    Notice(Addressee, &'a [u8], Vec<MessageRef>),
    /// The owner has applied the log up to this record.
    Applied(RecordNumber),
    /// Earlier notices may have been lost.
    Announced,
}

#[derive(Default)]
pub(crate) struct Bundle {
    bytes: Vec<u8>,
    indexes: AHashMap<PayloadId, u32>,
}

impl Bundle {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// `messages` belong to the notice's payloads.
    pub(crate) fn add(&mut self, notice: &Notice, messages: impl Iterator<Item = MessageRef>) {
        let indexes = notice.payloads.iter().zip(messages).map(|(id, message)| {
            let next = self.indexes.len() as u32;
            *self.indexes.entry(*id).or_insert_with(|| {
                codec::put(&mut self.bytes, &Item::Payload(StoredMessage(message)));
                next
            })
        });
        let item = Item::Notice(notice.addressee, &notice.body, indexes.collect());
        codec::put(&mut self.bytes, &item);
    }

    pub(crate) fn announce(&mut self) {
        codec::put(&mut self.bytes, &Item::Announced);
    }

    /// Returns the records to send, none of which is larger than `max_bytes`.
    pub(crate) fn finish(
        mut self,
        partition: u32,
        bundle: u64,
        applied: RecordNumber,
        max_bytes: usize,
    ) -> Vec<Vec<u8>> {
        codec::put(&mut self.bytes, &Item::Applied(applied));
        let pieces = self.bytes.chunks(max_bytes - MAX_FRAME_BYTES);
        let count = pieces.len() as u32;
        let frame = |piece| Frame { partition, bundle, piece, is_last: piece + 1 == count };
        pieces
            .zip(0..)
            .map(|(bytes, piece)| [&codec::encode(&frame(piece)), bytes].concat())
            .collect()
    }
}

/// Joins the pieces of bundles.
#[derive(Default)]
pub(crate) struct Receiver {
    /// By owner and partition.
    incomplete: BTreeMap<(Address, u32), Incomplete>,
    large: LargeMessages,
}

struct Incomplete {
    bundle: u64,
    bytes: Vec<u8>,
    started: Instant,
}

impl Receiver {
    /// Passes the partition and each item to `handle`, if the record completes a bundle.
    pub(crate) fn receive(
        &mut self,
        from: Address,
        record: &[u8],
        mut handle: impl FnMut(u32, Received<'_>) -> Result<(), StorageError>,
    ) -> Result<(), StorageError> {
        let (frame, piece) = codec::decode::<Frame>(record)?;
        let joined;
        let mut bundle = piece;
        if frame.piece > 0 || !frame.is_last {
            let Some(bytes) = self.join(from, &frame, piece) else { return Ok(()) };
            joined = bytes;
            bundle = &joined;
        }
        self.large.forget_unused();
        let mut payloads = Vec::new();
        while !bundle.is_empty() {
            let received = match codec::take(&mut bundle)? {
                Item::Payload(StoredMessage(message)) => {
                    payloads.push(self.large.share(message));
                    continue;
                }
                Item::Notice(addressee, body, indexes) => {
                    let found = indexes.iter().map(|index| payloads.get(*index as usize).cloned());
                    let unknown = || StorageError::Damaged("a notice lacks a payload".into());
                    Received::Notice(
                        addressee,
                        body,
                        found.collect::<Option<_>>().ok_or_else(unknown)?,
                    )
                }
                Item::Applied(number) => Received::Applied(number),
                Item::Announced => Received::Announced,
            };
            handle(frame.partition, received)?;
        }
        Ok(())
    }

    /// Ignores the late pieces of a sender that has failed. Its successor has announced itself.
    fn join(&mut self, from: Address, frame: &Frame, piece: &[u8]) -> Option<Vec<u8>> {
        let key = (from, frame.partition);
        let is_newest = self.incomplete.get(&key).is_none_or(|known| known.bundle < frame.bundle);
        if frame.piece == 0 && is_newest {
            self.incomplete.retain(|_, known| known.started.elapsed() < ABANDONED_AFTER);
            let (bundle, started) = (frame.bundle, Instant::now());
            self.incomplete.insert(key, Incomplete { bundle, bytes: Vec::new(), started });
        }
        let known = self.incomplete.get_mut(&key).filter(|known| known.bundle == frame.bundle)?;
        known.bytes.extend_from_slice(piece);
        if frame.is_last { self.incomplete.remove(&key).map(|known| known.bytes) } else { None }
    }
}
