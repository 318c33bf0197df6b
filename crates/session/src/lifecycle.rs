//! Manages offline sessions: publishes their Wills, returns their unacknowledged messages to shared
//! groups, and ends the sessions when they expire.
//!
//! ```text
//! connected ──disconnected──▶ offline ──expired──▶ ended
//!                              │   ▲
//!                     Will due ▼   │ Will stored
//!                          Will pending
//! ```

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::SessionSnapshot;
use sluice_mqtt::codec::{Disconnect, Packet};
use sluice_mqtt::{ClientId, ReasonCode, TopicFilter};
use sluice_routing::SubscriptionRow;
use sluice_storage::{
    AppendOutcome, BatchBuilder, Durability, Publisher, Row, Table, WarnOnFailure, is_integration,
    pending_append,
};
use sluice_telemetry::{clock, metrics, task};

use super::conn::{Conn, EndReason};
use super::context::Context;
use super::registry::{Locked, Session};
use super::unstored_sessions::UnstoredRow;
use super::{groups, rows, wills};
use sluice_events::history::ClientEventKind;

/// The pause before [`restore_row`] tries again.
const RESTORE_RETRY: Duration = Duration::from_millis(500);

/// Updates the session after its connection has ended. If a newer connection owns the session, the
/// session is left unchanged (TKO-2).
pub(crate) async fn disconnected(context: &Arc<Context>, conn: &Arc<Conn>, end: EndReason) {
    // Collect the unacknowledged messages from shared groups first, while the client is still a
    // member.
    let returned = groups::close_and_collect_unacknowledged(context, conn);
    go_offline(context, conn, end).await;
    // A newer CONNECT may be waiting for this connection to process its last packets.
    conn.complete_all_read_requests();
    if let Some(returned) = returned {
        context.groups.store_returned(returned).await;
        conn.outbox.forget_group_messages();
    }
}

async fn go_offline(context: &Arc<Context>, conn: &Arc<Conn>, end: EndReason) {
    let client_id = &conn.client_id;
    context.registry.remove_connection(conn);
    if let Some(handle) = context.session_handles.by_client(client_id.as_str()) {
        handle.detach(&conn.outbox);
    }
    let mut locked = context.registry.lock(client_id).await;
    if !locked.is_current(conn) {
        return;
    }
    if context
        .directory
        .as_ref()
        .is_some_and(|directory| directory.epoch(client_id) != Some(conn.epoch))
    {
        return leave_to_other_node(context, client_id, &mut locked);
    }
    let Some(session) = locked.session() else { return };
    session.conn = None;
    session.offline_since_ms = Some(clock::steady_ms());
    if let EndReason::Disconnect(_) = end
        && session.will.take().is_some()
    {
        metrics::LAST_WILL_CLIENTS.dec();
    }
    if let EndReason::Disconnect(Some(expiry_s)) | EndReason::DisconnectWithWill(Some(expiry_s)) =
        end
        && session.expiry_s > 0
    {
        // The Session Expiry Interval in DISCONNECT replaces the one in CONNECT (SES-2). An
        // interval of 0 is kept, so that a session that an administrator has removed still ends.
        session.expiry_s = context.config.capped_expiry_s(expiry_s);
    }
    handle_offline_session(context, client_id, &mut locked, true);
    groups::client_disconnected(context, client_id);
}

/// Called when a session's timer fires.
pub(crate) async fn timer_due(context: &Arc<Context>, client_id: &ClientId) {
    let mut locked = context.registry.lock(client_id).await;
    if let (Some(directory), Some(session)) = (&context.directory, locked.session().as_ref())
        && directory.epoch(client_id) != Some(session.epoch)
    {
        // A newer claim has cancelled the Will or made it pending, or the session has ended. The
        // task in `cluster.rs` will remove or replace this node's copy of the session.
        return;
    }
    handle_offline_session(context, client_id, &mut locked, false);
}

