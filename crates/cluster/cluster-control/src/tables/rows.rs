//! The current rows of all tables, except for the retained messages.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard, RwLock};
use sluice_cluster_services::SavedRow;
use sluice_storage::{Batch, LogOffset, Row, Table, delayed};
use xxhash_rust::xxh3::xxh3_64;

use super::changes::{Change, Values};
use super::feed::FED_TABLES;

const SHARD_BITS: u32 = 6;

/// Decides what a row changes, given its position and the tables before it. Returns `None` if the
/// row is outdated. The result must depend only on the arguments, and for a client's row only on
/// the rows of that client.
pub type Resolve = fn(LogOffset, &Rows, Row) -> Option<Row>;

/// The [`Resolve`] under which the last row of a key wins.
pub fn accept_all(_: LogOffset, _: &Rows, row: Row) -> Option<Row> {
    Some(row)
}

/// The hash of the client ID in the key of a session or a subscription.
fn client_hash(table: Table, key: &[u8]) -> Option<u64> {
    let client_id = match table {
        Table::Sessions => key,
        Table::Subscriptions => {
            let (len, rest) = key.split_first_chunk()?;
            rest.get(..u16::from_be_bytes(*len).into())?
        }
        _ => return None,
    };
    Some(xxh3_64(client_id))
}

/// The shard of the rows of a record, if they all belong to the clients of one. Records of different
/// shards can be applied at the same time.
pub(crate) fn shard_of(rows: &[Row]) -> Option<usize> {
    let mut shards = rows.iter().map(|row| client_hash(row.table, &row.key).map(shard_index));
    let first = shards.next()?;
    first.filter(|_| shards.all(|shard| shard == first))
}

fn shard_index(hash: u64) -> usize {
    (hash >> (u64::BITS - SHARD_BITS)) as usize
}

/// The client's hash comes first, so that a search rarely has to load a key from memory.
type Key = (u64, Bytes);

fn key_of(table: Table, key: Bytes) -> Key {
    (client_hash(table, &key).unwrap_or(0), key)
}

#[derive(Debug, Default)]
struct Shard {
    tables: BTreeMap<Table, BTreeMap<Key, (LogOffset, Bytes)>>,
    /// Of sessions and subscriptions, since the last save of the table topics.
    changes: VecDeque<Change>,
}

impl Shard {
    /// Returns the previous row.
    fn set(&mut self, position: LogOffset, row: &Row, key: Key) -> Option<(LogOffset, Bytes)> {
        let table = self.tables.entry(row.table).or_default();
        match &row.value {
            Some(value) => table.insert(key, (position, value.clone())),
            None => table.remove(&key),
        }
    }
}

#[derive(Debug)]
pub struct Rows {
    shards: [Mutex<Shard>; 1 << SHARD_BITS],
    /// Shared while a record is applied, so that [`Self::of`] sees none in part.
    applying: RwLock<()>,
}

impl Default for Rows {
    fn default() -> Self {
        Self { shards: std::array::from_fn(|_| Mutex::default()), applying: RwLock::default() }
    }
}

impl Rows {
    pub fn value(&self, table: Table, key: &[u8]) -> Option<Bytes> {
        self.get(table, key).map(|(_, value)| value)
    }

    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<(LogOffset, Bytes)> {
        let key = key_of(table, Bytes::copy_from_slice(key));
        self.shards[shard_index(key.0)].lock().tables.get(&table)?.get(&key).cloned()
    }

    /// Sorted by key.
    pub(crate) fn of(&self, table: Table) -> Vec<SavedRow> {
        let between_records = self.applying.write();
        let mut rows = self.after(table, None, usize::MAX);
        drop(between_records);
        rows.sort_unstable_by(|a, b| a.row.key.cmp(&b.row.key));
        rows
    }

    /// The first rows after a key, in an order that depends only on their keys.
    pub(crate) fn after(&self, table: Table, key: Option<Bytes>, limit: usize) -> Vec<SavedRow> {
        let (key, mut found) = (key.map(|key| key_of(table, key)), Vec::new());
        for shard in &self.shards[key.as_ref().map_or(0, |key| shard_index(key.0))..] {
            let keys = (key.as_ref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            let shard = shard.lock();
            let rows = shard.tables.get(&table).into_iter().flat_map(|it| it.range::<Key, _>(keys));
            let rows = rows.take(limit - found.len());
            found.extend(rows.map(|((_, key), (position, value))| SavedRow {
                position: *position,
                row: Row { table, key: key.clone(), value: Some(value.clone()) },
            }));
            MutexGuard::unlock_fair(shard);
        }
        found
    }

    pub(crate) fn set(&self, position: LogOffset, row: &Row) {
        let key = key_of(row.table, row.key.clone());
        self.shards[shard_index(key.0)].lock().set(position, row, key);
    }

    /// Resolves and applies the rows of a record. Returns those that count, and the delayed
    /// messages that they make due.
    pub(crate) fn apply(
        &self,
        position: LogOffset,
        time_ms: Option<u64>,
        mut rows: Vec<Row>,
        resolve: Resolve,
    ) -> (Vec<Row>, Vec<Arc<Batch>>) {
        let _applying = self.applying.read();
        // Table topics that Kafka has torn can already have the row, or a later one.
        rows.retain(|row| self.get(row.table, &row.key).is_none_or(|(at, _)| at < position));
        let mut due = Vec::new();
        let apply = |(index, row)| {
            let mut row = resolve(position, self, row)?;
            // Only the first trigger finds the message, whichever nodes write one.
            if let Some(now_ms) = delayed::trigger_time(&row) {
                due.extend(delayed::due_batch(&self.value(row.table, &row.key)?, now_ms));
                row.value = None;
            }
            let key = key_of(row.table, row.key.clone());
            let mut shard = self.shards[shard_index(key.0)].lock();
            let before = shard.set(position, &row, key);
            if FED_TABLES.contains(&row.table) && (before.is_some() || row.value.is_some()) {
                let (table, key) = (row.table as u8, row.key.clone());
                let values = Some(Values { before, after: row.value.clone() });
                shard.changes.push_back(Change { position, index, time_ms, table, key, values });
            }
            Some(row)
        };
        ((0..).zip(rows).filter_map(apply).collect(), due)
    }

    /// In the order of the log.
    pub(crate) fn changes_up_to(&self, position: LogOffset) -> Vec<Change> {
        let mut all = Vec::new();
        for shard in &self.shards {
            let changes = &shard.lock().changes;
            all.extend(changes.iter().take_while(|change| change.position <= position).cloned());
        }
        all.sort_by_key(|change| (change.position, change.index));
        all
    }

    pub(crate) fn forget_changes_up_to(&self, position: LogOffset) {
        for shard in &self.shards {
            let changes = &mut shard.lock().changes;
            changes.drain(..changes.partition_point(|change| change.position <= position));
            changes.shrink_to(changes.len() * 4);
        }
    }
}
