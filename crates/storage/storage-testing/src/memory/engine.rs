//! The state of the in-memory engine: a log, the tables and queues that are built from it, and the
//! snapshots from which the engine recovers after a simulated crash.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_storage::{
    AppendCallback, AppendOutcome, Durability, Incarnation, LogIncarnation, LogItem, LogOffset,
    PacketIdRange, Position, QueueKey, Row, Table, TableObserver,
};
use tokio::sync::Notify;

use super::queue::MemoryQueue;
use super::{Faults, MemoryConfig};

const FIRST_OFFSET: LogOffset = LogOffset::new(1);

const MAX_SNAPSHOTS: usize = 4;

/// A record of the log. In a record about a queue, the first two fields are the queue's key and
/// incarnation.
#[derive(Clone, Debug)]
pub(super) enum MemoryRecord {
    Item(LogItem),
    Rows {
        rows: Arc<[Row]>,
        unsynced: bool,
    },
    Open(QueueKey, Incarnation),
    Remove(QueueKey, Incarnation),
    /// The sequence numbers of the entries whose PUBREC has arrived.
    Received(QueueKey, Incarnation, Vec<u64>),
    PacketIdRange(QueueKey, Incarnation, PacketIdRange),
}

#[derive(Clone, Debug)]
pub(super) struct LoggedRecord {
    pub(super) offset: LogOffset,
    pub(super) record: MemoryRecord,
    pub(super) durable: bool,
}

pub(super) struct SubmittedAppend {
    record: MemoryRecord,
    durability: Durability,
    callback: Arc<dyn AppendCallback>,
    append_id: u64,
}

/// The offset and the value of the newest row, for each table and key.
pub(super) type RowsByKey = BTreeMap<(Table, Bytes), (LogOffset, Bytes)>;
pub(super) type QueuesByKey = BTreeMap<QueueKey, Arc<MemoryQueue>>;

/// The commit, the queues and the rows at one moment.
#[derive(Clone, Debug)]
struct Snapshot {
    /// The snapshot includes all records below this offset.
    applied_below: LogOffset,
    /// The offset of the last commit, and the consumer's state.
    commit: (LogOffset, Vec<u8>),
    queues: QueuesByKey,
    rows: Arc<RowsByKey>,
    routing_rows: Arc<RowsByKey>,
}

/// A linear congruential generator.
#[derive(Clone, Debug)]
pub(super) struct Rng(u64);

impl Rng {
    /// A random number below `bound` and below 2^31. Returns 0 if `bound` is 0.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        // The high bits of this generator are more random than the low ones.
        (self.0 >> 33) % bound.max(1)
    }
}

pub(super) struct EngineState {
    pub(super) incarnation: LogIncarnation,
    pub(super) rng: Rng,
    pub(super) faults: Faults,
    /// The maximum number of unsent messages in a DEVICE queue.
    pub(super) limit: u64,
    /// The time to live of queued messages that have no expiry of their own.
    pub(super) ttl_ms: u64,
    pub(super) stopped: bool,
    pending: VecDeque<SubmittedAppend>,
    pub(super) log: VecDeque<LoggedRecord>,
    /// The offset of the next record.
    pub(super) end: LogOffset,
    /// The log's consumer (the dispatcher) sees only the records below this offset. Their appends
    /// have completed.
    pub(super) visible: LogOffset,
    pub(super) consumer_opened: bool,
    /// The offset that the consumer reads next.
    pub(super) next: LogOffset,
    /// The end of the last batch that the consumer has returned.
    pub(super) batch_end: LogOffset,
    /// The consumer has finished with the records below this offset. The others count as lag.
    pub(super) processed: LogOffset,
    /// The offset of the last commit, and the consumer's state.
    pub(super) commit: (LogOffset, Vec<u8>),
    pub(super) rows: Arc<RowsByKey>,
    /// Subscriptions and retained messages as of the last commit.
    pub(super) routing_rows: Arc<RowsByKey>,
    pub(super) queues: QueuesByKey,
    pub(super) observers: BTreeMap<Table, Arc<dyn TableObserver>>,
    snapshots: VecDeque<Snapshot>,
}