/// Does whatever is due for an offline session: publishes its Will, ends the session, or sets its
/// next timer. Set `row_changed` if the session's row has to be stored.
pub(crate) fn handle_offline_session(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    mut row_changed: bool,
) {
    let Some(session) = locked.session() else { return };
    if session.conn.is_some() {
        return;
    }
    if row_changed && !session.pending_wills.is_empty() {
        // Store the row without waiting for the pending Wills of earlier connections. Otherwise, a
        // crash in the meantime would restore a Will that a DISCONNECT has cancelled.
        store(context, client_id, session);
    }
    if session.will_due_ms().is_some_and(|due_ms| due_ms <= clock::steady_ms()) {
        wills::make_pending(session);
        row_changed = true;
    }
    publish_wills(context, client_id, session);
    if !session.pending_wills.is_empty() {
        // `will_stored` calls this function again. Until then, the row must contain the Will.
        return context.timers.set(&mut session.timer_ms, None, client_id);
    }
    if !session.has_expired() {
        let due_ms = session.due_ms();
        context.timers.set(&mut session.timer_ms, due_ms, client_id);
        if row_changed {
            store(context, client_id, session);
        }
        return;
    }
    if groups::must_return_messages(context, client_id, session) {
        if row_changed {
            store(context, client_id, session);
        }
        return return_messages_and_end(context, client_id);
    }
    if session.expiry_s > 0 {
        metrics::SESSIONS_EXPIRED.inc();
        context.history.clients.record(context.event(ClientEventKind::SessionExpired, client_id));
    }
    if let Some(mut session) = locked.session().take() {
        context.timers.set(&mut session.timer_ms, None, client_id);
        end_session(context, client_id, &session);
    }
}

/// Publishes the pending Wills of the session, unless this node is already doing so.
pub(crate) fn publish_wills(context: &Arc<Context>, client_id: &ClientId, session: &mut Session) {
    for pending in &session.pending_wills {
        let epoch = pending.epoch;
        if session.is_publishing_will(epoch) {
            continue;
        }
        let (in_progress, stored) = wills::publish(context, client_id, pending);
        session.wills_in_progress.push(in_progress);
        let context = Arc::clone(context);
        let client_id = client_id.clone();
        // A shutdown waits until this token is dropped.
        let tracker_token = context.connections.token();
        task::spawn("will", async move {
            if stored.await {
                will_stored(&context, &client_id, epoch).await;
            }
            drop(tracker_token);
        });
    }
}

/// Removes a Will from the session once it is stored in the log, and ends the session if it has
/// expired.
async fn will_stored(context: &Arc<Context>, client_id: &ClientId, epoch: u64) {
    let mut locked = context.registry.lock(client_id).await;
    let Some(session) = locked.session() else { return };
    session.wills_in_progress.retain(|in_progress| in_progress.epoch != epoch);
    let count_before = session.pending_wills.len();
    session.pending_wills.retain(|pending| pending.epoch != epoch);
    if session.pending_wills.len() == count_before {
        // Meanwhile, the session moved to another node and back, and that node published the Will.
        return;
    }
    match session.conn {
        Some(_) => store(context, client_id, session),
        None => handle_offline_session(context, client_id, &mut locked, true),
    }
}

/// Moves an expired session's messages back to their shared groups, and then ends the session.
fn return_messages_and_end(context: &Arc<Context>, client_id: &ClientId) {
    let context = Arc::clone(context);
    let client_id = client_id.clone();
    task::spawn("session end", async move {
        let mut locked = context.registry.lock(&client_id).await;
        let Some(session) = locked.session() else { return };
        if session.conn.is_some() || !session.has_expired() {
            return;
        }
        if !session.group_messages_returned {
            groups::return_messages(&context, &client_id, session).await;
        }
        handle_offline_session(&context, &client_id, &mut locked, false);
    });
}

/// Marks a session as offline after a failed take-over: the old connection was closed, and then the
/// new connection's claim failed.
pub(crate) fn mark_offline_after_failed_claim(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
) {
    let is_offline = |session: &&mut Session| session.conn.is_none();
    if let Some(session) = locked.session().as_mut().filter(is_offline) {
        session.offline_since_ms.get_or_insert_with(clock::steady_ms);
        handle_offline_session(context, client_id, locked, true);
    }
}

/// Ends the connection at an administrator's request. Returns `false` if there is none.
pub(crate) fn disconnect(session: &Session) -> bool {
    if let Some(conn) = &session.conn {
        conn.end(EndReason::Server(ReasonCode::AdministrativeAction));
    }
    session.conn.is_some()
}

