//! What a connection does with a queue: it reads pages, reserves packet IDs and acknowledges.

use sluice_storage::{PacketIdRange, QueueState, QueuedMessage};

use super::Queue;
use super::losses::{Cause, Locator};
use super::meta::{CounterDelta, QueueMeta, range_end};
use crate::chunks::PageSources;

impl Queue {
    /// Called when a client connects. The entries in `trimmed` can no longer be acknowledged, so
    /// they are lost. Returns the state of the queue, and counts these entries as dropped.
    pub(crate) fn attach(&mut self) -> (QueueState, CounterDelta) {
        let lost = self.trimmed.drop_all();
        let sent_below = self.never_sent_from();
        let is_in_use = |range: &&PacketIdRange| {
            let unacked = self.meta.unacked.above(range.first_seq.saturating_sub(1)).next();
            unacked.unwrap_or(self.meta.next_seq) < range_end(range)
        };
        let state = QueueState {
            incarnation: self.meta.incarnation,
            next_seq: self.meta.next_seq,
            sent_below,
            id_ranges: self.meta.id_ranges.iter().filter(is_in_use).copied().collect(),
        };
        (state, lost)
    }

    /// Records the exact send position of a connection that has ended.
    pub(crate) fn close(&mut self, sent_below: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        self.meta.sent_below = self.meta.sent_below.max(sent_below);
        self.meta.sent_below_exact = true;
        self.reader.disconnect();
        self.meta.has_reader = false;
        self.prune_metadata(&mut delta);
        delta
    }

    /// The sequence numbers of the next page and the chunks that contain them, or `None` if the
    /// page does not start with a cold entry. A page never mixes cold and hot entries.
    pub(crate) fn cold_page(
        &self,
        after: u64,
        max_messages: usize,
    ) -> Option<(Vec<u64>, PageSources)> {
        let hot_first = self.entries.hot().first();
        let cold = self.meta.unacked.above(after).take_while(|seq| *seq < hot_first);
        let seqs: Vec<u64> = cold.take(max_messages).collect();
        let (first, last) = (*seqs.first()?, *seqs.last()?);
        let sources = self.entries.chunks().sources(first, last);
        Some((seqs, sources))
    }

