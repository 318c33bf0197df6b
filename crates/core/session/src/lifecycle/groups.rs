//! The session side of shared subscriptions (docs/decisions/010). A single node moves a group's
//! messages between queues (`group_returns`), and a cluster leases them (`group_leases`). Most
//! events of a session concern only one of the two.

use std::sync::Arc;

use sluice_delivery::SessionHandles;
use sluice_mqtt::ClientId;
use sluice_routing::{ReturnedCopies, Subscriptions};
use sluice_storage::StorageError;

use super::group_leases::{FindPresence, LeasedGroups};
use super::group_returns::GroupReturns;
pub(crate) use super::group_returns::finish_return;
use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::state::registry::Registry;
use crate::state::session::Session;

/// Tells the shared groups what happens to their members.
pub(crate) struct GroupMembers {
    /// Only on a single node.
    returns: Option<Arc<GroupReturns>>,
    /// Only in a cluster.
    leased: Option<LeasedGroups>,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
}

impl GroupMembers {
    pub(crate) fn new(dependencies: &Dependencies, registry: &Arc<Registry>) -> Arc<Self> {
        let Dependencies { router, leases, session_handles, subscriptions, .. } = dependencies;
        Arc::new(Self {
            returns: router.local().map(|local| GroupReturns::new(dependencies, local, registry)),
            leased: leases.as_ref().map(|leases| LeasedGroups::new(dependencies, leases)),
            session_handles: Arc::clone(session_handles),
            subscriptions: Arc::clone(subscriptions),
        })
    }

    /// Updates the gauge that counts an APPLICATION client's shared subscriptions.
    pub(crate) fn update_group_gauge(&self, conn: &Conn) {
        let Some(gauges) = &conn.application else { return };
        let handle = self.session_handles.by_client(conn.client_id.as_str());
        gauges.set_groups(handle.map_or(0, |handle| self.subscriptions.count_shared(handle.id())));
    }

    /// Call this when the table shows a client's changed subscriptions, before the client is told.
    pub(crate) async fn subscriptions_changed(&self, conn: &Conn) {
        self.update_group_gauge(conn);
        if let Some(leased) = &self.leased {
            Box::pin(leased.subscriptions_changed(conn)).await;
        }
    }

    // === in a cluster ===

    /// Lets the groups compare their members with the tables, which must be loaded.
    pub(crate) fn serve_roster(&self, presence: FindPresence) {
        if let Some(leased) = &self.leased {
            leased.serve_roster(presence);
        }
    }

    /// Joins the groups of a resumed session. Call this after CONNACK is in the outbox, and before
    /// the queue is attached. It waits only if the session has ever left a group, because no table
    /// lists those groups. Cancel safe: yes.
    pub(crate) async fn resume_groups(
        &self,
        conn: &Conn,
        has_left_group: bool,
    ) -> Result<(), StorageError> {
        let Some(leased) = &self.leased else { return Ok(()) };
        leased.resume(conn, has_left_group).await
    }

    // === on a single node: see the methods of `GroupReturns` ===

    pub(crate) async fn run(self: Arc<Self>) {
        let Some(returns) = &self.returns else { return std::future::pending().await };
        returns.run().await;
    }

    pub(crate) fn client_connected(&self, client_id: &ClientId) {
        if let Some(returns) = &self.returns {
            returns.client_connected(client_id);
        }
    }

    pub(crate) fn client_disconnected(&self, client_id: &ClientId) {
        if let Some(returns) = &self.returns {
            returns.client_disconnected(client_id);
        }
    }

    pub(crate) fn track_former_member(&self, client_id: &ClientId) {
        if let Some(returns) = &self.returns {
            returns.track_former_member(client_id);
        }
    }

    pub(crate) fn must_return_messages(&self, client_id: &ClientId, session: &Session) -> bool {
        self.returns
            .as_ref()
            .is_some_and(|returns| returns.must_return_messages(client_id, session))
    }

    pub(crate) fn close_and_collect_unacknowledged(&self, conn: &Conn) -> Option<ReturnedCopies> {
        self.returns.as_ref()?.close_and_collect_unacknowledged(conn)
    }

    pub(crate) async fn return_messages(&self, client_id: &ClientId, session: &mut Session) {
        if let Some(returns) = &self.returns {
            returns.return_messages(client_id, session).await;
        }
    }

    pub(crate) async fn store_returned(&self, returned: ReturnedCopies) {
        if let Some(returns) = &self.returns {
            returns.store_returned(returned).await;
        }
    }

    pub(crate) async fn wait_for_commit(&self) {
        if let Some(returns) = &self.returns {
            returns.wait_for_commit().await;
        }
    }
}
