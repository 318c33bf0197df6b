//! `TableStore` on Kafka.
//!
//! Each call of `put` appends one record to the log. The Kafka reader thread applies its rows. The
//! checkpointer thread copies durable rows to the *table topic*, the compacted topic of their
//! table, from which `load` reads.
//!
//! A table may have a [`Resolver`], which resolves conflicts between the rows of different nodes,
//! and a [`TableObserver`], which receives each accepted row.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rdkafka::topic_partition_list::Offset;
use sluice_mqtt::ClientId;
use sluice_storage::{
    AppendCallback, Durability, LogOffset, Position, ResolvedRow, Resolver, Row, StorageError,
    Table, TableObserver, TableStore, retained_message, stored_value,
};

use super::KafkaSettings;
use super::format::{RecordKind, decode_value, encode_rows};
use super::health::KafkaHealth;
use super::scan::{StoredRecord, scan_topic};
use super::writer::{LogWriter, RecordContent};

/// A valid claim: the client, and the node that claimed its session.
type ValidClaim = (ClientId, Arc<str>);

/// Rows for observers that are not registered yet.
///
/// This map grows only during startup, and shares most of its data with [`UnwrittenRows`]. It has
/// no limit of its own: a node that skipped a row would route with the wrong subscriptions or
/// sessions, and a node that aborted startup at a limit would find the same rows at its next start.
type UnobservedRows = BTreeMap<Table, VecDeque<(Position, Row)>>;

/// The observers and resolvers of all tables.
#[derive(Default)]
struct Observers {
    by_table: BTreeMap<Table, Arc<dyn TableObserver>>,
    unobserved: UnobservedRows,
    /// The resolvers of loaded tables. Only sessions and subscriptions have one.
    resolvers: BTreeMap<Table, Resolver>,
    /// Resolvers of tables that are not loaded yet. Without the table's content they would reject
    /// valid rows, so the rows that arrive meanwhile are kept as they are, and resolved after the
    /// load.
    waiting_resolvers: BTreeMap<Table, Resolver>,
    /// While a table has an active resolver but no observer yet, this holds the position and
    /// current value of each of its keys. Only one table at a time can be in that state.
    current_values: HashMap<Bytes, (LogOffset, Bytes), ahash::RandomState>,
}

impl Observers {
    fn set_resolver(&mut self, table: Table, resolver: Resolver) {
        self.waiting_resolvers.insert(table, resolver);
    }

    /// Applies the table's resolver. Returns `None` if the row has no effect.
    fn resolve(&mut self, position: LogOffset, row: Row) -> Option<ResolvedRow> {
        let Some(resolver) = self.resolvers.get(&row.table) else {
            return Some(ResolvedRow { row, claimant: None });
        };
        let observer = self.by_table.get(&row.table);
        if !resolver.needs_previous && observer.is_some() {
            return (resolver.resolve)(log_position(position), None, row);
        }
        let current = match observer {
            Some(observer) => observer.current_value(&row.key),
            None => self.current_values.get(&row.key).cloned(),
        };
        let was_loaded = current.as_ref().is_some_and(|(loaded, _)| *loaded >= position);
        if was_loaded && resolver.needs_previous {
            // This row, or a newer one, was already loaded from the table's topic.
            return None;
        }
        let current = current.as_ref().map(|(_, value)| value.as_ref());
        let resolved = (resolver.resolve)(log_position(position), current, row)?;
        if observer.is_none() {
            let key = resolved.row.key.clone();
            match &resolved.row.value {
                Some(value) => drop(self.current_values.insert(key, (position, value.clone()))),
                None => drop(self.current_values.remove(&key)),
            }
        }
        Some(resolved)
    }

    /// Activates the resolver of a loaded table, and applies it to the rows already read from the
    /// log.
    fn activate_resolver(
        &mut self,
        table: Table,
        newest: &NewestRows,
        unwritten: &mut UnwrittenRows,
    ) {
        let Some(resolver) = self.waiting_resolvers.remove(&table) else { return };
        self.resolvers.insert(table, resolver.clone());
        let live = newest.iter().filter_map(|(key, (position, value))| {
            Some((key.clone(), (*position, value.clone()?)))
        });
        self.current_values = live.collect();
        if resolver.needs_previous {
            // The rows kept for the observer have not been resolved, so discard them. Their copies
            // in `unwritten` are resolved below, and the load returns the result.
            self.unobserved.remove(&table);
        }
        let rows = unwritten.queue_for(table);
        for (position, row) in std::mem::take(rows) {
            if row.table != table {
                rows.push_back((position, row));
                continue;
            }
            let was_loaded = newest.get(&row.key).is_some_and(|(loaded, _)| *loaded >= position);
            if was_loaded && resolver.needs_previous {
                continue;
            }
            if let Some(resolved) = self.resolve(position, row) {
                rows.push_back((position, resolved.row));
            }
        }
    }
}

