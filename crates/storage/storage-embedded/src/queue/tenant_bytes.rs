//! The size of a tenant's queue. It is only in memory, so `checkpoint::tenant_usage` measures it
//! after a start.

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
    fn queued_bytes(&self, unacked: &SeqSet) -> u64 {
        scale(self.bytes, unacked.count_in(self.seqs.clone()), self.seqs.end - self.seqs.start)
    }
}

#[derive(Debug)]
pub(super) struct QueueBytes {
    /// Oldest first.
    runs: VecDeque<Run>,
    /// Of all runs, including the entries that have left them.
    bytes: u64,
    /// The entries below this sequence number were loaded from the database, and have no run yet.
    unmeasured_below: u64,
}

impl QueueBytes {
    pub(super) fn new(next_seq: u64) -> Self {
        Self { runs: VecDeque::new(), bytes: 0, unmeasured_below: next_seq }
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

    /// The size of the measured entries in `unacked`. Forgets the runs that have none.
    pub(super) fn count(&mut self, unacked: &SeqSet) -> u64 {
        self.runs.retain(|run| unacked.count_in(run.seqs.clone()) > 0);
        if self.runs.is_empty() {
            self.runs.shrink_to_fit();
        }
        self.bytes = self.runs.iter().map(|run| run.bytes).sum();
        self.runs.iter().map(|run| run.queued_bytes(unacked)).sum()
    }

    /// The lowest sequence number from which the entries have at most `max_bytes`.
    pub(super) fn first_within(&self, unacked: &SeqSet, mut max_bytes: u64) -> u64 {
        for run in self.runs.iter().rev() {
            let Some(rest) = max_bytes.checked_sub(run.queued_bytes(unacked)) else {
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

    /// Takes a run for each range of [`Self::unmeasured`].
    pub(super) fn set_measured(&mut self, runs: Vec<Run>) {
        for run in runs.into_iter().rev() {
            self.bytes += run.bytes;
            self.runs.push_front(run);
        }
        self.unmeasured_below = 0;
    }
}
