//! Publishes Wills.
//!
//! A Will is *pending* from the decision to publish it until it is stored in the log. During that
//! time, the session's row contains the Will, and the session does not end. Therefore, neither a
//! storage failure nor a crash can lose it (WIL-9). If it is published more than once, the
//! dispatcher drops all copies but the first (WIL-1).
//!
//! Only a single node appends Wills. In a cluster, storing the row makes its pending Wills due, and
//! the dispatcher of the client's partition routes them (docs/decisions/018).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_routing::RetainedTable;
use sluice_security::{Grant, Security};
use sluice_storage::facts::{Journal, WillFate};
use sluice_storage::{PendingAppend, Publisher};
use sluice_telemetry::{Direction, DropReason, clock, metrics, record_dropped};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::dependencies::Dependencies;
use crate::drain::Drain;
use crate::engine::Engine;
use crate::publish::server::{ServerPublisher, all_stored};
use crate::row::will::{PendingWill, WillRow};
use crate::state::session::Session;
use crate::state::will_in_progress::{WillInProgress, WillRetry};

/// Pause before a Will that could not be stored is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Makes the session's Will pending, or drops it if the client may no longer publish it.
pub(crate) fn make_will_pending(
    client_id: &ClientId,
    session: &mut Session,
    security: &Security,
    journal: &Journal,
) {
    drop_denied_will(client_id, session, security, journal);
    let Some(will) = session.will.take() else { return };
    count_for_tenant(session, &will);
    metrics::LAST_WILL_CLIENTS.dec();
    session.pending_wills.push(PendingWill::new(session.incarnation, session.epoch, will));
}

/// Drops the Will of a crashed connection if it would replace a later retained message (WIL-11).
pub(super) fn drop_outdated_will(
    id: &ClientId,
    session: &mut Session,
    retained: &RetainedTable,
    engine: &dyn Engine,
) {
    let is_connected = |Publisher { client_id, epoch, .. }: &Publisher| {
        engine.shared_row(client_id).is_some_and(|row| {
            let is_here =
                || row.offline_since_ms.is_none() && engine.holds_claim(client_id, *epoch);
            row.epoch == *epoch && (is_here() || engine.is_connected_elsewhere(&row))
        })
    };
    if let (Some(crash), Some(will)) = (session.crash.take(), &session.will)
        && retained
            .get(will.topic())
            .is_some_and(|message| crash.precedes(&message, id, is_connected))
    {
        tracing::debug!(client_id = %id, topic = will.topic(), "discarding an outdated Will");
        metrics::LAST_WILL_CLIENTS.dec();
        session.will = None;
    }
}

fn count_for_tenant(session: &Session, will: &WillRow) {
    if let Some(tenant) = session.grant.as_deref().and_then(Grant::tenant) {
        tenant.usage().count_will(&tenant.quotas(), will.bytes());
    }
}

/// Returns whether the session had a Will that its client may no longer publish.
pub(super) fn drop_denied_will(
    id: &ClientId,
    session: &mut Session,
    security: &Security,
    journal: &Journal,
) -> bool {
    let Some(will) = denied_will(id, session, security) else { return false };
    journal.note_will(id.as_str(), will.topic(), WillFate::Denied);
    count_denied(id, will);
    metrics::LAST_WILL_CLIENTS.dec();
    session.will = None;
    true
}

fn denied_will<'a>(
    id: &ClientId,
    session: &'a Session,
    security: &Security,
) -> Option<&'a WillRow> {
    session.will.as_deref().filter(|will| is_denied(id, will, session.grant.as_deref(), security))
}

/// Whether the client's access has been taken away since the CONNECT that has set this Will.
pub(crate) fn is_denied(
    id: &ClientId,
    will: &WillRow,
    grant: Option<&Grant>,
    security: &Security,
) -> bool {
    will.sender()
        .and_then(|it| it.objection_to_will(security, id.as_str(), will.topic(), grant))
        .is_some()
}

pub(crate) fn count_denied(id: &ClientId, will: &WillRow) {
    metrics::AUTHORIZATION_PUBLISH.inc();
    record_dropped(DropReason::NotAuthorized, Direction::Inbound, id.as_str(), will.topic(), 1);
}

/// Called when `session` replaces `old`. `session` already contains the pending Wills of `old`;
/// this function copies `wills_in_progress`, the list of those that are being published. If the
/// Will of `old` has become pending but the client may no longer publish it, removes that Will and
/// returns `true`: the session's row must then be stored again.
pub(crate) fn inherit_wills(
    id: &ClientId,
    session: &mut Session,
    old: &Session,
    security: &Security,
) -> bool {
    session.wills_in_progress.clone_from(&old.wills_in_progress);
    let is_pending = session.pending_wills.iter().any(|pending| pending.epoch == old.epoch);
    let Some(will) = old.will.as_deref().filter(|_| is_pending) else { return false };
    if denied_will(id, old, security).is_none() {
        count_for_tenant(session, will);
        return false;
    }
    session.pending_wills.retain(|pending| pending.epoch != old.epoch);
    count_denied(id, will);
    true
}

