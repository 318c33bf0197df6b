//! What an engine and the sessions tell each other about the room for queues. The engine measures the
//! queues. The sessions know the tenants and their quotas, and refuse the messages for closed queues.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;
use sluice_mqtt::mount::{tenant_of_client, tenant_of_group, tenant_of_topic};

use super::give_way::{Holdings, OUTSIDE};
use super::shortage::{Resource, SharedRoom, Shortage};

/// Returns a tenant's quota of stored bytes, which is `u64::MAX` if it has none. `None`: there is no
/// such tenant.
pub type FindQuota = Box<dyn Fn(&str) -> Option<u64> + Send + Sync>;

pub struct TenantDirectory {
    pub has_tenants: Box<dyn Fn() -> bool + Send + Sync>,
    pub quota: FindQuota,
}

/// What the queues store, in bytes or in messages.
pub struct QueueUsage<'a> {
    pub holdings: &'a Holdings,
    /// The names and sizes of backlogs. Only those of tenants with a [`Shortage`] are needed.
    pub backlogs: Vec<(&'a str, u64)>,
}

/// By tenant.
pub type Shortages = BTreeMap<String, Vec<Shortage>>;

#[derive(Default)]
pub struct TenantStorage {
    directory: OnceLock<TenantDirectory>,
    /// Every message reads this, so it needs no lock.
    is_refusing: AtomicBool,
    shortages: RwLock<Arc<Shortages>>,
    bytes: RwLock<Holdings>,
}

impl fmt::Debug for TenantStorage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TenantStorage").finish_non_exhaustive()
    }
}

impl TenantStorage {
    /// Call this once the tenants are loaded.
    pub fn set_directory(&self, directory: TenantDirectory) {
        self.directory.get_or_init(|| directory);
    }

    pub fn knows_tenants(&self) -> bool {
        self.directory.get().is_some()
    }

    pub fn has_tenants(&self) -> bool {
        self.directory.get().is_some_and(|directory| (directory.has_tenants)())
    }

    /// The tenant in a client ID or in a group's filter. It need not exist.
    pub fn named_by(queue: &str) -> Option<&str> {
        tenant_of_client(queue).or_else(|| tenant_of_group(queue))
    }

    /// Until the tenants are known, the name alone decides.
    pub fn tenant_of_queue<'a>(&self, queue: &'a str) -> &'a str {
        let exists = |tenant: &&str| !self.knows_tenants() || self.quota(tenant).is_some();
        Self::named_by(queue).filter(exists).unwrap_or(OUTSIDE)
    }

    /// The one tenant that has all topics of a global topic or filter. `None` if there can be
    /// several.
    pub fn tenant_of_topics<'a>(&self, filter: &'a str) -> Option<&'a str> {
        let mut levels = filter.split('/');
        let first = levels.next().unwrap_or_default();
        let is_wildcard = |level| matches!(level, "+" | "#");
        if is_wildcard(first) || first == "$tenant" && levels.next().is_some_and(is_wildcard) {
            return None;
        }
        let tenant = tenant_of_topic(filter).unwrap_or(first);
        Some(if self.quota(tenant).is_some() { tenant } else { OUTSIDE })
    }

    fn quota(&self, tenant: &str) -> Option<u64> {
        (self.directory.get()?.quota)(tenant)
    }

    /// Takes a new count of the queues, and decides which of them are closed. `shared` is `None`
    /// while there is plenty of that room.
    pub fn report(&self, bytes: &QueueUsage<'_>, shared: Option<(&QueueUsage<'_>, SharedRoom)>) {
        let mut all = Shortages::new();
        for (tenant, holding) in bytes.holdings {
            let found = self.quota(tenant).and_then(|quota| Shortage::of_quota(*holding, quota));
            all.extend(found.map(|shortage| (tenant.clone(), vec![shortage])));
        }
        self.add_backlogs(&mut all, Resource::Quota, bytes);
        if let Some((usage, room)) = shared {
            for (tenant, shortage) in Shortage::of_shared(usage.holdings, room) {
                all.entry(tenant).or_default().push(shortage);
            }
            self.add_backlogs(&mut all, Resource::Shared, usage);
        }
        let is_refusing = all.values().flatten().any(Shortage::is_refusing);
        *self.shortages.write() = Arc::new(all);
        self.is_refusing.store(is_refusing, Ordering::Relaxed);
        self.bytes.write().clone_from(bytes.holdings);
    }

    fn add_backlogs(&self, all: &mut Shortages, resource: Resource, usage: &QueueUsage<'_>) {
        if all.is_empty() {
            return;
        }
        let mut by_tenant: BTreeMap<&str, Vec<(&str, u64)>> = BTreeMap::new();
        for &(queue, size) in &usage.backlogs {
            by_tenant.entry(self.tenant_of_queue(queue)).or_default().push((queue, size));
        }
        for (tenant, shortages) in all {
            if let Some(shortage) = shortages.iter_mut().find(|it| it.resource == resource) {
                shortage.set_backlogs(by_tenant.remove(tenant.as_str()).unwrap_or_default());
            }
        }
    }

    pub fn stored_bytes(&self, tenant: &str) -> u64 {
        self.bytes.read().get(tenant).map_or(0, |holding| holding.total)
    }

    /// Whether any queue is closed.
    #[inline]
    pub fn is_refusing(&self) -> bool {
        self.is_refusing.load(Ordering::Relaxed)
    }

    pub fn shortages(&self) -> Arc<Shortages> {
        Arc::clone(&self.shortages.read())
    }

    /// Returns the resource for which a queue is closed. `has_reader` is `None` for a queue that
    /// takes room only while it is a backlog.
    pub fn closed_for(&self, queue: &str, has_reader: Option<bool>) -> Option<Resource> {
        let (tenant, all) = (self.tenant_of_queue(queue), self.shortages());
        let closes = |it: &&Shortage| {
            it.closes_backlog(queue) || has_reader.is_some_and(|reads| it.closes_others(reads))
        };
        all.get(tenant)?.iter().find(closes).map(|shortage| shortage.resource)
    }
}

