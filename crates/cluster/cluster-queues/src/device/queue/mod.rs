//! One DEVICE queue.

mod limits;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::Address;
use sluice_storage::{Epoch, Incarnation, LogOffset, Presence, QueueState, SourceId};

use super::entries::{Entries, Entry};
use super::protocol::{Change, IdRange, Listed, Listing, Opened, RemoveReason, Status, Summary};
use crate::effects::{Effects, Size};
use crate::payloads::{PayloadId, Payloads};

/// A connection with more unsent messages, or more unacknowledged bytes, gets no payloads pushed.
const PUSH_WINDOW: Size = Size { messages: 4096, bytes: 4 << 20 };

/// How much is known about the entries from `sent_below` on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum Rest {
    /// No connection has sent any of them.
    #[default]
    Unsent,
    /// They were unsent when the current connection opened the queue, and it has reported nothing
    /// since. A repeated `Open` must get the same answer.
    UnsentAtOpen,
    /// Each one that has a packet ID may have been sent.
    Unknown,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Queue {
    incarnation: Incarnation,
    /// The newest connection.
    epoch: Epoch,
    /// That connection's node, until the connection ends.
    reader: Option<Address>,
    /// At this position, the sessions table knows the incarnation and the epoch.
    known_at: LogOffset,
    next_seq: u64,
    entries: Entries,
    /// In ascending order, without overlaps.
    id_ranges: Vec<IdRange>,
    sent_below: u64,
    rest: Rest,
    /// Entries that a limit has removed while they may have been in flight. They count as dropped
    /// once it is clear that the client will not acknowledge them. Each had a reserved packet ID,
    /// which limits their number.
    trimmed: BTreeSet<u64>,
    /// No unsent entry expires before this time.
    expiry_due_ms: u64,
    /// Limits the cost of looking for expired entries, even if entries expire all the time.
    no_scan_before_ms: u64,
    /// See [`Status`].
    evicted: u64,
    acks: u64,
    last_filled: Option<Box<SourceId>>,
}

impl Queue {
    pub(super) fn new(incarnation: Incarnation, known_at: LogOffset) -> Self {
        Self { incarnation, known_at, next_seq: 1, expiry_due_ms: u64::MAX, ..Self::default() }
    }

    pub(super) fn restored(epoch: Epoch, state: &QueueState) -> Self {
        Self {
            epoch,
            next_seq: state.next_seq,
            id_ranges: state.id_ranges.iter().map(|range| (*range).into()).collect(),
            sent_below: state.sent_below.min(state.next_seq),
            ..Self::new(state.incarnation, LogOffset::ZERO)
        }
    }

    pub(super) fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    pub(super) fn known_at(&self) -> LogOffset {
        self.known_at
    }

    pub(super) fn reader(&self) -> Option<(Address, Epoch)> {
        Some((self.reader?, self.epoch))
    }

    pub(super) fn status(&self) -> Status {
        let &Self { next_seq, evicted, acks, .. } = self;
        Status { next_seq, evicted, acks, depth: self.entries.size().messages }
    }

    pub(super) fn summary(&self, payloads: &Payloads) -> Summary {
        let oldest_ms = self.entries.first().map(|entry| payloads.info(entry.payload).received_ms);
        Summary { status: self.status(), oldest_ms }
    }

    pub(super) fn is_far_behind(&self) -> bool {
        self.counted_size().exceeds(PUSH_WINDOW)
    }

    /// Adds the newest entry, whatever the limits say. The caller holds the payload for it.
    pub(super) fn push(&mut self, entry: &Listed, payload: PayloadId, bytes: u32) {
        self.entries.push(entry, payload, bytes);
        self.next_seq = self.next_seq.max(entry.seq + 1);
        self.expiry_due_ms = self.expiry_due_ms.min(entry.expires_at_ms);
    }

    /// Returns `false` if the queue was already filled with this message.
    pub(super) fn admit_filling(&mut self, source: SourceId) -> bool {
        let log = |source: &SourceId| (source.incarnation, source.position.partition);
        let last = self.last_filled.as_deref();
        let is_new = last.is_none_or(|last| log(last) != log(&source) || *last < source);
        if is_new {
            self.last_filled = Some(Box::new(source));
        }
        is_new
    }

    // === requests of connections ===

    /// Whether a request comes from the newest connection. A caller without an epoch counts as that
    /// connection while there is no other.
    fn is_current(&self, epoch: Epoch) -> bool {
        epoch == self.epoch || epoch == Epoch::NONE && self.reader.is_none()
    }

    pub(super) fn open(
        &mut self,
        name: &str,
        epoch: Epoch,
        fx: &mut Effects<'_>,
    ) -> Option<Opened> {
        if epoch.is_before(self.epoch) {
            return None;
        }
        let is_repeated = self.reader() == Some((fx.writer(), epoch));
        if epoch >= self.epoch {
            self.rest = match self.rest {
                Rest::Unsent => Rest::UnsentAtOpen,
                Rest::UnsentAtOpen if is_repeated => Rest::UnsentAtOpen,
                Rest::UnsentAtOpen | Rest::Unknown => Rest::Unknown,
            };
            (self.epoch, self.reader, self.acks) = (epoch, Some(fx.writer()), 0);
            self.known_at = self.known_at.max(fx.control());
        }
        if !is_repeated || epoch == Epoch::NONE {
            self.count_trimmed_from(0, name, fx);
        }
        self.forget_used_ids();
        Some(self.opened(self.rest != Rest::Unknown))
    }

