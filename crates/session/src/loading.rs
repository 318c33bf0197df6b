//! Loads stored sessions, subscriptions and retained messages at startup.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bytes::Bytes;
use sluice_delivery::SessionSnapshot;
use sluice_mqtt::ClientId;
use sluice_routing::{SubscriptionRow, Subscriptions};
use sluice_storage::{Position, Resolver, Row, StorageError, Table, TableStore};
use sluice_telemetry::{clock, metrics};

use super::context::Context;
use super::groups;
use super::rows::{self, SessionRow};
use super::table_observer::{self, SessionsObserver};

/// The maximum number of rows per [`RowPage`].
const ROWS_PER_PAGE: usize = 1024;
/// Reading pauses while this many pages are waiting to be applied.
const MAX_WAITING_PAGES: usize = 8;

/// Loads the stored sessions, subscriptions and retained messages, and registers observers for
/// later changes. Clients that were connected when the process ended have `will_grace` to reconnect
/// before their Wills are published.
pub(crate) fn load(context: &Arc<Context>, will_grace: Duration) -> Result<(), StorageError> {
    let is_cluster = context.is_cluster();
    let mut first_error = Ok(());
    // Rows to write after loading: disconnect times, and deletions of stale subscriptions.
    let mut corrections = Vec::new();
    let mut collect = |result: Result<Option<Row>, StorageError>| match result {
        Ok(row) => corrections.extend(row),
        Err(error) if first_error.is_ok() => first_error = Err(error),
        Err(_) => {}
    };
    if is_cluster {
        let sessions = Resolver { resolve: Arc::new(rows::resolve), needs_previous: true };
        context.tables.set_resolver(Table::Sessions, sessions);
        context.tables.set_resolver(Table::Subscriptions, subscription_resolver(context));
    }
    context.tables.load(Table::Sessions, &mut |position, key, value| {
        let client_id = ClientId::new(&String::from_utf8_lossy(key));
        collect(load_session(context, &client_id, (position, value), will_grace));
    })?;
    if is_cluster {
        let observer = Arc::new(SessionsObserver(Arc::downgrade(context)));
        context.tables.observe(Table::Sessions, observer);
    }
    load_on_thread(&*context.tables, Table::Subscriptions, |position, key, value| {
        let is_current = context.subscriptions.load(position, key, value);
        // A subscription is stale if its session ended while the row was being stored. Delete such
        // rows.
        let key = Bytes::copy_from_slice(key);
        let stale = Row { table: Table::Subscriptions, key, value: None };
        collect(is_current.map(|is_current| (!is_current).then_some(stale)));
    })?;
    context.tables.observe(Table::Subscriptions, Arc::clone(&context.subscriptions) as _);
    load_on_thread(&*context.tables, Table::Retained, |_, _, value| {
        collect(context.retained.load(value).map(|()| None));
    })?;
    first_error?;
    // Deleting a stale subscription must not remove a new one of the same client with the same
    // filter. The client can subscribe on another node at any time, so this node deletes stale rows
    // only if no other node is running.
    let is_only_node = context
        .directory
        .as_ref()
        .is_none_or(|directory| directory.peers.members().alive().count() == 1);
    let may_be_written = |row: &Row| row.table != Table::Subscriptions || is_only_node;
    // Also keep a subscription that has been created again since its stale row was loaded.
    corrections.retain(|row| may_be_written(row) && !context.subscriptions.contains_row(row));
    context.put_in_parts(corrections, "sessions and subscriptions updated at startup");
    context.tables.observe(Table::Retained, Arc::clone(&context.retained) as _);
    Ok(())
}

/// Like [`Subscriptions::resolver`], but also ignores a SUBSCRIBE or UNSUBSCRIBE that reaches the
/// log after the claim of a newer connection.
fn subscription_resolver(context: &Arc<Context>) -> Resolver {
    let Resolver { resolve, needs_previous } = Subscriptions::resolver(&context.subscriptions);
    let context = Arc::downgrade(context);
    let newer_claim = move |row: &Row| {
        let epoch = SubscriptionRow::epoch(row.value.as_ref()?)?;
        let (client_id, _) = SubscriptionRow::parse_key(&row.key).ok()?;
        context.upgrade()?.directory.as_ref()?.epoch(&client_id).filter(|newest| *newest > epoch)
    };
    let resolve = move |position: Position, before: Option<&[u8]>, row: Row| {
        // In a cluster, an epoch is the log offset of its claim. Compare the offsets, because at
        // startup the directory (this node's view of all sessions) also contains claims that follow
        // the row.
        let is_late = newer_claim(&row).is_some_and(|claimed_at| claimed_at < position.offset);
        if is_late { None } else { resolve(position, before, row) }
    };
    Resolver { resolve: Arc::new(resolve), needs_previous }
}