/// Rows that are in the log but not in their table topics, in order of their positions. Their
/// number has no limit (an exception to INV-5).
#[derive(Default)]
pub(super) struct UnwrittenRows {
    /// Rows that can be written without waiting for a commit.
    pub(super) immediate: VecDeque<(LogOffset, Row)>,
    /// Subscriptions and retained messages. They must not be written until the committed position
    /// is past them: a restart routes messages again from the last commit, and needs the tables as
    /// they were at that commit.
    pub(super) after_commit: VecDeque<(LogOffset, Row)>,
}

impl UnwrittenRows {
    /// The queue for the rows of `table`. Several tables share each queue.
    fn queue_for(&mut self, table: Table) -> &mut VecDeque<(LogOffset, Row)> {
        if affects_routing(table) { &mut self.after_commit } else { &mut self.immediate }
    }

    fn push(&mut self, position: LogOffset, rows: Vec<Row>) {
        for row in rows {
            self.queue_for(row.table).push_back((position, row));
        }
    }
}

fn affects_routing(table: Table) -> bool {
    match table {
        Table::Subscriptions | Table::Retained => true,
        Table::Sessions
        | Table::Credentials
        | Table::Blocked
        | Table::Settings
        | Table::Integrations => false,
    }
}

/// The position and value of each key's newest row. A value of `None` is a deletion.
type NewestRows = HashMap<Bytes, (LogOffset, Option<Bytes>)>;

fn update_newest(newest: &mut NewestRows, key: Bytes, position: LogOffset, value: Option<Bytes>) {
    let entry = newest.entry(key).or_insert((LogOffset::ZERO, None));
    if entry.0 <= position {
        *entry = (position, value);
    }
}

/// Whether the message in `row` and the current retained message are from the same client, and the
/// message in `row` is from an earlier connection.
fn is_outdated(newest: &NewestRows, row: &Row) -> bool {
    let message = |value: &Option<Bytes>| retained_message(value.as_ref()?).ok();
    let current = newest.get(&row.key).and_then(|(_, value)| message(value));
    let Some((current, new)) = current.zip(message(&row.value)) else { return false };
    new.batch().publisher().is_before(current.batch().publisher())
}

pub(super) struct KafkaTableStore {
    settings: Arc<KafkaSettings>,
    /// The number of partitions of each topic.
    partitions: BTreeMap<String, u32>,
    health: Arc<KafkaHealth>,
    writer: Arc<LogWriter>,
    observers: Mutex<Observers>,
    /// Set by the first `put`, which marks the end of startup. From then on, rows are not kept for
    /// observers that register later.
    is_startup_over: AtomicBool,
    /// Whether the node has loaded its tables, so that rows may be written to the table topics.
    is_loaded: AtomicBool,
    pub(super) unwritten: Mutex<UnwrittenRows>,
    /// Held while rows are written to their topics, and while a load reads the topics and the
    /// unwritten rows.
    pub(super) write_lock: Mutex<()>,
    /// The position of the last durable commit.
    pub(super) committed: Mutex<LogOffset>,
}

/// Converts a log offset to a [`Position`]. The log has only one partition.
fn log_position(offset: LogOffset) -> Position {
    Position { partition: 0, offset }
}

fn add_unobserved(unobserved: &mut UnobservedRows, position: LogOffset, row: &Row) {
    unobserved.entry(row.table).or_default().push_back((log_position(position), row.clone()));
}

impl KafkaTableStore {
    pub(super) fn new(
        settings: Arc<KafkaSettings>,
        partitions: BTreeMap<String, u32>,
        health: Arc<KafkaHealth>,
        writer: Arc<LogWriter>,
        committed: LogOffset,
    ) -> Self {
        Self {
            settings,
            partitions,
            health,
            writer,
            observers: Mutex::default(),
            is_startup_over: AtomicBool::new(false),
            is_loaded: AtomicBool::new(false),
            unwritten: Mutex::default(),
            write_lock: Mutex::new(()),
            committed: Mutex::new(committed),
        }
    }

    /// Adds the rows of a put that was found in the log at startup.
    pub(super) fn add_recovered(&self, position: LogOffset, rows: Vec<Row>) {
        // The messages after the last commit are routed again, each with the subscriptions that
        // existed at its position. `load` therefore omits subscription rows after the commit, and
        // the observer gets them in log order instead.
        if position >= *self.committed.lock() {
            let unobserved = &mut self.observers.lock().unobserved;
            for row in rows.iter().filter(|row| row.table == Table::Subscriptions) {
                add_unobserved(unobserved, position, row);
            }
        }
        self.unwritten.lock().push(position, rows);
    }

