//! Loads stored sessions, subscriptions and retained messages at startup.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bytes::Bytes;
use sluice_mqtt::ClientId;
use sluice_routing::{Deduplicator, RetainedTable, Subscriptions};
use sluice_storage::{Position, Row, StorageError, Table, TableStore};

use super::transitions::Lifecycle;
use crate::client::inbound_state::ExchangeState;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::state::registry::{Registry, all_clients};
use crate::state::tables::TableWriter;

/// The maximum number of rows per [`RowPage`].
const ROWS_PER_PAGE: usize = 1024;
/// Reading pauses while this many pages are waiting to be applied.
const MAX_WAITING_PAGES: usize = 8;

/// Restores the state of the previous run, before clients can connect.
pub(crate) struct Loader {
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    lifecycle: Arc<Lifecycle>,
    tables: Arc<dyn TableStore>,
    writer: TableWriter,
    subscriptions: Arc<Subscriptions>,
    retained: Arc<RetainedTable>,
    dedup: Arc<Deduplicator>,
}

impl Loader {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
        lifecycle: &Arc<Lifecycle>,
    ) -> Self {
        Self {
            registry: Arc::clone(registry),
            engine: Arc::clone(engine),
            lifecycle: Arc::clone(lifecycle),
            tables: Arc::clone(&dependencies.tables),
            writer: TableWriter::new(dependencies),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            retained: Arc::clone(&dependencies.retained),
            dedup: Arc::clone(&dependencies.dedup),
        }
    }

    /// Loads the stored sessions, subscriptions and retained messages, and registers observers for
    /// later changes. Clients that were connected when the process ended have `will_grace` to
    /// reconnect before their Wills are published.
    pub(crate) fn load(&self, will_grace: Duration) -> Result<(), StorageError> {
        let mut first_error = Ok(());
        // Rows to write after loading: disconnect times, and deletions of stale subscriptions.
        let mut corrections = Vec::new();
        let mut collect = |result: Result<Option<Row>, StorageError>| match result {
            Ok(row) => corrections.extend(row),
            Err(error) if first_error.is_ok() => first_error = Err(error),
            Err(_) => {}
        };
        self.engine.begin_loading(&*self.tables);
        self.tables.load(Table::Sessions, &mut |position, key, value| {
            let client_id = ClientId::new(&String::from_utf8_lossy(key));
            collect(self.lifecycle.load_session(&client_id, (position, value), will_grace));
        })?;
        self.engine.finish_loading(&*self.tables);
        load_on_thread(&*self.tables, Table::Subscriptions, |position, key, value| {
            let is_current = self.subscriptions.load(position, key, value);
            // A subscription is stale if its session ended while the row was being stored. Delete
            // such rows.
            let key = Bytes::copy_from_slice(key);
            let stale = Row { table: Table::Subscriptions, key, value: None };
            collect(is_current.map(|is_current| (!is_current).then_some(stale)));
        })?;
        self.tables.observe(Table::Subscriptions, Arc::clone(&self.subscriptions) as _);
        load_on_thread(&*self.tables, Table::Retained, |_, _, value| {
            collect(self.retained.load(value).map(|()| None));
        })?;
        first_error?;
        // Deleting a stale subscription must not remove a new one of the same client with the same
        // filter. The client can subscribe on another node at any time, so this node deletes stale
        // rows only if no other node is running.
        let is_only_node = self.engine.is_only_node();
        let may_be_written = |row: &Row| row.table != Table::Subscriptions || is_only_node;
        // Also keep a subscription that has been created again since its stale row was loaded.
        corrections.retain(|row| may_be_written(row) && !self.subscriptions.contains_row(row));
        self.writer.put_in_parts(corrections, "sessions and subscriptions updated at startup");
        self.tables.observe(Table::Retained, Arc::clone(&self.retained) as _);
        Ok(())
    }

    /// Restores the packet IDs of the open QoS 2 exchanges found during log replay.
    pub(crate) async fn restore_qos2_exchanges(&self) {
        let (dedup, registry) = (&self.dedup, &self.registry);
        let open = dedup.open_exchanges();
        let mut clients: Vec<_> = open.iter().map(|(key, ..)| key.clone()).collect();
        if clients.iter().any(Deduplicator::is_hash) {
            // The deduplicator keeps only the hash of a long client ID, so check all sessions.
            clients = all_clients(|id, max| registry.clients_after(id, max)).collect();
        }
        let mut restored = HashSet::new();
        for client_id in clients {
            let mut locked = registry.lock(&client_id).await;
            let Some(session) = locked.session() else { continue };
            for id in dedup.open_exchanges_of(&client_id, session.incarnation) {
                // The message is in the log, but if it has the RETAIN flag, its table row may be
                // missing. In the state `InDoubt`, a repeated PUBLISH is stored again.
                session.inbound_state.exchanges().set(id, ExchangeState::InDoubt);
                restored.insert(session.incarnation);
            }
        }
        for (key, incarnation, _) in open {
            if !restored.contains(&incarnation) {
                self.engine.handle_unowned_exchanges(dedup, &key, incarnation);
            }
        }
    }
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