impl fmt::Debug for EngineState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EngineState")
            .field("end", &self.end)
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct Engine {
    pub(super) state: Mutex<EngineState>,
    /// Wakes the task that completes appends.
    work: Notify,
    /// Wakes the consumer.
    pub(super) arrived: Notify,
}

impl From<EngineState> for Engine {
    fn from(state: EngineState) -> Self {
        Self { state: Mutex::new(state), work: Notify::new(), arrived: Notify::new() }
    }
}

impl Engine {
    pub(super) fn new(config: &MemoryConfig) -> Self {
        let mut rng = Rng(config.seed);
        let state = EngineState {
            incarnation: LogIncarnation::new(1 + rng.below(1 << 30)),
            rng,
            faults: Faults::default(),
            limit: config.queue_limit,
            ttl_ms: u64::try_from(config.queue_ttl.as_millis()).unwrap_or(u64::MAX),
            stopped: false,
            pending: VecDeque::new(),
            log: VecDeque::new(),
            end: FIRST_OFFSET,
            visible: FIRST_OFFSET,
            consumer_opened: false,
            next: FIRST_OFFSET,
            batch_end: FIRST_OFFSET,
            processed: FIRST_OFFSET,
            commit: (FIRST_OFFSET, Vec::new()),
            rows: Arc::default(),
            routing_rows: Arc::default(),
            queues: BTreeMap::new(),
            observers: BTreeMap::new(),
            snapshots: VecDeque::new(),
        };
        Self::from(state)
    }

    pub(super) fn submit(
        &self,
        record: MemoryRecord,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let mut state = self.state.lock();
        // After a crash, the old process must not report any outcome.
        if !state.stopped {
            state.pending.push_back(SubmittedAppend { record, durability, callback, append_id });
            drop(state);
            self.work.notify_one();
        }
    }

    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        state.pending.clear();
    }
}

/// Completes pending appends in order, after a random delay of up to [`Faults::delay`].
pub(super) async fn complete_appends(engine: Arc<Engine>) {
    loop {
        engine.work.notified().await;
        let delay = {
            let mut state = engine.state.lock();
            let max_micros = u64::try_from(state.faults.delay.as_micros()).unwrap_or(u64::MAX);
            Duration::from_micros(if max_micros == 0 { 0 } else { state.rng.below(max_micros) })
        };
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        complete_now(&engine);
    }
}

/// Completes all pending appends without a delay.
pub(super) fn complete_now(engine: &Engine) {
    loop {
        let mut state = engine.state.lock();
        let Some(pending) = state.pending.pop_front() else { return };
        let SubmittedAppend { record, durability, callback, append_id } = pending;
        let DrawnOutcome { is_stored, is_in_doubt } = match &record {
            MemoryRecord::Item(_) if state.faults.reject_messages => DrawnOutcome::REJECTED,
            _ => state.draw_outcome(),
        };
        let outcome = if is_in_doubt {
            AppendOutcome::InDoubt
        } else if is_stored {
            AppendOutcome::Stored(Position { partition: 0, offset: state.end })
        } else {
            AppendOutcome::NotStored
        };
        let notifications = if is_stored { state.store(record, durability) } else { Vec::new() };
        let end = state.end;
        drop(state);
        for (observer, position, row) in notifications {
            observer.apply(position, &row);
        }
        callback.on_complete(append_id, outcome);
        engine.state.lock().visible = end;
        engine.arrived.notify_one();
    }
}

fn put(rows: &mut RowsByKey, offset: LogOffset, row: &Row) {
    let key = (row.table, row.key.clone());
    match &row.value {
        Some(value) => rows.insert(key, (offset, value.clone())),
        None => rows.remove(&key),
    };
}

/// What happens to an append. If it is in doubt, the caller does not learn whether it is stored.
struct DrawnOutcome {
    is_stored: bool,
    is_in_doubt: bool,
}

impl DrawnOutcome {
    const REJECTED: Self = Self { is_stored: false, is_in_doubt: false };
}

type Notifications = Vec<(Arc<dyn TableObserver>, Position, Row)>;