/// Notes the Will of `old` if the claim that led to `new` has discarded it.
pub(crate) fn note_discarded_will(
    id: &ClientId,
    new: &Session,
    old: &Session,
    security: &Security,
    journal: &Journal,
) {
    if let Some(will) = &old.will
        && new.pending_wills.iter().all(|pending| pending.epoch != old.epoch)
    {
        let fate =
            denied_will(id, old, security).map_or(WillFate::Reconnected, |_| WillFate::Denied);
        journal.note_will(id.as_str(), will.topic(), fate);
    }
}

/// Appends pending Wills to the log, and retries until they are stored.
pub(crate) struct Wills {
    publisher: Arc<ServerPublisher>,
    drain: Arc<Drain>,
    retained: Arc<RetainedTable>,
}

impl Wills {
    pub(crate) fn new(
        dependencies: &Dependencies,
        publisher: &Arc<ServerPublisher>,
        drain: &Arc<Drain>,
    ) -> Arc<Self> {
        Arc::new(Self {
            publisher: Arc::clone(publisher),
            drain: Arc::clone(drain),
            retained: Arc::clone(&dependencies.retained),
        })
    }

    /// Retries the session's failed Wills at once, so that they precede the messages of a new
    /// connection (WIL-1).
    ///
    /// The task that publishes the Will then skips its own retry, which would append a second copy.
    /// The dispatcher would not deliver that copy, but the copy could still replace a newer
    /// retained message, or undo a deletion.
    pub(crate) fn retry_now(&self, session: &Session) {
        for will in &session.wills_in_progress {
            let mut retry = will.retry.lock();
            if matches!(*retry, WillRetry::Needed) {
                *retry =
                    WillRetry::Appended(self.publisher.append_will(&will.batch, will.is_retained));
                will.retried_early.notify_one();
            }
        }
    }

    /// Returns the appends of the next attempt, which is made after a pause, or by
    /// [`Self::retry_now`].
    async fn next_attempt(&self, will: &WillInProgress) -> Vec<PendingAppend> {
        *will.retry.lock() = WillRetry::Needed;
        drop(timeout(RETRY_DELAY, will.retried_early.notified()).await);
        // Hold the lock during the append, so that the Will precedes a new connection's messages.
        let mut retry = will.retry.lock();
        match std::mem::replace(&mut *retry, WillRetry::NotNeeded) {
            WillRetry::Appended(appends) => appends,
            WillRetry::NotNeeded | WillRetry::Needed => {
                self.publisher.append_will(&will.batch, will.is_retained)
            }
        }
    }

    /// Publishes a Will through the log, like any message (IN-1). This function appends it at once,
    /// so that it precedes all messages of a newer connection.
    ///
    /// The returned future waits until the Will is stored, and retries if storage fails. It returns
    /// `false` if the node shuts down first. The session's row then keeps the Will for the next
    /// start. If the throughput quota is exhausted, the Will is dropped and the future returns
    /// `true`.
    pub(crate) fn publish(
        self: &Arc<Self>,
        client_id: &ClientId,
        pending: &PendingWill,
    ) -> (Arc<WillInProgress>, impl Future<Output = bool> + Send + use<>) {
        let batch = pending.batch(client_id, clock::wall_ms());
        let mut appends = Vec::new();
        let mut is_retained = false;
        if self.publisher.try_charge_quota(&batch) {
            // A Will that cannot be retained still goes to the current subscribers.
            let will = batch.view(0);
            is_retained = will.retain && self.retained.reserve_or_count_drop(client_id, &will);
            metrics::WILLS_PUBLISHED.inc();
            appends = self.publisher.append_will(&batch, is_retained);
        }
        let retry = Mutex::new(WillRetry::NotNeeded);
        let in_progress = Arc::new(WillInProgress {
            epoch: pending.epoch,
            batch,
            is_retained,
            retry,
            retried_early: Notify::new(),
        });
        let will = Arc::clone(&in_progress);
        let wills = Arc::clone(self);
        let stored = async move {
            while !all_stored(&mut appends).await {
                if wills.drain.is_stopping() {
                    return false;
                }
                tracing::warn!("cannot store a Will; will retry");
                appends = wills.next_attempt(&will).await;
            }
            true
        };
        (in_progress, stored)
    }
}
