//! The engine of a cluster node. The log decides who owns a session, and the [`Directory`] contains
//! the sessions of all nodes.

use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::SubscriptionRow;
use sluice_storage::{Durability, Epoch, Incarnation, NodeId, Row, Table, TableStore};
use tokio::time::Instant;

use super::observer::RowObserver;
use super::unstored::{UnstoredRow, UnstoredSessions};
use super::{BoxFuture, Engine};
use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::directory::Directory;
use crate::row::format::SessionRow;
use crate::row::updates::end_row;
use crate::state::counter::{SessionLimit, SessionPermit};
use crate::state::registry::Registry;
use crate::state::session::Session;
use crate::state::tables::TableWriter;

/// Stores the sessions of a cluster node.
pub(crate) struct Cluster {
    node: NodeId,
    registry: Arc<Registry>,
    directory: Arc<Directory>,
    tables: TableWriter,
    observer: Arc<RowObserver>,
    unstored: Arc<UnstoredSessions>,
}

impl Cluster {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        directory: &Arc<Directory>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: dependencies.node.clone(),
            registry: Arc::clone(registry),
            directory: Arc::clone(directory),
            tables: TableWriter::new(dependencies),
            observer: RowObserver::new(dependencies, directory, registry),
            unstored: Arc::default(),
        })
    }

    /// Tells all nodes of a cluster that the session has ended.
    fn store_end(&self, client_id: &ClientId, epoch: Epoch) {
        let retry_info = UnstoredRow { epoch, is_end: true };
        let callback = self.unstored.callback(client_id, retry_info);
        self.tables.put_with_callback(vec![end_row(client_id, epoch)], callback);
    }

    /// Retries a failed write of a session's row.
    async fn retry(&self, client_id: ClientId, row: UnstoredRow) {
        let mut locked = self.registry.lock(&client_id).await;
        match locked.session() {
            Some(session) if session.epoch == row.epoch => self.store(&client_id, session),
            None if row.is_end => self.store_end(&client_id, row.epoch),
            // The session was claimed by a newer connection, or belongs to another node.
            Some(_) | None => {}
        }
    }
}

impl Engine for Cluster {
    fn load(&self, client_id: &ClientId, row: &SessionRow, encoded: &[u8]) -> bool {
        self.observer.load(client_id, row, Bytes::copy_from_slice(encoded));
        false
    }

    fn finish_loading(&self, tables: &dyn TableStore) {
        self.observer.register(tables);
    }

    fn count(&self) -> u64 {
        self.directory.count()
    }

    fn bytes(&self) -> u64 {
        self.directory.bytes()
    }

    fn bytes_of(&self, client_id: &ClientId, _: Option<&Session>) -> u64 {
        self.directory.bytes_of(client_id)
    }

    fn clients_after(&self, after: &str, max: usize) -> Vec<ClientId> {
        self.directory.clients_after(after, max)
    }

    fn shared_row(&self, client_id: &ClientId) -> Option<SessionRow> {
        self.directory.get(client_id)
    }

    fn is_counted_elsewhere(&self, client_id: &ClientId, limit: SessionLimit) -> bool {
        match limit {
            SessionLimit::Sessions => self.directory.epoch(client_id).is_some(),
            SessionLimit::Applications => {
                self.directory.get(client_id).is_some_and(|row| row.is_application())
            }
        }
    }

    fn try_acquire_permit(
        &self,
        client_id: &ClientId,
        limit: SessionLimit,
        _: Option<u64>,
    ) -> Option<SessionPermit> {
        // The limit is enforced when the claim is read from the log. This check only avoids writing
        // claims that would be rejected.
        let is_allowed =
            self.is_counted_elsewhere(client_id, limit) || !self.directory.is_full(limit);
        is_allowed.then(|| self.registry.counter(limit).acquire(client_id))
    }

    fn owns(&self, client_id: &ClientId) -> bool {
        self.directory.get(client_id).is_some_and(|row| self.directory.owns(client_id, &row))
    }

    fn holds_claim(&self, client_id: &ClientId, epoch: Epoch) -> bool {
        self.directory.holds_claim(client_id, epoch)
    }

    fn is_superseded(&self, client_id: &ClientId, epoch: Epoch) -> bool {
        self.directory.epoch(client_id) != Some(epoch)
    }

    fn is_connected_elsewhere(&self, row: &SessionRow) -> bool {
        self.directory.is_connected_elsewhere(row)
    }

    fn wait_for_appends<'a>(
        &self,
        session: &'a mut Session,
        deadline: Instant,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Some(conn) = &session.conn
                && !conn.settle_appends(deadline).await
            {
                // Late outcomes must not change the exchanges of the next connection, which leaves
                // all duplicates to the dispatcher instead.
                session.inbound_state = Arc::default();
            }
        })
    }

    fn store(&self, client_id: &ClientId, session: &mut Session) {
        let inbound = &session.inbound_state;
        let exchanges = inbound.is_complete().then(|| inbound.exchanges().ids());
        let row = session.prepare_store(client_id, &self.node).stamped(exchanges).row(client_id);
        let retry_info = UnstoredRow { epoch: session.epoch, is_end: false };
        self.tables.put_with_callback(vec![row], self.unstored.callback(client_id, retry_info));
    }

    fn end(&self, client_id: &ClientId, session: &Session) {
        self.directory.set_ending(client_id, session.epoch);
        // Every node deletes its local state for the session when it reads this row, unless a newer
        // claim precedes the row in the log.
        self.store_end(client_id, session.epoch);
    }

    fn delete_replaced(&self, _: &ClientId, _: &Session) {
        // The observer and the dispatchers do this when they read the claim.
    }

    fn session_deletion(&self, client_id: &ClientId, epoch: Epoch) -> Row {
        end_row(client_id, epoch)
    }

    fn retry_failed_writes(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.unstored.retry_each(|client_id, row| self.retry(client_id, row)).await
        })
    }

    fn subscription_deletion(
        &self,
        client_id: &ClientId,
        filter: &TopicFilter,
        incarnation: Incarnation,
    ) -> Row {
        SubscriptionRow::deletion(client_id, filter, incarnation)
    }

    fn subscription_durability(&self, _: &Conn) -> Durability {
        // Nodes that start later must find all subscriptions.
        Durability::Durable
    }

    fn fence_subscriptions(&self, rows: Vec<Row>, epoch: Epoch) -> Vec<Row> {
        // Add the connection's epoch to each subscription row, so that the nodes can ignore a
        // row that follows a newer claim in the log.
        let with_epoch = |row: Row| {
            let is_subscription = row.table == Table::Subscriptions;
            if is_subscription { SubscriptionRow::with_epoch(row, epoch) } else { row }
        };
        rows.into_iter().map(with_epoch).collect()
    }

    fn has_remote_queues(&self) -> bool {
        true
    }
}
