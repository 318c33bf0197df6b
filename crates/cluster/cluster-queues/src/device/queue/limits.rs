//! How a queue drops entries, and counts each of them once.

use std::collections::BTreeSet;

use sluice_mqtt::QoS;
use sluice_telemetry::DropReason;

use super::{Queue, Rest};
use crate::burst::{Activity, Level};
use crate::device::entries::Entry;
use crate::effects::{Effects, Size};
use crate::payloads::{Contents, PayloadId};
use crate::trace::Key;

impl Queue {
    /// The size that limits apply to: the number of unsent entries, and the bytes of all.
    pub(in crate::device) fn counted_size(&self) -> Size {
        let all = self.entries.size();
        Size { messages: all.messages - self.sent_count(), ..all }
    }

    pub(in crate::device) fn activity(&self) -> Activity {
        Activity { epoch: self.epoch, taken: self.acks }
    }

    pub(in crate::device) fn level(&self, limit: u64) -> Level {
        let all = self.entries.size();
        Level {
            messages: self.counted_size().messages,
            limit,
            average_bytes: all.bytes / all.messages.max(1),
            has_reader: self.reader.is_some(),
            activity: self.activity(),
        }
    }

    fn sent_count(&self) -> u64 {
        self.entries.count_below(self.sent_below) as u64
    }

    pub(in crate::device) fn contents<'a>(&'a self, name: &'a str) -> Contents<'a> {
        let Size { messages, bytes } = self.entries.size();
        let entries = Box::new(self.entries.starting_at(0).map(|entry| entry.payload));
        Contents { queue: name, messages, bytes, entries }
    }

    fn may_be_sent(&self, entry: &Entry) -> bool {
        entry.seq < self.sent_below
            || entry.has_pubrec
            || self.rest != Rest::Unsent && self.has_packet_id(entry.seq)
    }

    fn has_packet_id(&self, seq: u64) -> bool {
        self.id_ranges.iter().any(|range| range.seqs().contains(&seq))
    }

    /// Drops expired entries, and then the oldest unsent ones, until the queue is within the limit.
    pub(in crate::device) fn trim(&mut self, name: &str, limit: Size, fx: &mut Effects<'_>) {
        if !self.entries.size().exceeds(limit) || !self.counted_size().exceeds(limit) {
            return;
        }
        self.expire(name, fx);
        let (mut size, mut seqs) = (self.counted_size(), Vec::new());
        for entry in self.entries.starting_at(self.sent_below).filter(|entry| !entry.has_pubrec) {
            if !size.exceeds(limit) {
                break;
            }
            size.messages -= 1;
            size.bytes -= u64::from(fx.payloads().info(entry.payload).bytes);
            seqs.push(entry.seq);
        }
        self.drop_over_limit(name, seqs, fx);
    }

    /// Like [`Self::trim`], for a shortage of memory. A limit in bytes also applies to sent entries.
    pub(in crate::device) fn give_way(&mut self, name: &str, limit: Size, fx: &mut Effects<'_>) {
        let (mut bytes, mut seqs) = (self.entries.size().bytes, Vec::new());
        for entry in self.entries.starting_at(0) {
            if bytes <= limit.bytes || entry.seq >= self.sent_below {
                break;
            }
            if !entry.is_dropped {
                bytes -= u64::from(fx.payloads().info(entry.payload).bytes);
                seqs.push(entry.seq);
            }
        }
        seqs.retain(|seq| !self.keep_exchange(name, *seq, DropReason::QueueLimitExceeded, fx));
        self.drop_over_limit(name, seqs, fx);
        self.trim(name, limit, fx);
    }

    fn drop_over_limit(&mut self, name: &str, mut seqs: Vec<u64>, fx: &mut Effects<'_>) {
        let removed = self.evict(&seqs, fx);
        let may_be_in_flight = |seq: &u64| self.reader.is_some() && self.has_packet_id(*seq);
        fx.trace(name, seqs.iter().copied().map(Key::Device), |copy, now_ms| {
            copy.discard(DropReason::QueueLimitExceeded, now_ms);
            copy.is_open = copy.seq().as_ref().is_some_and(may_be_in_flight);
        });
        seqs.retain(may_be_in_flight);
        fx.dropped(DropReason::QueueLimitExceeded, name, removed - seqs.len() as u64);
        self.trimmed.extend(seqs);
    }

