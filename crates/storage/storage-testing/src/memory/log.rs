//! The [`PublishLog`] and [`LogConsumer`] of the in-memory engine.

use std::sync::{Arc, Weak};

use sluice_storage::{
    AddressedRecord, AppendCallback, AppendSource, Batch, BoxFuture, Committed, DecisionKey,
    Durability, LocalLog, LogBatch, LogConsumer, LogItem, LogOffset, Position, PublishLog,
    RetainingLog, Row, StorageError, Table, TableObserver,
};
use sluice_telemetry::clock::wall_ms;

use super::engine::{Engine, EngineState, LoggedRecord, MemoryRecord};

const MAX_BATCH_ITEMS: u64 = 64;
/// On average, one in this many commits saves a snapshot, which a simulated crash can restore.
const SNAPSHOT_EVERY: u64 = 3;

#[derive(Debug)]
pub(super) struct MemoryLog {
    pub(super) engine: Arc<Engine>,
}

#[derive(Debug)]
struct MemoryConsumer {
    engine: Arc<Engine>,
}

fn at(offset: LogOffset) -> Position {
    Position { partition: 0, offset }
}

impl PublishLog for MemoryLog {
    fn append(
        &self,
        batch: Arc<Batch>,
        durability: Durability,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        self.engine.submit(
            MemoryRecord::Item(LogItem::Publishes(batch)),
            durability,
            callback,
            append_id,
        );
    }

    fn lag(&self) -> (u64, u64) {
        let state = self.engine.state.lock();
        let waiting = state.log.iter().filter(|logged| logged.offset >= state.processed);
        let batches: Vec<&Arc<Batch>> = waiting.filter_map(|logged| batch(logged)).collect();
        let bytes = batches.iter().map(|batch| batch.body().len() as u64).sum();
        let oldest = batches.first().map_or(0, |batch| batch.received_at_ms());
        let age = if batches.is_empty() { 0 } else { wall_ms().saturating_sub(oldest) };
        (bytes, age)
    }

    fn problem(&self) -> Option<String> {
        let state = self.engine.state.lock();
        state.faults.rejects_all().then(|| "every append is refused".into())
    }

    fn max_message_bytes(&self) -> usize {
        usize::MAX
    }

    fn retaining(&self) -> Option<&dyn RetainingLog> {
        None
    }

    fn damage(&self) -> Option<String> {
        None
    }

    /// This log does not poll.
    fn set_source(&self, _source: Weak<dyn AppendSource>) {}
}

impl LocalLog for MemoryLog {
    fn append_addressed(
        &self,
        record: AddressedRecord,
        callback: Arc<dyn AppendCallback>,
        append_id: u64,
    ) {
        let item = LogItem::Addressed(record);
        self.engine.submit(MemoryRecord::Item(item), Durability::Durable, callback, append_id);
    }

    fn consumer(&self, partition: u32) -> (Committed, Box<dyn LogConsumer>) {
        assert_eq!(partition, 0, "memory storage has one partition");
        let mut state = self.engine.state.lock();
        assert!(!state.consumer_opened, "a partition has one consumer");
        state.consumer_opened = true;
        let (offset, encoded) = state.commit.clone();
        let uncommitted = state.log.iter().filter(|logged| logged.offset >= offset);
        let decided = uncommitted.flat_map(group_decisions).collect();
        let committed = Committed { position: at(offset), state: encoded, decided };
        (committed, Box::new(MemoryConsumer { engine: Arc::clone(&self.engine) }))
    }

    fn unsaved_rows(&self) -> (u64, u64) {
        (self.engine.state.lock().faults.unsaved_rows, 100)
    }

    fn end(&self, _partition: u32) -> Position {
        at(self.engine.state.lock().end)
    }
}

fn batch(logged: &LoggedRecord) -> Option<&Arc<Batch>> {
    match &logged.record {
        MemoryRecord::Item(item) => Some(item.batch()),
        MemoryRecord::Rows { .. }
        | MemoryRecord::Open(..)
        | MemoryRecord::Remove(..)
        | MemoryRecord::Received(..)
        | MemoryRecord::PacketIdRange(..) => None,
    }
}

fn group_decisions(logged: &LoggedRecord) -> Vec<(Position, DecisionKey)> {
    let MemoryRecord::Item(LogItem::Addressed(record)) = &logged.record else {
        return Vec::new();
    };
    record.copies().iter().filter_map(|copy| Some((at(logged.offset), copy.decision()?))).collect()
}

enum LogRead {
    Batch(LogBatch),
    /// Rows of retained messages, which the consumer applies before it continues to read.
    Retained(Option<Arc<dyn TableObserver>>, Position, Vec<Row>),
    Nothing,
}

impl EngineState {
    fn read_batch(&mut self) -> LogRead {
        self.processed = self.processed.max(self.next);
        // The size of batches varies, so that callers cannot rely on it.
        let max_items = 1 + self.rng.below(MAX_BATCH_ITEMS);
        let mut items: Vec<(Position, LogItem)> = Vec::new();
        let from = self.log.partition_point(|logged| logged.offset < self.next);
        let mut reached_end = true;
        for logged in self.log.range(from..) {
            if logged.offset >= self.visible || items.len() as u64 >= max_items {
                reached_end = logged.offset >= self.visible;
                break;
            }
            match &logged.record {
                MemoryRecord::Item(item) => items.push((at(logged.offset), item.clone())),
                MemoryRecord::Rows { rows, .. } => {
                    let retained = rows.iter().filter(|row| row.table == Table::Retained);
                    let rows: Vec<Row> = retained.cloned().collect();
                    if !rows.is_empty() {
                        // The earlier items must be routed before these rows are applied.
                        if !items.is_empty() {
                            reached_end = false;
                            break;
                        }
                        self.next = logged.offset.next();
                        let observer = self.observers.get(&Table::Retained).cloned();
                        return LogRead::Retained(observer, at(logged.offset), rows);
                    }
                }
                MemoryRecord::Open(..)
                | MemoryRecord::Remove(..)
                | MemoryRecord::Received(..)
                | MemoryRecord::PacketIdRange(..) => {}
            }
            self.next = logged.offset.next();
        }
        if reached_end {
            self.next = self.visible.max(self.next);
        }
        if self.next <= self.batch_end {
            return LogRead::Nothing;
        }
        self.batch_end = self.next;
        LogRead::Batch(LogBatch { incarnation: self.incarnation, items, end: at(self.next) })
    }
}

impl LogConsumer for MemoryConsumer {
    fn next(&mut self) -> BoxFuture<'_, Result<LogBatch, StorageError>> {
        Box::pin(async move {
            loop {
                let arrived = self.engine.arrived.notified();
                let read = self.engine.state.lock().read_batch();
                match read {
                    LogRead::Batch(batch) => return Ok(batch),
                    LogRead::Retained(observer, position, rows) => {
                        if let Some(observer) = observer {
                            for row in &rows {
                                observer.apply(position, row);
                            }
                        }
                    }
                    LogRead::Nothing => arrived.await,
                }
            }
        })
    }

    fn commit(&mut self, position: Position, encode: &mut dyn FnMut() -> Vec<u8>) {
        let encoded = encode();
        let mut state = self.engine.state.lock();
        state.processed = state.processed.max(position.offset);
        state.commit_routing_rows(position.offset);
        state.commit = (position.offset, encoded);
        if state.rng.below(SNAPSHOT_EVERY) == 0 {
            state.snapshot();
        }
    }

    /// `next` applies the retained messages and updates the lag.
    fn routed(&mut self, _end: Position) {}
}
