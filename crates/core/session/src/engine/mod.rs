//! How sessions are stored, counted and owned: on a single node, or in a cluster. `assembly`
//! chooses one implementation of [`Engine`], and the other components use only the trait.
//!
//! * `unstored`: failed writes that wait for a retry
//! * `observer`: applies the rows in the log of a cluster
//! * `single_node`, `cluster`: the two implementations

pub(crate) mod cluster;
mod observer;
pub(crate) mod single_node;
mod unstored;

use std::pin::Pin;
use std::sync::Arc;

use sluice_mqtt::{ClientId, TopicFilter};
use sluice_storage::{Durability, Epoch, Incarnation, Row, TableStore};
use tokio::time::Instant;

use crate::client::conn::Conn;
use crate::row::format::SessionRow;
use crate::state::counter::{SessionLimit, SessionPermit};
use crate::state::session::Session;

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The operations on sessions that differ between a single node and a cluster, except for the steps
/// of a claim (see `claim::store`). None of them runs once per message.
pub(crate) trait Engine: Send + Sync {
    // === startup ===

    /// Makes a stored session known to routing. Returns whether it belongs in the registry. A
    /// cluster node adopts its sessions later, once it has caught up with the log.
    fn load(&self, client_id: &ClientId, row: &SessionRow, encoded: &[u8]) -> bool;

    /// Called after the sessions table is loaded, and before the subscriptions are.
    fn finish_loading(&self, tables: &dyn TableStore);

    // === the sessions of all nodes ===

    /// The number of sessions, connected or not.
    fn count(&self) -> u64;

    /// The memory that all sessions use.
    fn bytes(&self) -> u64;

    /// Returns the memory that the client's existing session uses, or 0 if it has none.
    fn bytes_of(&self, client_id: &ClientId, session: Option<&Session>) -> u64;

    /// Returns up to `max` clients, in the order of their IDs, beginning after `after`.
    fn clients_after(&self, after: &str, max: usize) -> Vec<ClientId>;

    /// Returns the session's row as all nodes see it. Callers need this for sessions that are not
    /// in the registry. A single node has no such sessions, and returns `None`.
    fn shared_row(&self, client_id: &ClientId) -> Option<SessionRow>;

    /// Whether the client already has a session that counts towards `limit`. Callers need this for
    /// sessions on other nodes, for which this node has no permit.
    fn is_counted_elsewhere(&self, client_id: &ClientId, limit: SessionLimit) -> bool;

    /// Returns a permit that counts the session towards `limit`, unless its value `max` is reached.
    fn try_acquire_permit(
        &self,
        client_id: &ClientId,
        limit: SessionLimit,
        max: Option<u64>,
    ) -> Option<SessionPermit>;

    // === ownership ===

    /// Whether this node is responsible for the client's session.
    fn owns(&self, client_id: &ClientId) -> bool;

    /// Whether this process may keep using the claim of a session in the registry.
    fn holds_claim(&self, client_id: &ClientId, epoch: Epoch) -> bool;

    /// Whether the log shows that a session in the registry was claimed again, or has ended, since
    /// the claim with this epoch. On a single node, the session's lock prevents this.
    fn is_superseded(&self, client_id: &ClientId, epoch: Epoch) -> bool;

    /// Whether the client is connected to another node that is alive.
    fn is_connected_elsewhere(&self, row: &SessionRow) -> bool;

    // === storage ===

    /// Waits until the next row of the session will follow all messages of its connection, which
    /// must have stopped appending.
    fn wait_for_appends<'a>(
        &self,
        session: &'a mut Session,
        deadline: Instant,
    ) -> BoxFuture<'a, ()>;

    /// Stores the current row of the session without waiting for the result. In a cluster, this
    /// makes its pending Wills due.
    fn store(&self, client_id: &ClientId, session: &mut Session);

    /// Deletes everything that belongs to a session: subscriptions, queue, QoS 2 exchanges, row.
    fn end(&self, client_id: &ClientId, session: &Session);

    /// Deletes the subscriptions, queue and QoS 2 exchanges of a session that a claim has ended.
    fn delete_replaced(&self, client_id: &ClientId, session: &Session);

    /// Returns the row that deletes the session with this epoch.
    fn session_deletion(&self, client_id: &ClientId, epoch: Epoch) -> Row;

    /// Retries failed writes of session rows, until the task is aborted.
    fn retry_failed_writes(self: Arc<Self>) -> BoxFuture<'static, ()>;

    /// Returns the row that deletes a subscription.
    fn subscription_deletion(
        &self,
        client_id: &ClientId,
        filter: &TopicFilter,
        incarnation: Incarnation,
    ) -> Row;

    /// How the subscriptions of a connection are stored.
    fn subscription_durability(&self, conn: &Conn) -> Durability;

    /// Prepares the rows of a SUBSCRIBE or UNSUBSCRIBE, so that they cannot affect a connection
    /// newer than `epoch`.
    fn fence_subscriptions(&self, rows: Vec<Row>, epoch: Epoch) -> Vec<Row>;

    /// Whether the queues are on another server. Opening one can then fail, and this node does not
    /// know the depth of those that it has not opened.
    fn has_remote_queues(&self) -> bool;
}
