//! One durable queue. The in-memory engine and the simulated cluster both use it.

use std::collections::{BTreeMap, BTreeSet};

use sluice_storage::{
    Appended, Incarnation, LogIncarnation, PacketIdRange, Page, QueueEntry, QueueState,
    QueueSummary, QueuedMessage, SourceId,
};
use sluice_telemetry::{Direction, DropReason, dropped};

#[derive(Clone, Debug)]
pub(super) struct MemoryQueue {
    pub(super) incarnation: Incarnation,
    next_seq: u64,
    entries: BTreeMap<u64, QueueEntry>,
    /// The last message that was appended from each log incarnation and partition. Messages up to
    /// this one are duplicates.
    last_sources: BTreeMap<(LogIncarnation, u32), SourceId>,
    /// The reserved packet IDs, by the first sequence number of each range.
    id_ranges: BTreeMap<u64, PacketIdRange>,
    /// The QoS 2 entries for which the client has sent PUBREC.
    pubrecs: BTreeSet<u64>,
    /// Entries that the queue limit removed while they may have been in flight. They do not count
    /// as dropped yet, because the client may still acknowledge them.
    trimmed: BTreeSet<u64>,
    /// The connection has reported that it has sent all entries below this sequence number.
    pub(super) sent_below: u64,
    /// Whether the connection reported `sent_below` when it ended. If so, no entry from
    /// `sent_below` on was sent.
    sent_below_exact: bool,
    /// The end of the reserved ranges at the last crash. Entries below it count as
    /// sent, unless `sent_below` is exact.
    maybe_sent_below: u64,
    /// The queue's removal was requested, but is not stored yet.
    pub(super) removal_pending: bool,
}

/// The first sequence number after the range.
fn end_seq(range: &PacketIdRange) -> u64 {
    range.first_seq + u64::from(range.count)
}

