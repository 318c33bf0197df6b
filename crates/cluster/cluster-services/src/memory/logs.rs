//! A node's access to the logs.

use std::sync::Arc;

use sluice_storage::{BoxFuture, LogOffset, StorageError};
use tokio::time::{Instant, sleep_until};

use super::link::{Link, Traffic};
use super::log::{Log, LogServer};
use super::watched::Watched;
use super::writer::Writer;
use crate::layout::LogId;
use crate::logs::{Bounds, LogReader, LogWriter, Logs, Read, ReadFrom};
use crate::position::RecordNumber;

/// A read returns a random number of records, up to this many.
const MAX_RECORDS_PER_READ: u64 = 256;

pub(super) struct LogClient {
    server: Arc<LogServer>,
    link: Arc<Link>,
}

impl LogClient {
    pub(super) fn new(server: Arc<LogServer>, link: Arc<Link>) -> Self {
        Self { server, link }
    }
}

fn reads_of(log: LogId) -> Traffic {
    if log == LogId::CONTROL { Traffic::ControlReads } else { Traffic::LogReads }
}

impl Logs for LogClient {
    fn writer(&self, log: LogId) -> Arc<dyn LogWriter> {
        Arc::new(Writer::new(log, Arc::clone(&self.server), Arc::clone(&self.link)))
    }

    fn reader(&self, log: LogId, from: ReadFrom) -> Box<dyn LogReader> {
        let cursor = match from {
            ReadFrom::After(position) => Cursor::after(position),
            ReadFrom::Number(next) => Cursor { last: LogOffset::ZERO, next },
        };
        Box::new(Reader {
            log: self.server.log(log),
            link: Arc::clone(&self.link),
            traffic: reads_of(log),
            cursor,
            known_end: cursor.next,
            response: None,
        })
    }

    fn scanner(&self, log: LogId, from: RecordNumber) -> Box<dyn LogReader> {
        self.reader(log, ReadFrom::Number(from))
    }

    fn bounds(&self, log: LogId) -> BoxFuture<'_, Result<Bounds, StorageError>> {
        Box::pin(async move {
            let delay = self.link.faults().bounds_delay;
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            self.link.call(reads_of(log), || Ok(self.server.log(log).borrow().bounds())).await
        })
    }

    fn trim(&self, log: LogId, below: RecordNumber) -> BoxFuture<'_, Result<(), StorageError>> {
        Box::pin(self.link.call(Traffic::LogWrites, move || {
            self.server.log(log).change(|log| log.trim(below));
            Ok(())
        }))
    }

    fn max_record_bytes(&self) -> usize {
        self.server.max_record_bytes()
    }

    fn throttled_until(&self) -> Option<tokio::time::Instant> {
        None
    }

    fn problem(&self) -> Option<String> {
        None
    }
}

#[derive(Clone, Copy)]
struct Cursor {
    /// The position of the last record, or zero if it is unknown.
    last: LogOffset,
    next: RecordNumber,
}

impl Cursor {
    fn after(last: LogOffset) -> Self {
        Self { last, next: RecordNumber::at(last).next() }
    }

    /// What follows in the log, and the cursor behind it.
    fn read(self, log: &Log, max_records: usize) -> Option<(Read, Self)> {
        if let Some(next) = log.continuation_of_lost(self.last) {
            return Some((Read::TailLost, Self { last: LogOffset::ZERO, next }));
        }
        if self.next < log.bounds().first {
            return Some((Read::Trimmed, self));
        }
        let records: Vec<_> = log.records_from(self.next).take(max_records).cloned().collect();
        let behind = Self::after(records.last()?.position);
        Some((Read::Records(records), behind))
    }
}

struct Reader {
    log: Arc<Watched<Log>>,
    link: Arc<Link>,
    traffic: Traffic,
    cursor: Cursor,
    known_end: RecordNumber,
    /// When the response that is on its way arrives, and what it contains.
    response: Option<(Instant, (Read, Cursor))>,
}

impl LogReader for Reader {
    fn next(&mut self) -> BoxFuture<'_, Result<Read, StorageError>> {
        Box::pin(async move {
            let Self { log, link, traffic, cursor, known_end, response } = self;
            if response.is_none() {
                let max_records = || 1 + link.random_below(MAX_RECORDS_PER_READ) as usize;
                let read = log.wait_for(|log| cursor.read(log, max_records())).await;
                *response = Some((Instant::now() + link.random_delay(link.faults().delay), read));
            }
            if let Some((arrival, _)) = response.as_ref().filter(|(at, _)| *at > Instant::now()) {
                sleep_until(*arrival).await;
            }
            link.unblocked(*traffic).await;
            let (_, (read, behind)) = response.take().expect("it was set above");
            (*cursor, *known_end) = (behind, log.borrow().bounds().end.max(behind.next));
            Ok(read)
        })
    }

    fn next_number(&self) -> RecordNumber {
        self.cursor.next
    }

    fn known_end(&self) -> RecordNumber {
        self.known_end
    }
}
