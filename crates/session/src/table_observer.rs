//! In a cluster, applies session rows to the [`Directory`] (this node's view of all sessions) and
//! to the dispatcher's session handles. The thread that reads the log calls the observer in log
//! order.

use std::sync::Weak;

use bytes::Bytes;
use sluice_delivery::{SessionHandle, SessionSnapshot};
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_routing::SubscriptionRow;
use sluice_storage::{Position, QueueKey, Row, Table, TableObserver};

use super::conn::EndReason;
use super::context::Context;
use super::directory::{ClaimResult, Directory};
use super::rows::SessionRow;

/// Observes the sessions table.
pub(crate) struct SessionsObserver(pub(crate) Weak<Context>);

impl TableObserver for SessionsObserver {
    fn current_value(&self, key: &[u8]) -> Option<(u64, Bytes)> {
        let context = self.0.upgrade()?;
        let client_id = ClientId::new(&String::from_utf8_lossy(key));
        context.directory.as_ref()?.index.lock().row(&client_id)
    }

    fn apply(&self, position: Position, row: &Row) {
        debug_assert_eq!(row.table, Table::Sessions);
        let Some(context) = self.0.upgrade() else { return };
        let Some(directory) = &context.directory else { return };
        let client_id = ClientId::new(&String::from_utf8_lossy(&row.key));
        let Some(value) = &row.value else { return session_ended(&context, directory, &client_id) };
        match SessionRow::decode(value) {
            Ok(new_row) if directory.epoch(&client_id) == Some(new_row.epoch) => {
                let stored = (position.offset, value.clone());
                row_updated(&context, directory, &client_id, &new_row, stored);
            }
            Ok(new_row) => session_claimed(&context, directory, &client_id, new_row, value.clone()),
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

/// Loads a stored row at startup, before clients can connect. `stored` contains the row's log
/// offset and its encoded value.
pub(crate) fn load(
    context: &Context,
    directory: &Directory,
    client_id: &ClientId,
    row: &SessionRow,
    stored: (u64, Bytes),
) {
    let handle = context.session_handles.ensure(client_id);
    handle.set(SessionSnapshot {
        incarnation: row.incarnation,
        persistent: row.has_queue(),
        application: row.is_application(),
        outbox: None,
    });
    handle.set_claim(&directory.node_name(&row.node), row.epoch);
    handle.set_connected_remotely(directory.is_connected_elsewhere(row));
    directory.index.lock().load(client_id, row, stored);
}

/// A connection has claimed the session. The connection's epoch is the log offset of the claim.
fn session_claimed(
    context: &Context,
    directory: &Directory,
    client_id: &ClientId,
    new_row: SessionRow,
    encoded: Bytes,
) {
    let (before, exceeded_limit) =
        directory.index.lock().claim(client_id, &new_row, (new_row.epoch, encoded));
    let is_local = *new_row.node == **directory.peers.node();
    let is_new_handle = context.session_handles.by_client(client_id.as_str()).is_none();
    let handle = context.session_handles.ensure(client_id);
    let resumed = before.as_ref().is_some_and(|old| old.incarnation == new_row.incarnation);
    let mut was_member = false;
    if let Some(old) = before.as_ref().filter(|_| !resumed) {
        was_member = old.has_left_group() || context.subscriptions.count_shared(handle.id()) > 0;
        if was_member && !handle.is_persistent() && directory.owns(client_id, old) {
            context.groups.member_replaced(old.incarnation);
        }
        match is_local {
            true => discard_subscriptions(context, directory, client_id, &handle, old.incarnation),
            false => context.subscriptions.remove_all(handle.id()),
        }
    }
    // A resumed session keeps its queue even if its expiry interval is now 0.
    let persistent = new_row.expiry_s > 0 || resumed;
    if handle.is_persistent() != persistent {
        context.subscriptions.increase_version();
    }
    handle.set(SessionSnapshot {
        incarnation: new_row.incarnation,
        persistent,
        application: new_row.is_application(),
        outbox: handle.snapshot().outbox.filter(|_| is_local),
    });
    // For an existing handle, the dispatcher records the owning node when it reaches the claim in
    // the log.
    if is_new_handle {
        handle.set_claim(&directory.node_name(&new_row.node), new_row.epoch);
        handle.set_remote(!is_local);
    }
    handle.set_connected_remotely(!is_local && new_row.offline_since_ms.is_none());
    if is_local {
        let result = ClaimResult {
            before,
            after: new_row,
            has_durable_row: true,
            was_member,
            exceeded_limit,
        };
        directory.add_claim_result(client_id, result);
        return;
    }
    // Another node has claimed the session, so close its connection to this node. The task in
    // `cluster.rs` then removes the local state of the session.
    if let Some(conn) = before.and_then(|old| context.registry.connection(old.epoch)) {
        conn.end(EndReason::TakenOver);
    }
    directory.add_work(|work| work.clients.insert(client_id.clone()));
}

/// The node that owns the session has updated its row, or another node has sent the owner an
/// administrator's command (disconnect or remove). `stored` is as in [`load`].
fn row_updated(
    context: &Context,
    directory: &Directory,
    client_id: &ClientId,
    new_row: &SessionRow,
    stored: (u64, Bytes),
) {
    if let Some(handle) = context.session_handles.by_client(client_id.as_str()) {
        handle.set_connected_remotely(directory.is_connected_elsewhere(new_row));
    }
    if let Some(command) = new_row.command.filter(|_| directory.owns(client_id, new_row)) {
        directory
            .add_work(|work| work.commands.insert(client_id.clone(), (new_row.epoch, command)));
    }
    directory.index.lock().update(client_id, new_row, stored);
}

fn session_ended(context: &Context, directory: &Directory, client_id: &ClientId) {
    let Some(old) = directory.index.lock().remove(client_id) else { return };
    let is_local = directory.owns(client_id, &old);
    if let Some(handle) = context.session_handles.by_client(client_id.as_str()) {
        match is_local {
            true => discard_subscriptions(context, directory, client_id, &handle, old.incarnation),
            false => context.subscriptions.remove_all(handle.id()),
        }
        handle.set(SessionSnapshot::default());
        context.session_handles.remove(&handle);
    }
    if is_local {
        let queue = QueueKey::of(client_id, old.is_application());
        context.queues.remove(&queue, old.incarnation);
    }
    directory.add_work(|work| work.clients.insert(client_id.clone()));
}

/// Removes the subscriptions of an ended session. The task in `cluster.rs` deletes their rows.
fn discard_subscriptions(
    context: &Context,
    directory: &Directory,
    client_id: &ClientId,
    handle: &SessionHandle,
    incarnation: u64,
) {
    let filters = context.subscriptions.filters(handle.id());
    context.subscriptions.remove_all(handle.id());
    let deletion = |filter: &TopicFilter| SubscriptionRow::deletion(client_id, filter, incarnation);
    directory.add_work(|work| work.subscription_deletions.extend(filters.iter().map(deletion)));
}