    /// The state that a further connection would find.
    pub(super) fn state(&self) -> QueueState {
        self.opened(self.rest == Rest::Unsent).into_state(self.incarnation)
    }

    fn opened(&self, is_rest_unsent: bool) -> Opened {
        let maybe_sent = self.id_ranges.last().filter(|_| !is_rest_unsent);
        let maybe_sent_below = maybe_sent.map_or(0, |range| range.seqs().end.min(self.next_seq));
        Opened {
            status: self.status(),
            first_seq: self.entries.first().map_or(self.next_seq, |entry| entry.seq),
            sent_below: self.sent_below.max(maybe_sent_below),
            id_ranges: self.id_ranges.clone(),
        }
    }

    pub(super) fn read(
        &mut self,
        name: &str,
        epoch: Epoch,
        from: u64,
        limit: Size,
        fx: &mut Effects<'_>,
    ) -> Option<(Listing, Vec<PayloadId>)> {
        if epoch.is_before(self.epoch) {
            return None;
        }
        if self.is_current(epoch) {
            // The connection has sent nothing from here on.
            self.count_trimmed_from(from, name, fx);
        }
        let mut listing =
            Listing { status: self.status(), seqs: from..self.next_seq, entries: Vec::new() };
        let (mut ids, mut size) = (Vec::new(), Size::default());
        for (entry, id) in self.list(from, fx.payloads()) {
            size.messages += 1;
            size.bytes += u64::from(fx.payloads().info(id).bytes);
            if size.exceeds(limit) && !ids.is_empty() {
                listing.seqs.end = entry.seq;
                break;
            }
            listing.entries.push(entry);
            ids.push(id);
        }
        Some((listing, ids))
    }

    pub(super) fn list(
        &self,
        from: u64,
        payloads: &Payloads,
    ) -> impl Iterator<Item = (Listed, PayloadId)> {
        let listed = move |entry: &Entry| (self.entries.listed(entry, payloads), entry.payload);
        self.entries.starting_at(from).map(listed)
    }

    /// The range replaces those that it overlaps. Returns `false` for an earlier connection.
    pub(super) fn reserve(&mut self, epoch: Epoch, range: IdRange) -> bool {
        if !self.is_current(epoch) {
            return false;
        }
        let seqs = range.seqs();
        if !seqs.is_empty() {
            let start = self.id_ranges.partition_point(|known| known.seqs().end <= seqs.start);
            let end = self.id_ranges.partition_point(|known| known.seqs().start < seqs.end);
            self.id_ranges.splice(start..end, [range]);
            self.forget_used_ids();
            self.report_sent(epoch, 0);
        }
        true
    }

    fn forget_used_ids(&mut self) {
        self.id_ranges.retain(|range| {
            let next = self.entries.starting_at(range.seqs().start).next();
            next.map_or(self.next_seq, |entry| entry.seq) < range.seqs().end
        });
    }

    /// A PUBREC is true whichever connection reports it.
    pub(super) fn mark_received(&mut self, seqs: &[u64]) {
        seqs.iter().for_each(|seq| self.entries.mark_received(*seq));
    }

    /// An acknowledgement is true whichever connection reports it.
    pub(super) fn ack(&mut self, epoch: Epoch, mut seqs: Vec<u64>, fx: &mut Effects<'_>) {
        seqs.sort_unstable();
        let removed = self.entries.remove(&seqs, fx);
        match epoch == self.epoch {
            true => self.acks += seqs.len() as u64,
            false => self.evicted += removed,
        }
        for seq in &seqs {
            self.trimmed.remove(seq);
        }
    }

    pub(super) fn report_sent(&mut self, epoch: Epoch, sent_below: u64) {
        if self.is_current(epoch) {
            self.sent_below = self.sent_below.max(sent_below.min(self.next_seq));
            if self.rest == Rest::UnsentAtOpen {
                self.rest = Rest::Unknown;
            }
        }
    }

    pub(super) fn close(
        &mut self,
        name: &str,
        epoch: Epoch,
        sent_below: u64,
        fx: &mut Effects<'_>,
    ) {
        if self.is_current(epoch) {
            self.report_sent(epoch, sent_below);
            (self.reader, self.rest) = (None, Rest::Unsent);
            self.count_trimmed_from(0, name, fx);
        }
    }

    pub(super) fn disconnect(&mut self, epoch: Epoch) {
        if epoch == self.epoch {
            self.reader = None;
        }
    }

    pub(super) fn abandon(&mut self, epoch: Epoch) {
        self.disconnect(epoch);
        if epoch == self.epoch && self.rest == Rest::UnsentAtOpen {
            self.rest = Rest::Unsent;
        }
    }

    /// What the sweep must request, given the state of the session.
    pub(super) fn correction(&self, presence: Presence, now_ms: u64) -> Option<(Epoch, Change)> {
        let change = match (presence, self.reader) {
            (Presence::Ended, _) => Change::Remove(RemoveReason::Orphaned),
            (Presence::Connected(epoch), Some(_)) if epoch == self.epoch => return None,
            (_, Some(_)) => Change::Disconnect,
            (_, None) if self.is_expiry_due(now_ms) => Change::Expire,
            (_, None) => return None,
        };
        Some((self.epoch, change))
    }
}
