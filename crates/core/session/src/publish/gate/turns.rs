//! Orders the waiting publishers: the least active tenant first, and within it the least active
//! client. Clients outside tenants count as one tenant.
//!
//! Tenants take turns by start-time fair queueing. Each has a *rank*, which rises by the cost that
//! it is admitted. A common clock follows the tenant whose turn it is, and an idle tenant's rank
//! follows the clock. So waiting tenants get equal shares, and none saves up an unused share.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The ranks of the tenants that have publishers on this node.
#[derive(Default)]
pub(super) struct Ranks {
    clock: Arc<AtomicU64>,
    known: Mutex<KnownRanks>,
}

#[derive(Default)]
struct KnownRanks {
    by_tenant: HashMap<Box<str>, Arc<Rank>, ahash::RandomState>,
    last_id: u64,
}

impl Ranks {
    pub(super) fn of(&self, tenant: Option<&str>) -> Arc<Rank> {
        let (name, known) = (tenant.unwrap_or_default(), &mut *self.known.lock());
        if let Some(rank) = known.by_tenant.get(name) {
            return Arc::clone(rank);
        }
        known.last_id += 1;
        if known.last_id.is_multiple_of(1024) {
            known.by_tenant.retain(|_, rank| Arc::strong_count(rank) > 1);
        }
        let (id, clock) = (known.last_id, Arc::clone(&self.clock));
        let rank = Arc::new(Rank { id, value: AtomicU64::new(0), clock });
        known.by_tenant.insert(name.into(), Arc::clone(&rank));
        rank
    }
}

pub(super) struct Rank {
    id: u64,
    /// Never falls.
    value: AtomicU64,
    clock: Arc<AtomicU64>,
}

impl Rank {
    /// The tenant keeps up to `credit` of an unused share, because a tenant with few clients is not
    /// always waiting when there is room. `is_its_turn` unless it passes a waiting tenant.
    pub(super) fn charge(&self, cost: u64, credit: u64, is_its_turn: bool) {
        let least = self.clock.load(Relaxed).saturating_sub(credit);
        let before = self.value.update(Relaxed, Relaxed, |value| value.max(least) + cost);
        if is_its_turn {
            self.clock.fetch_max(before, Relaxed);
        }
    }

    /// Whether the tenant has had more than its share, by over `margin`.
    pub(super) fn is_ahead(&self, margin: u64) -> bool {
        self.value.load(Relaxed) > self.clock.load(Relaxed) + margin
    }
}

/// The position of a client among those of its tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    /// Light clients are first, even if the activity of a heavy one has faded while it waited.
    pub(super) is_heavy: bool,
    /// When its activity will have faded. No heavy client starves, because this does not move.
    pub(super) fades_at: Instant,
}

#[derive(Clone, Copy)]
pub(super) struct WaiterKey {
    tenant: u64,
    client: (Place, u64),
}

pub(super) struct Waiters<T> {
    by_tenant: BTreeMap<u64, TenantWaiters<T>>,
    /// The rank that each of these tenants had when it was last sorted, and its ID.
    order: BTreeSet<(u64, u64)>,
    last_number: u64,
}

struct TenantWaiters<T> {
    rank: Arc<Rank>,
    sorted_at: u64,
    /// The number makes the key unique.
    clients: BTreeMap<(Place, u64), T>,
}

impl<T> Waiters<T> {
    pub(super) fn new() -> Self {
        Self { by_tenant: BTreeMap::new(), order: BTreeSet::new(), last_number: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn insert(&mut self, rank: &Arc<Rank>, place: Place, waiter: T) -> WaiterKey {
        self.last_number += 1;
        let key = WaiterKey { tenant: rank.id, client: (place, self.last_number) };
        let tenant = self.by_tenant.entry(rank.id).or_insert_with(|| {
            let sorted_at = rank.value.load(Relaxed);
            self.order.insert((sorted_at, rank.id));
            TenantWaiters { rank: Arc::clone(rank), sorted_at, clients: BTreeMap::new() }
        });
        tenant.clients.insert(key.client, waiter);
        key
    }

    pub(super) fn remove(&mut self, key: WaiterKey) -> Option<T> {
        let tenant = self.by_tenant.get_mut(&key.tenant)?;
        let waiter = tenant.clients.remove(&key.client);
        if tenant.clients.is_empty() {
            self.order.remove(&(tenant.sorted_at, key.tenant));
            self.by_tenant.remove(&key.tenant);
        }
        waiter
    }

    /// The waiter whose turn it is.
    pub(super) fn first(&mut self) -> Option<(WaiterKey, &T)> {
        let tenant = self.first_tenant()?;
        let (client, waiter) = self.by_tenant.get(&tenant)?.clients.first_key_value()?;
        Some((WaiterKey { tenant, client: *client }, waiter))
    }

    pub(super) fn is_turn_of(&mut self, rank: &Rank) -> bool {
        self.first_tenant().is_none_or(|tenant| tenant == rank.id)
    }

    /// Ranks only rise, so it is enough to sort the first tenant again until it stays first.
    fn first_tenant(&mut self) -> Option<u64> {
        loop {
            let (_, id) = self.order.pop_first()?;
            let tenant = self.by_tenant.get_mut(&id)?;
            tenant.sorted_at = tenant.rank.value.load(Relaxed);
            self.order.insert((tenant.sorted_at, id));
            if self.order.first() == Some(&(tenant.sorted_at, id)) {
                return Some(id);
            }
        }
    }
}