/// Loads one session. If its client was connected when the process ended, the client counts as
/// offline after `will_grace`. In that case, returns the updated row for the caller to store. A
/// session that another node owns is not added to the registry, and its row is not updated.
fn load_session(
    context: &Context,
    client_id: &ClientId,
    (position, value): (Position, &[u8]),
    will_grace: Duration,
) -> Result<Option<Row>, StorageError> {
    let mut row = SessionRow::decode(value)?;
    if let Some(directory) = &context.directory {
        let stored = (position.offset, Bytes::copy_from_slice(value));
        table_observer::load(context, directory, client_id, &row, stored);
        if !directory.owns(client_id, &row) {
            return Ok(None);
        }
    } else {
        // A session with an expiry interval of 0 still has a queue if the interval used to be
        // higher. Log replay must refill that queue, so that the session can return messages to its
        // shared groups. Such a queue may exist in three cases:
        // - The session was resumed (incarnation and epoch differ), and that CONNECT may have set
        //   the interval to 0.
        // - The client is offline. Its DISCONNECT, or an administrator who removed the session, may
        //   have set the interval to 0.
        // - The client has unsubscribed from a shared group (`has_left_group`).
        let may_have_queue =
            row.incarnation != row.epoch || row.offline_since_ms.is_some() || row.has_left_group();
        context.session_handles.ensure(client_id).set(SessionSnapshot {
            incarnation: row.incarnation,
            persistent: row.expiry_s > 0 || may_have_queue,
            application: row.is_application(),
            outbox: None,
        });
    }
    context.observe_epoch(row.epoch.max(row.incarnation));
    let was_connected = row.offline_since_ms.is_none();
    if was_connected {
        context.record_lost_connection(client_id, &row, clock::wall_ms());
        row = row.with_grace_period(true);
    }
    // A client that was connected counts as offline only after `will_grace`. A stored disconnect
    // time is capped at the end of that period, so that the session does not expire late if the
    // clock was set back.
    let latest_ms = clock::wall_ms() + will_grace.as_millis() as u64;
    row.offline_since_ms = Some(row.offline_since_ms.unwrap_or(latest_ms).min(latest_ms));
    row.apply_pending_removal();
    if row.will.is_some() {
        metrics::LAST_WILL_CLIENTS.inc();
    }
    if row.has_left_group() {
        groups::track_former_member(context, client_id);
        groups::client_disconnected(context, client_id);
    }
    let mut session = context.existing_session(row);
    session.update_memory_use(client_id);
    let due_ms = session.due_ms();
    context.timers.set(&mut session.timer_ms, due_ms, client_id);
    // Store the disconnect time, so that another restart does not extend the session.
    let updated_row = was_connected.then(|| session.row(&context.node.0).row(client_id));
    context.registry.load(client_id.clone(), session);
    Ok(updated_row)
}

/// A page of rows. They share one buffer, which avoids an allocation per row.
#[derive(Debug, Default)]
struct RowPage {
    bytes: Vec<u8>,
    /// For each row, its log position and the lengths of its key and value.
    rows: Vec<(Position, usize, usize)>,
}

impl RowPage {
    fn each(&self, apply: &mut impl FnMut(Position, &[u8], &[u8])) {
        let mut rest = &self.bytes[..];
        for &(position, key_len, value_len) in &self.rows {
            let (row, remaining) = rest.split_at(key_len + value_len);
            let (key, value) = row.split_at(key_len);
            apply(position, key, value);
            rest = remaining;
        }
    }
}

/// Applies every row of the table, in order, on a second thread. For a large table, reading and
/// applying take about equally long, so doing both in parallel halves the time.
fn load_on_thread(
    tables: &dyn TableStore,
    table: Table,
    mut apply: impl FnMut(Position, &[u8], &[u8]) + Send,
) -> Result<(), StorageError> {
    let (sender, receiver) = sync_channel::<RowPage>(MAX_WAITING_PAGES);
    std::thread::scope(|scope| {
        scope.spawn(move || receiver.iter().for_each(|page| page.each(&mut apply)));
        let mut page = RowPage::default();
        tables.load(table, &mut |position, key, value| {
            page.bytes.extend_from_slice(key);
            page.bytes.extend_from_slice(value);
            page.rows.push((position, key.len(), value.len()));
            if page.rows.len() == ROWS_PER_PAGE {
                // This only fails if the other thread has panicked, which the scope reports.
                drop(sender.send(std::mem::take(&mut page)));
            }
        })?;
        drop(sender.send(page));
        drop(sender);
        Ok(())
    })
}
