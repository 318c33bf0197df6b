//! An in-memory list of events, kept in sync with storage.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use serde::Serialize;
use serde::de::DeserializeOwned;
use sluice_storage::{EventLog, StorageError, StoredEvent};
use sluice_telemetry::clock;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::Config;

const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of events waiting to be stored. Further ones are not recorded.
const PENDING_MAX: usize = 50_000;
/// Reading is reported after this many failures in a row, which take at least a minute.
const FAILURES_TO_WARN: u32 = 60;
/// The maximum number of events in one write to storage. This limits the memory used for their JSON
/// text when many clients connect at once.
const EVENTS_PER_APPEND: usize = 500;

pub trait Event: Serialize + DeserializeOwned + Clone + Send + Sync {
    fn time_ms(&self) -> u64;

    /// Truncates strings from clients, so that they cannot fill the memory and the disk.
    fn truncate(&mut self) {}

    /// Removes the details that no query needs, before a loaded event is kept in memory.
    fn shrink(&mut self) {}
}

#[derive(Debug)]
pub struct EventList<E> {
    pending: Mutex<VecDeque<E>>,
    /// Notified when enough events for one append are pending.
    batch_ready: Notify,
    /// The stored events of all nodes with their positions in the event log, the oldest first.
    stored: RwLock<VecDeque<(u64, E)>>,
    read_error: Mutex<Option<StorageError>>,
    complete_since_ms: Mutex<u64>,
}

impl<E> Default for EventList<E> {
    fn default() -> Self {
        let (pending, batch_ready, stored, read_error, complete_since_ms) = Default::default();
        Self { pending, batch_ready, stored, read_error, complete_since_ms }
    }
}

impl<E: Event> EventList<E> {
    /// Queues an event for storage. [`Self::find`] returns it only after it has been stored.
    pub fn record(&self, mut event: E) {
        event.truncate();
        let mut pending = self.pending.lock();
        if pending.len() < PENDING_MAX {
            pending.push_back(event);
        }
        if pending.len() == EVENTS_PER_APPEND {
            self.batch_ready.notify_one();
        }
    }

    /// Whether so many events wait for storage that minor ones should give way.
    pub fn is_congested(&self) -> bool {
        self.pending.lock().len() >= PENDING_MAX / 4
    }

    /// Returns up to `limit` matching events, the newest first. If `before` is set, only events at
    /// lower positions are returned.
    pub fn find(
        &self,
        before: Option<u64>,
        limit: usize,
        matches: impl Fn(&E) -> bool,
    ) -> Vec<(u64, E)> {
        let stored = self.stored.read();
        let end = before.map_or(stored.len(), |before| {
            stored.partition_point(|(position, _)| *position < before)
        });
        let found = stored.range(..end).rev().filter(|(_, event)| matches(event));
        found.take(limit).cloned().collect()
    }

    /// Events before this time may have given way to newer ones.
    pub fn complete_since_ms(&self) -> u64 {
        *self.complete_since_ms.lock()
    }

    /// Why the last attempt to load events has failed. Until one succeeds, events may be missing.
    pub fn read_error(&self) -> Option<StorageError> {
        self.read_error.lock().clone()
    }

    /// Calls `visit` with the events after a position, the oldest first. Returns the position to
    /// pass to the next call.
    pub fn visit_after(&self, after: u64, mut visit: impl FnMut(&E)) -> u64 {
        let stored = self.stored.read();
        let start = stored.partition_point(|(position, _)| *position <= after);
        stored.range(start..).for_each(|(_, event)| visit(event));
        stored.back().map_or(after, |(position, _)| *position)
    }

    /// Visits the loaded and the pending events.
    pub(super) fn visit_all(&self, mut visit: impl FnMut(&E)) {
        self.visit_after(0, &mut visit);
        self.pending.lock().iter().for_each(visit);
    }

    /// Periodically stores pending events and loads new ones, until `stop` is cancelled. Calls
    /// `on_new` with the events that were loaded, and their positions, and then with none.
    pub(super) async fn run(
        &self,
        log: &dyn EventLog,
        config: Config,
        on_new: impl Fn(&[(u64, E)]),
        stop: &CancellationToken,
    ) {
        let (mut last_position, mut failures) = (0, 0);
        while !stop.is_cancelled() {
            self.store(log).await;
            let load = self.load(log, &mut last_position, &on_new);
            let error = stop.run_until_cancelled(load).await.and_then(Result::err);
            failures = if error.is_some() { failures + 1 } else { 0 };
            if let Some(error) = error.as_ref().filter(|_| failures == FAILURES_TO_WARN) {
                tracing::warn!(%error, "cannot read client events or the audit log; will retry");
            }
            *self.read_error.lock() = error;
            on_new(&[]);
            self.remove_old(config);
            let wait = tokio::time::timeout(SYNC_INTERVAL, self.batch_ready.notified());
            stop.run_until_cancelled(wait).await;
        }
    }

    /// Loads the events after `last_position`, and advances it. Cancel safe: yes.
    async fn load(
        &self,
        log: &dyn EventLog,
        last_position: &mut u64,
        on_new: impl Fn(&[(u64, E)]),
    ) -> Result<(), StorageError> {
        loop {
            let page = log.read(*last_position).await?;
            let Some((position, _)) = page.last() else { return Ok(()) };
            *last_position = *position;
            let mut events = decode(page);
            on_new(&events);
            events.iter_mut().for_each(|(_, event)| event.shrink());
            self.stored.write().extend(events);
        }
    }

