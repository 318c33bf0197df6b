//! Loads stored sessions, subscriptions and retained messages at startup.

use std::collections::HashSet;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sluice_mqtt::ClientId;
use sluice_routing::{Deduplicator, RetainedTable, Router, SubscriptionRow, Subscriptions};
use sluice_storage::{Position, Row, StorageError, Table, TableStore};
use tokio::time::{Instant, sleep_until};

use super::transitions::Lifecycle;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::state::registry::{Registry, all_clients};
use crate::state::tables::TableWriter;
use crate::state::waiting_wills::WaitingWills;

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
    router: Router,
    waiting: Arc<WaitingWills>,
    grace_ends_at: OnceLock<Instant>,
}

impl Loader {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
        lifecycle: &Arc<Lifecycle>,
        waiting: &Arc<WaitingWills>,
    ) -> Self {
        // The lifecycle owns the publishers that call this.
        let owner = Arc::downgrade(lifecycle);
        waiting.publish_with(Box::new(move |client_id| {
            let lifecycle = owner.upgrade();
            Box::pin(async move {
                if let Some(lifecycle) = lifecycle {
                    lifecycle.publish_waiting_will(&client_id).await;
                }
            })
        }));
        Self {
            registry: Arc::clone(registry),
            engine: Arc::clone(engine),
            lifecycle: Arc::clone(lifecycle),
            tables: Arc::clone(&dependencies.tables),
            writer: TableWriter::new(dependencies),
            subscriptions: Arc::clone(&dependencies.subscriptions),
            retained: Arc::clone(&dependencies.retained),
            router: dependencies.router.clone(),
            waiting: Arc::clone(waiting),
            grace_ends_at: OnceLock::new(),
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
        self.tables.load(Table::Sessions, &mut |_, key, value| {
            let client_id = ClientId::new(&String::from_utf8_lossy(key));
            collect(self.lifecycle.load_session(&client_id, value, will_grace, &self.waiting));
        })?;
        self.grace_ends_at.get_or_init(|| Instant::now() + will_grace);
        self.engine.finish_loading(&*self.tables);
        self.load_table(Table::Subscriptions, |position, key, value| {
            collect(self.load_subscription(position, key, value));
        })?;
        self.tables.observe(Table::Subscriptions, Arc::clone(&self.subscriptions) as _);
        // In a cluster, routing fills the retained table from a log of its own.
        let loads_retained = self.router.local().is_some();
        if loads_retained {
            self.load_table(Table::Retained, |_, _, value| {
                collect(self.retained.load(value).map(|()| None));
            })?;
        }
        first_error?;
        // Keep a subscription that has been created again since its stale row was loaded.
        corrections.retain(|row| !self.subscriptions.contains_row(row));
        self.writer.put_in_parts(corrections, "sessions and subscriptions updated at startup");
        if loads_retained {
            self.tables.observe(Table::Retained, Arc::clone(&self.retained) as _);
        }
        Ok(())
    }

    /// Empties the list of waiting Wills after the grace period, so that publishers stop checking it.
    pub(crate) fn end_grace_period(&self) -> impl Future<Output = ()> + use<> {
        let waiting = Arc::clone(&self.waiting);
        let end = self.grace_ends_at.get().copied().filter(|_| !waiting.is_empty());
        async move {
            if let Some(end) = end {
                sleep_until(end).await;
                waiting.publish_all().await;
            }
        }
    }

    fn load_table(
        &self,
        table: Table,
        mut apply: impl FnMut(Position, &[u8], &[u8]) + Send,
    ) -> Result<(), StorageError> {
        match self.router {
            Router::Local(_) => load_on_thread(&*self.tables, table, apply),
            // The rows are already in memory.
            Router::Cluster(_) => self.tables.load(table, &mut apply),
        }
    }

    /// If the subscription has outlived its session, returns the row that deletes it.
    fn load_subscription(
        &self,
        position: Position,
        key: &[u8],
        value: &[u8],
    ) -> Result<Option<Row>, StorageError> {
        if self.subscriptions.load(position, key, value)? {
            return Ok(None);
        }
        let (client_id, filter) = SubscriptionRow::parse_key(key)?;
        let incarnation = SubscriptionRow::decode(value)?.incarnation;
        Ok(Some(self.engine.subscription_deletion(&client_id, &filter, incarnation)))
    }

    /// Restores the packet IDs of the open QoS 2 exchanges found during log replay.
    pub(crate) async fn restore_qos2_exchanges(&self) {
        let Some(local) = self.router.local() else { return };
        let (dedup, registry) = (&local.dedup, &self.registry);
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
                // missing. In the state `InDoubt`, a repeated PUBLISH can be stored again.
                session.inbound_state.exchanges().recover(id);
                restored.insert(session.incarnation);
            }
        }
        for (key, incarnation, _) in open {
            if !restored.contains(&incarnation) {
                // The session has ended.
                dedup.remove_session(&key, incarnation);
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
