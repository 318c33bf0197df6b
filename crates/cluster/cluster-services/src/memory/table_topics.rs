//! The table topics.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{BoxFuture, StorageError, Table};

use super::link::{Link, Traffic};
use crate::table_topics::{SavedRow, SavedTables, TableTopics, TableWriter};

#[derive(Default)]
pub(super) struct TableServer {
    rows: BTreeMap<(Table, Bytes), SavedRow>,
    state: Option<Bytes>,
    /// Counts the writers. Only the last one may save.
    writer: u64,
}

#[derive(Clone)]
pub(super) struct TableClient {
    server: Arc<Mutex<TableServer>>,
    link: Arc<Link>,
}

impl TableClient {
    pub(super) fn new(server: Arc<Mutex<TableServer>>, link: Arc<Link>) -> Self {
        Self { server, link }
    }
}

impl TableTopics for TableClient {
    fn load(&self) -> BoxFuture<'_, Result<SavedTables, StorageError>> {
        Box::pin(self.link.call(Traffic::LogReads, || {
            let server = self.server.lock();
            let rows = server.rows.values().filter(|saved| saved.row.value.is_some());
            let rows = rows.cloned().collect();
            Ok(SavedTables { state: server.state.clone(), rows, is_torn: false })
        }))
    }

    fn take_over(
        &self,
    ) -> BoxFuture<'_, Result<(Box<dyn TableWriter>, Option<Bytes>), StorageError>> {
        Box::pin(self.link.call(Traffic::LogWrites, || {
            let mut server = self.server.lock();
            server.writer += 1;
            let writer = Writer { client: self.clone(), number: server.writer };
            Ok((Box::new(writer) as Box<dyn TableWriter>, server.state.clone()))
        }))
    }
}

struct Writer {
    client: TableClient,
    number: u64,
}

impl TableWriter for Writer {
    fn save(
        &mut self,
        rows: Vec<SavedRow>,
        state: Bytes,
    ) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.client.link.call(Traffic::LogWrites, || {
            let mut server = self.client.server.lock();
            if server.writer != self.number {
                return Err(StorageError::Fenced);
            }
            let keyed = |saved: SavedRow| ((saved.row.table, saved.row.key.clone()), saved);
            server.rows.extend(rows.into_iter().map(keyed));
            server.state = Some(state);
            Ok(())
        }))
    }
}
