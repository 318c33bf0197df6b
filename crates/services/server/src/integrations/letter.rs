//! A *listed* dead letter, which has a copy of its message, and the limit of these copies
//! (docs/decisions/055).

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sluice_storage::{Batch, MessageRef, StorageError, decode_row, encode_row};

/// The size of one integration's listed letters of each [`Origin`].
pub(super) const MAX_LISTED_BYTES: usize = 16 << 20;
/// A letter counts as at least this large, which also limits their number.
pub(super) const MIN_LETTER_BYTES: usize = 2 << 10;
/// The reason for a rejection is cut off at this length, because it can quote the payload. In a
/// cluster, the reason and the message must fit into one Kafka record.
pub(super) const MAX_REASON_CHARS: usize = 1000;
/// Added to the number of a dead letter if another message already has that number. The step is
/// small enough that JavaScript clients of the REST API can still represent the sum exactly.
///
/// [`DeadLetter::queue_seq`] is correct only for sequence numbers below this value. In a cluster,
/// a queue can eventually reach it, because each Kafka record uses up 2500 sequence numbers. A
/// resent dead letter then gets a different message ID (docs/decisions/032).
const REUSED_NUMBER_STEP: u64 = 100_000_000_000_000;

#[derive(Serialize, Deserialize)]
struct DeadLetterRow {
    reason: String,
    failed_ms: u64,
    /// An encoded [`Batch`] that contains only this message.
    batch: Vec<u8>,
}

/// A message that the target has rejected.
#[derive(Clone, Debug)]
pub struct DeadLetter {
    /// Identifies the letter. It is the message's sequence number in the integration's queue, plus
    /// a multiple of `REUSED_NUMBER_STEP` if another letter already had that number.
    pub number: u64,
    pub reason: String,
    pub failed_ms: u64,
    pub message: MessageRef,
}

impl DeadLetter {
    pub(super) fn decode(number: u64, value: &[u8]) -> Result<Self, StorageError> {
        let DeadLetterRow { reason, failed_ms, batch } = decode_row(value, "dead letter")?;
        let message = MessageRef::new(Arc::new(Batch::parse(Bytes::from(batch))?), 0);
        Ok(Self { number, reason, failed_ms, message })
    }

    pub(super) fn encode(&self) -> Bytes {
        encode_row(&DeadLetterRow {
            reason: self.stored_reason().to_owned(),
            failed_ms: self.failed_ms,
            batch: self.message.detached().batch().body().to_vec(),
        })
    }

    /// The sequence number in the integration's queue, which is part of the message's ID.
    pub(super) fn queue_seq(&self) -> u64 {
        self.number % REUSED_NUMBER_STEP
    }

    fn has_same_message(&self, other: &Self) -> bool {
        let (ours, theirs) = (&self.message, &other.message);
        self.queue_seq() == other.queue_seq()
            && ours.batch().received_at_ms() == theirs.batch().received_at_ms()
            && ours.view().topic == theirs.view().topic
            && ours.view().payload == theirs.view().payload
    }

    /// Returns a copy whose number no other message in `existing` has. Sequence numbers can recur,
    /// because a restored cluster numbers the queue from 1 again.
    pub(super) fn with_unique_number(&self, existing: &[Arc<Self>]) -> Self {
        if let Some(same) = existing.iter().find(|old| old.has_same_message(self)) {
            return Self { number: same.number, ..self.clone() };
        }
        let mut number = self.number;
        while existing.iter().any(|old| old.number == number) {
            number += REUSED_NUMBER_STEP;
        }
        Self { number, ..self.clone() }
    }

    fn stored_reason(&self) -> &str {
        let end = self.reason.char_indices().nth(MAX_REASON_CHARS);
        end.map_or(self.reason.as_str(), |(index, _)| &self.reason[..index])
    }

    fn bytes(&self) -> usize {
        (self.stored_reason().len() + self.message.batch().memory()).max(MIN_LETTER_BYTES)
    }
}

/// Where the message of a letter comes from.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    /// The integration's queue, which keeps the message.
    Queue,
    /// A bridge or a source has received it, so Sluice has only this copy.
    Received,
}

impl Origin {
    fn sender_of(self, letter: &DeadLetter) -> &str {
        match self {
            Self::Queue => letter.message.batch().publisher().client_id.as_str(),
            // The other system does not name the publisher.
            Self::Received => letter.message.view().topic,
        }
    }

    /// Returns the letters that must leave the list: the oldest of the senders that use the most of
    /// it. `letters` begins with the oldest. At least one letter stays.
    pub(super) fn excess<'a>(self, letters: &[&'a DeadLetter]) -> Vec<&'a DeadLetter> {
        let mut total: usize = letters.iter().map(|letter| letter.bytes()).sum();
        if total <= MAX_LISTED_BYTES {
            return Vec::new();
        }
        let limit = match self {
            // The letters that leave together share one row.
            Self::Queue => MAX_LISTED_BYTES / 4 * 3,
            Self::Received => MAX_LISTED_BYTES,
        };
        let mut by_sender: HashMap<&str, (usize, VecDeque<usize>)> = HashMap::new();
        for (index, letter) in letters.iter().enumerate() {
            let (bytes, indexes) = by_sender.entry(self.sender_of(letter)).or_default();
            *bytes += letter.bytes();
            indexes.push_back(index);
        }
        let mut senders: BinaryHeap<(usize, Reverse<VecDeque<usize>>)> =
            by_sender.into_values().map(|(bytes, indexes)| (bytes, Reverse(indexes))).collect();
        let mut excess = Vec::new();
        while total > limit
            && excess.len() + 1 < letters.len()
            && let Some((bytes, Reverse(mut indexes))) = senders.pop()
            && let Some(index) = indexes.pop_front()
        {
            let letter = letters[index];
            total -= letter.bytes();
            senders.push((bytes - letter.bytes(), Reverse(indexes)));
            excess.push(letter);
        }
        excess
    }
}
