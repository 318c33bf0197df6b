//! Computes an integration's position from the messages that are not completed yet.

use std::collections::{BTreeMap, VecDeque};

/// The memory that a held message needs besides its content. Only bytes limit these messages.
const HELD_OVERHEAD_BYTES: usize = 1024;

#[derive(Default)]
pub(super) struct PendingMessages {
    /// Each message stays here until it and all earlier ones are completed or held.
    window: VecDeque<PendingMessage>,
    /// The size of `window`. Completed messages still count, because an earlier message may keep
    /// their publisher's batch in memory.
    window_bytes: usize,
    /// The messages that were held, until they are completed.
    held: BTreeMap<u64, PendingMessage>,
    held_bytes: usize,
    added: u64,
    completed: u64,
}

#[derive(Clone, Copy)]
pub(super) struct PendingMessage {
    pub(super) seq: u64,
    pub(super) received_ms: u64,
    /// The number of earlier messages. Sequence numbers can have gaps.
    number: u64,
    bytes: usize,
    can_leave_window: bool,
}

impl PendingMessages {
    pub(super) fn add(&mut self, seq: u64, received_ms: u64, bytes: usize) {
        let number = self.added;
        self.window.push_back(PendingMessage {
            seq,
            received_ms,
            number,
            bytes,
            can_leave_window: false,
        });
        self.window_bytes += bytes;
        self.added += 1;
    }

    /// Lets the window move past a message. Returns `false` if the message was held before.
    pub(super) fn hold(&mut self, seq: u64) -> bool {
        let Some(message) = self.leave_window(seq) else { return false };
        self.held_bytes += message.bytes + HELD_OVERHEAD_BYTES;
        self.held.insert(seq, message);
        true
    }

    pub(super) fn complete(&mut self, seqs: &[u64]) {
        for seq in seqs {
            self.leave_window(*seq);
            if let Some(message) = self.held.remove(seq) {
                self.held_bytes -= message.bytes + HELD_OVERHEAD_BYTES;
            }
        }
        self.completed += seqs.len() as u64;
    }

    fn leave_window(&mut self, seq: u64) -> Option<PendingMessage> {
        let at = self.window.binary_search_by_key(&seq, |message| message.seq).ok()?;
        let before = self.window[at];
        self.window[at].can_leave_window = true;
        while let Some(first) = self.window.pop_front_if(|first| first.can_leave_window) {
            self.window_bytes -= first.bytes;
        }
        (!before.can_leave_window).then_some(before)
    }

    /// The oldest message that is not completed.
    pub(super) fn oldest(&self) -> Option<&PendingMessage> {
        let candidates = self.window.front().into_iter().chain(self.held.values().next());
        candidates.min_by_key(|message| message.seq)
    }

    /// The sequence numbers of the messages that are not completed.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = u64> {
        let in_window = self.window.iter().filter(|message| !message.can_leave_window);
        in_window.chain(self.held.values()).map(|message| message.seq)
    }

    /// The number of completed messages that are newer than [`Self::oldest`].
    pub(super) fn completed_early(&self) -> u64 {
        self.oldest().map_or(0, |oldest| self.completed - oldest.number)
    }

    pub(super) fn window_len(&self) -> usize {
        self.window.len()
    }

    pub(super) fn bytes(&self) -> usize {
        self.window_bytes + self.held_bytes
    }
}