    /// The hot entries above `after`. The first one is returned even if it exceeds `max_bytes`.
    pub(crate) fn hot_page(
        &self,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> Vec<QueuedMessage> {
        let hot = self.entries.hot();
        let mut page = Vec::new();
        let mut bytes = 0;
        for seq in self.meta.unacked.above(after.max(hot.first() - 1)).take(max_messages) {
            let Some(entry) = hot.get(seq) else { break };
            bytes += entry.message.view().bytes();
            if bytes > max_bytes && !page.is_empty() {
                break;
            }
            page.push(QueuedMessage {
                seq,
                message: entry.message.clone(),
                delivery: entry.delivery,
                subscription_ids: entry.subscription_ids.clone(),
                expires_at_ms: entry.expires_at_ms,
                group: entry.group,
                has_pubrec: self.meta.pubrecs.contains(&seq),
            });
        }
        page
    }

    /// Records that the connection has read the entries up to `seq`.
    pub(crate) fn mark_read(&mut self, seq: u64) {
        debug_assert!(seq < self.meta.next_seq);
        self.reader.mark_read(seq);
    }

    /// Which of these entries are still in the queue, and whether their PUBREC is stored.
    pub(crate) fn unacknowledged(&self, seqs: &[u64]) -> Vec<(u64, bool)> {
        let unacked = seqs.iter().filter(|seq| self.meta.unacked.contains(**seq));
        unacked.map(|seq| (*seq, self.meta.pubrecs.contains(seq))).collect()
    }

    /// Records reserved packet IDs. Recording the same range again has no effect.
    pub(crate) fn reserve(&mut self, range: PacketIdRange) {
        let is_known = self.meta.id_ranges.iter().any(|known| known.first_seq == range.first_seq);
        if range.count == 0 || is_known || range_end(&range) <= self.meta.floor() {
            return;
        }
        // Drop the earlier ranges that no entry needs. `prune_metadata` stops at the floor, so one
        // entry that is never acknowledged would otherwise keep all ranges after it.
        let QueueMeta { next_seq, unacked, id_ranges, .. } = &mut self.meta;
        id_ranges.retain(|known| {
            let oldest = unacked.above(known.first_seq.saturating_sub(1)).next();
            known.first_seq > range.first_seq || oldest.unwrap_or(*next_seq) < range_end(known)
        });
        let index = self.meta.id_ranges.partition_point(|known| known.first_seq < range.first_seq);
        self.meta.id_ranges.insert(index, range);
        self.replay.note_reservation();
        self.meta.sent_below_exact = false;
    }

    /// Records the send position of a connection that is still open.
    pub(crate) fn mark_sent(&mut self, sent_below: u64) {
        self.meta.sent_below = self.meta.sent_below.max(sent_below);
        self.meta.sent_below_exact = false;
    }

    /// Entries from this sequence number on were never sent.
    pub(super) fn never_sent_from(&self) -> u64 {
        let reserved_below =
            self.meta.id_ranges.back().map_or(0, range_end).min(self.meta.next_seq);
        match self.meta.sent_below_exact {
            true => self.meta.sent_below,
            false => self.meta.sent_below.max(reserved_below).max(self.replay.maybe_sent_below()),
        }
    }

    /// Records that the PUBREC of these entries is stored.
    pub(crate) fn mark_received(&mut self, seqs: &[u64]) {
        // A sequence number from `next_seq` on belongs to an entry that was lost in a crash. The
        // log replay adds it again with the same number.
        let QueueMeta { next_seq, unacked, pubrecs, .. } = &mut self.meta;
        let exists = |seq: &u64| *seq >= *next_seq || unacked.contains(*seq);
        pubrecs.extend(seqs.iter().copied().filter(exists));
    }

    /// Removes acknowledged entries.
    pub(crate) fn ack(&mut self, seqs: &[u64], sent_below: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        for &seq in seqs {
            if self.forget(seq, &mut delta) {
                self.reader.add_acked(1);
                self.meta.pubrecs.remove(&seq);
            } else if self.trimmed.acknowledge(seq) {
                let newest = Locator::Known(self.newest_place());
                let losses = self.losses.get_or_insert_default();
                losses.add(seq..seq + 1, Cause::LateAck, &|_| newest.clone());
            }
        }
        self.mark_sent(sent_below);
        self.mark_progress();
        self.prune_metadata(&mut delta);
        delta
    }

    /// The connection has sent nothing above `sent_to`, so trimmed entries above it are lost.
    pub(crate) fn drop_unsent_trimmed(&mut self, sent_to: u64) -> CounterDelta {
        self.trimmed.drop_above(sent_to)
    }

    /// Forgets the trimmed entries without counting them as dropped. Entries trimmed during a log
    /// replay were already counted before the restart.
    pub(crate) fn forget_trimmed(&mut self) {
        self.trimmed.forget();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use sluice_mqtt::PacketId;

    use super::{PacketIdRange, Queue, QueueMeta};

    #[test]
    fn an_unacknowledged_entry_does_not_keep_later_id_ranges() {
        let mut meta = QueueMeta { next_seq: 85, ..QueueMeta::default() };
        meta.unacked.extend(10, 1);
        meta.unacked.extend(41, 1);
        let mut queue = Queue::from_stored(meta, VecDeque::new());
        for first_seq in (1..100).step_by(10) {
            queue.reserve(PacketIdRange { first_seq, first_id: PacketId::MIN, count: 10 });
        }
        let kept: Vec<u64> = queue.meta.id_ranges.iter().map(|range| range.first_seq).collect();
        // Entries 10 and 41 need the first two ranges, and future entries (from 85) the others.
        assert_eq!(kept, [1, 41, 81, 91]);
    }
}
