//! Appends to a log, one request at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_telemetry::task;
use tokio::time::Instant;

use super::link::{Link, Traffic};
use super::log::LogServer;
use crate::layout::{LogId, Topic};
use crate::logs::{LogWriter, NewRecord, OnWritten, WriteError};
use crate::position::RecordNumber;

/// How long a request can still be on its way after its sender has given up, or has crashed.
const MAX_LATE_DELAY: Duration = Duration::from_secs(2);
/// A socket repeats a request that does not get through for this long. Then the writer resets the
/// connection, and sends the request anew.
const MAX_RETRANSMISSION: Duration = Duration::from_millis(1600);

pub(super) struct Writer(Arc<Stream>);

struct Stream {
    log: LogId,
    server: Arc<LogServer>,
    link: Arc<Link>,
    /// `None` while no task sends.
    unsent: Mutex<Option<Vec<(NewRecord, OnWritten)>>>,
    has_failed: AtomicBool,
}

impl Writer {
    pub(super) fn new(log: LogId, server: Arc<LogServer>, link: Arc<Link>) -> Self {
        let (unsent, has_failed) = Default::default();
        Self(Arc::new(Stream { log, server, link, unsent, has_failed }))
    }
}

impl LogWriter for Writer {
    fn append(&self, record: NewRecord, on_written: OnWritten) {
        let mut unsent = self.0.unsent.lock();
        if unsent.is_none() && !self.0.link.is_closed() {
            task::spawn("log writer", Arc::clone(&self.0).send_all());
        }
        unsent.get_or_insert_default().push((record, on_written));
    }

    fn has_failed(&self) -> bool {
        self.0.has_failed.load(Ordering::Acquire)
    }
}

impl Stream {
    async fn send_all(self: Arc<Self>) {
        while let Some(request) = self.next_request() {
            let (records, callbacks): (Vec<_>, Vec<_>) = request.into_iter().unzip();
            let numbers = self.send(records).await;
            if self.link.is_closed() {
                return;
            }
            self.has_failed.fetch_or(numbers.is_err(), Ordering::AcqRel);
            for (index, on_written) in callbacks.into_iter().enumerate() {
                on_written(numbers.as_ref().map(|numbers| numbers[index]).map_err(|error| *error));
            }
        }
    }

    fn next_request(&self) -> Option<Vec<(NewRecord, OnWritten)>> {
        let mut unsent = self.unsent.lock();
        unsent.take_if(|records| records.is_empty());
        unsent.as_mut().map(std::mem::take)
    }

    async fn send(&self, mut records: Vec<NewRecord>) -> Result<Vec<RecordNumber>, WriteError> {
        let faults = self.link.faults();
        let max_bytes = self.server.max_record_bytes();
        if self.has_failed.load(Ordering::Acquire)
            || faults.rejects_messages && self.log.topic == Topic::Publish
            || records.iter().any(|record| record.key.len() + record.value.len() > max_bytes)
        {
            // A refusal takes time, so that a caller that retries cannot stop a paused clock.
            tokio::time::sleep(Duration::from_millis(1)).await;
            return Err(WriteError::NotStored);
        }
        let is_control = self.log == LogId::CONTROL;
        let traffic = if is_control { Traffic::ControlWrites } else { Traffic::LogWrites };
        mark_late(&mut records, Duration::ZERO);
        if self.link.transfer(traffic).await.is_err()
            || self.link.random_below(1000) < faults.in_doubt_per_mille.into()
        {
            self.store_some_later(records, traffic);
            return Err(WriteError::InDoubt);
        }
        mark_late(&mut records, MAX_RETRANSMISSION);
        let numbers = records.into_iter().map(|record| self.server.append(self.log, record));
        let numbers = numbers.collect();
        self.link.transfer(traffic).await.map_err(|_| WriteError::InDoubt)?;
        Ok(numbers)
    }

    fn store_some_later(&self, mut records: Vec<NewRecord>, traffic: Traffic) {
        records.truncate(self.link.random_below(records.len() as u64 + 1) as usize);
        let delay = self.link.random_delay(MAX_LATE_DELAY) * self.link.random_below(2) as u32;
        let (server, link, log) = (Arc::clone(&self.server), Arc::clone(&self.link), self.log);
        task::spawn("late request", async move {
            tokio::time::sleep(delay).await;
            if !link.is_closed() {
                link.unblocked(traffic).await;
            }
            mark_late(&mut records, MAX_RETRANSMISSION);
            records.into_iter().for_each(|record| _ = server.append(log, record));
        });
    }
}

/// For a request that was sent `age` ago.
fn mark_late(records: &mut [NewRecord], age: Duration) {
    let Some(sent) = Instant::now().checked_sub(age) else { return };
    records.iter_mut().for_each(|record| _ = record.mark_if_late(sent));
}
