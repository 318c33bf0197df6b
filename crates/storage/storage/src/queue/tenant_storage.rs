//! What an engine and the sessions tell each other about the storage of tenants. The engine measures
//! the queues and shortens them, and the sessions know the tenants and their quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::OnceLock;

use parking_lot::Mutex;
use sluice_mqtt::mount::{tenant_of_client, tenant_of_group, tenant_of_topic};

use super::give_way::{Holdings, OUTSIDE, QueueSizeLimits, is_nearly_full, scale};

/// The drops of further queues are only counted.
const MAX_SHORTENED: usize = 10_000;

/// Returns a tenant's quota of stored bytes, which is `u64::MAX` if it has none. `None`: there is no
/// such tenant.
pub type FindQuota = Box<dyn Fn(&str) -> Option<u64> + Send + Sync>;

pub struct TenantDirectory {
    pub has_tenants: Box<dyn Fn() -> bool + Send + Sync>,
    pub quota: FindQuota,
}

/// The storage that all queues share is nearly full.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shortage {
    pub percent: u64,
    pub first_to_lose: String,
}

impl Shortage {
    /// `None` while `used` is well below `limit`.
    pub fn of(holdings: &Holdings, used: u64, limit: u64) -> Option<Self> {
        let (largest, _) = holdings.iter().max_by_key(|(_, holding)| holding.total)?;
        is_nearly_full(used, limit)
            .then(|| Self { percent: scale(used, 100, limit), first_to_lose: largest.clone() })
    }
}

#[derive(Default)]
pub struct TenantStorage {
    directory: OnceLock<TenantDirectory>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    bytes: Holdings,
    /// What each tenant could store at the last complete report, if it stored anything.
    ceilings: Option<BTreeMap<String, u64>>,
    shortened: BTreeSet<String>,
    shortage: Option<Shortage>,
    estimated_shortage: Option<Shortage>,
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

    /// Takes the bytes in the queues of all tenants, and returns the limits that their quotas
    /// demand. A report is incomplete while some queues are not measured, and then demands nothing.
    ///
    /// A new or lowered quota deletes nothing: a tenant that is already above it can keep as much
    /// as it has, until it has less.
    pub fn report(&self, bytes: Holdings, is_complete: bool) -> QueueSizeLimits {
        let (mut state, mut limits) = (self.state.lock(), QueueSizeLimits::new());
        if is_complete {
            let mut ceilings = BTreeMap::new();
            for (tenant, holding) in &bytes {
                let earlier = |all: &BTreeMap<String, u64>| all.get(tenant).copied().unwrap_or(0);
                let kept = state.ceilings.as_ref().map_or(u64::MAX, earlier).min(holding.total);
                let ceiling = self.quota(tenant).unwrap_or(u64::MAX).max(kept);
                limits.extend(holding.queue_limit(ceiling).map(|limit| (tenant.clone(), limit)));
                ceilings.insert(tenant.clone(), ceiling);
            }
            state.ceilings = Some(ceilings);
        }
        state.bytes = bytes;
        limits
    }

    pub fn stored_bytes(&self, tenant: &str) -> u64 {
        self.state.lock().bytes.get(tenant).map_or(0, |holding| holding.total)
    }

    /// Call this when a queue drops messages because of its tenant's quota.
    pub fn note_shortened(&self, queue: &str) {
        let shortened = &mut self.state.lock().shortened;
        if shortened.len() < MAX_SHORTENED {
            shortened.insert(queue.to_owned());
        }
    }

    /// The queues that quotas have shortened since the last call.
    pub fn take_shortened(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.state.lock().shortened)
    }

    pub fn set_shortage(&self, shortage: Option<Shortage>) {
        self.state.lock().shortage = shortage;
    }

    /// This applies while no shortage is measured.
    pub fn set_estimated_shortage(&self, shortage: Option<Shortage>) {
        self.state.lock().estimated_shortage = shortage;
    }

    pub fn shortage(&self) -> Option<Shortage> {
        let has_tenants = self.has_tenants();
        let state = self.state.lock();
        state.shortage.clone().or_else(|| state.estimated_shortage.clone()).filter(|_| has_tenants)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::super::give_way::Holding;
    use super::*;

    fn with_acme(quota: &Arc<AtomicU64>) -> TenantStorage {
        let (storage, quota) = (TenantStorage::default(), Arc::clone(quota));
        storage.set_directory(TenantDirectory {
            has_tenants: Box::new(|| true),
            quota: Box::new(move |name| (name == "acme").then(|| quota.load(Ordering::Relaxed))),
        });
        storage
    }

    #[test]
    fn a_tenant_above_a_lowered_quota_keeps_what_it_has_but_gets_no_more() {
        let quota = Arc::new(AtomicU64::new(100));
        let storage = with_acme(&quota);
        let limit = |bytes, is_complete| {
            let holdings = Holdings::from([("acme".to_owned(), Holding::of_queue(bytes))]);
            storage.report(holdings, is_complete).get("acme").copied()
        };
        assert_eq!([limit(5, false), limit(500, true)], [None, None], "after a restart");
        assert_eq!([limit(600, true), limit(300, true)], [Some(500), None]);
        assert_eq!([limit(400, true), limit(50, true)], [Some(300), None]);
        assert_eq!([limit(101, true), limit(100, true)], [Some(100), None]);
        quota.store(10, Ordering::Relaxed);
        assert_eq!(limit(100, true), None);
        storage.report(Holdings::new(), true);
        assert_eq!(limit(100, true), Some(10));
    }

    #[test]
    fn only_existing_tenants_own_queues_and_topics() {
        let storage = with_acme(&Arc::default());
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
