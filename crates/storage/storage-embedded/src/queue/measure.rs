//! Tells `checkpoint::census` how much a queue stores.

use std::ops::Range;

use super::Queue;
use super::losses::Place;
use super::meta::CounterDelta;
use super::sizes::{QueueBytes, Run};
use crate::chunks::PageSources;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Count {
    pub(crate) bytes: u64,
    /// Without the messages that an integration has sent.
    pub(crate) waiting_bytes: u64,
    /// A message has been waiting since the previous count.
    pub(crate) is_backlog: bool,
}

/// The entries of a queue, with their sizes.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) hot: Vec<(Option<Place>, u64)>,
    /// The sequence numbers of the cold entries, and the chunks that have their places.
    pub(crate) cold: Option<(Vec<u64>, PageSources)>,
    pub(crate) cold_sizes: Vec<u64>,
}

impl Queue {
    /// Makes the queue keep track of its size from now on.
    pub(crate) fn track_size(&mut self) {
        if self.bytes.is_none() {
            let hot = self.entries.hot();
            let mut bytes = Box::new(QueueBytes::new(hot.first()));
            bytes.add(self.meta.floor(), hot.first(), hot.sizes_from(hot.first()));
            self.bytes = Some(bytes);
        }
    }

    fn first_waiting(&self) -> u64 {
        let is_integration = self.retention.max_bytes().is_some();
        if is_integration { self.progress().position } else { self.meta.floor() }
    }

    fn bytes_from(&self, seq: u64) -> u64 {
        self.bytes.as_ref().map_or(0, |bytes| bytes.bytes_from(&self.meta.unacked, seq))
    }

    /// Covers only the entries that are measured.
    pub(crate) fn count(&mut self) -> Count {
        let (first, meta) = (self.first_waiting(), &self.meta);
        let counted_below =
            self.bytes.as_mut().map_or(0, |bytes| bytes.begin_count(&meta.unacked, meta.next_seq));
        Count {
            bytes: self.bytes_from(0),
            waiting_bytes: self.bytes_from(first),
            is_backlog: first < counted_below,
        }
    }

    /// See [`QueueBytes::unmeasured`].
    pub(crate) fn unmeasured(&self, parts: u64) -> Vec<Range<u64>> {
        let ranges = self.bytes.as_ref().map(|bytes| bytes.unmeasured(&self.meta.unacked, parts));
        ranges.unwrap_or_default()
    }

    pub(crate) fn set_measured(&mut self, runs: Vec<Run>) {
        if let Some(bytes) = &mut self.bytes {
            bytes.set_measured(runs);
        }
    }

    pub(crate) fn contents(&self) -> Contents {
        let Some(bytes) = &self.bytes else { return Contents::default() };
        let (entries, mut hot) = (self.entries.hot(), Vec::new());
        for ((seq, entry), size) in entries.iter().zip(entries.sizes_from(entries.first())) {
            if self.meta.unacked.contains(seq) {
                let source = (entry.source.position.offset, entry.source.index);
                hot.push((entry.message.stored_at().or(Some(source)), size));
            }
        }
        let cold = self.cold_page(0, usize::MAX);
        let cold_seqs = cold.iter().flat_map(|(seqs, _)| seqs);
        let cold_sizes = cold_seqs.map(|seq| bytes.size_of(*seq)).collect();
        Contents { hot, cold, cold_sizes }
    }

    /// The lowest sequence number from which the entries have at most `max_bytes`.
    fn first_within(&self, max_bytes: u64) -> u64 {
        self.bytes.as_ref().map_or(0, |bytes| bytes.first_within(&self.meta.unacked, max_bytes))
    }

    /// Lets an integration keep at most `max_bytes` of the messages that it has sent.
    pub(crate) fn forget_sent(&mut self, max_bytes: u64) -> CounterDelta {
        let position = self.first_waiting();
        let first = self.first_within(self.bytes_from(position) + max_bytes);
        self.give_way(first.min(position))
    }

    /// Drops the oldest messages, as far as they are above `max_bytes`. Also returns their size.
    pub(crate) fn drop_oldest(&mut self, max_bytes: u64) -> (CounterDelta, u64) {
        let before = self.bytes_from(self.first_waiting());
        let delta = self.give_way(self.first_within(max_bytes));
        (delta, before.saturating_sub(self.bytes_from(self.first_waiting())))
    }
}
