//! A set of sequence numbers, stored as ranges. Messages are mostly acknowledged in order, so a
//! queue usually has only one range.

use std::collections::VecDeque;
use std::ops::Range;

/// Half-open ranges in ascending order. No two ranges overlap or are adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SeqSet {
    ranges: VecDeque<Range<u64>>,
    /// How many numbers the set contains.
    len: u64,
}

impl SeqSet {
    /// The inverse of [`Self::to_ranges`].
    pub fn from_ranges(ranges: Vec<(u64, u64)>) -> Self {
        let len = ranges.iter().map(|(start, end)| end.saturating_sub(*start)).sum();
        Self { ranges: ranges.into_iter().map(|(start, end)| start..end).collect(), len }
    }

    pub fn to_ranges(&self) -> Vec<(u64, u64)> {
        self.iter().collect()
    }

    #[inline]
    pub fn len(&self) -> u64 {
        self.len
    }

    #[inline]
    pub fn first(&self) -> Option<u64> {
        self.ranges.front().map(|range| range.start)
    }

    /// Adds `count` consecutive numbers, beginning with `start`, which must be greater than all
    /// numbers in the set.
    #[inline]
    pub fn extend(&mut self, start: u64, count: u64) {
        debug_assert!(self.ranges.back().is_none_or(|last| last.end <= start));
        if count == 0 {
            return;
        }
        self.len += count;
        match self.ranges.back_mut() {
            Some(last) if last.end == start => last.end = start + count,
            Some(_) | None => self.ranges.push_back(start..start + count),
        }
    }

    #[inline]
    pub fn insert(&mut self, seq: u64) {
        let mut merged = seq..seq + 1;
        // Merge with the ranges that contain or touch `seq`.
        let from = self.ranges.partition_point(|range| range.end < merged.start);
        let to = self.ranges.partition_point(|range| range.start <= merged.end);
        for range in self.ranges.drain(from..to) {
            self.len -= range.end - range.start;
            merged = merged.start.min(range.start)..merged.end.max(range.end);
        }
        self.len += merged.end - merged.start;
        self.ranges.insert(from, merged);
    }

    /// The index of the range that contains `seq`, or of the next one.
    #[inline]
    fn index_at_or_above(&self, seq: u64) -> usize {
        match self.ranges.front() {
            // The usual case needs no search.
            Some(first) if seq < first.end => 0,
            Some(_) | None => self.ranges.partition_point(|range| range.end <= seq),
        }
    }

    #[inline]
    pub fn contains(&self, seq: u64) -> bool {
        self.ranges.get(self.index_at_or_above(seq)).is_some_and(|range| range.start <= seq)
    }

    /// The first number from `seq` on that is not in the set.
    #[inline]
    pub fn next_missing(&self, seq: u64) -> u64 {
        let range = self.ranges.get(self.index_at_or_above(seq));
        range.filter(|range| range.start <= seq).map_or(seq, |range| range.end)
    }

    /// Returns whether the set contained `seq`.
    #[inline]
    pub fn remove(&mut self, seq: u64) -> bool {
        self.remove_run(seq, 1) == 1
    }

    /// Removes up to `max_count` (at least 1) consecutive numbers, beginning with `seq`. Stops at
    /// the first number that the set does not contain. Returns how many it has removed.
    #[inline]
    pub fn remove_run(&mut self, seq: u64, max_count: u64) -> u64 {
        let index = self.index_at_or_above(seq);
        let Some(range) = self.ranges.get_mut(index).filter(|range| range.start <= seq) else {
            return 0;
        };
        let Range { start, end } = *range;
        let count = max_count.min(end - seq);
        self.len -= count;
        match (seq == start, seq + count == end) {
            (true, true) => {
                self.ranges.remove(index);
            }
            (true, false) => range.start = seq + count,
            (false, true) => range.end = seq,
            (false, false) => {
                range.end = seq;
                self.ranges.insert(index + 1, seq + count..end);
            }
        }
        count
    }

    #[inline]
    pub fn count_below(&self, end: u64) -> u64 {
        self.count_in(0..end)
    }

    #[inline]
    pub fn count_in(&self, Range { start, end }: Range<u64>) -> u64 {
        let lower_ranges = self.ranges.iter().take_while(|range| range.start < end);
        lower_ranges.map(|range| range.end.min(end).saturating_sub(range.start.max(start))).sum()
    }

    /// Removes all numbers below `end`, and returns how many there were.
    #[inline]
    pub fn remove_below(&mut self, end: u64) -> u64 {
        let mut removed = 0;
        while let Some(range) = self.ranges.pop_front_if(|range| range.end <= end) {
            removed += range.end - range.start;
        }
        if let Some(range) = self.ranges.front_mut().filter(|range| range.start < end) {
            removed += end - range.start;
            range.start = end;
        }
        self.len -= removed;
        removed
    }

    /// The numbers above `after`, in order.
    #[inline]
    pub fn above(&self, after: u64) -> impl Iterator<Item = u64> + '_ {
        let from = after.saturating_add(1);
        let index = self.index_at_or_above(from);
        self.ranges.range(index..).flat_map(move |range| range.start.max(from)..range.end)
    }

    /// The start and the end of each range.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.ranges.iter().map(|range| (range.start, range.end))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::{any, prop, prop_assert_eq, proptest};

    use super::SeqSet;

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

    proptest! {
        /// DEV-8: in whatever order messages are acknowledged, the set equals a `BTreeSet`.
        #[test]
        fn ranges_behave_like_a_set(
            steps in prop::collection::vec((any::<bool>(), 0_u64..40), 1..120)
        ) {
            let (mut ranges, mut plain, mut next) = (SeqSet::default(), BTreeSet::new(), 1);
            for (add, number) in steps {
                if add {
                    // Sometimes leave a gap, as when the newest entries were acknowledged first.
                    let start = next + number % 3;
                    ranges.extend(start, number % 7);
                    plain.extend(start..start + number % 7);
                    next = start + number % 7;
                } else {
                    prop_assert_eq!(ranges.remove(number), plain.remove(&number));
                }
                prop_assert_eq!(ranges.len(), plain.len() as u64);
                prop_assert_eq!(ranges.first(), plain.first().copied());
                prop_assert_eq!(ranges.contains(number), plain.contains(&number));
                let above: Vec<u64> = ranges.above(number).collect();
                let plain_above: Vec<u64> = plain.range(number + 1..).copied().collect();
                prop_assert_eq!(above, plain_above);
                let mut rest = ranges.clone();
                let run = (number..number + 4).take_while(|seq| plain.contains(seq)).count() as u64;
                prop_assert_eq!(rest.remove_run(number, 4), run);
                let others = plain.iter().filter(|seq| !(number..number + run).contains(seq));
                prop_assert_eq!(rest.above(0).collect::<Vec<_>>(), Vec::from_iter(others.copied()));
                let mut rest = ranges.clone();
                prop_assert_eq!(rest.count_below(number), plain.range(..number).count() as u64);
                prop_assert_eq!(rest.remove_below(number), plain.range(..number).count() as u64);
                prop_assert_eq!(rest.len(), plain.range(number..).count() as u64);
                prop_assert_eq!(rest.first(), plain.range(number..).next().copied());
                let mut more = SeqSet::from_ranges(ranges.to_ranges());
                let mut plain = plain.clone();
                more.insert(number);
                plain.insert(number);
                prop_assert_eq!(more.len(), plain.len() as u64);
                let missing = (number..).find(|seq| !plain.contains(seq));
                prop_assert_eq!(Some(more.next_missing(number)), missing);
            }
        }
    }
}
