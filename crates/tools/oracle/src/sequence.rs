//! Checks that a subscriber receives all messages of a publisher once and in order.

use std::collections::VecDeque;
use std::ops::Range;

/// Maximum number of gaps to remember. If there are more, the oldest is forgotten. Its missing
/// messages then count as lost, and as duplicates if they arrive later.
const GAPS_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The next message, or one after a gap.
    InOrder,
    /// A new message, but a later one has already arrived.
    Late,
    Duplicate,
}

/// The sequence numbers from one publisher.
#[derive(Debug, Default)]
pub struct SequenceChecker {
    next: u64,
    /// Missing numbers below `next`, in ascending order.
    gaps: VecDeque<Range<u64>>,
}

impl SequenceChecker {
    #[inline]
    pub fn observe(&mut self, sequence: u64) -> Observation {
        if sequence == self.next {
            self.next += 1;
            return Observation::InOrder;
        }
        self.observe_jump(sequence)
    }

    pub(crate) fn expected(&self) -> u64 {
        self.next
    }

    pub(crate) fn is_missing(&self, sequence: u64) -> bool {
        sequence >= self.next || self.gaps.iter().any(|gap| gap.contains(&sequence))
    }

    #[cold]
    fn observe_jump(&mut self, sequence: u64) -> Observation {
        if sequence > self.next {
            self.insert_gap(self.gaps.len(), self.next..sequence);
            self.next = sequence + 1;
            return Observation::InOrder;
        }
        let index = self.gaps.partition_point(|gap| gap.end <= sequence);
        let Some(&Range { start, end }) = self.gaps.get(index).filter(|gap| gap.start <= sequence)
        else {
            return Observation::Duplicate;
        };
        match (start == sequence, end == sequence + 1) {
            (true, true) => {
                self.gaps.remove(index);
            }
            (true, false) => self.gaps[index].start += 1,
            (false, true) => self.gaps[index].end -= 1,
            (false, false) => {
                self.gaps[index].end = sequence;
                self.insert_gap(index + 1, sequence + 1..end);
            }
        }
        Observation::Late
    }

    /// At the limit, forgets the oldest gap.
    fn insert_gap(&mut self, index: usize, gap: Range<u64>) {
        self.gaps.insert(index, gap);
        if self.gaps.len() > GAPS_MAX {
            self.gaps.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{prop, proptest};

    use super::*;

    fn observe(numbers: &[u64]) -> Vec<Observation> {
        let mut checker = SequenceChecker::default();
        numbers.iter().map(|&number| checker.observe(number)).collect()
    }

    #[test]
    fn messages_after_a_gap_are_in_order() {
        assert_eq!(observe(&[0, 1, 2, 7, 8]), [Observation::InOrder; 5]);
    }

    #[test]
    fn a_number_in_a_gap_is_late_and_then_a_duplicate() {
        let observed = observe(&[0, 4, 2, 2, 1, 3, 3, 0, 5]);
        let (o, l, d) = (Observation::InOrder, Observation::Late, Observation::Duplicate);
        assert_eq!(observed, [o, o, l, d, l, l, d, d, o]);
    }

    #[test]
    fn splitting_a_gap_does_not_exceed_the_limit() {
        let mut checker = SequenceChecker::default();
        for number in 1..=2 * GAPS_MAX as u64 {
            checker.observe(4 * number);
            checker.observe(4 * number - 2);
        }
        assert_eq!(checker.gaps.len(), GAPS_MAX);
    }

    #[test]
    fn the_number_of_gaps_is_limited() {
        let mut checker = SequenceChecker::default();
        for number in 0..10 * GAPS_MAX as u64 {
            checker.observe(2 * number);
        }
        assert_eq!(checker.gaps.len(), GAPS_MAX);
        // The number 1 never arrived, but its gap has been forgotten.
        assert_eq!(checker.observe(1), Observation::Duplicate);
    }

    proptest! {
        #[test]
        fn only_the_first_arrival_of_a_number_is_not_a_duplicate(
            numbers in prop::collection::vec(0_u64..60, 0..200),
        ) {
            let mut checker = SequenceChecker::default();
            let mut seen = std::collections::BTreeSet::new();
            for number in numbers {
                let highest = seen.last().copied();
                let is_new = seen.insert(number);
                let expected = match (is_new, highest.is_some_and(|highest| number < highest)) {
                    (false, _) => Observation::Duplicate,
                    (true, true) => Observation::Late,
                    (true, false) => Observation::InOrder,
                };
                assert_eq!(checker.observe(number), expected);
            }
        }
    }
}