impl EngineState {
    /// Decides whether the next append is stored, and whether its outcome is in doubt.
    fn draw_outcome(&mut self) -> DrawnOutcome {
        let draw = self.rng.below(1000);
        let Faults { not_stored_per_mille, in_doubt_per_mille, .. } = self.faults;
        if draw < u64::from(not_stored_per_mille) {
            DrawnOutcome::REJECTED
        } else if draw < u64::from(not_stored_per_mille + in_doubt_per_mille) {
            DrawnOutcome { is_stored: self.rng.below(2) == 0, is_in_doubt: true }
        } else {
            DrawnOutcome { is_stored: true, is_in_doubt: false }
        }
    }

    fn store(&mut self, record: MemoryRecord, durability: Durability) -> Notifications {
        let offset = self.end;
        self.end += 1;
        let durable = durability == Durability::Durable;
        self.log.push_back(LoggedRecord { offset, record: record.clone(), durable });
        self.apply(offset, &record)
    }

    /// Applies a record, and returns the rows for observers.
    fn apply(&mut self, offset: LogOffset, record: &MemoryRecord) -> Notifications {
        match record {
            MemoryRecord::Item(_) => {}
            MemoryRecord::Rows { rows, unsynced } => {
                let position = Position { partition: 0, offset };
                // A restart may lose unsynced rows, so this engine never returns them from `load`.
                if !unsynced {
                    rows.iter().for_each(|row| self.record_row(offset, row));
                }
                // The consumer applies the rows of retained messages when it reaches them.
                let others = rows.iter().filter(|row| row.table != Table::Retained);
                let notifications = others.filter_map(|row| {
                    let observer = self.observers.get(&row.table)?;
                    Some((Arc::clone(observer), position, row.clone()))
                });
                return notifications.collect();
            }
            MemoryRecord::Open(key, incarnation) => {
                let known = self.queues.get(key);
                if known.is_none_or(|queue| queue.incarnation != *incarnation) {
                    let fresh = Arc::new(MemoryQueue::new(*incarnation));
                    if let Some(old) = self.queues.insert(key.clone(), fresh) {
                        old.count_discarded();
                    }
                }
            }
            MemoryRecord::Remove(key, incarnation) => {
                let known = self.queues.get(key);
                if known.is_some_and(|queue| queue.incarnation == *incarnation)
                    && let Some(old) = self.queues.remove(key)
                {
                    old.count_discarded();
                }
            }
            MemoryRecord::Received(key, incarnation, seqs) => {
                if let Some(queue) = self.queue(key, *incarnation) {
                    queue.mark_received(seqs);
                }
            }
            MemoryRecord::PacketIdRange(key, incarnation, range) => {
                if let Some(queue) = self.queue(key, *incarnation) {
                    queue.reserve(*range);
                }
            }
        }
        Vec::new()
    }

    fn record_row(&mut self, offset: LogOffset, row: &Row) {
        put(Arc::make_mut(&mut self.rows), offset, row);
    }

    /// Adds the subscriptions and retained messages between the last commit and `end` to
    /// `routing_rows`, so that a replay from `end` starts with them.
    pub(super) fn commit_routing_rows(&mut self, end: LogOffset) {
        for (offset, row) in self.routing_rows_from(self.commit.0) {
            if offset < end {
                put(Arc::make_mut(&mut self.routing_rows), offset, &row);
            }
        }
    }

    /// The durable rows of subscriptions and retained messages, from an offset on.
    pub(super) fn routing_rows_from(&self, from: LogOffset) -> Vec<(LogOffset, Row)> {
        let first = self.log.partition_point(|logged| logged.offset < from);
        let mut found = Vec::new();
        for LoggedRecord { offset, record, .. } in self.log.range(first..) {
            if let MemoryRecord::Rows { rows, unsynced: false } = record {
                let routing_tables = [Table::Subscriptions, Table::Retained];
                let routing_rows = rows.iter().filter(|row| routing_tables.contains(&row.table));
                found.extend(routing_rows.map(|row| (*offset, row.clone())));
            }
        }
        found
    }

    pub(super) fn queue(
        &mut self,
        key: &QueueKey,
        incarnation: Incarnation,
    ) -> Option<&mut MemoryQueue> {
        let queue = self.queues.get_mut(key)?;
        (queue.incarnation == incarnation).then(|| Arc::make_mut(queue))
    }

    // === crashes ===

