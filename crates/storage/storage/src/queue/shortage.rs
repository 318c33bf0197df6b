//! Decides which queues may not grow when room is short (docs/decisions/054).
//!
//! A *backlog* is a queue that still has a message that it had at the previous count. It is *closed*
//! once it and its tenant together hold more than [`CLOSING_FACTOR`] times the free room. Messages
//! for a closed queue are refused.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::give_way::{Holding, Holdings, scale};
use crate::ids::without_part;

/// One backlog can thus use 4/5 of the room, and one tenant 8/9.
const CLOSING_FACTOR: u64 = 8;
/// The warning begins at 1/2 and at 2/3.
const WARNING_FACTOR: u64 = 2;
/// How many backlogs a warning names.
const MAX_NAMED: usize = 10;
const MAX_NAME_BYTES: usize = 256;

/// The name under which a queue is closed. It is short, because a cluster keeps it in a table row.
pub fn backlog_name(queue: &str) -> &str {
    let name = without_part(queue);
    &name[..name.floor_char_boundary(MAX_NAME_BYTES)]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// The disk of a single node, or the index of a cluster.
    Shared,
    /// The tenant's quota `storedBytes`.
    Quota,
}

/// The state of [`Resource::Shared`], in the unit of its [`Holdings`].
#[derive(Clone, Copy, Debug)]
pub struct SharedRoom {
    pub free: u64,
    /// A tenant may use an equal share of this fraction of the room, even if nothing is free.
    pub guaranteed_divisor: u64,
    /// The engine drops each [`Shortage::excess`], so no queue is closed.
    pub drops: bool,
}

/// The queues that are closed in addition to the largest backlogs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Others {
    None,
    /// Those without a connected reader, because any message would be a backlog there.
    Offline,
    /// The last resort, because each new session could take more until it is counted.
    All,
}

/// One tenant is short of one resource, or soon will be.
#[derive(Clone, Debug)]
pub struct Shortage {
    pub resource: Resource,
    /// How much of the resource is in use.
    pub percent: u64,
    /// What the tenant stores.
    pub total: u64,
    /// By how much its largest queue is too large.
    pub excess: u64,
    /// See [`SharedRoom::drops`].
    pub drops: bool,
    /// The names of its largest backlogs, the largest first.
    pub largest: Vec<String>,
    /// A larger backlog is closed.
    allowance: u64,
    closed: BTreeSet<String>,
    others: Others,
}

impl Shortage {
    fn new(resource: Resource, holding: Holding, free: u64, percent: u64) -> Option<Self> {
        let Holding { total, largest } = holding;
        let limit = free.saturating_mul(CLOSING_FACTOR);
        (total + largest > free.saturating_mul(WARNING_FACTOR)).then(|| Self {
            resource,
            percent,
            total,
            excess: (total + largest).saturating_sub(limit),
            drops: false,
            largest: Vec::new(),
            allowance: limit.saturating_sub(total),
            closed: BTreeSet::new(),
            others: if total >= limit { Others::Offline } else { Others::None },
        })
    }

    /// The room is a quarter larger than the quota, so nothing is closed below the quota. One queue
    /// counts with at most the quota, so that its excess does not close the small ones.
    pub(super) fn of_quota(holding: Holding, quota: u64) -> Option<Self> {
        let total = holding.total.saturating_sub(holding.largest.saturating_sub(quota));
        let free = quota.saturating_add(quota.div_ceil(4)).saturating_sub(total);
        let percent = scale(holding.total, 100, quota);
        Self::new(Resource::Quota, Holding { total, ..holding }, free, percent)
    }

    /// Returns the tenants that are short of the shared room.
    pub(super) fn of_shared(holdings: &Holdings, room: SharedRoom) -> Vec<(String, Self)> {
        let used: u64 = holdings.values().map(|holding| holding.total).sum();
        let size = used.saturating_add(room.free);
        let equal_share = size / holdings.len().max(1) as u64;
        let mut all = Vec::new();
        for (tenant, holding) in holdings {
            let found = Self::new(Resource::Shared, *holding, room.free, scale(used, 100, size));
            let is_guaranteed = holding.total <= equal_share / room.guaranteed_divisor;
            let Some(mut shortage) = found.filter(|_| !is_guaranteed) else { continue };
            if room.drops {
                shortage =
                    Self { drops: true, allowance: u64::MAX, others: Others::None, ..shortage };
            } else if room.free == 0 && holding.total >= equal_share {
                shortage.others = Others::All;
            }
            all.push((tenant.clone(), shortage));
        }
        all
    }

    /// Takes the tenant's backlogs, with their sizes.
    pub(super) fn set_backlogs(&mut self, mut backlogs: Vec<(&str, u64)>) {
        backlogs.sort_unstable_by_key(|(queue, size)| (Reverse(*size), *queue));
        let name = |(queue, _): &(&str, u64)| backlog_name(queue).to_owned();
        self.largest = backlogs.iter().take(MAX_NAMED).map(name).collect();
        self.largest.dedup();
        let closed = backlogs.iter().take_while(|(_, size)| *size > self.allowance);
        self.closed = closed.map(name).collect();
        if backlogs.is_empty() && self.others == Others::All {
            self.others = Others::Offline;
        }
    }

