//! The tables, with the rows of the tail.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use sluice_cluster_services::SavedRow;
use sluice_mqtt::ClientId;
use sluice_routing::SessionRoute;
use sluice_session::{resolve_session, session_route};
use sluice_storage::{LogOffset, MessageRef, Position, Row, Table, retained_message, stored_value};

use crate::old_kafka::Rows;

#[derive(Default)]
pub(crate) struct Tables {
    rows: BTreeMap<Table, Rows>,
    /// The rows that differ from those in the table topics.
    changed: BTreeSet<(Table, Bytes)>,
}

impl Tables {
    pub(crate) fn new(rows: BTreeMap<Table, Rows>) -> Self {
        Self { rows, changed: BTreeSet::new() }
    }

    pub(super) fn get(&self, table: Table, key: &[u8]) -> Option<(LogOffset, Option<&Bytes>)> {
        self.rows.get(&table)?.get(key).map(|(position, value)| (*position, value.as_ref()))
    }

    /// Includes deleted rows.
    pub(super) fn rows(
        &self,
        table: Table,
    ) -> impl Iterator<Item = (&Bytes, LogOffset, Option<&Bytes>)> {
        let rows = self.rows.get(&table).into_iter().flatten();
        rows.map(|(key, (position, value))| (key, *position, value.as_ref()))
    }

    /// Whether the table topic already has the effect of this row.
    pub(super) fn is_saved(&self, position: LogOffset, row: &Row) -> bool {
        let newest = self.get(row.table, &row.key).map(|(newest, _)| newest);
        newest >= Some(position) && !self.changed.contains(&(row.table, row.key.clone()))
    }

    pub(super) fn set(&mut self, position: LogOffset, row: Row) {
        let value = stored_value(&row).cloned();
        self.changed.insert((row.table, row.key.clone()));
        self.rows.entry(row.table).or_default().insert(row.key, (position, value));
    }

    /// Applies a row of any table but that of the subscriptions.
    pub(super) fn apply(&mut self, position: LogOffset, row: Row) {
        let row = match row.table {
            _ if self.is_saved(position, &row) => None,
            Table::Sessions => {
                let before = self.get(row.table, &row.key).and_then(|(_, value)| value);
                let position = Position { partition: 0, offset: position };
                resolve_session(position, before.map(|value| &value[..]), row)
            }
            Table::Retained if self.is_outdated(&row) => None,
            _ => Some(row),
        };
        if let Some(row) = row {
            self.set(position, row);
        }
    }

    fn retained(&self, topic: &[u8]) -> Option<MessageRef> {
        retained_message(self.get(Table::Retained, topic)?.1?).ok()
    }

    /// Whether a later connection of the same client has published the topic's retained message.
    fn is_outdated(&self, row: &Row) -> bool {
        let new = row.value.as_ref().and_then(|value| retained_message(value).ok());
        new.zip(self.retained(&row.key)).is_some_and(|(new, current)| {
            new.batch().publisher().is_before(current.batch().publisher())
        })
    }

    pub(super) fn is_retained(&self, copy: &MessageRef) -> bool {
        self.retained(copy.view().topic.as_bytes()).is_some_and(|newest| {
            newest.batch().publisher() == copy.batch().publisher()
                && newest.expires_at_ms() == copy.expires_at_ms()
                && newest.view() == copy.view()
        })
    }

    /// Leaves out a row that cannot be decoded, as a starting node does.
    pub(super) fn session(&self, client_id: &ClientId) -> Option<SessionRoute> {
        session_route(client_id, self.get(Table::Sessions, client_id.as_str().as_bytes())?.1?).ok()
    }

    /// Includes the clients whose sessions have recently ended.
    pub(super) fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.rows(Table::Sessions).map(|(key, ..)| ClientId::new(&String::from_utf8_lossy(key)))
    }

    pub(super) fn changed_rows(&self) -> Vec<SavedRow> {
        let saved = |(table, key): &(Table, Bytes)| {
            let (position, value) = self.get(*table, key)?;
            let row = Row { table: *table, key: key.clone(), value: value.cloned() };
            Some(SavedRow { position, row })
        };
        self.changed.iter().filter_map(saved).collect()
    }
}