    /// Saves a snapshot that a crash can restore, and removes the records that no snapshot needs.
    pub(super) fn snapshot(&mut self) {
        self.snapshots.push_back(Snapshot {
            applied_below: self.end,
            commit: self.commit.clone(),
            queues: self.queues.clone(),
            rows: Arc::clone(&self.rows),
            routing_rows: Arc::clone(&self.routing_rows),
        });
        if self.snapshots.len() > MAX_SNAPSHOTS {
            self.snapshots.pop_front();
        }
        let oldest = self.snapshots.front();
        let needed =
            oldest.map_or(LogOffset::ZERO, |oldest| oldest.commit.0.min(oldest.applied_below));
        while self.log.front().is_some_and(|logged| logged.offset < needed) {
            self.log.pop_front();
        }
    }

    /// Returns the state in which the engine starts after a crash.
    pub(super) fn crash(&mut self) -> EngineState {
        if self.faults.rollback {
            self.store_some_pending();
            self.lose_tail();
        }
        let snapshots_to_skip = match self.faults.rollback {
            true => self.rng.below(self.snapshots.len() as u64 + 1) as usize,
            false => 0,
        };
        let chosen = self.snapshots.len().checked_sub(snapshots_to_skip + 1);
        let snapshot = chosen.and_then(|chosen| self.snapshots.get(chosen)).cloned();
        // If the log still has its first record, recovery can also start from the empty state.
        let is_complete = self.log.front().map_or(self.end, |first| first.offset) == FIRST_OFFSET;
        let oldest = self.snapshots.front().cloned();
        let fallback = if is_complete { None } else { oldest };
        self.reopen(snapshot.or(fallback), false)
    }

    pub(super) fn restart(&mut self) -> EngineState {
        self.snapshot();
        let newest = self.snapshots.back().cloned();
        self.reopen(newest, true)
    }

    /// A crash can happen after an append was stored and before its outcome was reported.
    fn store_some_pending(&mut self) {
        let survivors = self.rng.below(self.pending.len() as u64 + 1);
        for _ in 0..survivors {
            if let Some(pending) = self.pending.pop_front() {
                let durable = pending.durability == Durability::Durable;
                let offset = self.end;
                self.end += 1;
                self.log.push_back(LoggedRecord { offset, record: pending.record, durable });
            }
        }
    }

    /// Removes a random number of records after the last durable one.
    fn lose_tail(&mut self) {
        let durable_len =
            self.log.iter().rposition(|logged| logged.durable).map_or(0, |index| index + 1);
        let keep = durable_len as u64 + self.rng.below((self.log.len() - durable_len) as u64 + 1);
        self.log.truncate(keep as usize);
        // The offsets of removed records are not used again. Skip one more, as an engine may do
        // after an incomplete last write.
        self.end += 1;
    }

    fn reopen(&mut self, snapshot: Option<Snapshot>, is_clean: bool) -> EngineState {
        let empty = || Snapshot {
            applied_below: FIRST_OFFSET,
            commit: (FIRST_OFFSET, Vec::new()),
            queues: BTreeMap::new(),
            rows: Arc::default(),
            routing_rows: Arc::default(),
        };
        let Snapshot { applied_below, commit, queues, rows, routing_rows } =
            snapshot.unwrap_or_else(empty);
        let mut reopened = EngineState {
            incarnation: self.incarnation,
            rng: self.rng.clone(),
            faults: self.faults,
            limit: self.limit,
            ttl_ms: self.ttl_ms,
            stopped: false,
            pending: VecDeque::new(),
            log: self.log.clone(),
            end: self.end,
            visible: self.end,
            consumer_opened: false,
            next: commit.0,
            batch_end: commit.0,
            processed: commit.0,
            commit: commit.clone(),
            rows,
            routing_rows,
            queues,
            observers: BTreeMap::new(),
            snapshots: VecDeque::new(),
        };
        for LoggedRecord { offset, record, .. } in &self.log {
            if *offset >= applied_below {
                reopened.apply(*offset, record);
            }
        }
        if !is_clean {
            reopened.queues.values_mut().for_each(|queue| Arc::make_mut(queue).after_recovery());
        }
        reopened.snapshot();
        reopened
    }
}
