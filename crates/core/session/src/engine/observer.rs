//! In a cluster, applies session rows to the [`Directory`] (this node's view of all sessions) and
//! to the session handles. The task that reads the log calls the observer for the rows
//! of each client in log order.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use sluice_delivery::{SessionHandle, SessionHandles, SessionSnapshot};
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::{SubscriptionRow, Subscriptions};
use sluice_storage::{Position, QueueKey, QueueLifecycle, Row, Table, TableObserver, TableStore};

use crate::client::conn::EndReason;
use crate::dependencies::Dependencies;
use crate::directory::{ClaimResult, Directory};
use crate::row::format::SessionRow;
use crate::state::registry::Registry;

/// Weak, because the [`RowObserver`] owns storage handles, and storage owns its observers.
struct WeakObserver(Weak<RowObserver>);

impl TableObserver for WeakObserver {
    fn apply(&self, _: Position, row: &Row) {
        debug_assert_eq!(row.table, Table::Sessions);
        if let Some(observer) = self.0.upgrade() {
            observer.apply(row);
        }
    }

    /// All nodes must agree on which claims exceed a limit.
    fn needs_one_order(&self) -> bool {
        self.0.upgrade().is_some_and(|observer| observer.directory.has_limit())
    }
}

/// Observes the sessions table.
pub(super) struct RowObserver {
    directory: Arc<Directory>,
    registry: Arc<Registry>,
    session_handles: Arc<SessionHandles>,
    subscriptions: Arc<Subscriptions>,
    queues: Arc<dyn QueueLifecycle>,
}

impl RowObserver {
    pub(super) fn new(
        dependencies: &Dependencies,
        directory: &Arc<Directory>,
        registry: &Arc<Registry>,
    ) -> Arc<Self> {
        Arc::new(Self {
            directory: Arc::clone(directory),
            registry: Arc::clone(registry),
            session_handles: Arc::clone(&dependencies.session_handles),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            queues: Arc::clone(&dependencies.queues.session) as _,
        })
    }

    pub(super) fn register(self: &Arc<Self>, tables: &dyn TableStore) {
        tables.observe(Table::Sessions, Arc::new(WeakObserver(Arc::downgrade(self))));
    }

    /// Loads a stored row at startup, before clients can connect. `stored` is its encoded value.
    pub(super) fn load(&self, client_id: &ClientId, row: &SessionRow, stored: Bytes) {
        let handle = self.session_handles.ensure(client_id);
        handle.set(SessionSnapshot {
            incarnation: row.incarnation,
            persistent: row.has_queue(),
            application: row.is_application(),
            outbox: None,
        });
        handle.set_connected_remotely(self.directory.is_connected_elsewhere(row));
        self.directory.load(client_id, row, stored);
        self.registry.quotas().session_changed(client_id, Some(row));
    }

    /// A connection has claimed the session. The connection's epoch is the log offset of the claim.
    fn session_claimed(&self, client_id: &ClientId, new_row: SessionRow, encoded: Bytes) {
        let (before, mut exceeded_limit) =
            self.directory.apply_claim(client_id, &new_row, encoded.clone());
        self.registry.quotas().session_changed(client_id, Some(&new_row));
        let is_local = self.directory.is_own_claim(&new_row);
        let handle = self.session_handles.ensure(client_id);
        let resumed = before.as_ref().is_some_and(|old| old.incarnation == new_row.incarnation);
        // Subscriptions prove that a node with a higher limit has accepted the session. Refusing it
        // now would end it, with its queue.
        if exceeded_limit.is_some()
            && resumed
            && before.as_ref().is_some_and(|old| old.is_application() == new_row.is_application())
            && !self.subscriptions.filters(handle.id()).is_empty()
        {
            self.directory.load(client_id, &new_row, encoded);
            exceeded_limit = None;
        }
        if let Some(old) = before.as_ref().filter(|_| !resumed) {
            match is_local {
                true => self.discard(client_id, &handle, old),
                false => self.subscriptions.remove_all(handle.id()),
            }
        }
        // A resumed session keeps its queue even if its expiry interval is now 0.
        let persistent = new_row.expiry_s > 0 || resumed;
        if handle.is_persistent() != persistent {
            self.subscriptions.increase_version();
        }
        handle.set(SessionSnapshot {
            incarnation: new_row.incarnation,
            persistent,
            application: new_row.is_application(),
            outbox: handle.snapshot().outbox.filter(|_| is_local),
        });
        handle.set_connected_remotely(self.directory.is_connected_elsewhere(&new_row));
        if is_local {
            let result =
                ClaimResult { before, after: new_row, has_durable_row: true, exceeded_limit };
            self.directory.add_claim_result(client_id, result);
            return;
        }
        // Another node has claimed the session, so close its connection to this node. The task in
        // `claim::ownership` then removes the local state of the session.
        if let Some(conn) = before.and_then(|old| self.registry.connection(old.epoch)) {
            conn.end(EndReason::TakenOver);
        }
        self.directory.add_work(|work| work.clients.insert(client_id.clone()));
    }