    /// Stores the pending events. If that fails, they stay pending. Cancel safe: no, the events of
    /// the current append may be lost.
    pub(super) async fn store(&self, log: &dyn EventLog) {
        let appends = self.pending.lock().len().div_ceil(EVENTS_PER_APPEND);
        for _ in 0..appends {
            let events = self.take_oldest();
            let lines =
                events.iter().filter_map(|event| serde_json::to_string(event).ok()).collect();
            if let Err(error) = log.append(lines).await {
                tracing::debug!(%error, "cannot store events; will retry");
                let mut pending = self.pending.lock();
                events.into_iter().rev().for_each(|event| pending.push_front(event));
                pending.truncate(PENDING_MAX);
                return;
            }
        }
        self.pending.lock().shrink_to_fit();
    }

    fn take_oldest(&self) -> Vec<E> {
        let mut pending = self.pending.lock();
        let count = pending.len().min(EVENTS_PER_APPEND);
        pending.drain(..count).collect()
    }

    fn remove_old(&self, config: Config) {
        let cutoff_ms = clock::wall_ms().saturating_sub(config.ttl_ms);
        let mut stored = self.stored.write();
        while stored.front().is_some_and(|(_, event)| event.time_ms() < cutoff_ms)
            || stored.len() > config.max_events
        {
            stored.pop_front();
        }
        let oldest = stored.front().filter(|_| stored.len() == config.max_events);
        let mut since_ms = self.complete_since_ms.lock();
        *since_ms = oldest.map_or(0, |(_, event)| event.time_ms()).max(*since_ms);
    }
}

fn decode<E: Event>(page: Vec<StoredEvent>) -> Vec<(u64, E)> {
    // Skip events that cannot be decoded: a newer version of Sluice may have added event types.
    let event = |(position, text): StoredEvent| Some((position, serde_json::from_str(&text).ok()?));
    page.into_iter().filter_map(event).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sluice_storage::BoxFuture;
    use sluice_telemetry::task;

    use super::super::AuditEntry;
    use super::*;

    const CONFIG: Config = Config { max_events: 8, ttl_ms: 60_000 };

    /// Fails as long as `fails` is set.
    #[derive(Default)]
    struct MemoryEventLog {
        events: Mutex<Vec<String>>,
        fails: Mutex<bool>,
        append_started: Notify,
    }

    impl EventLog for MemoryEventLog {
        fn append(&self, events: Vec<String>) -> BoxFuture<'_, Result<(), StorageError>> {
            if *self.fails.lock() {
                return Box::pin(async { Err(StorageError::Unavailable("down".into())) });
            }
            Box::pin(async {
                self.append_started.notify_one();
                tokio::time::sleep(SYNC_INTERVAL / 10).await;
                self.events.lock().extend(events);
                Ok(())
            })
        }

        fn read(&self, after: u64) -> BoxFuture<'_, Result<Vec<StoredEvent>, StorageError>> {
            let events = self.events.lock();
            let numbered = (1..).zip(events.iter().cloned());
            let page = numbered.skip(after as usize).take(3).collect();
            Box::pin(async { Ok(page) })
        }
    }

    fn audit_entry(time: u64) -> AuditEntry {
        let target = time.to_string();
        AuditEntry { time, username: "a".into(), address: None, action: "saved".into(), target }
    }

    #[tokio::test(start_paused = true)]
    async fn events_are_stored_and_returned_newest_first() {
        let (log, list) = (Arc::new(MemoryEventLog::default()), Arc::new(EventList::default()));
        let now = clock::wall_ms();
        *log.fails.lock() = true;
        (0..9).for_each(|n| list.record(audit_entry(now + n)));
        let (list_to_run, stored) = (Arc::clone(&list), Arc::clone(&log));
        let running = task::spawn("history", async move {
            list_to_run.run(&*stored, CONFIG, |_| {}, &CancellationToken::new()).await;
        });
        tokio::time::sleep(SYNC_INTERVAL * 2).await;
        assert_eq!(list.find(None, 9, |_| true), []);
        *log.fails.lock() = false;
        tokio::time::sleep(SYNC_INTERVAL * 2).await;
        let times = |found: Vec<(u64, AuditEntry)>| -> Vec<u64> {
            found.into_iter().map(|(_, event)| event.time - now).collect()
        };
        assert_eq!(times(list.find(None, 3, |_| true)), [8, 7, 6]);
        assert_eq!(times(list.find(Some(7), 2, |event| event.time % 2 == now % 2)), [4, 2]);
        assert_eq!(times(list.find(Some(3), 9, |_| true)), [1], "the oldest event was removed");
        running.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_during_an_append_stores_every_event_once() {
        let (log, list) = (MemoryEventLog::default(), EventList::default());
        let stop = CancellationToken::new();
        list.record(audit_entry(1));
        let shut_down = async {
            log.append_started.notified().await;
            list.record(audit_entry(2));
            stop.cancel();
        };
        tokio::join!(list.run(&log, CONFIG, |_| {}, &stop), shut_down);
        list.store(&log).await;
        let stored = log.read(0).await.expect("the log is available");
        assert_eq!(decode::<AuditEntry>(stored), [(1, audit_entry(1)), (2, audit_entry(2))]);
    }
}