    /// Applies the rows of a put, and returns the session claims among them. `durable` rows are
    /// also copied to their table topics.
    pub(super) fn apply(
        &self,
        position: LogOffset,
        rows: Vec<Row>,
        durable: bool,
    ) -> Vec<ValidClaim> {
        // Hold the lock throughout, so that a concurrent `observe` or `load` sees each row once.
        let mut observers = self.observers.lock();
        let mut claims = Vec::new();
        let mut accepted = Vec::with_capacity(rows.len());
        let is_startup_over = self.is_startup_over.load(Ordering::Acquire);
        for row in rows {
            let Some(ResolvedRow { row, claimant }) = observers.resolve(position, row) else {
                continue;
            };
            if let Some(node) = claimant {
                let client = ClientId::new(&String::from_utf8_lossy(&row.key));
                claims.push((client, node));
            }
            // Retained rows are applied when the dispatcher has reached them. All others are
            // applied at once: the resolver may need them for the next row.
            if row.table != Table::Retained {
                if let Some(observer) = observers.by_table.get(&row.table) {
                    observer.apply(log_position(position), &row);
                } else if !is_startup_over {
                    add_unobserved(&mut observers.unobserved, position, &row);
                }
            }
            accepted.push(row);
        }
        if durable {
            self.unwritten.lock().push(position, accepted);
        }
        claims
    }

    /// Records that the node has loaded its tables. From now on, rows are written to their topics.
    pub(super) fn set_loaded(&self) {
        self.is_loaded.store(true, Ordering::Release);
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::Acquire)
    }

    /// Forgets rows below `position`, which another node has written to their topics.
    pub(super) fn discard_written_below(&self, position: LogOffset) {
        // Do nothing during a load: it may have read the topic before these rows were written, and
        // then still needs them. A later call discards them.
        let Some(_not_loading) = self.write_lock.try_lock() else { return };
        let mut unwritten = self.unwritten.lock();
        let UnwrittenRows { immediate, after_commit } = &mut *unwritten;
        for rows in [immediate, after_commit] {
            while rows.pop_front_if(|(row_position, _)| *row_position < position).is_some() {}
        }
    }

    /// Applies retained rows once the dispatcher has routed all earlier records.
    pub(super) fn apply_retained(&self, position: Position, rows: &[Row]) {
        let observer = self.observers.lock().by_table.get(&Table::Retained).cloned();
        let Some(observer) = observer else { return };
        for row in rows {
            if !observer.accept(position, row) {
                // The row is outdated, so it must not be written to its topic either.
                let rows = &mut self.unwritten.lock().after_commit;
                rows.retain(|(offset, other)| *offset != position.offset || other != row);
            }
        }
    }

    /// The topic of a table, and its number of partitions.
    pub(super) fn topic_of(&self, table: Table) -> (String, u32) {
        let topic = self.settings.topic_name(self.settings.table_topic(table));
        let partitions = self.partitions.get(&topic).copied().unwrap_or(1);
        (topic, partitions)
    }

    /// Returns the newest row of each key, including deletions, from the table topic and the
    /// unwritten rows. Also activates the table's resolver.
    fn newest_rows(&self, table: Table) -> Result<NewestRows, StorageError> {
        let _not_writing = self.write_lock.lock();
        let mut newest = NewestRows::new();
        let (topic, partitions) = self.topic_of(table);
        let config = self.settings.consumer(self.settings.table_topic(table));
        let timeout = self.settings.config.command_timeout;
        let mut visit = |record: StoredRecord<'_>| {
            if record.header.kind == RecordKind::TableRow {
                let value = record.payload.map(decode_value).transpose()?;
                let key = Bytes::copy_from_slice(record.key);
                let position = LogOffset::new(record.header.number);
                update_newest(&mut newest, key, position, value);
            }
            Ok(())
        };
        let from = Offset::Beginning;
        scan_topic(&config, &self.health, &topic, partitions, from, timeout, &mut visit)?;
        let committed = *self.committed.lock();
        let mut observers = self.observers.lock();
        let mut unwritten = self.unwritten.lock();
        observers.activate_resolver(table, &newest, &mut unwritten);
        // Add the unwritten rows. Subscriptions and retained messages are loaded as they were at
        // the last commit, because routing resumes there.
        let end = if affects_routing(table) { committed } else { LogOffset::MAX };
        unwritten.queue_for(table).retain(|(position, row)| {
            if row.table != table || *position >= end {
                return true;
            }
            if table == Table::Retained && is_outdated(&newest, row) {
                return false;
            }
            update_newest(&mut newest, row.key.clone(), *position, stored_value(row).cloned());
            true
        });
        drop(unwritten);
        Ok(newest)
    }
}

