//! What tenants store, and how to take an excess from those that have the most.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The name under which all clients outside tenants count as one tenant.
pub const OUTSIDE: &str = "";

/// What the queues of one tenant store, in bytes or in messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Holding {
    /// A payload that is stored once for several queues counts once.
    pub total: u64,
    /// The size of the largest queue.
    pub largest: u64,
}

/// By tenant.
pub type Holdings = BTreeMap<String, Holding>;

impl Holding {
    pub fn of_queue(size: u64) -> Self {
        Self { total: size, largest: size }
    }

    pub fn add(&mut self, other: Self) {
        self.total += other.total;
        self.largest = self.largest.max(other.largest);
    }
}

pub fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1))) as u64
}

/// The highest common limit under which `sizes` add up to at most `room`. It is never below an
/// equal share of `room`.
pub fn level(sizes: impl IntoIterator<Item = u64>, mut room: u64) -> u64 {
    let mut sizes = Vec::from_iter(sizes);
    sizes.sort_unstable();
    for (size, remaining) in sizes.iter().zip((1..=sizes.len() as u64).rev()) {
        if *size > room / remaining {
            return room / remaining;
        }
        room -= size;
    }
    u64::MAX
}

/// Applies `limit` to the queues of one tenant, the largest first. `shrink` returns how much it has
/// freed. That can be more than was asked for, because messages are indivisible, and then the
/// smaller queues keep theirs.
pub fn shorten<Q>(mut queues: Vec<(Q, u64)>, limit: u64, mut shrink: impl FnMut(Q) -> u64) {
    queues.retain(|(_, size)| *size > limit);
    queues.sort_by_key(|(_, size)| Reverse(*size));
    let mut excess: u64 = queues.iter().map(|(_, size)| size - limit).sum();
    for (queue, _) in queues {
        if excess > 0 {
            excess = excess.saturating_sub(shrink(queue));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_sizes_are_above_the_level() {
        assert_eq!([100, 70, 30].map(|room| level([60, 10, 30], room)), [u64::MAX, 30, 10]);
    }

    #[test]
    fn a_small_excess_costs_only_a_few_of_many_queues_their_only_message() {
        let mut emptied = 0;
        shorten(vec![((), 100); 1000], 99, |()| {
            emptied += 1;
            100
        });
        assert_eq!(emptied, 10);
    }
}
