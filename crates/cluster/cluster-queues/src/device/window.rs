//! The part of an open queue that its connection can read without asking the owner.
//!
//! A read through the queue log takes two passes through Kafka. So a node keeps pushed messages
//! that the client cannot take yet, and reads further ahead than the connection asks.

use std::collections::VecDeque;
use std::ops::Range;

use sluice_storage::{Page, QueuedMessage};

use super::protocol::{Opened, Status};
use crate::effects::NOTICE_BYTES;

/// The read-ahead doubles with each read, within these numbers of messages.
const READ_AHEAD: Range<usize> = 32..8192;
/// Lets the pages of a long backlog outgrow [`NOTICE_BYTES`]. A client gets one page per round trip,
/// and never catches up if more than that arrives meanwhile.
const READ_AHEAD_BYTES_PER_MESSAGE: usize = 256;

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The newest status that the owner has reported.
    status: Status,
    /// `messages` are all entries of the queue within this range.
    seqs: Range<u64>,
    messages: VecDeque<QueuedMessage>,
    bytes: usize,
    read_ahead: usize,
    /// How many sequence numbers the connection has acknowledged.
    acks: u64,
    /// The connection may have changed the entries up to this one since the owner listed them.
    passed: u64,
}

impl Window {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn depth(&self) -> u64 {
        self.status.depth.saturating_sub(self.acks.saturating_sub(self.status.acks))
    }

    pub(super) fn opened(&mut self, opened: &Opened) {
        self.update(opened.status);
        if self.seqs.is_empty() {
            self.seqs = 0..opened.first_seq;
        } else if self.seqs.start <= opened.first_seq {
            self.seqs.start = 0;
        }
    }

    /// Returns `false` if the queue has evicted entries since `status`.
    pub(super) fn update(&mut self, status: Status) -> bool {
        if status.evicted > self.status.evicted {
            self.restart_at(0);
            self.read_ahead = 0;
        }
        self.status = self.status.max(status);
        status.evicted == self.status.evicted
    }

    /// Takes new entries. Returns like [`Self::update`].
    pub(super) fn pushed(
        &mut self,
        status: Status,
        messages: &[QueuedMessage],
        room: usize,
    ) -> bool {
        // If the queue has just evicted entries, they may be among the new ones.
        let is_intact = status.evicted == self.status.evicted;
        let is_current = self.update(status);
        if let Some(first) = messages.first().filter(|_| is_intact) {
            if self.messages.is_empty() && first.seq > self.seqs.end {
                self.restart_at(first.seq);
            }
            if first.seq == self.seqs.end {
                self.extend(messages, first.seq + messages.len() as u64, room);
            }
        }
        is_current
    }

    /// Takes the answer to a read: all entries within `seqs`.
    pub(super) fn listed(
        &mut self,
        status: Status,
        seqs: Range<u64>,
        messages: &[QueuedMessage],
        room: usize,
    ) {
        if self.update(status) {
            let (known, mut later) = (self.seqs.clone(), std::mem::take(&mut self.messages));
            self.restart_at(seqs.start);
            self.extend(messages, seqs.end, room);
            // Pushes can overtake the answer. Without them, each read would need another one.
            if known.contains(&self.seqs.end) {
                later.retain(|message| message.seq >= self.seqs.end);
                self.extend(later.make_contiguous(), known.end, room);
            }
            self.discard_up_to(self.passed);
        }
    }

    /// `None` if only the owner knows the answer.
    pub(super) fn read(
        &mut self,
        after: u64,
        max_messages: usize,
        max_bytes: usize,
    ) -> Option<Page> {
        if self.seqs.end == 0 || after.saturating_add(1) < self.seqs.start {
            return None;
        }
        self.discard_up_to(after);
        let next_seq = self.status.next_seq;
        let is_known = !self.messages.is_empty() || self.seqs.end >= next_seq;
        is_known.then(|| page(&self.messages, max_messages, max_bytes, next_seq))
    }

    /// How many messages and bytes to ask the owner for.
    pub(super) fn next_read_ahead(&mut self, room: usize) -> (usize, usize) {
        self.read_ahead = (self.read_ahead * 2).clamp(READ_AHEAD.start, READ_AHEAD.end);
        let bytes = NOTICE_BYTES.max(self.read_ahead * READ_AHEAD_BYTES_PER_MESSAGE);
        (self.read_ahead, bytes.min(room / 2))
    }

    pub(super) fn count_acks(&mut self, count: usize) {
        self.acks += count as u64;
    }

    /// The connection has sent this entry, so it will not read it or an earlier one again.
    pub(super) fn discard_up_to(&mut self, seq: u64) {
        self.passed = self.passed.max(seq);
        while let Some(message) = self.messages.pop_front_if(|message| message.seq <= seq) {
            self.bytes -= memory(&message);
        }
        if self.messages.is_empty() {
            self.messages = VecDeque::new();
        }
        let start = self.seqs.start.max(seq.saturating_add(1));
        self.seqs = start..self.seqs.end.max(start);
    }

    fn restart_at(&mut self, seq: u64) {
        (self.seqs, self.messages, self.bytes) = (seq..seq, VecDeque::new(), 0);
    }

    /// Extends the window towards `end`, until it has `room` bytes.
    fn extend(&mut self, messages: &[QueuedMessage], end: u64, room: usize) {
        self.seqs.end = end;
        for message in messages {
            if self.bytes + memory(message) > room {
                self.seqs.end = message.seq;
                break;
            }
            self.bytes += memory(message);
            self.messages.push_back(message.clone());
        }
    }
}

/// The first messages that fit the limits, but at least one.
pub(super) fn page<'a>(
    messages: impl IntoIterator<Item = &'a QueuedMessage>,
    max_messages: usize,
    max_bytes: usize,
    next_seq: u64,
) -> Page {
    let (mut page, mut bytes) = (Page { messages: Vec::new(), next_seq }, 0);
    for queued in messages.into_iter().take(max_messages.max(1)) {
        bytes += queued.message.batch().message_bytes(queued.message.index());
        if bytes > max_bytes && !page.messages.is_empty() {
            break;
        }
        page.messages.push(queued.clone());
    }
    page
}

fn memory(queued: &QueuedMessage) -> usize {
    size_of::<QueuedMessage>() + queued.message.batch().memory()
}