/// Ends the session at an administrator's request. If the client is connected, this disconnects it,
/// and the session ends with the connection. Otherwise, the session expires at once.
pub(crate) fn remove(context: &Arc<Context>, client_id: &ClientId, locked: &mut Locked<'_>) {
    let Some(session) = locked.session() else { return };
    if !is_integration(client_id.as_str()) {
        context.history.clients.record(context.event(ClientEventKind::SessionRemoved, client_id));
    }
    session.expiry_s = 0;
    // After a restart, `offline_since_ms` can be the end of the grace period for reconnecting. Such
    // a time in the future would delay the end of the session.
    session.offline_since_ms = session.offline_since_ms.map(|ms| ms.min(clock::steady_ms()));
    if !disconnect(session) {
        handle_offline_session(context, client_id, locked, false);
    }
}

/// Deletes everything that belongs to a session: subscriptions, queue, QoS 2 exchanges, row.
fn end_session(context: &Context, client_id: &ClientId, session: &Session) {
    if let Some(directory) = &context.directory {
        directory.index.lock().set_ending(client_id, session.epoch);
        // In a cluster, every node deletes its local state for the session when it reads this row,
        // unless a newer claim precedes the row in the log.
        store_end(context, client_id, session.epoch);
        return close_exchanges(context, client_id, session);
    }
    if session.has_durable_row {
        let mut rows = subscription_tombstones(context, client_id, session);
        rows.push(rows::tombstone(client_id));
        context.put_with_retry(client_id, rows, UnstoredRow { epoch: session.epoch, is_end: true });
    }
    delete_data(context, client_id, session);
    if let Some(handle) = context.session_handles.by_client(client_id.as_str()) {
        handle.set(SessionSnapshot::default());
        context.session_handles.remove(&handle);
    }
}

/// On a single node, deletes the subscription rows of a session that a claim has ended. If this
/// write fails, the rows are ignored because their incarnation is outdated, and they are deleted at
/// the next startup.
pub(crate) fn delete_subscription_rows(context: &Context, client_id: &ClientId, session: &Session) {
    let rows = subscription_tombstones(context, client_id, session);
    if !rows.is_empty() {
        context.put(rows, "subscriptions of a session that has ended");
    }
}

/// Returns the rows that delete the session's subscriptions.
fn subscription_tombstones(context: &Context, client_id: &ClientId, session: &Session) -> Vec<Row> {
    if !session.has_durable_row {
        return Vec::new();
    }
    let Some(handle) = context.session_handles.by_client(client_id.as_str()) else {
        return Vec::new();
    };
    let row = |filter: &TopicFilter| Row {
        table: Table::Subscriptions,
        key: SubscriptionRow::key(client_id, filter),
        value: None,
    };
    context.subscriptions.filters(handle.id()).iter().map(row).collect()
}

/// Deletes the in-memory subscriptions, the queue and the QoS 2 exchanges of an ended session, but
/// not its table rows.
fn delete_data(context: &Context, client_id: &ClientId, session: &Session) {
    if let Some(handle) = context.session_handles.by_client(client_id.as_str()) {
        context.subscriptions.remove_all(handle.id());
    }
    context.queues.remove(&session.queue(client_id), session.incarnation);
    close_exchanges(context, client_id, session);
}

/// QoS 2 exchanges end with the session (MQTT-3.1.2-4). This appends a PUBREL record to the log for
/// each open exchange, so that the dispatcher forgets the exchange only after it has handled its
/// message.
fn close_exchanges(context: &Context, client_id: &ClientId, session: &Session) {
    let open = session.inbound_state.exchanges().ids();
    if open.is_empty() {
        return;
    }
    let incarnation = session.incarnation;
    let epoch = session.epoch;
    let publisher = Publisher { client_id: client_id.clone(), incarnation, epoch };
    let mut batch = BatchBuilder::new(Arc::new(publisher), clock::wall_ms());
    open.into_iter().for_each(|id| batch.push_release(id));
    let callback = Arc::new(WarnOnFailure("the end of a session's QoS 2 exchanges"));
    context.log.append(batch.finish(), Durability::Unsynced, callback, 0);
}