impl MemoryQueue {
    pub(super) fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            next_seq: 1,
            entries: BTreeMap::new(),
            last_sources: BTreeMap::new(),
            id_ranges: BTreeMap::new(),
            pubrecs: BTreeSet::new(),
            trimmed: BTreeSet::new(),
            sent_below: 0,
            sent_below_exact: false,
            maybe_sent_below: 0,
            removal_pending: false,
        }
    }

    /// Counts all entries as dropped, because the queue is removed or replaced.
    pub(super) fn count_discarded(&self) {
        let lost = self.entries.len() + self.trimmed.len();
        dropped(DropReason::SessionEnded, Direction::Outbound, lost as u64);
    }

    /// Called after a crash or a failover: all entries with reserved packet IDs now count as sent.
    pub(super) fn after_recovery(&mut self) {
        self.sent_below_exact = false;
        self.maybe_sent_below = self.id_ranges.values().map(end_seq).max().unwrap_or(0);
        self.removal_pending = false;
    }

    pub(super) fn append(&mut self, entries: Vec<QueueEntry>, limit: u64) -> Appended {
        let first_seq = self.next_seq;
        let mut skipped = 0;
        for entry in entries {
            let partition = (entry.source.incarnation, entry.source.position.partition);
            if self.last_sources.get(&partition).is_some_and(|last| entry.source <= *last) {
                skipped += 1;
                continue;
            }
            self.last_sources.insert(partition, entry.source);
            self.entries.insert(self.next_seq, entry);
            self.next_seq += 1;
        }
        // Entries that were sent do not count towards the limit.
        let sent = self.entries.range(..self.sent_below).count();
        while (self.entries.len() - sent) as u64 > limit && self.trim() {}
        Appended::Added { first_seq, skipped }
    }

    /// Drops the oldest entry that may be dropped. Returns `false` if there is none.
    fn trim(&mut self) -> bool {
        // Entries that were sent stay, because their exchange continues on the next connection.
        let mut unsent = self.entries.range(self.sent_below..).map(|(seq, _)| *seq);
        let Some(seq) = unsent.find(|seq| !self.pubrecs.contains(seq)) else { return false };
        self.entries.remove(&seq);
        if self.id_ranges.values().any(|range| (range.first_seq..end_seq(range)).contains(&seq)) {
            self.trimmed.insert(seq);
        } else {
            dropped(DropReason::QueueLimitExceeded, Direction::Outbound, 1);
        }
        true
    }

    fn lowest_unacked(&self) -> u64 {
        self.entries.keys().next().copied().unwrap_or(self.next_seq)
    }

    pub(super) fn ack(&mut self, seqs: &[u64], sent_below: u64) {
        for seq in seqs {
            self.entries.remove(seq);
            self.trimmed.remove(seq);
        }
        self.sent_below = self.sent_below.max(sent_below);
        self.sent_below_exact = false;
        let lowest = self.lowest_unacked();
        self.id_ranges.retain(|_, range| end_seq(range) > lowest);
        let (entries, next) = (&self.entries, self.next_seq);
        self.pubrecs.retain(|seq| *seq >= next || entries.contains_key(seq));
    }

    pub(super) fn close(&mut self, sent_below: u64) {
        self.ack(&[], sent_below);
        self.sent_below_exact = true;
    }

    pub(super) fn mark_sent(&mut self, sent_below: u64) {
        self.sent_below = self.sent_below.max(sent_below);
        self.sent_below_exact = false;
    }

    pub(super) fn remove_entries(&mut self, seqs: &[u64]) {
        for seq in seqs {
            self.entries.remove(seq);
        }
    }

    pub(super) fn mark_received(&mut self, seqs: &[u64]) {
        let (entries, next) = (&self.entries, self.next_seq);
        // After a crash, a PUBREC can be recovered before the replay restores its entry.
        let unacked = seqs.iter().copied().filter(|seq| *seq >= next || entries.contains_key(seq));
        self.pubrecs.extend(unacked);
    }

    /// Reserves a range of packet IDs, replacing all ranges whose sequence numbers overlap with it.
    /// Ignores a range that is empty, or that lies entirely below the oldest unacknowledged entry.
    pub(super) fn reserve(&mut self, range: PacketIdRange) {
        if range.count > 0 && end_seq(&range) > self.lowest_unacked() {
            self.id_ranges.retain(|_, known| {
                end_seq(known) <= range.first_seq || end_seq(&range) <= known.first_seq
            });
            self.id_ranges.insert(range.first_seq, range);
            self.sent_below_exact = false;
        }
    }

    /// Opens the queue for a new connection. Trimmed entries now count as dropped.
    pub(super) fn attach(&mut self) -> QueueState {
        let lost = std::mem::take(&mut self.trimmed).len() as u64;
        dropped(DropReason::QueueLimitExceeded, Direction::Outbound, lost);
        let reserved_below =
            self.id_ranges.values().map(end_seq).max().unwrap_or(0).min(self.next_seq);
        let sent_below = match self.sent_below_exact {
            true => self.sent_below,
            false => self.sent_below.max(reserved_below).max(self.maybe_sent_below),
        };
        let is_needed = |range: &&PacketIdRange| {
            end_seq(range) > self.next_seq
                || self.entries.range(range.first_seq..end_seq(range)).next().is_some()
        };
        QueueState {
            incarnation: self.incarnation,
            next_seq: self.next_seq,
            sent_below,
            id_ranges: self.id_ranges.values().filter(is_needed).copied().collect(),
        }
    }

    pub(super) fn page(&mut self, after: u64, max_messages: usize, max_bytes: usize) -> Page {
        // This connection has sent nothing above `after`, so trimmed entries above it can no longer
        // be acknowledged. Count them as dropped.
        let lost = self.trimmed.split_off(&after.saturating_add(1)).len();
        dropped(DropReason::QueueLimitExceeded, Direction::Outbound, lost as u64);
        self.peek(after, max_messages, max_bytes)
    }

    pub(super) fn peek(&self, after: u64, max_messages: usize, max_bytes: usize) -> Page {
        let (mut messages, mut bytes) = (Vec::new(), 0);
        for (seq, entry) in self.entries.range(after.saturating_add(1)..) {
            let view = entry.message.view();
            bytes += view.topic.len() + view.properties.len() + view.payload.len();
            let full = messages.len() >= max_messages || bytes > max_bytes;
            if full && !messages.is_empty() {
                break;
            }
            messages.push(QueuedMessage {
                seq: *seq,
                message: entry.message.clone(),
                delivery: entry.delivery,
                subscription_ids: entry.subscription_ids.clone(),
                expires_at_ms: entry.expires_at_ms,
                group: entry.group,
                has_pubrec: self.pubrecs.contains(seq),
            });
        }
        Page { messages, next_seq: self.next_seq }
    }

    pub(super) fn depth(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn summary(&self) -> QueueSummary {
        let first = self.entries.values().next();
        let oldest_ms = first.map(|first| first.message.batch().received_at_ms());
        QueueSummary { messages: self.depth(), oldest_ms }
    }
}