    /// Leaves entries that may have been sent to the connection, which must finish their exchange.
    pub(in crate::device) fn expire(&mut self, name: &str, fx: &mut Effects<'_>) {
        /// How soon expired entries that had to stay are checked again.
        const RECHECK_MS: u64 = 60 * 60 * 1000;
        let now_ms = fx.now_ms();
        if !self.is_expiry_due(now_ms) {
            return;
        }
        let (mut due_ms, mut seqs) = (u64::MAX, Vec::new());
        for entry in self.entries.starting_at(self.sent_below) {
            match fx.payloads().info(entry.payload).expires_at_ms {
                later if later > now_ms => due_ms = due_ms.min(later),
                _ if !self.may_be_sent(entry) => seqs.push(entry.seq),
                // The connection's `Close` may soon show that the entry was not sent.
                _ if self.reader.is_some() => due_ms = now_ms,
                _ => due_ms = due_ms.min(now_ms + RECHECK_MS),
            }
        }
        self.drop_entries(name, &seqs, DropReason::MessageExpired, fx);
        self.expiry_due_ms = due_ms;
        self.no_scan_before_ms = now_ms + self.entries.size().messages;
    }

    pub(super) fn is_expiry_due(&self, now_ms: u64) -> bool {
        self.expiry_due_ms.max(self.no_scan_before_ms) <= now_ms
    }

    pub(in crate::device) fn lose(
        &mut self,
        name: &str,
        lost: &BTreeSet<PayloadId>,
        fx: &mut Effects<'_>,
    ) {
        let entries = self.entries.starting_at(0).filter(|entry| lost.contains(&entry.payload));
        let mut seqs: Vec<u64> = entries.map(|entry| entry.seq).collect();
        seqs.retain(|seq| !self.keep_exchange(name, *seq, DropReason::StorageDamaged, fx));
        self.drop_entries(name, &seqs, DropReason::StorageDamaged, fx);
    }

    /// The session has ended.
    pub(in crate::device) fn discard(mut self, name: &str, fx: &mut Effects<'_>) {
        self.count_trimmed_from(0, name, fx);
        self.entries.starting_at(0).for_each(|entry| fx.release(entry.payload));
        let uncounted = self.entries.starting_at(0).filter(|entry| !entry.is_dropped).count();
        let all = Key::Device(0)..=Key::Device(u64::MAX);
        fx.trace_range(name, all, |copy, now_ms| copy.discard(DropReason::SessionEnded, now_ms));
        fx.dropped(DropReason::SessionEnded, name, uncounted as u64);
    }

    /// Drops only the message of a QoS 2 entry that may have been sent. Without PUBREL, the client
    /// would take a later message with this packet ID for a repeat. `false` for any other entry.
    fn keep_exchange(
        &mut self,
        name: &str,
        seq: u64,
        reason: DropReason,
        fx: &mut Effects<'_>,
    ) -> bool {
        let is_open =
            |entry: &&Entry| entry.delivery.qos == QoS::ExactlyOnce && self.may_be_sent(entry);
        let Some(entry) = self.entries.starting_at(seq).next().filter(is_open) else {
            return false;
        };
        fx.dropped(reason, name, u64::from(!entry.has_pubrec));
        fx.trace_drop(name, reason, [Key::Device(seq)]);
        self.entries.drop_payload(seq, fx);
        self.evicted += 1;
        true
    }

    fn drop_entries(&mut self, name: &str, seqs: &[u64], reason: DropReason, fx: &mut Effects<'_>) {
        fx.trace_drop(name, reason, seqs.iter().copied().map(Key::Device));
        let removed = self.evict(seqs, fx);
        fx.dropped(reason, name, removed);
    }

    fn evict(&mut self, seqs: &[u64], fx: &mut Effects<'_>) -> u64 {
        let removed = self.entries.remove(seqs, fx);
        self.evicted += removed;
        removed
    }

    pub(super) fn count_trimmed_from(&mut self, seq: u64, name: &str, fx: &mut Effects<'_>) {
        let dropped = self.trimmed.split_off(&seq);
        fx.trace(name, dropped.iter().copied().map(Key::Device), |copy, _| copy.is_open = false);
        fx.dropped(DropReason::QueueLimitExceeded, name, dropped.len() as u64);
    }
}
