//! Fetches several logs through one librdkafka consumer, each into a buffer of its own.
//!
//! A thread copies the records out of librdkafka at once. There, a single waiting record would keep
//! its whole fetch response in memory, including the records of other logs. While a buffer is full,
//! its log is not fetched.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rdkafka::error::RDKafkaErrorCode;
use sluice_cluster_services::{LogId, NewRecord, RecordNumber};
use tokio::sync::Notify;

use super::client::{Event, LogClient};

/// Fetching stops when a buffer has this size, and resumes at half of it.
const BUFFER_BYTES: usize = 4 << 20;
/// One [`Feed::take`] ends with the record that reaches this size.
const TAKE_BYTES: usize = 512 << 10;
/// Readers are woken at the latest after this many events.
const EVENTS_PER_PASS: usize = 1024;
/// Every change interrupts the wait, so this only has to be finite.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) enum Fetched {
    /// Readers skip a record without content.
    Record {
        number: RecordNumber,
        term: u32,
        content: Option<NewRecord>,
    },
    /// There is no record with this number yet.
    End(RecordNumber),
    Error(RDKafkaErrorCode),
}

impl Fetched {
    fn bytes(&self) -> usize {
        let Self::Record { content: Some(record), .. } = self else { return size_of::<Self>() };
        size_of::<Self>() + record.key.len() + record.value.len()
    }
}

#[derive(Default)]
struct Buffer {
    items: VecDeque<Fetched>,
    bytes: usize,
    /// The number of the next record to fetch.
    next: RecordNumber,
    known_end: RecordNumber,
    /// Whether librdkafka's records continue this buffer. Only the thread sets this.
    is_fetching: bool,
    has_items: Arc<Notify>,
}

impl Buffer {
    fn should_start(&self) -> bool {
        !self.is_fetching && self.bytes <= BUFFER_BYTES / 2
    }

    /// Returns `false` if the buffer does not want the item.
    fn push(&mut self, item: Fetched) -> bool {
        if !self.is_fetching {
            return false;
        }
        if let Fetched::Record { number, .. } = item {
            self.next = number.next();
        }
        self.bytes += item.bytes();
        self.items.push_back(item);
        self.is_fetching = self.bytes < BUFFER_BYTES;
        true
    }
}

pub(super) struct Consumer {
    client: LogClient,
    buffers: Mutex<BTreeMap<LogId, Buffer>>,
    is_stopped: AtomicBool,
}

impl Consumer {
    pub(super) fn new(client: LogClient) -> Self {
        Self { client, buffers: Mutex::default(), is_stopped: AtomicBool::new(false) }
    }

    /// Returns `None` if this consumer already has a feed of the log.
    pub(super) fn feed(self: &Arc<Self>, log: LogId, from: RecordNumber) -> Option<Feed> {
        let mut buffers = self.buffers.lock();
        if buffers.contains_key(&log) {
            return None;
        }
        buffers.insert(log, Buffer { next: from, ..Buffer::default() });
        self.client.interrupt();
        Some(Feed { consumer: Arc::clone(self), log })
    }

    pub(super) fn stop(&self) {
        self.is_stopped.store(true, Ordering::Release);
        self.client.interrupt();
    }

    /// The thread. Runs until [`Self::stop`].
    pub(super) fn run(&self) {
        let mut fetching = BTreeSet::new();
        while !self.is_stopped.load(Ordering::Acquire) {
            self.start_and_stop(&mut fetching);
            self.fill_buffers();
        }
        fetching.into_iter().for_each(|log| self.client.stop_fetching(log));
    }

    /// Makes librdkafka fetch exactly the logs whose buffers want records.
    fn start_and_stop(&self, fetching: &mut BTreeSet<LogId>) {
        let mut buffers = self.buffers.lock();
        let is_unwanted = |log: &LogId| !buffers.get(log).is_some_and(|buffer| buffer.is_fetching);
        let to_stop: Vec<LogId> = fetching.iter().copied().filter(is_unwanted).collect();
        let mut to_start = Vec::new();
        for (log, buffer) in buffers.iter_mut().filter(|(_, buffer)| buffer.should_start()) {
            buffer.is_fetching = true;
            to_start.push((*log, buffer.next));
        }
        drop(buffers);
        for log in to_stop {
            self.client.stop_fetching(log);
            fetching.remove(&log);
        }
        for (log, from) in to_start {
            self.client.start_fetching(log, from);
            fetching.insert(log);
        }
    }

    fn fill_buffers(&self) {
        let mut filled = BTreeSet::new();
        let mut add = |log, event: Event<'_>| {
            let Some(item) = copy(event) else { return };
            if self.buffers.lock().get_mut(&log).is_some_and(|buffer| buffer.push(item)) {
                filled.insert(log);
            }
        };
        for count in 0..EVENTS_PER_PASS {
            if !self.client.poll(if count == 0 { IDLE_TIMEOUT } else { Duration::ZERO }, &mut add) {
                break;
            }
        }
        for log in filled {
            let end = self.client.fetched_end(log);
            if let Some(buffer) = self.buffers.lock().get_mut(&log) {
                buffer.known_end = end.unwrap_or_default();
                buffer.has_items.notify_one();
            }
        }
    }
}

fn copy(event: Event<'_>) -> Option<Fetched> {
    let record = |(key, value)| {
        NewRecord::with_key(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value))
    };
    match event {
        Event::Record { number, term, content } => {
            Some(Fetched::Record { number, term, content: content.map(record) })
        }
        Event::End(end) => Some(Fetched::End(end)),
        Event::FetchError(code) => Some(Fetched::Error(code)),
        Event::Answer { .. } => None,
    }
}

/// The reading end of a buffer.
pub(super) struct Feed {
    consumer: Arc<Consumer>,
    log: LogId,
}

impl Feed {
    fn with_buffer<T>(&self, access: impl FnOnce(&mut Buffer) -> T) -> T {
        let mut buffers = self.consumer.buffers.lock();
        let buffer = buffers.get_mut(&self.log).expect("a buffer lives as long as its feed");
        let result = access(buffer);
        if buffer.should_start() {
            self.consumer.client.interrupt();
        }
        result
    }

    /// Discards the buffer, and fetches from this number on.
    pub(super) fn seek(&mut self, from: RecordNumber) {
        self.with_buffer(|buffer| *buffer = Buffer { next: from, ..Buffer::default() });
    }

    pub(super) fn known_end(&self) -> RecordNumber {
        self.with_buffer(|buffer| buffer.known_end)
    }

    /// Waits for at least one item. Cancel safe: yes.
    pub(super) async fn take(&mut self) -> Vec<Fetched> {
        // A reader that is behind always finds items, but must let other tasks run.
        tokio::task::coop::consume_budget().await;
        loop {
            let (items, has_items) = self.with_buffer(|buffer| {
                let (mut items, mut bytes) = (Vec::new(), 0);
                while let Some(item) = buffer.items.pop_front_if(|_| bytes < TAKE_BYTES) {
                    bytes += item.bytes();
                    items.push(item);
                }
                buffer.bytes -= bytes;
                (items, Arc::clone(&buffer.has_items))
            });
            if !items.is_empty() {
                return items;
            }
            has_items.notified().await;
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.consumer.buffers.lock().remove(&self.log);
        self.consumer.client.interrupt();
    }
}