    pub fn is_refusing(&self) -> bool {
        !self.closed.is_empty() || self.others != Others::None
    }

    /// Whether this queue of the tenant is one of its closed backlogs.
    pub fn closes_backlog(&self, queue: &str) -> bool {
        self.closed.contains(backlog_name(queue))
    }

    /// Whether the tenant's other queues are closed too, if they have a connected reader or none.
    pub fn closes_others(&self, has_reader: bool) -> bool {
        match self.others {
            Others::None => false,
            Others::Offline => !has_reader,
            Others::All => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const ROOM: u64 = 900;
    const NAMES: [&str; 4] = ["0", "1", "2", "3"];

    /// The sizes of the queues of each tenant.
    type Sizes = [[u64; 4]; 4];

    fn holding(queues: &[u64]) -> Holding {
        Holding { total: queues.iter().sum(), largest: queues.iter().copied().max().unwrap_or(0) }
    }

    fn named(mut shortage: Shortage, queues: &[u64]) -> Shortage {
        shortage.set_backlogs(NAMES.into_iter().zip(queues.iter().copied()).collect());
        shortage
    }

    fn shortage(sizes: &Sizes, tenant: usize, drops: bool) -> Option<Shortage> {
        let holdings: Holdings =
            NAMES.into_iter().zip(sizes).map(|(name, it)| (name.to_owned(), holding(it))).collect();
        let free = ROOM.saturating_sub(sizes.iter().flatten().sum());
        let all = Shortage::of_shared(&holdings, SharedRoom { free, guaranteed_divisor: 8, drops });
        let (_, found) = all.into_iter().find(|(name, _)| name == NAMES[tenant])?;
        Some(named(found, &sizes[tenant]))
    }

    fn is_closed(shortage: Option<&Shortage>, queue: usize) -> bool {
        shortage.is_some_and(|it| it.closes_backlog(NAMES[queue]) || it.closes_others(false))
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 32,
            rng_seed: RngSeed::Fixed(1),
            ..Default::default()
        })]

        /// Each step offers a number of messages to one queue.
        #[test]
        fn the_largest_are_closed_first_and_only_once_most_of_the_room_is_used(
            steps in vec((0..4_usize, 0..4_usize, 1..500_u64), 1..30),
        ) {
            let mut sizes = Sizes::default();
            for (tenant, queue, count) in steps {
                for _ in 0..count {
                    let found = shortage(&sizes, tenant, false);
                    if !is_closed(found.as_ref(), queue) {
                        sizes[tenant][queue] += 1;
                        continue;
                    }
                    let used: u64 = sizes.iter().flatten().sum();
                    prop_assert!(used >= ROOM / 5 * 4, "{:?}", sizes);
                    for larger in (0..4).filter(|it| sizes[tenant][*it] > sizes[tenant][queue]) {
                        prop_assert!(is_closed(found.as_ref(), larger));
                    }
                    break;
                }
            }
            let used: u64 = sizes.iter().flatten().sum();
            prop_assert!(used <= ROOM + ROOM / 7, "{:?}", sizes);
        }
    }

    #[test]
    fn one_backlog_is_named_at_half_of_the_room_and_closed_at_four_fifths() {
        let of = |size| shortage(&[[size, 0, 0, 0], [0; 4], [0; 4], [0; 4]], 0, false);
        assert!(of(450).is_none());
        assert_eq!(of(451).unwrap().largest[0], "0");
        assert!(!of(720).unwrap().is_refusing());
        assert_eq!([0, 1].map(|queue| is_closed(of(721).as_ref(), queue)), [true, false]);
    }

    #[test]
    fn a_tenant_that_has_used_up_the_room_leaves_a_small_one_its_guarantee() {
        let sizes = [[500, 500, 0, 0], [20, 0, 0, 0], [100, 0, 0, 0], [0; 4]];
        let [large, small, medium] = [0, 1, 2].map(|tenant| shortage(&sizes, tenant, false));
        assert!(large.unwrap().closes_others(true) && small.is_none());
        assert_eq!(
            [false, true].map(|it| medium.as_ref().unwrap().closes_others(it)),
            [true, false]
        );
        let dropping = shortage(&sizes, 0, true).unwrap();
        assert!(!dropping.is_refusing() && dropping.excess > 0);
    }

    #[test]
    fn a_quota_closes_nothing_below_it_and_small_queues_last() {
        let of =
            |queues: &[u64]| Shortage::of_quota(holding(queues), 1000).map(|it| named(it, queues));
        assert!(of(&[600]).is_none() && Shortage::of_quota(holding(&[600]), u64::MAX).is_none());
        for within in [&[1000][..], &[500, 500], &[250; 4]] {
            assert!(!of(within).unwrap().is_refusing());
        }
        let far_above = of(&[9000, 50]);
        assert_eq!([0, 1].map(|queue| is_closed(far_above.as_ref(), queue)), [true, false]);
        let used_up = of(&[280; 4]).unwrap();
        assert_eq!([false, true].map(|it| used_up.closes_others(it)), [true, false]);
    }
}
