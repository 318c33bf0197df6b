//! The engine of a single node. The registry contains all sessions, and their rows are read only at
//! startup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_delivery::{SessionHandles, SessionSnapshot};
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::{SubscriptionRow, Subscriptions};
use sluice_storage::facts::Journal;
use sluice_storage::{
    AppendOutcome, AtomicEpoch, Durability, Epoch, Incarnation, LocalLog, NodeId, Row, Table,
    TableStore,
};
use tokio::time::Instant;

use super::unstored::{UnstoredRow, UnstoredSessions};
use super::{BoxFuture, Engine};
use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::drain::Drain;
use crate::row::format::{SessionRow, tombstone};
use crate::state::counter::{SessionLimit, SessionPermit};
use crate::state::data::SessionData;
use crate::state::registry::Registry;
use crate::state::session::Session;
use crate::state::tables::TableWriter;

/// The pause before [`SingleNode::restore_row`] tries again.
const RESTORE_RETRY: Duration = Duration::from_millis(500);

/// Stores the sessions of a single node, and numbers their connections.
pub(crate) struct SingleNode {
    node: NodeId,
    registry: Arc<Registry>,
    drain: Arc<Drain>,
    tables: TableWriter,
    data: SessionData,
    log: Arc<dyn LocalLog>,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    journal: Journal,
    unstored: Arc<UnstoredSessions>,
    /// A failed claim may still be in the log, so [`Self::restore_row`] overwrites it. This set
    /// holds the clients for which that write is waiting to be retried, so that only one task per
    /// client retries it.
    rows_to_restore: Mutex<BTreeSet<ClientId>>,
    last_epoch: AtomicEpoch,
}

impl SingleNode {
    pub(crate) fn new(
        dependencies: &Dependencies,
        log: &Arc<dyn LocalLog>,
        registry: &Arc<Registry>,
        drain: &Arc<Drain>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: dependencies.node.clone(),
            registry: Arc::clone(registry),
            drain: Arc::clone(drain),
            tables: TableWriter::new(dependencies),
            data: SessionData::new(dependencies),
            log: Arc::clone(log),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            journal: dependencies.journal.clone(),
            unstored: Arc::default(),
            rows_to_restore: Mutex::default(),
            last_epoch: AtomicEpoch::default(),
        })
    }

    /// Returns a number above every epoch and incarnation so far, including those from before a
    /// restart. The end offset of the log is such a number, because every connection appends at
    /// least its claim to the log.
    pub(crate) fn next_epoch(&self) -> Epoch {
        let end = Epoch::at(self.log.end(0).offset);
        let next = |last: Epoch| Some(end.max(last.next()));
        let last = self.last_epoch.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        // `try_update` returns the previous value, so compute the new one again.
        end.max(last.unwrap_or_else(|last| last).next())
    }

    /// Deletes the subscription rows of a session that a claim has ended. If this write fails, the
    /// rows are ignored because their incarnation is outdated, and they are deleted at the next
    /// startup.
    pub(crate) fn delete_subscription_rows(&self, client_id: &ClientId, session: &Session) {
        let rows = self.subscription_tombstones(client_id, session);
        if rows.is_empty() {
            return;
        }
        match session.has_durable_row {
            true => self.tables.put(rows, "subscriptions of a session that has ended"),
            false => self.delete_unsynced(rows),
        }
    }

    pub(crate) fn count_for_quotas(&self, client_id: &ClientId, row: &SessionRow) {
        self.registry.quotas().session_changed(client_id, Some(row));
    }

    /// Only the message history needs to know when unsynced rows end.
    fn delete_unsynced(&self, rows: Vec<Row>) {
        drop(self.tables.begin_put(rows, Durability::Unsynced));
    }

    /// Returns the rows that delete the session's subscriptions.
    fn subscription_tombstones(&self, client_id: &ClientId, session: &Session) -> Vec<Row> {
        if !session.has_durable_row && !self.journal.is_on() {
            return Vec::new();
        }
        let Some(handle) = self.session_handles.by_client(client_id.as_str()) else {
            return Vec::new();
        };
        let row = |filter| self.subscription_deletion(client_id, filter, session.incarnation);
        self.subscriptions.filters(handle.id()).iter().map(row).collect()
    }

    /// Overwrites the row of a failed claim or an ended session with the current state. Retries
    /// until that is stored or the node stops. Otherwise, a restart could load the outdated row.
    pub(crate) async fn restore_row(&self, client_id: ClientId) {
        while !self.store_current_row(&client_id).await && !self.drain.is_stopping() {
            if !self.rows_to_restore.lock().insert(client_id.clone()) {
                // Another task is already waiting to try again.
                return;
            }
            tokio::time::sleep(RESTORE_RETRY).await;
            self.rows_to_restore.lock().remove(&client_id);
        }
    }

    /// Stores the session's row, or deletes it if there is no session. Returns `false` if the write
    /// has failed or is in doubt.
    async fn store_current_row(&self, client_id: &ClientId) -> bool {
        let mut locked = self.registry.lock(client_id).await;
        let row = match locked.session() {
            Some(session) => {
                session.has_durable_row = true;
                session.row(&self.node.0).row(client_id)
            }
            None => tombstone(client_id),
        };
        let mut append = self.tables.begin_put(vec![row], Durability::Durable);
        drop(locked);
        matches!(append.outcome().await, AppendOutcome::Stored(_))
    }
}

