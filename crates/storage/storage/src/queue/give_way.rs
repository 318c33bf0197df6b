//! Chooses the queues that drop messages when storage is short: those of the tenant that stores the
//! most, and of these the largest. Sizes are bytes or messages, whichever is short.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The name under which all clients outside tenants count as one tenant.
pub const OUTSIDE: &str = "";

/// What the queues of one tenant store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Holding {
    pub total: u64,
    /// The size of the largest queue.
    pub largest: u64,
}

/// By tenant.
pub type Holdings = BTreeMap<String, Holding>;
/// By tenant, the size to which each of its queues must shrink.
pub type QueueSizeLimits = BTreeMap<String, u64>;

impl Holding {
    pub fn of_queue(size: u64) -> Self {
        Self { total: size, largest: size }
    }

    pub fn add(&mut self, other: Self) {
        self.total += other.total;
        self.largest = self.largest.max(other.largest);
    }

    /// Lowers the largest queue by the factor by which the total must fall. This never frees too
    /// much, but too little if the queues differ in size, so callers measure and ask again.
    pub fn queue_limit(self, max_total: u64) -> Option<u64> {
        (self.total > max_total).then(|| scale(self.largest, max_total, self.total))
    }
}

pub fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    (u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1))) as u64
}

/// Whether it is time to warn that queues will give way.
pub fn is_nearly_full(used: u64, limit: u64) -> bool {
    used > limit / 3 * 2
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

/// The limits that bring all tenants together towards `room`.
pub fn queue_limits(holdings: &Holdings, room: u64) -> QueueSizeLimits {
    let level = level(holdings.values().map(|holding| holding.total), room);
    let limit = |(tenant, holding): (&String, &Holding)| {
        holding.queue_limit(level).map(|limit| (tenant.clone(), limit))
    };
    holdings.iter().filter_map(limit).collect()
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
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn holdings(tenants: &[Vec<u64>]) -> Holdings {
        let mut all = Holdings::new();
        for (tenant, queues) in tenants.iter().enumerate() {
            let holding = all.entry(tenant.to_string()).or_default();
            queues.iter().for_each(|size| holding.add(Holding::of_queue(*size)));
        }
        all
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn all_fit_in_the_end_and_a_tenant_within_an_equal_share_loses_nothing(
            before in vec(vec(0..1000_u64, 1..20), 1..6),
            room in 0..30_000_u64,
        ) {
            let mut after = before.clone();
            while after.iter().flatten().sum::<u64>() > room {
                let limits = queue_limits(&holdings(&after), room);
                prop_assert!(!limits.is_empty());
                for (tenant, limit) in limits {
                    let queues = &mut after[tenant.parse::<usize>().unwrap()];
                    queues.iter_mut().for_each(|size| *size = limit.min(*size));
                }
            }
            let share = room / before.len() as u64;
            for (before, after) in before.iter().zip(&after) {
                prop_assert!(before == after || before.iter().sum::<u64>() > share);
            }
        }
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
