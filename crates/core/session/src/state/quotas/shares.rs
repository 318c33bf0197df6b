//! Connects the reserves of shared limits to the tenants, and reports who has reached one.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::{SharedResource, Shares, Sharing};
use sluice_telemetry::problems::{Finding, MAX_PER_KIND, ProblemKind};

use crate::dependencies::Dependencies;

/// The [`Shares`] of every resource that has a reserve.
#[derive(Debug)]
pub(crate) struct AllShares {
    pub(crate) sessions: Arc<Shares>,
    pub(crate) applications: Arc<Shares>,
    pub(crate) memory: Arc<Shares>,
    pub(crate) replays: Arc<Shares>,
    groups: Arc<Shares>,
    retained_messages: Arc<Shares>,
    retained_bytes: Arc<Shares>,
    delayed_bytes: Arc<Shares>,
}

impl AllShares {
    pub(super) fn new(dependencies: &Dependencies) -> Arc<Self> {
        let Dependencies { subscriptions, retained, delayed, security, .. } = dependencies;
        let all = Self {
            sessions: Shares::new(SharedResource::Sessions),
            applications: Shares::new(SharedResource::Applications),
            memory: Arc::clone(subscriptions.memory_shares()),
            replays: Shares::new(SharedResource::Replays),
            groups: Arc::clone(subscriptions.group_shares()),
            retained_messages: Arc::clone(retained.count_shares()),
            retained_bytes: Arc::clone(retained.byte_shares()),
            delayed_bytes: delayed.shares(),
        };
        for shares in SharedResource::with_reserve().filter_map(|resource| all.of(resource)) {
            let tenants = Arc::downgrade(security.tenants());
            shares.set_tenants(move || tenants.upgrade().map_or(0, |tenants| tenants.len()));
        }
        Arc::new(all)
    }

    fn of(&self, resource: SharedResource) -> Option<&Shares> {
        match resource {
            SharedResource::Sessions => Some(&self.sessions),
            SharedResource::Applications => Some(&self.applications),
            SharedResource::SessionMemory => Some(&self.memory),
            SharedResource::Groups => Some(&self.groups),
            SharedResource::Replays => Some(&self.replays),
            SharedResource::RetainedMessages => Some(&self.retained_messages),
            SharedResource::RetainedBytes => Some(&self.retained_bytes),
            SharedResource::DelayedBytes => Some(&self.delayed_bytes),
            SharedResource::Disk
            | SharedResource::QueueIndex
            | SharedResource::History
            | SharedResource::AuditLog
            | SharedResource::RoutingTime
            | SharedResource::Logins
            | SharedResource::Connections
            | SharedResource::Throughput => None,
        }
    }

    /// The tenants that a reserve has refused on this node within `window`.
    pub(super) fn findings(&self, window: Duration) -> Vec<Finding> {
        let mut findings = Vec::new();
        for &resource in SharedResource::ALL {
            if let (Sharing::Reserve { limit, .. }, Some(shares)) =
                (resource.sharing(), self.of(resource))
            {
                let refused = shares.refused(window).into_iter().take(MAX_PER_KIND);
                findings.extend(refused.map(|tenant| finding(tenant.as_deref(), resource, limit)));
            }
        }
        findings
    }
}

fn finding(tenant: Option<&str>, resource: SharedResource, limit: &str) -> Finding {
    let clients = match tenant {
        Some(tenant) => format!("the clients of the tenant {tenant}"),
        None => "the clients outside tenants".to_owned(),
    };
    Finding::new(
        ProblemKind::TenantQuota,
        format!("{clients} have used their share of {limit}: the rest is reserved for others"),
        clients,
        "Have these clients use less, or raise the limit.".to_owned(),
    )
    .about(format!("{}:share:{resource:?}", tenant.unwrap_or_default()))
}
