//! Publishes delayed messages when they are due, unless an administrator cancels them or their
//! senders have lost access.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::BATCH_BYTES;
use sluice_storage::facts::{Cancellation, Journal};
use sluice_storage::{
    AppendOutcome, Durability, MessageRef, Peers, PendingAppend, PublishLog, Row, StorageError,
    Stores, TableStore, WarnOnFailure, delayed, pending_append, retained_row,
};
use sluice_telemetry::{Direction, DropReason, Throttle, clock, fail_point, record_dropped};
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

static CANCELLATION_LOG: Throttle = Throttle::per_minute();

/// Returns for each due message why it must not be published, if there is a reason. It may block.
pub type AccessCheck = Arc<dyn Fn(&[DelayedMessage]) -> Vec<Option<Cancellation>> + Send + Sync>;

pub struct DelayedScheduler {
    messages: Arc<DelayedMessages>,
    retained: Arc<RetainedTable>,
    log: Arc<dyn PublishLog>,
    tables: Arc<dyn TableStore>,
    peers: Option<Arc<Peers>>,
    journal: Journal,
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
            journal: stores.facts.journal().clone(),
            removing: Mutex::new(()),
        })
    }

    pub fn messages(&self) -> &DelayedMessages {
        &self.messages
    }

    /// Cancels messages for an administrator. Returns how many of them were still waiting.
    pub async fn cancel(&self, messages: &[DelayedMessage]) -> Result<usize, StorageError> {
        let failed = || StorageError::Unavailable("cannot cancel delayed messages".into());
        let mut count = 0;
        for round in messages.chunks(ROUND_MESSAGES) {
            let round: Vec<_> =
                round.iter().map(|it| (it, Cancellation::ByAdministrator)).collect();
            let cancel = async {
                let _removing = self.removing.lock().await;
                self.delete(&round).await
            };
            count += timeout(CANCEL_TIMEOUT, cancel).await.ok().flatten().ok_or_else(failed)?;
        }
        Ok(count)
    }

    /// Returns how many of the messages no other node has published or cancelled first, or `None`
    /// if storage fails. The caller holds `removing`.
    async fn delete(&self, messages: &[(&DelayedMessage, Cancellation)]) -> Option<usize> {
        self.messages.watch_removals(messages.iter().map(|(it, _)| it.id.clone()));
        let rows = messages.iter().map(|(it, _)| delayed::deletion(&it.id)).collect();
        let (callback, mut pending) = pending_append();
        self.tables.put(rows, Durability::Durable, callback, 0);
        let AppendOutcome::Stored(position) = pending.outcome().await else { return None };
        let mut count = 0;
        for (deleted, cause) in messages {
            if self.messages.removed_at(&deleted.id) == Some(position) {
                self.record(&deleted.message, *cause);
                count += 1;
            }
        }
        Some(count)
    }

    fn record(&self, message: &MessageRef, cause: Cancellation) {
        let (client, topic) =
            (message.batch().publisher().client_id.as_str(), message.view().topic);
        cause.note(&self.journal, client, topic);
        if cause != Cancellation::ByAdministrator {
            record_dropped(DropReason::NotAuthorized, Direction::Inbound, client, topic, 1);
            if let Some(suppressed) = CANCELLATION_LOG.ready() {
                let reason = cause.text();
                tracing::info!(client, topic, reason, suppressed, "delayed message cancelled");
            }
        }
    }

    /// Runs until it is aborted.
    pub async fn run(self: Arc<Self>, check: AccessCheck) {
        let mut swept = Instant::now();
        loop {
            let is_first = self.peers.as_ref().is_none_or(|peers| peers.is_table_writer());
            let due_by_ms = clock::wall_ms().saturating_sub(if is_first { 0 } else { TAKEOVER_MS });
            if is_first && swept.elapsed() >= SWEEP_INTERVAL {
                swept = Instant::now();
                self.sweep(self.messages.expired_receipts(clock::wall_ms(), ROUND_MESSAGES));
            }
            while is_first && self.sweep(self.messages.take_lone_senders(ROUND_MESSAGES)) {}
            let wait = self.messages.page("", 1).pop().map_or(SWEEP_INTERVAL, |next| {
                Duration::from_millis(next.due_ms.saturating_sub(due_by_ms)).min(CHECK_INTERVAL)
            });
            if !wait.is_zero() {
                timeout(wait, self.messages.new_first()).await.ok();
            } else if !self.run_round(due_by_ms, &check).await || self.log.lag().1 > MAX_LAG_MS {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Publishes or cancels the first due messages. Returns whether all of that was stored.
    async fn run_round(&self, due_by_ms: u64, check: &AccessCheck) -> bool {
        let _removing = self.removing.lock().await;
        let (mut due, mut bytes) = (Vec::new(), 0);
        for next in self.messages.page("", ROUND_MESSAGES) {
            if next.due_ms > due_by_ms || bytes >= BATCH_BYTES {
                break;
            }
            bytes += next.message.view().bytes();
            due.push(next);
        }
        let check = Arc::clone(check);
        let checked = tokio::task::spawn_blocking(move || (check(&due), due));
        let Ok((objections, due)) = checked.await else { return false };
        let (mut allowed, mut revoked) = (Vec::new(), Vec::new());
        for (next, objection) in due.iter().zip(objections) {
            match objection {
                Some(cause) => revoked.push((next, cause)),
                None => allowed.push(next),
            }
        }
        self.publish(&allowed).await
            && (revoked.is_empty() || self.delete(&revoked).await.is_some())
    }

    /// Returns whether all messages were stored.
    async fn publish(&self, due: &[&DelayedMessage]) -> bool {
        let mut appends = Vec::new();
        for next in due {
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

    /// Deletes rows that are no longer needed. Returns whether there were any.
    fn sweep(&self, deletions: Vec<Row>) -> bool {
        if deletions.is_empty() {
            return false;
        }
        let callback = Arc::new(WarnOnFailure("the cleanup after delayed messages"));
        self.tables.put(deletions, Durability::Durable, callback, 0);
        true
    }
}

async fn is_stored(mut pending: PendingAppend) -> bool {
    matches!(pending.outcome().await, AppendOutcome::Stored(_))
}
