//! The log that all nodes write and read, plus their commits and tables. In production, these are
//! topics in Kafka.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::cluster::{Members, MembershipRecord};
use sluice_storage::{LogItem, LogOffset, MessageKind, Row, RunId, Table};
use tokio::sync::Notify;

use super::tracer::{self, Tracer};
use crate::offsets::{FIRST_OFFSET, offsets_from};

/// If the log grows beyond this many records, the nodes are in an endless loop. A timeout cannot
/// detect such a loop, because simulated time may not advance during it.
const MAX_RECORDS: u64 = 20_000;

/// A record of the log. Its position is its index plus 1.
pub(super) struct SharedLogEntry {
    /// The writer's *run*: a random number that a node picks each time it starts.
    pub(super) run: RunId,
    /// Identifies the append within that run.
    pub(super) number: u64,
    pub(super) record: SharedRecord,
    /// Set if the record has no effect because its writer was no longer a live member.
    pub(super) is_void: bool,
    /// The cluster members after this record.
    pub(super) members: Arc<Members>,
}

pub(super) enum SharedRecord {
    /// Messages, and a table row for each retained message among them.
    Messages {
        item: LogItem,
        retained: Vec<Row>,
    },
    /// Table rows. If they are not durable, a node that starts later does not load them.
    Rows {
        rows: Vec<Row>,
        is_durable: bool,
    },
    Membership(MembershipRecord),
}

impl SharedRecord {
    /// Whether the record takes effect only if a live node wrote it. This is true for Wills,
    /// addressed copies and table rows, but not for messages that clients have published.
    fn needs_live_node(&self) -> bool {
        match self {
            Self::Messages { item: LogItem::Publishes(batch), .. } => {
                batch.views().all(|view| view.kind == MessageKind::Will)
            }
            Self::Messages { item: LogItem::Addressed(_), .. } | Self::Rows { .. } => true,
            Self::Membership(_) => false,
        }
    }
}

/// How far a node has routed the log, and the dispatcher's state at that position.
#[derive(Clone, Default)]
pub(super) struct SimulatedCommit {
    pub(super) position: LogOffset,
    pub(super) members: Arc<Members>,
    pub(super) state: Vec<u8>,
}

/// The rows of a table that have taken effect, in log order.
#[derive(Default)]
struct TableRows {
    /// Each row with its position.
    rows: Vec<(LogOffset, Row)>,
    /// All rows of the log below this position are included.
    complete_below: LogOffset,
}

pub(super) struct SharedLog {
    state: Mutex<SharedLogState>,
    arrived: Notify,
    tracer: Tracer,
}

#[derive(Default)]
struct SharedLogState {
    log: Vec<Arc<SharedLogEntry>>,
    members: Arc<Members>,
    heartbeats: u64,
    commits: BTreeMap<String, SimulatedCommit>,
    tables: BTreeMap<Table, TableRows>,
}

impl SharedLog {
    pub(super) fn new(tracer: Tracer) -> Self {
        Self { state: Mutex::default(), arrived: Notify::new(), tracer }
    }

    /// Appends the records that `node` sent in one request, each with the number of its append.
    /// Returns the position of the first record.
    pub(super) fn append(
        &self,
        run: RunId,
        node: &str,
        records: Vec<(u64, SharedRecord)>,
    ) -> LogOffset {
        let mut state = self.state.lock();
        let first = FIRST_OFFSET + state.log.len() as u64;
        for (number, record) in records {
            let position = FIRST_OFFSET + state.log.len() as u64;
            assert!(
                position.get() <= MAX_RECORDS,
                "the nodes are stuck in a loop writing to the log"
            );
            let is_void = record.needs_live_node() && !state.members.is_active(run);
            self.tracer.record(node, || tracer::describe_record(position, &record, is_void));
            if let SharedRecord::Membership(membership) = &record {
                let is_heartbeat = matches!(membership, MembershipRecord::Heartbeat { .. });
                state.heartbeats += u64::from(is_heartbeat);
                Arc::make_mut(&mut state.members).apply(position, run, membership);
            }
            let members = Arc::clone(&state.members);
            state.log.push(Arc::new(SharedLogEntry { run, number, record, is_void, members }));
        }
        drop(state);
        self.arrived.notify_waiters();
        first
    }

    /// The position of the next record.
    pub(super) fn end(&self) -> LogOffset {
        FIRST_OFFSET + self.state.lock().log.len() as u64
    }

    pub(super) fn get(&self, position: LogOffset) -> Option<Arc<SharedLogEntry>> {
        self.state.lock().log.get((position - FIRST_OFFSET) as usize).cloned()
    }

    /// Waits until there is a record at this position.
    pub(super) async fn wait_for(&self, position: LogOffset) {
        loop {
            let arrived = self.arrived.notified();
            tokio::pin!(arrived);
            arrived.as_mut().enable();
            if position < self.end() {
                return;
            }
            arrived.await;
        }
    }

