//! The sizes of a queue's messages. They are only in memory, and only for the queues that
//! `checkpoint::census` counts.

use std::collections::VecDeque;
use std::ops::Range;

use sluice_storage::SeqSet;
use sluice_storage::give_way::scale;

/// A run has at most this fraction of the queue's bytes, unless it is one message or small.
const RUN_DIVISOR: u64 = 64;
const SMALL_RUN_BYTES: u64 = 4096;

/// Consecutive entries, which count as if they had equal sizes.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) seqs: Range<u64>,
    pub(crate) bytes: u64,
}

impl Run {
    fn bytes_of(&self, entries: u64) -> u64 {
        scale(self.bytes, entries, self.seqs.end - self.seqs.start)
    }

    fn queued_bytes(&self, unacked: &SeqSet, from: u64) -> u64 {
        self.bytes_of(unacked.count_in(self.seqs.start.max(from)..self.seqs.end))
    }
}

#[derive(Debug)]
pub(super) struct QueueBytes {
    /// Oldest first.
    runs: VecDeque<Run>,
    /// Of all runs, including the entries that have left them.
    bytes: u64,
    /// The entries below this sequence number were cold at first, and have no run yet.
    unmeasured_below: u64,
    /// The previous count has seen the entries below this sequence number.
    counted_below: u64,
}

impl QueueBytes {
    pub(super) fn new(first_hot: u64) -> Self {
        Self {
            runs: VecDeque::new(),
            bytes: 0,
            unmeasured_below: first_hot,
            counted_below: first_hot,
        }
    }

    /// `floor` is the first entry of the queue.
    pub(super) fn add(&mut self, floor: u64, first_seq: u64, sizes: impl Iterator<Item = u64>) {
        while self.runs.front().is_some_and(|run| run.seqs.end <= floor) {
            self.bytes -= self.runs.pop_front().map_or(0, |run| run.bytes);
        }
        for (seq, bytes) in (first_seq..).zip(sizes) {
            self.bytes += bytes;
            let max_bytes = SMALL_RUN_BYTES.max(self.bytes / RUN_DIVISOR);
            match self.runs.back_mut() {
                Some(run) if run.seqs.end == seq && run.bytes + bytes <= max_bytes => {
                    run.seqs.end += 1;
                    run.bytes += bytes;
                }
                Some(_) | None => self.runs.push_back(Run { seqs: seq..seq + 1, bytes }),
            }
        }
    }

    /// Forgets the runs that have no entry in `unacked`. Returns `next_seq` of the previous call.
    pub(super) fn begin_count(&mut self, unacked: &SeqSet, next_seq: u64) -> u64 {
        self.runs.retain(|run| unacked.count_in(run.seqs.clone()) > 0);
        if self.runs.is_empty() {
            self.runs.shrink_to_fit();
        }
        self.bytes = self.runs.iter().map(|run| run.bytes).sum();
        std::mem::replace(&mut self.counted_below, next_seq)
    }

    /// The size of the measured entries in `unacked`, from this sequence number on.
    pub(super) fn bytes_from(&self, unacked: &SeqSet, from: u64) -> u64 {
        self.runs.iter().map(|run| run.queued_bytes(unacked, from)).sum()
    }

    /// 0 if the entry is not measured.
    pub(super) fn size_of(&self, seq: u64) -> u64 {
        let run = self.runs.get(self.runs.partition_point(|run| run.seqs.end <= seq));
        run.filter(|run| run.seqs.contains(&seq)).map_or(0, |run| run.bytes_of(1))
    }

    /// The lowest sequence number from which the entries have at most `max_bytes`.
    pub(super) fn first_within(&self, unacked: &SeqSet, mut max_bytes: u64) -> u64 {
        for run in self.runs.iter().rev() {
            let Some(rest) = max_bytes.checked_sub(run.queued_bytes(unacked, 0)) else {
                return run.seqs.end - scale(run.seqs.end - run.seqs.start, max_bytes, run.bytes);
            };
            max_bytes = rest;
        }
        0
    }

    /// Divides the entries that are not measured yet into about `parts` ranges of equal length,
    /// each of which begins with an entry.
    pub(super) fn unmeasured(&self, unacked: &SeqSet, parts: u64) -> Vec<Range<u64>> {
        let length = unacked.count_below(self.unmeasured_below).div_ceil(parts);
        let (mut ranges, mut next) = (Vec::new(), unacked.first());
        while let Some(first) = next.filter(|seq| *seq < self.unmeasured_below) {
            let end = self.unmeasured_below.min(first + length);
            ranges.push(first..end);
            next = unacked.above(end - 1).next();
        }
        ranges
    }

    /// Takes runs that cover the ranges of [`Self::unmeasured`].
    pub(super) fn set_measured(&mut self, runs: Vec<Run>) {
        for run in runs.into_iter().rev() {
            self.bytes += run.bytes;
            self.runs.push_front(run);
        }
        self.unmeasured_below = 0;
    }
}
