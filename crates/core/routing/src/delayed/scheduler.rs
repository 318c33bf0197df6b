//! Publishes delayed messages when they are due, unless an administrator cancels them.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::BATCH_BYTES;
use sluice_storage::{
    AppendOutcome, Durability, MessageRef, Peers, PendingAppend, PublishLog, StorageError, Stores,
    TableStore, WarnOnFailure, delayed, pending_append, retained_row,
};
use sluice_telemetry::{clock, fail_point};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::table::{DelayedMessage, DelayedMessages};
use crate::retained::RetainedTable;

const ROUND_MESSAGES: usize = 256;
/// Due messages wait while the dispatcher is this far behind.
const MAX_LAG_MS: u64 = 1000;
/// In a cluster, one node publishes the messages. The others do so after this time.
const TAKEOVER_MS: u64 = 2000;
/// The longest sleep, because the clock may be set. Also the delay after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

pub struct DelayedScheduler {
    messages: Arc<DelayedMessages>,
    retained: Arc<RetainedTable>,
    log: Arc<dyn PublishLog>,
    tables: Arc<dyn TableStore>,
    peers: Option<Arc<Peers>>,
    /// Held from reading a message until its row is deleted.
    removing: Mutex<()>,
}

impl DelayedScheduler {
    pub fn new(
        messages: &Arc<DelayedMessages>,
        retained: &Arc<RetainedTable>,
        stores: &Stores,
    ) -> Arc<Self> {
        Arc::new(Self {
            messages: Arc::clone(messages),
            retained: Arc::clone(retained),
            log: Arc::clone(&stores.log),
            tables: Arc::clone(&stores.tables),
            peers: stores.peers.clone(),
            removing: Mutex::new(()),
        })
    }

    pub fn messages(&self) -> &DelayedMessages {
        &self.messages
    }

    /// Returns the cancelled message, or `None` if it is unknown or already due.
    pub async fn cancel(&self, id: &str) -> Result<Option<DelayedMessage>, StorageError> {
        let failed = || StorageError::Unavailable("cannot cancel the delayed message".into());
        let cancel = async {
            let _removing = self.removing.lock().await;
            // Another node's trigger must not overtake the deletion.
            let too_late_ms = clock::wall_ms() + self.peers.as_ref().map_or(0, |_| TAKEOVER_MS);
            let waiting = self.messages.get(id).filter(|found| found.due_ms > too_late_ms);
            let Some(message) = waiting else { return Ok(None) };
            let (callback, pending) = pending_append();
            self.tables.put(vec![delayed::deletion(id)], Durability::Durable, callback, 0);
            if is_stored(pending).await { Ok(Some(message)) } else { Err(failed()) }
        };
        timeout(CANCEL_TIMEOUT, cancel).await.map_err(|_| failed())?
    }

    /// Runs until it is aborted.
    pub async fn run(self: Arc<Self>) {
        let mut swept = Instant::now();
        loop {
            let is_first = self.peers.as_ref().is_none_or(|peers| peers.is_table_writer());
            let due_by_ms = clock::wall_ms().saturating_sub(if is_first { 0 } else { TAKEOVER_MS });
            if is_first && swept.elapsed() >= SWEEP_INTERVAL {
                swept = Instant::now();
                self.remove_expired_receipts();
            }
            let wait = self.messages.page("", 1).pop().map_or(SWEEP_INTERVAL, |next| {
                Duration::from_millis(next.due_ms.saturating_sub(due_by_ms)).min(CHECK_INTERVAL)
            });
            if !wait.is_zero() {
                timeout(wait, self.messages.new_first()).await.ok();
            } else if !self.publish_round(due_by_ms).await || self.log.lag().1 > MAX_LAG_MS {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Publishes the first due messages. Returns whether all were stored.
    async fn publish_round(&self, due_by_ms: u64) -> bool {
        let _removing = self.removing.lock().await;
        let (mut appends, mut bytes) = (Vec::new(), 0);
        for next in self.messages.page("", ROUND_MESSAGES) {
            if next.due_ms > due_by_ms || bytes >= BATCH_BYTES {
                break;
            }
            bytes += next.message.view().bytes();
            let message = delayed::received_at(&next.message, clock::wall_ms());
            let (callback, pending) = pending_append();
            // The retained row comes first, because repeating it after a crash does no harm.
            let row = self.retained.with_shared_order_lock(|| {
                let row = self.retain(&message);
                self.tables.publish_delayed(&next.id, Arc::clone(message.batch()), callback);
                row
            });
            appends.push((message, pending, row));
        }
        let mut are_stored = true;
        for (message, pending, row) in appends {
            are_stored &= is_stored(pending).await;
            fail_point::hit("delayed.published");
            if let Some(row) = row
                && !is_stored(row).await
            {
                self.retained.release(&message.view());
            }
        }
        are_stored
    }

    /// Stores the row of a retained message, unless the engine does that itself.
    fn retain(&self, message: &MessageRef) -> Option<PendingAppend> {
        let (view, client) = (message.view(), &message.batch().publisher().client_id);
        if !view.retain || self.log.retaining().is_some() {
            return None;
        }
        if !self.retained.reserve_or_count_drop(client, &view) {
            return None;
        }
        let (callback, pending) = pending_append();
        self.tables.put(vec![retained_row(message)], Durability::Durable, callback, 0);
        Some(pending)
    }

    fn remove_expired_receipts(&self) {
        let rows = self.messages.expired_receipts(clock::wall_ms(), ROUND_MESSAGES);
        if !rows.is_empty() {
            let callback = Arc::new(WarnOnFailure("receipts of delayed messages"));
            self.tables.put(rows, Durability::Durable, callback, 0);
        }
    }
}

async fn is_stored(mut pending: PendingAppend) -> bool {
    matches!(pending.outcome().await, AppendOutcome::Stored(_))
}
