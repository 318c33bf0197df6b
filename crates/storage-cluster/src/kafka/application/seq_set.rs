//! A set of sequence numbers that needs little memory if most of them are consecutive.

use std::collections::VecDeque;
use std::ops::Range;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SeqSet {
    /// The first sequence number of each range, and one past its last. The ranges are sorted, and
    /// neither overlap nor touch.
    ranges: VecDeque<(u64, u64)>,
}

impl SeqSet {
    /// The inverse of [`Self::to_ranges`].
    pub(super) fn from_ranges(ranges: Vec<(u64, u64)>) -> Self {
        Self { ranges: ranges.into() }
    }

    pub(super) fn to_ranges(&self) -> Vec<(u64, u64)> {
        self.ranges.iter().copied().collect()
    }

    pub(super) fn len(&self) -> u64 {
        self.count_in(0..u64::MAX)
    }

    pub(super) fn range_count(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn count_in(&self, seqs: Range<u64>) -> u64 {
        let overlap =
            |&(first, end): &(u64, u64)| end.min(seqs.end).saturating_sub(first.max(seqs.start));
        self.ranges.iter().map(overlap).sum()
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.next_missing(seq) > seq
    }

    /// The first sequence number from `seq` on that is not in the set.
    pub(super) fn next_missing(&self, seq: u64) -> u64 {
        let index = self.ranges.partition_point(|(_, end)| *end <= seq);
        self.ranges.get(index).filter(|(first, _)| *first <= seq).map_or(seq, |(_, end)| *end)
    }

    pub(super) fn insert(&mut self, seq: u64) {
        let (mut first, mut end) = (seq, seq + 1);
        // Merge with the ranges that contain or touch `seq`.
        let from = self.ranges.partition_point(|range| range.1 < first);
        let to = self.ranges.partition_point(|range| range.0 <= end);
        for range in self.ranges.drain(from..to) {
            first = first.min(range.0);
            end = end.max(range.1);
        }
        self.ranges.insert(from, (first, end));
    }

    pub(super) fn remove_below(&mut self, seq: u64) {
        while self.ranges.pop_front_if(|range| range.1 <= seq).is_some() {}
        if let Some((first, _)) = self.ranges.front_mut() {
            *first = seq.max(*first);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged_and_trimmed() {
        let mut set = SeqSet::default();
        for seq in [9, 3, 5, 4, 4, 2, 10, 7] {
            set.insert(seq);
        }
        assert_eq!(set.to_ranges(), [(2, 6), (7, 8), (9, 11)]);
        assert_eq!([1, 2, 5, 6, 11].map(|seq| set.next_missing(seq)), [1, 6, 6, 6, 11]);
        assert_eq!(set.count_in(5..10), 3);
        set.remove_below(4);
        assert_eq!((set.len(), set.contains(3), set.contains(4)), (5, false, true));
        set.remove_below(8);
        assert_eq!(set.to_ranges(), [(9, 11)]);
    }
}
