//! Removes expired entries that a checkpoint's scan has found.

use sluice_mqtt::QoS;

use super::Queue;
use super::limits::SizeExtents;
use super::losses::Cause;
use super::meta::{CounterDelta, Expiry};

impl Queue {
    // === in a full queue ===

    /// Whether expired entries must be removed. Resets the flag.
    pub(crate) fn take_scan_due(&mut self) -> bool {
        self.expiries.take_scan_due()
    }

    /// Removes expired entries, and then the oldest entries until the queue is within `limit`.
    /// `cold` describes the entries that are not in memory.
    pub(crate) fn expire(&mut self, cold: &[Expiry], now_ms: u64, limit: u64) -> CounterDelta {
        let mut delta = CounterDelta::default();
        let mut expired = Vec::new();
        let hot_first = self.entries.hot().first();
        let hot = self.entries.hot().iter().map(|(seq, entry)| Expiry {
            seq,
            at_ms: entry.expires_at_ms,
            qos: entry.delivery.qos,
        });
        let sent_below = self.never_sent_from();
        let mut seen = 0;
        self.expiries.restart();
        let cold = cold.iter().copied().filter(|entry| entry.seq < hot_first);
        for entry in cold.chain(hot).filter(|entry| self.meta.unacked.contains(entry.seq)) {
            seen += 1;
            // QOS-8: a QoS 2 exchange that has started continues, even if the message expires.
            let has_begun = entry.qos == QoS::ExactlyOnce && entry.seq < sent_below;
            if has_begun || self.meta.pubrecs.contains(&entry.seq) {
                continue;
            }
            match entry.at_ms {
                Some(at_ms) if at_ms <= now_ms => expired.push(entry.seq),
                at_ms => self.expiries.add(at_ms),
            }
        }
        if seen < self.depth() {
            // The scan has missed some entries, so their expiry times are unknown.
            self.expiries.invalidate();
        }
        for seq in expired {
            self.lose(seq, Cause::Expired, &mut delta);
            // The client may have received the message, and its acknowledgement may still arrive.
            if seq < sent_below {
                self.trimmed.add_expired(seq);
            } else {
                delta.expired += 1;
            }
        }
        // A reader may have connected, and begun a burst, since the scan became due.
        if self.burst_bytes() == 0 || !self.meta.has_reader {
            self.trim_to(limit, &mut delta);
            self.meta.extents = SizeExtents::default();
        }
        if self.replay.end_seq().is_none() {
            // Only the log replay has added entries. It also adds those that the client had
            // acknowledged before the crash, and removing them again loses nothing.
            self.forget_trimmed();
        }
        self.prune_metadata(&mut delta);
        delta
    }

    // === in an APPLICATION queue ===

    /// Entries from this sequence number on were never sent, and the current connection has not
    /// read them. Earlier entries must stay even if they have expired: a connection may still
    /// deliver them, or count them as dropped.
    pub(crate) fn unread_from(&self) -> u64 {
        self.never_sent_from().max(self.reader.read_below())
    }

    /// Removes the expired entries `seqs`, unless a connection has read them in the meantime.
    pub(crate) fn remove_unread_expired(&mut self, seqs: &[u64]) -> CounterDelta {
        let mut delta = CounterDelta::default();
        let from = self.unread_from();
        for &seq in seqs {
            if seq >= from && self.lose(seq, Cause::Expired, &mut delta) {
                delta.expired += 1;
            }
        }
        self.prune_metadata(&mut delta);
        delta
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use sluice_mqtt::PacketId;
    use sluice_storage::PacketIdRange;

    use crate::queue::Queue;
    use crate::queue::meta::QueueMeta;

    /// INV-7: the replay may leave a queue above its limit until the scan for expired entries.
    #[test]
    fn a_scan_after_a_replay_counts_only_unsent_entries_as_dropped() {
        for (sent, unsent_dropped) in [(120, 0), (15, 5)] {
            let mut meta = QueueMeta { next_seq: 121, ..QueueMeta::default() };
            meta.unacked.extend(1, 120);
            let mut queue = Queue::from_stored(meta, VecDeque::new());
            queue.reserve(PacketIdRange { first_seq: 1, first_id: PacketId::MIN, count: sent });
            queue.recover();
            let dropped = queue.expire(&[], 0, 100).dropped;
            let dropped_in_flight = queue.attach().1.dropped;
            assert_eq!((queue.depth(), dropped, dropped_in_flight), (100, unsent_dropped, 0));
        }
    }
}