impl TableStore for KafkaTableStore {
    /// `Unsynced` rows are also written to the log, but are not copied to their table's topic.
    fn put(
        &self,
        rows: Vec<Row>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        if !self.is_startup_over.swap(true, Ordering::AcqRel) {
            self.observers.lock().unobserved.clear();
            self.set_loaded();
        }
        let kind = match durability {
            Durability::Durable => RecordKind::Rows,
            Durability::Unsynced => RecordKind::UnsyncedRows,
        };
        let content = RecordContent::Encoded { key: Vec::new(), payload: encode_rows(&rows) };
        self.writer.append(kind, content, callback, append_id);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError> {
        for (key, (position, value)) in self.newest_rows(table)? {
            if let Some(value) = value {
                visit(log_position(position), &key, &value);
            }
        }
        Ok(())
    }

    fn set_resolver(&self, table: Table, resolver: Resolver) {
        self.observers.lock().set_resolver(table, resolver);
    }

    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>) {
        let mut observers = self.observers.lock();
        let needs_previous =
            observers.resolvers.get(&table).is_some_and(|resolver| resolver.needs_previous);
        if observers.resolvers.contains_key(&table) {
            observers.current_values = HashMap::default();
        }
        observers.by_table.insert(table, Arc::clone(&observer));
        for (position, row) in observers.unobserved.remove(&table).unwrap_or_default() {
            // If the resolver needs previous values, the rows were already resolved on arrival.
            let row = if needs_previous {
                Some(row)
            } else {
                observers.resolve(position.offset, row).map(|resolved| resolved.row)
            };
            if let Some(row) = row {
                observer.apply(position, &row);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CLU-1.
    #[test]
    fn a_row_that_arrives_during_a_load_is_resolved_with_the_loaded_rows() {
        let (table, key) = (Table::Sessions, Bytes::from("client"));
        let only_updates =
            |_, previous: Option<&[u8]>, row| previous.map(|_| ResolvedRow { row, claimant: None });
        let (mut observers, mut unwritten) = (Observers::default(), UnwrittenRows::default());
        observers.set_resolver(
            table,
            Resolver { resolve: Arc::new(only_updates), needs_previous: true },
        );
        for key in [key.clone(), "unknown".into()] {
            let arrived = observers
                .resolve(LogOffset::new(20), Row { table, key, value: Some("new".into()) });
            unwritten.push(
                LogOffset::new(20),
                arrived.into_iter().map(|resolved| resolved.row).collect(),
            );
        }
        let loaded = NewestRows::from([(key.clone(), (LogOffset::new(10), Some("old".into())))]);
        observers.activate_resolver(table, &loaded, &mut unwritten);
        assert_eq!(
            Vec::from_iter(observers.current_values),
            [(key, (LogOffset::new(20), "new".into()))]
        );
    }

    /// The resolver of subscriptions normally gets no previous value and uses the observer's state
    /// instead. During a load, that state is still empty.
    #[test]
    fn every_resolver_gets_the_previous_value_until_its_table_is_observed() {
        let table = Table::Subscriptions;
        let row = |key: &'static str| Row { table, key: key.into(), value: Some("new".into()) };
        let only_inserts = |_, previous: Option<&[u8]>, row| {
            previous.is_none().then_some(ResolvedRow { row, claimant: None })
        };
        let (mut observers, mut unwritten) = (Observers::default(), UnwrittenRows::default());
        let resolver = Resolver { resolve: Arc::new(only_inserts), needs_previous: false };
        observers.set_resolver(table, resolver);
        unwritten.push(LogOffset::new(20), vec![row("loaded"), row("recovered")]);
        unwritten.push(LogOffset::new(21), vec![row("recovered")]);
        let loaded =
            NewestRows::from([(Bytes::from("loaded"), (LogOffset::new(10), Some("old".into())))]);
        observers.activate_resolver(table, &loaded, &mut unwritten);
        assert_eq!(unwritten.after_commit, [(LogOffset::new(20), row("recovered"))]);
        assert!(
            observers.resolve(LogOffset::new(30), row("loaded")).is_none(),
            "the key was already loaded"
        );
    }

    #[test]
    fn unobserved_rows_are_kept_without_a_limit() {
        let row = Row { table: Table::Subscriptions, key: Bytes::new(), value: None };
        let mut unobserved = UnobservedRows::new();
        (0..1_100_000)
            .for_each(|position| add_unobserved(&mut unobserved, LogOffset::new(position), &row));
        assert_eq!(unobserved[&row.table].len(), 1_100_000);
    }
}