impl Engine for SingleNode {
    fn load(&self, client_id: &ClientId, row: &SessionRow, _: &[u8]) -> bool {
        // A session with an expiry interval of 0 still has a queue if the interval used to be
        // higher. Log replay must refill that queue, so that the session can return messages to its
        // shared groups. Such a queue may exist in three cases:
        // - The session was resumed (incarnation and epoch differ), and that CONNECT may have set
        //   the interval to 0.
        // - The client is offline. Its DISCONNECT, or an administrator who removed the session, may
        //   have set the interval to 0.
        // - The client has unsubscribed from a shared group (`has_left_group`).
        let may_have_queue = row.incarnation.first_epoch() != row.epoch
            || row.offline_since_ms.is_some()
            || row.has_left_group();
        self.session_handles.ensure(client_id).set(SessionSnapshot {
            incarnation: row.incarnation,
            persistent: row.expiry_s > 0 || may_have_queue,
            application: row.is_application(),
            outbox: None,
        });
        self.count_for_quotas(client_id, row);
        // New epochs must be higher than those of earlier runs.
        self.last_epoch.fetch_max(row.epoch.max(row.incarnation.first_epoch()), Ordering::Relaxed);
        true
    }

    fn finish_loading(&self, _: &dyn TableStore) {}

    fn count(&self) -> u64 {
        self.registry.counter(SessionLimit::Sessions).count()
    }

    fn bytes(&self) -> u64 {
        self.registry.counter(SessionLimit::Sessions).bytes()
    }

    fn bytes_of(&self, _: &ClientId, session: Option<&Session>) -> u64 {
        session.map_or(0, |session| session.permit.bytes())
    }

    fn clients_after(&self, after: &str, max: usize) -> Vec<ClientId> {
        self.registry.clients_after(after, max)
    }

    fn shared_row(&self, _: &ClientId) -> Option<SessionRow> {
        None
    }

    fn is_counted_elsewhere(&self, _: &ClientId, _: SessionLimit) -> bool {
        false
    }

    fn try_acquire_permit(
        &self,
        client_id: &ClientId,
        limit: SessionLimit,
        max: Option<u64>,
    ) -> Option<SessionPermit> {
        self.registry.counter(limit).try_acquire(client_id, max)
    }

    fn owns(&self, _: &ClientId) -> bool {
        true
    }

    fn holds_claim(&self, _: &ClientId, _: Epoch) -> bool {
        true
    }

    fn is_superseded(&self, _: &ClientId, _: Epoch) -> bool {
        false
    }

    fn is_connected_elsewhere(&self, _: &SessionRow) -> bool {
        false
    }

    fn wait_for_appends<'a>(&self, _: &'a mut Session, _: Instant) -> BoxFuture<'a, ()> {
        // Messages and rows are in the same log.
        Box::pin(async {})
    }

    fn store(&self, client_id: &ClientId, session: &mut Session) {
        // A failure is only logged, because this node does not read the row until it restarts.
        let row = session.prepare_store(client_id, &self.node).row(client_id);
        self.tables.put(vec![row], "a session's row");
    }

    fn end(&self, client_id: &ClientId, session: &Session) {
        self.registry.quotas().session_changed(client_id, None);
        if session.has_durable_row {
            let mut rows = self.subscription_tombstones(client_id, session);
            rows.push(tombstone(client_id));
            let retry_info = UnstoredRow { epoch: session.epoch, is_end: true };
            self.tables.put_with_callback(rows, self.unstored.callback(client_id, retry_info));
        } else if self.journal.is_on() {
            let mut rows = self.subscription_tombstones(client_id, session);
            rows.push(tombstone(client_id));
            // These rows wait for no sync. If they came first, they would look like an UNSUBSCRIBE.
            self.data.delete_subscriptions(client_id);
            self.delete_unsynced(rows);
        }
        self.data.delete(client_id, session);
        if let Some(handle) = self.session_handles.by_client(client_id.as_str()) {
            handle.set(SessionSnapshot::default());
            self.session_handles.remove(&handle);
        }
    }

    fn delete_replaced(&self, client_id: &ClientId, session: &Session) {
        self.data.delete(client_id, session);
    }

    fn session_deletion(&self, client_id: &ClientId, _: Epoch) -> Row {
        tombstone(client_id)
    }

    fn retry_failed_writes(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.unstored.retry_each(|client_id, _| self.restore_row(client_id)).await
        })
    }

    fn subscription_deletion(
        &self,
        client_id: &ClientId,
        filter: &TopicFilter,
        _: Incarnation,
    ) -> Row {
        Row {
            table: Table::Subscriptions,
            key: SubscriptionRow::key(client_id, filter),
            value: None,
        }
    }

    fn subscription_durability(&self, conn: &Conn) -> Durability {
        if conn.persistent { Durability::Durable } else { Durability::Unsynced }
    }

    fn fence_subscriptions(&self, rows: Vec<Row>, _: Epoch) -> Vec<Row> {
        // The caller holds the session's lock, so no newer claim can precede the rows.
        rows
    }

    fn has_remote_queues(&self) -> bool {
        false
    }
}