/// Closes the session's connection to this node, if there is one, because a newer connection takes
/// over.
pub(crate) fn close_connection(context: &Context, client_id: &ClientId, session: &mut Session) {
    let Some(conn) = session.conn.take() else { return };
    let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::SessionTakenOver));
    conn.end(EndReason::TakenOver);
    if let Some(handle) = context.session_handles.by_client(client_id.as_str()) {
        handle.detach(&conn.outbox);
    }
    conn.outbox.close(session.version.is_v5().then_some(&disconnect));
    context.registry.remove_connection(&conn);
    metrics::TAKEOVERS.inc();
}

/// Cleans up the previous session `old` after a claim: cancels its timer, and closes its
/// connection. The old session's Will is not published here, because the claim has already
/// cancelled it or queued it in `pending_wills`. Unless the claim `resumes` the session, the
/// session's data is deleted.
pub(crate) fn displace(
    context: &Context,
    client_id: &ClientId,
    old: Option<Session>,
    resumes: bool,
) {
    let Some(mut old) = old else { return };
    context.timers.set(&mut old.timer_ms, None, client_id);
    close_connection(context, client_id, &mut old);
    if old.will.is_some() {
        metrics::LAST_WILL_CLIENTS.dec();
    }
    if !resumes {
        delete_data(context, client_id, &old);
    }
}

/// Removes a session from this node because another node owns it now.
pub(crate) fn leave_to_other_node(
    context: &Context,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
) {
    // The other node continues the session, so its data must not be deleted.
    let resumes = true;
    displace(context, client_id, locked.session().take(), resumes);
    groups::forget(context, client_id);
}

/// Stores the current row of the session without waiting for the result.
pub(crate) fn store(context: &Context, client_id: &ClientId, session: &mut Session) {
    session.has_durable_row = true;
    session.update_memory_use(client_id);
    let row = session.row(&context.node.0).row(client_id);
    let retry_info = UnstoredRow { epoch: session.epoch, is_end: false };
    context.put_session(client_id, row, retry_info);
}

/// Tells all nodes of a cluster that the session has ended.
fn store_end(context: &Context, client_id: &ClientId, epoch: u64) {
    let retry_info = UnstoredRow { epoch, is_end: true };
    context.put_session(client_id, rows::ended(client_id, epoch), retry_info);
}

/// Retries a failed write of a session's row.
pub(crate) async fn retry_unstored_row(
    context: &Arc<Context>,
    client_id: &ClientId,
    row: UnstoredRow,
) {
    if !context.is_cluster() {
        return restore_row(context, client_id).await;
    }
    let mut locked = context.registry.lock(client_id).await;
    match locked.session() {
        Some(session) if session.epoch == row.epoch => store(context, client_id, session),
        None if row.is_end => store_end(context, client_id, row.epoch),
        // The session was claimed by a newer connection, or belongs to another node.
        Some(_) | None => {}
    }
}

/// On a single node, overwrites the row of a failed claim or an ended session with the current
/// state. Retries until that is stored or the node stops. Otherwise, a restart could load the
/// outdated row.
pub(crate) async fn restore_row(context: &Arc<Context>, client_id: &ClientId) {
    while !store_current_row(context, client_id).await && !context.is_stopping() {
        if !context.rows_to_restore.lock().insert(client_id.clone()) {
            // Another task is already waiting to try again.
            return;
        }
        tokio::time::sleep(RESTORE_RETRY).await;
        context.rows_to_restore.lock().remove(client_id);
    }
}

/// Stores the session's row, or deletes it if there is no session. Returns `false` if the write
/// has failed or is in doubt.
async fn store_current_row(context: &Context, client_id: &ClientId) -> bool {
    let mut locked = context.registry.lock(client_id).await;
    let row = match locked.session() {
        Some(session) => {
            session.has_durable_row = true;
            session.row(&context.node.0).row(client_id)
        }
        None => rows::tombstone(client_id),
    };
    let (callback, mut append) = pending_append();
    context.tables.put(vec![row], Durability::Durable, callback, 0);
    drop(locked);
    matches!(append.outcome().await, AppendOutcome::Stored(_))
}