#[cfg(test)]
mod tests {
    use super::super::give_way::Holding;
    use super::*;

    fn with_acme(quota: u64) -> TenantStorage {
        let storage = TenantStorage::default();
        storage.set_directory(TenantDirectory {
            has_tenants: Box::new(|| true),
            quota: Box::new(move |name| (name == "acme").then_some(quota)),
        });
        storage
    }

    #[test]
    fn a_queue_is_closed_only_while_the_last_report_demands_it() {
        let (storage, queues) = (with_acme(100), ["$tenant/acme/c", "$tenant/acme/d", "c"]);
        let closed = |bytes, free: Option<u64>| {
            let sizes = [("acme", bytes), (OUTSIDE, 9000)];
            let holdings = sizes.map(|(name, size)| (name.to_owned(), Holding::of_queue(size)));
            let backlogs = vec![(queues[0], bytes), (queues[2], 9000)];
            let usage = QueueUsage { holdings: &Holdings::from(holdings), backlogs };
            let room = |free| (&usage, SharedRoom { free, guaranteed_divisor: 8, drops: false });
            storage.report(&usage, free.map(room));
            queues.map(|queue| storage.closed_for(queue, Some(false)))
        };
        assert_eq!(closed(101, None), [Some(Resource::Quota), None, None]);
        assert_eq!(closed(100, Some(2000)), [None, None, Some(Resource::Shared)]);
        assert!(storage.is_refusing());
        assert_eq!((closed(100, Some(3000)), storage.is_refusing()), ([None; 3], false));
    }

    #[test]
    fn only_existing_tenants_own_queues_and_topics() {
        let storage = with_acme(0);
        let queues = ["$tenant/acme/c", "$share/$tenant:acme:g/acme/t", "$tenant/x/c", "c"];
        assert_eq!(queues.map(|it| storage.tenant_of_queue(it)), ["acme", "acme", "", ""]);
        for (tenant, filters) in [
            (Some("acme"), ["acme/#", "acme/$x", "$tenant/acme/$aws/+"]),
            (Some(OUTSIDE), ["x/#", "t", "$SYS/#"]),
            (None, ["#", "+/t", "$tenant/+/$aws"]),
        ] {
            assert_eq!(filters.map(|it| storage.tenant_of_topics(it)), [tenant; 3]);
        }
    }
}
