//! Implements `TableStore` for one node of the simulated cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::ClientId;
use sluice_storage::{
    AppendCallback, ClusterChange, Durability, LogOffset, Position, ResolvedRow, Resolver, Row,
    StorageError, Table, TableObserver, TableStore, retained_message, stored_value,
};

use super::node::{LogStores, NodeLog, at};
use super::shared_log::SharedRecord;

#[derive(Default)]
pub(super) struct SimulatedObservers {
    by_table: BTreeMap<Table, Arc<dyn TableObserver>>,
    /// For each table that several nodes write, decides which rows take effect.
    resolvers: BTreeMap<Table, Resolver>,
}

impl SimulatedObservers {
    /// Applies the table's resolver. Returns `None` if the row has no effect.
    fn resolve(&self, position: LogOffset, row: Row) -> Option<ResolvedRow> {
        let observer = self.by_table.get(&row.table);
        let current = observer.and_then(|observer| observer.current_value(&row.key));
        self.resolve_with(position, current.as_ref().map(|(_, value)| &**value), row)
    }

    fn resolve_with(
        &self,
        position: LogOffset,
        current: Option<&[u8]>,
        row: Row,
    ) -> Option<ResolvedRow> {
        match self.resolvers.get(&row.table) {
            Some(resolver) => (resolver.resolve)(at(position), current, row),
            None => Some(ResolvedRow { row, claimant: None }),
        }
    }
}

/// Whether the row would replace a retained message from a later connection of the same client.
fn is_outdated(current: Option<&(LogOffset, Bytes)>, value: &Bytes) -> bool {
    let message = |value| retained_message(value).ok();
    let messages = current.and_then(|(_, current)| message(current)).zip(message(value));
    messages.is_some_and(|(current, new)| {
        new.batch().publisher().is_before(current.batch().publisher())
    })
}

impl NodeLog {
    /// Applies the rows of one `TableStore::put` call. Returns a `Claimed` change for each
    /// successful claim among them.
    pub(super) fn apply_rows(
        &self,
        position: LogOffset,
        rows: &[Row],
        is_durable: bool,
    ) -> Vec<ClusterChange> {
        let observers = self.observers.lock();
        let (mut claims, mut accepted) = (Vec::new(), Vec::new());
        for row in rows {
            let resolved = observers.resolve(position, row.clone());
            let Some(ResolvedRow { row, claimant }) = resolved else { continue };
            if let Some(claimant) = claimant {
                let client = ClientId::new(&String::from_utf8_lossy(&row.key));
                claims.push(ClusterChange::Claimed { client, claimant });
            }
            // Rows of retained messages are applied when the dispatcher has reached them.
            let observer = observers.by_table.get(&row.table);
            if let Some(observer) = observer.filter(|_| row.table != Table::Retained) {
                observer.apply(at(position), &row);
            }
            accepted.push(row);
        }
        if is_durable {
            self.shared().store_rows(position, &accepted);
        }
        claims
    }

    /// Applies rows of retained messages once the dispatcher has routed all earlier records.
    pub(super) fn apply_retained(&self, position: LogOffset, rows: &[Row]) {
        let observer = self.observers.lock().by_table.get(&Table::Retained).cloned();
        for row in rows {
            if let Some(observer) = &observer {
                observer.accept(at(position), row);
            }
        }
    }

    /// The rows of a table that had taken effect when this node started.
    fn stored_rows(&self, table: Table) -> Vec<(LogOffset, Row)> {
        let observers = self.observers.lock();
        let mut resolve = |position, row: Row, known: &[(LogOffset, Row)]| {
            let newest = known.iter().rev().find(|(_, known)| known.key == row.key);
            let current = newest.and_then(|(_, row)| row.value.clone());
            observers.resolve_with(position, current.as_deref(), row).map(|resolved| resolved.row)
        };
        self.shared().table(table, self.end_at_start, &mut resolve)
    }
}

impl TableStore for LogStores {
    fn put(
        &self,
        rows: Vec<Row>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let is_durable = durability == Durability::Durable;
        self.0.submit(SharedRecord::Rows { rows, is_durable }, callback, append_id);
    }

    fn load(
        &self,
        table: Table,
        visit: &mut dyn FnMut(Position, &[u8], &[u8]),
    ) -> Result<(), StorageError> {
        // Routing resumes at the commit, so it needs the subscriptions and retained messages as
        // they were at that position.
        let end = match table {
            Table::Subscriptions | Table::Retained => self.0.committed.position,
            Table::Sessions
            | Table::Credentials
            | Table::Blocked
            | Table::Settings
            | Table::Integrations => LogOffset::MAX,
        };
        let mut newest: BTreeMap<Bytes, (LogOffset, Bytes)> = BTreeMap::new();
        for (position, row) in self.0.stored_rows(table) {
            if position >= end {
                break;
            }
            let is_late = |value: &Bytes| is_outdated(newest.get(&row.key), value);
            if table == Table::Retained && row.value.as_ref().is_some_and(is_late) {
                continue;
            }
            match stored_value(&row).cloned() {
                None => drop(newest.remove(&row.key)),
                Some(value) => drop(newest.insert(row.key, (position, value))),
            }
        }
        for (key, (position, value)) in &newest {
            visit(at(*position), key, value);
        }
        Ok(())
    }

    fn set_resolver(&self, table: Table, resolver: Resolver) {
        self.0.observers.lock().resolvers.insert(table, resolver);
    }

    fn observe(&self, table: Table, observer: Arc<dyn TableObserver>) {
        // `load` stops at the commit, and `NodeLog::read` applies only rows written after the node
        // started. Apply the subscriptions in between.
        if table == Table::Subscriptions {
            let from = self.0.committed.position;
            for (position, row) in self.0.stored_rows(table) {
                if position >= from {
                    observer.apply(at(position), &row);
                }
            }
        }
        self.0.observers.lock().by_table.insert(table, observer);
    }
}
