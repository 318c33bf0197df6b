//! A set of sequence numbers, stored as ranges. Messages are mostly acknowledged in order, so a
//! queue usually has only one range.

use std::collections::VecDeque;
use std::ops::Range;

/// Half-open ranges in ascending order. No two ranges overlap or are adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Ranges {
    ranges: VecDeque<Range<u64>>,
    /// How many numbers the set contains.
    len: u64,
}

impl Ranges {
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.ranges.front().map(|range| range.start)
    }

    /// Adds `count` consecutive numbers, beginning with `start`, which must be greater than all
    /// numbers in the set.
    pub(super) fn extend(&mut self, start: u64, count: u64) {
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

    /// The index of the range that contains `seq`, or of the next one.
    fn index_at_or_above(&self, seq: u64) -> usize {
        match self.ranges.front() {
            // The usual case needs no search.
            Some(first) if seq < first.end => 0,
            Some(_) | None => self.ranges.partition_point(|range| range.end <= seq),
        }
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.ranges.get(self.index_at_or_above(seq)).is_some_and(|range| range.start <= seq)
    }

    /// Returns whether the set contained `seq`.
    pub(super) fn remove(&mut self, seq: u64) -> bool {
        self.remove_run(seq, 1) == 1
    }

    /// Removes up to `max_count` (at least 1) consecutive numbers, beginning with `seq`. Stops at
    /// the first number that the set does not contain. Returns how many it has removed.
    pub(super) fn remove_run(&mut self, seq: u64, max_count: u64) -> u64 {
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

    pub(super) fn count_below(&self, end: u64) -> u64 {
        let lower_ranges = self.ranges.iter().take_while(|range| range.start < end);
        lower_ranges.map(|range| range.end.min(end) - range.start).sum()
    }

    /// Removes all numbers below `end`, and returns how many there were.
    pub(super) fn remove_below(&mut self, end: u64) -> u64 {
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
    pub(super) fn above(&self, after: u64) -> impl Iterator<Item = u64> + '_ {
        let from = after.saturating_add(1);
        let index = self.index_at_or_above(from);
        self.ranges.range(index..).flat_map(move |range| range.start.max(from)..range.end)
    }

    /// The start and the end of each range.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.ranges.iter().map(|range| (range.start, range.end))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::{any, prop, prop_assert_eq, proptest};

    use super::Ranges;

    proptest! {
        /// DEV-8: in whatever order messages are acknowledged, the set equals a `BTreeSet`.
        #[test]
        fn ranges_behave_like_a_set(
            steps in prop::collection::vec((any::<bool>(), 0_u64..40), 1..120)
        ) {
            let (mut ranges, mut plain, mut next) = (Ranges::default(), BTreeSet::new(), 1);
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
            }
        }
    }
}
