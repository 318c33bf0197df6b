//! The entries of one queue, in the order of their sequence numbers.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use sluice_mqtt::Delivery;

use super::protocol::Listed;
use crate::codec;
use crate::effects::{Effects, Size};
use crate::payloads::{PLACEHOLDER_BYTES, PayloadId, Payloads};

/// A queue keeps this capacity, so that a single message needs no allocation.
const MIN_CAPACITY: usize = 4;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    pub seq: u64,
    pub payload: PayloadId,
    pub has_pubrec: bool,
    /// The payload is a placeholder.
    pub is_dropped: bool,
    #[serde(with = "codec::delivery")]
    pub delivery: Delivery,
    /// The only subscription ID. 0 if there is none, or if there are several.
    subscription_id: u32,
}

const _: () = assert!(size_of::<Entry>() == 32);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Entries {
    list: VecDeque<Entry>,
    /// The subscription IDs of the rare entries that have several.
    several_ids: BTreeMap<u64, Vec<u32>>,
    bytes: u64,
}

impl Entries {
    pub(super) fn size(&self) -> Size {
        Size { messages: self.list.len() as u64, bytes: self.bytes }
    }

    pub(super) fn count_below(&self, seq: u64) -> usize {
        self.list.partition_point(|entry| entry.seq < seq)
    }

    pub(super) fn starting_at(&self, seq: u64) -> impl Iterator<Item = &Entry> {
        self.list.range(self.count_below(seq)..)
    }

    pub(super) fn first(&self) -> Option<&Entry> {
        self.list.front()
    }

    /// Adds the newest entry. The caller holds the payload for it.
    pub(super) fn push(&mut self, entry: &Listed, payload: PayloadId, bytes: u32) {
        let &Listed { seq, delivery, has_pubrec, .. } = entry;
        debug_assert!(self.list.back().is_none_or(|last| last.seq < seq));
        let subscription_id = match entry.subscription_ids[..] {
            [] => 0,
            [id] if id != 0 => id,
            _ => {
                self.several_ids.insert(seq, entry.subscription_ids.clone());
                0
            }
        };
        self.list.push_back(Entry {
            seq,
            payload,
            has_pubrec,
            is_dropped: false,
            delivery,
            subscription_id,
        });
        self.bytes += u64::from(bytes);
    }

    pub(super) fn listed(&self, entry: &Entry, payloads: &Payloads) -> Listed {
        let &Entry { seq, delivery, has_pubrec, .. } = entry;
        let subscription_ids = match entry.subscription_id {
            0 => self.several_ids.get(&seq).cloned().unwrap_or_default(),
            id => vec![id],
        };
        let expires_at_ms = payloads.info(entry.payload).expires_at_ms;
        Listed { seq, delivery, subscription_ids, expires_at_ms, has_pubrec }
    }

    pub(super) fn mark_received(&mut self, seq: u64) {
        if let Some(index) = self.index_of(seq) {
            self.list[index].has_pubrec = true;
        }
    }

    /// The entry stays, and its exchange continues with PUBREL.
    pub(super) fn drop_payload(&mut self, seq: u64, fx: &mut Effects<'_>) {
        let Some(entry) = self.index_of(seq).map(|index| &mut self.list[index]) else { return };
        self.bytes -= u64::from(fx.payloads().info(entry.payload).bytes);
        self.bytes += u64::from(PLACEHOLDER_BYTES);
        fx.release(entry.payload);
        (entry.payload, entry.has_pubrec, entry.is_dropped) = (fx.hold_placeholder(), true, true);
    }

    /// Removes the entries with these sequence numbers, which ascend, and releases their payloads.
    /// Ignores unknown numbers. Returns how many entries it has removed.
    pub(super) fn remove(&mut self, seqs: &[u64], fx: &mut Effects<'_>) -> u64 {
        let (Some(&first), Some(&last)) = (seqs.first(), seqs.last()) else { return 0 };
        let span = self.count_below(first)..self.count_below(last.saturating_add(1));
        // Close all gaps in one pass, because each removal from the middle moves many entries.
        let mut kept_end = span.start;
        for index in span.clone() {
            let entry = self.list[index];
            if seqs.binary_search(&entry.seq).is_ok() {
                self.bytes -= u64::from(fx.payloads().info(entry.payload).bytes);
                self.several_ids.remove(&entry.seq);
                fx.release(entry.payload);
            } else {
                self.list[kept_end] = entry;
                kept_end += 1;
            }
        }
        self.list.drain(kept_end..span.end);
        if self.list.capacity() > MIN_CAPACITY.max(self.list.len() * 4) {
            self.list.shrink_to(MIN_CAPACITY.max(self.list.len() * 2));
        }
        (span.end - kept_end) as u64
    }

    fn index_of(&self, seq: u64) -> Option<usize> {
        self.list.binary_search_by_key(&seq, |entry| entry.seq).ok()
    }
}
