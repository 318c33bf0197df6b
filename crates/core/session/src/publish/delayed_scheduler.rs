//! Publishes delayed messages when they are due, unless an administrator cancels them or their
//! senders have lost access. The messages of each tenant pass the gate on their own.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use sluice_limits::BATCH_BYTES;
use sluice_mqtt::mount::Mount;
use sluice_routing::{DelayedMessage, DelayedMessages, RetainedTable};
use sluice_storage::facts::{Cancellation, Journal};
use sluice_storage::{
    AppendOutcome, Durability, MessageRef, Peers, PendingAppend, PublishLog, Row, StorageError,
    Stores, TableStore, WarnOnFailure, delayed, pending_append, retained_row,
};
use sluice_telemetry::{Direction, DropReason, Throttle, clock, fail_point, record_dropped};
use tokio::sync::{Mutex, RwLock};
use tokio::time::{Instant, sleep, timeout};

use super::delayed_access::AccessCheck;
use super::gate::{Admission, Load};
use super::server::ServerPublisher;

const ROUND_MESSAGES: usize = 256;
/// The name under which the gate knows the delayed messages of a tenant.
const CLIENT_ID: &str = "sluice-delayed-messages";
/// While messages are being published, those of other tenants are looked for this often.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// In a cluster, one node publishes the messages. The others do so after this time.
const TAKEOVER_MS: u64 = 2000;
/// The longest sleep, because the clock may be set. Also the delay after a failure.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_INTERVAL: Duration = Duration::from_mins(1);
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

static CANCELLATION_LOG: Throttle = Throttle::per_minute();

pub struct DelayedScheduler {
    messages: Arc<DelayedMessages>,
    retained: Arc<RetainedTable>,
    log: Arc<dyn PublishLog>,
    tables: Arc<dyn TableStore>,
    peers: Option<Arc<Peers>>,
    journal: Journal,
    /// Held from finding that a message exists until its row is deleted. Tenants share it to publish.
    removing: RwLock<()>,
    /// One check of access runs at a time, because it may block a thread.
    checking: Mutex<()>,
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
            removing: RwLock::new(()),
            checking: Mutex::new(()),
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
            let deleted = timeout(CANCEL_TIMEOUT, self.delete(&round)).await;
            count += deleted.ok().flatten().ok_or_else(failed)?;
        }
        Ok(count)
    }

    /// Returns how many of the messages no other node has published or cancelled first, or `None`
    /// if storage fails.
    async fn delete(&self, messages: &[(&DelayedMessage, Cancellation)]) -> Option<usize> {
        let _removing = self.removing.write().await;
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
    pub async fn run(self: Arc<Self>, check: AccessCheck, publisher: Arc<ServerPublisher>) {
        let mut swept = Instant::now();
        let (mut running, mut busy_tenants) = (FuturesUnordered::new(), HashSet::new());
        loop {
            let is_first = self.peers.as_ref().is_none_or(|peers| peers.is_table_writer());
            let due_by_ms = clock::wall_ms().saturating_sub(if is_first { 0 } else { TAKEOVER_MS });
            if is_first && swept.elapsed() >= SWEEP_INTERVAL {
                swept = Instant::now();
                self.sweep(self.messages.expired_receipts(clock::wall_ms(), ROUND_MESSAGES));
            }
            while is_first && self.sweep(self.messages.take_lone_senders(ROUND_MESSAGES)) {}
            for (tenant, after) in self.messages.due_tenants(due_by_ms) {
                if busy_tenants.insert(tenant.client_prefix().to_owned()) {
                    running.push(self.run_tenant(tenant, after, due_by_ms, &check, &publisher));
                }
            }
            if running.is_empty() {
                let wait = self.messages.page("", 1).pop().map_or(SWEEP_INTERVAL, |next| {
                    Duration::from_millis(next.due_ms.saturating_sub(due_by_ms)).min(CHECK_INTERVAL)
                });
                timeout(wait, self.messages.new_first()).await.ok();
            } else {
                let finish = async {
                    while let Some(tenant) = running.next().await {
                        busy_tenants.remove(tenant.client_prefix());
                    }
                };
                timeout(SEARCH_INTERVAL, finish).await.ok();
            }
        }
    }

    /// Publishes or cancels the tenant's messages that follow the ID `after`, and are due by then.
    async fn run_tenant(
        &self,
        tenant: Mount,
        mut after: String,
        due_by_ms: u64,
        check: &AccessCheck,
        publisher: &ServerPublisher,
    ) -> Mount {
        let admission = publisher.admission(&tenant.client_id(CLIENT_ID));
        loop {
            let (mut load, mut bytes) = (Load::default(), 0);
            let mut due = self.messages.due_of(&tenant, &after, due_by_ms, ROUND_MESSAGES);
            let fits = |next: &&DelayedMessage| {
                let has_room = bytes < BATCH_BYTES && !admission.is_full(load);
                if has_room {
                    publisher.add_to_load(&mut load, &next.message.view());
                    bytes += next.message.view().bytes();
                }
                has_room
            };
            due.truncate(due.iter().take_while(fits).count());
            let Some(last) = due.last() else { return tenant };
            after.clone_from(&last.id);
            if !self.run_round(due, load, &admission, check, publisher).await {
                sleep(CHECK_INTERVAL).await;
                return tenant;
            }
        }
    }

    /// Returns whether everything was stored.
    async fn run_round(
        &self,
        due: Vec<DelayedMessage>,
        load: Load,
        admission: &Arc<Admission>,
        check: &AccessCheck,
        publisher: &ServerPublisher,
    ) -> bool {
        publisher.flow().wait_for_routing(admission).await;
        // The check comes first, because a ticket that is held meanwhile would delay other clients.
        let (check, checking) = (Arc::clone(check), self.checking.lock().await);
        let checked = tokio::task::spawn_blocking(move || (check(&due), due));
        let Ok((objections, due)) = checked.await else { return false };
        drop(checking);
        let (mut allowed, mut revoked) = (Vec::new(), Vec::new());
        for (next, objection) in due.iter().zip(objections) {
            match objection {
                Some(cause) => revoked.push((next, cause)),
                None => allowed.push(next),
            }
        }
        for next in &allowed {
            publisher.flow().waiting_wills().publish_on(next.message.view().topic).await;
        }
        let ticket = admission.admit(load, std::future::pending()).await;
        let removing = self.removing.read().await;
        allowed.retain(|next| self.messages.get(&next.id).is_some());
        let is_published = self.publish(&allowed).await;
        drop(removing);
        publisher.flow().hold_until_routed(ticket);
        is_published && (revoked.is_empty() || self.delete(&revoked).await.is_some())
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
