//! The records of all logs.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use sluice_storage::LogOffset;

use super::watched::Watched;
use crate::layout::LogId;
use crate::logs::{Bounds, NewRecord, Record};
use crate::position::RecordNumber;

type Observer = Box<dyn Fn(LogId, &Record) + Send + Sync>;

pub(super) struct LogServer {
    logs: Mutex<BTreeMap<LogId, Arc<Watched<Log>>>>,
    observer: Mutex<Option<Observer>>,
    max_record_bytes: usize,
}

impl LogServer {
    pub(super) fn new(max_record_bytes: usize) -> Self {
        Self { logs: Mutex::default(), observer: Mutex::default(), max_record_bytes }
    }

    pub(super) fn max_record_bytes(&self) -> usize {
        self.max_record_bytes
    }

    pub(super) fn observe(&self, observer: Observer) {
        *self.observer.lock() = Some(observer);
    }

    pub(super) fn log(&self, id: LogId) -> Arc<Watched<Log>> {
        Arc::clone(self.logs.lock().entry(id).or_insert_with(|| Arc::new(Watched::new(Log::new()))))
    }

    pub(super) fn append(&self, id: LogId, record: NewRecord) -> RecordNumber {
        let record = self.log(id).change(|log| log.append(record));
        if let Some(observer) = &*self.observer.lock() {
            observer(id, &record);
        }
        RecordNumber::at(record.position)
    }
}

pub(super) struct Log {
    records: VecDeque<Record>,
    bounds: Bounds,
    term: u32,
    /// The positions of each lost tail, and the number from which the log continued.
    losses: Vec<(Range<LogOffset>, RecordNumber)>,
}

impl Log {
    fn new() -> Self {
        let bounds = Bounds { first: RecordNumber::FIRST, end: RecordNumber::FIRST };
        Self { records: VecDeque::new(), bounds, term: 0, losses: Vec::new() }
    }

    pub(super) fn bounds(&self) -> Bounds {
        self.bounds
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.records.iter()
    }

    pub(super) fn records_from(&self, number: RecordNumber) -> impl Iterator<Item = &Record> {
        self.records.range(self.index(number)..)
    }

    /// If the record at this position is lost: the number of the first record above it.
    pub(super) fn continuation_of_lost(&self, position: LogOffset) -> Option<RecordNumber> {
        let since = self.losses.iter().skip_while(|(lost, _)| !lost.contains(&position));
        since.map(|(_, continuation)| *continuation).min()
    }

    pub(super) fn trim(&mut self, below: RecordNumber) {
        self.records.drain(..self.index(below));
        self.bounds.first = below.clamp(self.bounds.first, self.bounds.end);
    }

    pub(super) fn lose_tail(&mut self, from: RecordNumber) {
        let end = self.next_position();
        let lost = self.records.split_off(self.index(from));
        self.bounds.end = from.clamp(self.bounds.first, self.bounds.end);
        self.losses.extend(lost.front().map(|first| (first.position..end, self.bounds.end)));
        self.term += 1;
    }

    pub(super) fn compact(&mut self) {
        let newest: HashMap<_, _> =
            self.records.iter().map(|record| (record.key.clone(), record.position)).collect();
        self.records
            .retain(|record| record.key.is_empty() || newest[&record.key] == record.position);
    }

    fn append(&mut self, NewRecord { key, value, .. }: NewRecord) -> Record {
        let record = Record { position: self.next_position(), key, value };
        self.records.push_back(record.clone());
        self.bounds.end = self.bounds.end.next();
        record
    }

    fn next_position(&self) -> LogOffset {
        self.bounds.end.in_term(self.term).expect("a test has few records and terms")
    }

    fn index(&self, number: RecordNumber) -> usize {
        self.records.partition_point(|record| RecordNumber::at(record.position) < number)
    }
}
