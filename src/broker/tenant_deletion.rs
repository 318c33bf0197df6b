//! Removes the data of the tenants that are marked as being deleted.
//!
//! The tenant's row is the only record of a deletion, and is removed last. Every step can be
//! repeated, so after a failure or a crash, the work starts again from the first step.

use std::sync::Arc;
use std::time::Duration;

use sluice_accounts::Accounts;
use sluice_mqtt::mount::tenant_of_group;
use sluice_security::Security;
use sluice_server::integrations::Integrations;
use sluice_session::{DelayedScheduler, Sessions};
use sluice_storage::Peers;
use sluice_telemetry::{Throttle, drop_stats, fail_point};
use sluice_tenants::Tenant;
use tokio::time::timeout;

use super::node::Node;
use crate::error::BoxError;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

static FAILURE_LOG: Throttle = Throttle::per_minute();

pub(super) struct TenantDeletion {
    security: Arc<Security>,
    accounts: Arc<Accounts>,
    sessions: Sessions,
    delayed: Arc<DelayedScheduler>,
    integrations: Arc<Integrations>,
}

impl TenantDeletion {
    pub(super) fn new(node: &Node) -> Self {
        Self {
            security: Arc::clone(node.security()),
            accounts: Arc::clone(node.accounts()),
            sessions: node.sessions(),
            delayed: Arc::clone(node.delayed()),
            integrations: Arc::clone(node.integrations()),
        }
    }

    /// Runs until it is aborted. In a cluster, only the table writer deletes: a second node could
    /// still be at work when the name is used again.
    pub(super) async fn run(self, peers: Option<Arc<Peers>>) {
        let Some(peers) = peers else { return self.delete_marked().await };
        loop {
            wait_for_role(&peers, true).await;
            tokio::select! {
                biased;
                () = wait_for_role(&peers, false) => {}
                () = self.delete_marked() => {}
            }
        }
    }

    async fn delete_marked(&self) {
        let mut changes = self.security.tenants().changes();
        loop {
            for tenant in self.security.tenants().deleting() {
                if let Err(error) = self.delete(&tenant).await
                    && let Some(suppressed) = FAILURE_LOG.ready()
                {
                    let tenant = tenant.name().as_str();
                    tracing::warn!(tenant, %error, suppressed, "cannot delete a tenant; will retry");
                }
            }
            drop(timeout(RETRY_INTERVAL, changes.changed()).await);
        }
    }

    /// Each kind of data is removed after everything that can create it.
    async fn delete(&self, tenant: &Tenant) -> Result<(), BoxError> {
        let (name, mount) = (tenant.name().as_str(), tenant.mount());
        let data = self.sessions.tenant_data();
        data.wait_until_closed(name).await?;
        self.accounts.remove_tenant(tenant).await?;
        data.remove_sessions(mount).await?;
        fail_point::hit("tenant.sessions-removed");
        for page in data.delayed(mount) {
            self.delayed.cancel(&page).await?;
            tokio::task::yield_now().await;
        }
        data.wait_until_routed().await?;
        data.erase_messages(name).await?;
        self.integrations.dead_letters().delete_erased().await?;
        data.remove_retained(mount).await?;
        data.wait_for_groups(name).await?;
        for share in self.sessions.shares().all() {
            if tenant_of_group(share.filter.as_str()) == Some(name) {
                self.sessions.shares().delete(&share.id).await?;
            }
        }
        self.security.remove_tenant(name).await?;
        // A client that had already logged in may have claimed its session late. The next round
        // removes it.
        if data.clients(mount).next().is_none() {
            // A later tenant of this name sees the drops that are dated after its creation.
            tokio::task::spawn_blocking(drop_stats::flush).await?;
            self.security.tenants().remove(tenant).await?;
            tracing::info!(tenant = name, "removed all data of a deleted tenant");
        }
        Ok(())
    }
}

async fn wait_for_role(peers: &Peers, is_table_writer: bool) {
    let mut members = peers.watch();
    while peers.is_table_writer() != is_table_writer && members.changed().await.is_ok() {}
}
