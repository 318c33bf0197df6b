//! Counts what the clients of each tenant have in one table, such as their subscriptions.
//!
//! Every node holds the whole table, so the count covers the cluster, and loading the table
//! restores it. The table passes only client IDs. For a client outside any tenant, each call is one
//! comparison of a prefix.

use std::fmt;
use std::sync::{Arc, OnceLock};

use ahash::AHashMap;
use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_mqtt::mount::tenant_of_client;

type Check = Box<dyn Fn(&ClientId, u64) -> bool + Send + Sync>;

#[derive(Default)]
pub struct Tally {
    counts: Mutex<Counts>,
    check: OnceLock<Check>,
}

/// Neither map has entries that are zero.
#[derive(Default)]
struct Counts {
    tenants: AHashMap<Box<str>, u64>,
    clients: AHashMap<ClientId, Share>,
}

#[derive(Clone, Copy, Default)]
struct Share {
    stored: u64,
    /// What the client will have once its current write is stored.
    reserved: u64,
}

impl Share {
    /// An item counts once, even while it is both reserved and stored.
    fn counted(self) -> u64 {
        self.stored.max(self.reserved)
    }
}

impl Counts {
    fn of(&self, tenant: &str) -> u64 {
        self.tenants.get(tenant).copied().unwrap_or(0)
    }

    fn update(&mut self, tenant: &str, client: &ClientId, change: impl FnOnce(&mut Share)) {
        let mut share = self.clients.remove(client).unwrap_or_default();
        let (name, total) = self.tenants.remove_entry(tenant).unwrap_or_else(|| (tenant.into(), 0));
        let others = total - share.counted();
        change(&mut share);
        if share.counted() > 0 {
            self.clients.insert(client.clone(), share);
        }
        if others + share.counted() > 0 {
            self.tenants.insert(name, others + share.counted());
        }
    }
}

impl Tally {
    /// `check` gets a client and its tenant's count, and says whether the client may add an item. It
    /// runs under the locks of the tally and the table. Only the first call has an effect.
    pub fn set_check(&self, check: impl Fn(&ClientId, u64) -> bool + Send + Sync + 'static) {
        self.check.get_or_init(|| Box::new(check));
    }

    pub fn of(&self, tenant: &str) -> u64 {
        self.counts.lock().of(tenant)
    }

    /// Whether the client may add an item. Hold the table's lock until that item is counted.
    pub fn admits(&self, client: &ClientId) -> bool {
        tenant_of_client(client.as_str()).is_none_or(|tenant| self.check(client, self.of(tenant)))
    }

    pub fn add(&self, client: &ClientId, items: u64) {
        self.update(client, |share| share.stored += items);
    }

    pub fn remove(&self, client: &ClientId, items: u64) {
        self.update(client, |share| share.stored = share.stored.saturating_sub(items));
    }

    pub fn set(&self, client: &ClientId, items: u64) {
        self.update(client, |share| share.stored = items);
    }

    /// Begins a write that keeps `items` of the client's. A client has one reservation at a time.
    pub fn reservation(self: &Arc<Self>, client: &ClientId, items: u64) -> Reservation {
        let is_counted = tenant_of_client(client.as_str()).is_some();
        Reservation { holder: is_counted.then(|| (Arc::clone(self), client.clone())), items }
    }

    fn check(&self, client: &ClientId, count: u64) -> bool {
        self.check.get().is_none_or(|check| check(client, count))
    }

    fn update(&self, client: &ClientId, change: impl FnOnce(&mut Share)) {
        if let Some(tenant) = tenant_of_client(client.as_str()) {
            self.counts.lock().update(tenant, client, change);
        }
    }
}

impl fmt::Debug for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tally").finish_non_exhaustive()
    }
}

/// Keeps room for a client's items while they are being stored.
pub struct Reservation {
    holder: Option<(Arc<Tally>, ClientId)>,
    items: u64,
}

impl Reservation {
    /// Returns `false` at the limit. A client may always have as many items as it has already, so
    /// it can replace one even above the limit.
    pub fn try_add(&mut self) -> bool {
        let Some((tally, client)) = &self.holder else { return true };
        let tenant = tenant_of_client(client.as_str()).unwrap_or_default();
        let mut counts = tally.counts.lock();
        let counted = counts.clients.get(client).map_or(0, |share| share.counted());
        let fits = self.items < counted || tally.check(client, counts.of(tenant));
        if fits {
            self.items += 1;
            counts.update(tenant, client, |share| share.reserved = self.items);
        }
        fits
    }

    /// The write deletes an item.
    pub fn remove(&mut self) {
        self.items = self.items.saturating_sub(1);
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((tally, client)) = &self.holder {
            tally.update(client, |share| share.reserved = 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_item_counts_once_and_keeps_its_place_during_a_replacement() {
        let tally = Arc::new(Tally::default());
        tally.set_check(|_, count| count < 1);
        let [first, second] = ["$tenant/a/1", "$tenant/a/2"].map(ClientId::new);
        tally.add(&first, 1);
        let mut replacement = tally.reservation(&first, 0);
        assert!(replacement.try_add());
        assert!(!replacement.try_add());
        assert_eq!(tally.of("a"), 1);
        tally.remove(&first, 1);
        assert!(!tally.admits(&second));
        assert!(tally.admits(&ClientId::new("$tenant/b/1")) && tally.admits(&ClientId::new("1")));
        drop(replacement);
        let counts = tally.counts.lock();
        assert!(counts.clients.is_empty() && counts.tenants.is_empty());
    }
}