    /// The node that owns the session has updated its row, or another node has sent the owner a
    /// command. `stored` is as in [`Self::load`].
    fn row_updated(&self, client_id: &ClientId, new_row: &SessionRow, stored: Bytes) {
        if let Some(handle) = self.session_handles.by_client(client_id.as_str()) {
            handle.set_connected_remotely(self.directory.is_connected_elsewhere(new_row));
        }
        self.directory.update(client_id, new_row, stored);
        self.registry.quotas().session_changed(client_id, Some(new_row));
        if !self.directory.owns(client_id, new_row) {
            return;
        }
        if let Some(command) = new_row.command {
            self.directory
                .add_work(|work| work.commands.insert(client_id.clone(), (new_row.epoch, command)));
        } else if new_row.offline_since_ms.is_some() {
            // The session may be waiting for this row, which makes its Will due.
            self.directory.add_work(|work| work.clients.insert(client_id.clone()));
        }
    }

    fn session_ended(&self, client_id: &ClientId) {
        let Some(old) = self.directory.remove(client_id) else { return };
        self.registry.quotas().session_changed(client_id, None);
        let is_local = self.directory.owns(client_id, &old);
        if let Some(handle) = self.session_handles.by_client(client_id.as_str()) {
            match is_local {
                true => self.discard(client_id, &handle, &old),
                false => self.subscriptions.remove_all(handle.id()),
            }
            handle.set(SessionSnapshot::default());
            self.session_handles.remove(&handle);
        }
        self.directory.add_work(|work| work.clients.insert(client_id.clone()));
    }

    /// Removes the queue and the subscriptions of an ended session. The task in `claim::ownership`
    /// deletes the rows of the subscriptions.
    fn discard(&self, client_id: &ClientId, handle: &SessionHandle, ended: &SessionRow) {
        let incarnation = ended.incarnation;
        if ended.has_queue() {
            self.queues.remove(&QueueKey::of(client_id, ended.is_application()), incarnation);
        }
        let filters = self.subscriptions.filters(handle.id());
        self.subscriptions.remove_all(handle.id());
        let deletion =
            |filter: &TopicFilter| SubscriptionRow::deletion(client_id, filter, incarnation);
        self.directory
            .add_work(|work| work.subscription_deletions.extend(filters.iter().map(deletion)));
    }

    fn apply(&self, row: &Row) {
        let client_id = ClientId::new(&String::from_utf8_lossy(&row.key));
        let Some(value) = &row.value else { return self.session_ended(&client_id) };
        match SessionRow::decode(value) {
            Ok(new_row) if self.directory.epoch(&client_id) == Some(new_row.epoch) => {
                self.row_updated(&client_id, &new_row, value.clone());
            }
            Ok(new_row) => self.session_claimed(&client_id, new_row, value.clone()),
            Err(error) => {
                tracing::error!(
                    %client_id,
                    %error,
                    "skipping a session record that cannot be decoded"
                );
            }
        }
    }
}