    /// The cluster members before the record at this position.
    pub(super) fn members_at(&self, position: LogOffset) -> Arc<Members> {
        let state = self.state.lock();
        // Positions start at 1, so the previous record has the index `position - 2`.
        let before = position.get().checked_sub(2).and_then(|index| state.log.get(index as usize));
        before.map(|logged| Arc::clone(&logged.members)).unwrap_or_default()
    }

    pub(super) fn count_except_heartbeats(&self) -> u64 {
        let state = self.state.lock();
        state.log.len() as u64 - state.heartbeats
    }

    // === commits ===

    pub(super) fn store_commit(&self, node: &str, commit: SimulatedCommit) {
        self.state.lock().commits.insert(node.to_owned(), commit);
    }

    /// Stores the commit that a node starts from, unless the node already has one. Without a
    /// stored commit, [`Self::start_commit`] would ignore a new node, and another node could skip
    /// records that the new node has not routed yet.
    pub(super) fn store_first_commit(&self, node: &str, commit: &SimulatedCommit) {
        let mut state = self.state.lock();
        state.commits.entry(node.to_owned()).or_insert_with(|| commit.clone());
    }

    /// Returns how far an earlier run of the node routed the log, and the commit to start from.
    ///
    /// The newest commit lists the cluster's members. The node starts from the oldest commit of any
    /// of these members, because all of them have routed the log up to that position.
    pub(super) fn start_commit(&self, node: &str) -> (LogOffset, SimulatedCommit) {
        let state = self.state.lock();
        let routed_below =
            state.commits.get(node).map_or(LogOffset::ZERO, |commit| commit.position);
        let newest = state.commits.values().max_by_key(|commit| commit.position);
        let Some(newest) = newest else {
            return (
                routed_below,
                SimulatedCommit { position: FIRST_OFFSET, ..SimulatedCommit::default() },
            );
        };
        let members = state.commits.iter().filter(|(node, _)| newest.members.contains(node));
        let oldest = members.map(|(_, commit)| commit).min_by_key(|commit| commit.position);
        (routed_below, oldest.unwrap_or(newest).clone())
    }

    // === tables ===

    /// The rows of a table that have taken effect below `end`, in log order. Rows that no node has
    /// read yet are passed to `resolve`, with their position and the earlier rows of the table.
    /// `resolve` returns `None` if a row has no effect.
    pub(super) fn table(
        &self,
        table: Table,
        end: LogOffset,
        mut resolve: impl FnMut(LogOffset, Row, &[(LogOffset, Row)]) -> Option<Row>,
    ) -> Vec<(LogOffset, Row)> {
        let (mut known, log) = {
            let mut state = self.state.lock();
            let known = std::mem::take(state.tables.entry(table).or_default());
            let from = known.complete_below.distance_from(FIRST_OFFSET) as usize;
            (known, state.log.get(from..).unwrap_or_default().to_vec())
        };
        let first = known.complete_below.max(FIRST_OFFSET);
        for (position, logged) in
            offsets_from(first).take_while(|position| *position < end).zip(&log)
        {
            if logged.is_void {
                continue;
            }
            let rows = match &logged.record {
                SharedRecord::Rows { rows, is_durable: true }
                | SharedRecord::Messages { retained: rows, .. } => rows,
                SharedRecord::Rows { .. } | SharedRecord::Membership(_) => continue,
            };
            for row in rows.iter().filter(|row| row.table == table) {
                if let Some(row) = resolve(position, row.clone(), &known.rows) {
                    known.rows.push((position, row));
                }
            }
        }
        known.complete_below = known.complete_below.max(end);
        let rows = known.rows.iter().take_while(|(position, _)| *position < end).cloned().collect();
        self.state.lock().tables.insert(table, known);
        rows
    }

    /// The keys of a table, as of the furthest log position that any node has read.
    pub(super) fn keys(&self, table: Table) -> BTreeSet<Bytes> {
        let state = self.state.lock();
        let mut keys = BTreeSet::new();
        for (_, row) in state.tables.get(&table).iter().flat_map(|table| &table.rows) {
            match row.value {
                Some(_) => keys.insert(row.key.clone()),
                None => keys.remove(&row.key),
            };
        }
        keys
    }

    /// Stores the rows that have taken effect at a position, unless another node has stored them.
    ///
    /// # Panics
    ///
    /// Panics if two nodes disagree about a session.
    pub(super) fn store_rows(&self, position: LogOffset, rows: &[Row]) {
        let mut state = self.state.lock();
        for table in Table::ALL {
            let known = state.tables.entry(table).or_default();
            let new = rows.iter().filter(|row| row.table == table);
            if position >= known.complete_below {
                known.rows.extend(new.map(|row| (position, row.clone())));
                known.complete_below = position.next();
            } else if table == Table::Sessions {
                let from = known.rows.partition_point(|(row_position, _)| *row_position < position);
                let stored = known.rows[from..]
                    .iter()
                    .take_while(|(row_position, _)| *row_position == position);
                assert!(stored.map(|(_, row)| row).eq(new), "nodes disagree about {rows:?}");
            }
        }
    }
}
