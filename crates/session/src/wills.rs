//! Publishes Wills. Messages from administrators and integrations are appended in the same way.
//!
//! A Will is *pending* from the decision to publish it until it is stored in the log. During that
//! time, the session's row contains the Will, and the session does not end. Therefore, neither a
//! storage failure nor a crash can lose it (WIL-9). If it is published more than once, the
//! dispatcher drops all copies but the first (WIL-1).

use std::convert::identity;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::ClientId;
use sluice_storage::{
    AppendCallback, AppendOutcome, Batch, Durability, MessageRef, PendingAppend, Publisher,
    pending_append, retained_rows_for_put,
};
use sluice_telemetry::{Direction, DropReason, metrics};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::context::Context;
use super::registry::Session;
use super::rows::{PendingWill, WillRow};
use super::will_in_progress::{WillInProgress, WillRetry};

/// Pause before a Will that could not be stored is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// A session with this many pending Wills cannot be taken over. Otherwise, every take-over would
/// add one while storage is unavailable.
pub(crate) const MAX_PENDING_WILLS: usize = 16;

/// If a session's pending Wills exceed this size in total, a CONNECT with a Will is refused. The
/// session's row can therefore exceed this size by at most two Wills: that of the replaced
/// connection, and that of the new one. This keeps the row small enough for a Kafka record.
const MAX_PENDING_BYTES: usize = 128 << 10;

/// Whether a session with these pending Wills accepts a connection that has a Will.
pub(crate) fn has_space(pending_wills: &[PendingWill]) -> bool {
    let bytes = |pending: &PendingWill| size_of::<WillRow>() + pending.will.bytes();
    pending_wills.iter().map(bytes).sum::<usize>() <= MAX_PENDING_BYTES
}

/// Makes the session's Will pending, or drops it if the client may no longer publish it.
pub(crate) fn make_pending(session: &mut Session) {
    let Some(will) = session.will.take() else { return };
    metrics::LAST_WILL_CLIENTS.dec();
    if !is_allowed(session, &will) {
        return count_denied();
    }
    let incarnation = session.incarnation;
    let epoch = session.epoch;
    session.pending_wills.push(PendingWill { incarnation, epoch, will });
}

/// Whether the client may still publish this Will. Its authorization rules may have changed since
/// its CONNECT, or its credential may have been deleted.
fn is_allowed(session: &Session, will: &WillRow) -> bool {
    session.grant.as_ref().is_none_or(|grant| grant.may_publish_will(will.topic()))
}

fn count_denied() {
    metrics::AUTHORIZATION_PUBLISH.inc();
    sluice_telemetry::dropped(DropReason::NotAuthorized, Direction::Inbound, 1);
}

/// Called when `session` replaces `old`. `session` already contains the pending Wills of `old`;
/// this function copies `wills_in_progress`, the list of those that are being published. If the
/// Will of `old` has become pending but the client may no longer publish it, removes that Will and
/// returns `true`: the session's row must then be stored again.
pub(crate) fn inherit(session: &mut Session, old: &Session) -> bool {
    session.wills_in_progress.clone_from(&old.wills_in_progress);
    if old.will.as_ref().is_none_or(|will| is_allowed(old, will)) {
        return false;
    }
    let count = session.pending_wills.len();
    session.pending_wills.retain(|pending| pending.epoch != old.epoch);
    let is_removed = session.pending_wills.len() < count;
    if is_removed {
        count_denied();
    }
    is_removed
}

/// Retries the session's failed Wills at once, so that they precede the messages of a new
/// connection (WIL-1).
///
/// The task that publishes the Will then skips its own retry, which would append a second copy. The
/// dispatcher would not deliver that copy, but the copy could still replace a newer retained
/// message, or undo a deletion.
pub(crate) fn retry_now(context: &Context, session: &Session) {
    for will in &session.wills_in_progress {
        let mut retry = will.retry.lock();
        if matches!(*retry, WillRetry::Needed) {
            *retry = WillRetry::Appended(append(context, &will.batch, will.is_retained, identity));
            will.retried_early.notify_one();
        }
    }
}

/// Returns the appends of the next attempt, which is made after a pause, or by [`retry_now`].
async fn next_attempt(context: &Context, will: &WillInProgress) -> Vec<PendingAppend> {
    *will.retry.lock() = WillRetry::Needed;
    drop(timeout(RETRY_DELAY, will.retried_early.notified()).await);
    // Hold the lock during the append, so that the Will precedes a new connection's messages.
    let mut retry = will.retry.lock();
    match std::mem::replace(&mut *retry, WillRetry::NotNeeded) {
        WillRetry::Appended(appends) => appends,
        WillRetry::NotNeeded | WillRetry::Needed => {
            append(context, &will.batch, will.is_retained, identity)
        }
    }
}

/// Publishes a Will through the log, like any message (IN-1). This function appends it at once, so
/// that it precedes all messages of a newer connection.
///
/// The returned future waits until the Will is stored, and retries if storage fails. It returns
/// `false` if the node shuts down first. The session's row then keeps the Will for the next start.
/// If the throughput quota is exhausted, the Will is dropped and the future returns `true`.
pub(crate) fn publish(
    context: &Arc<Context>,
    client_id: &ClientId,
    pending: &PendingWill,
) -> (Arc<WillInProgress>, impl Future<Output = bool> + Send + use<>) {
    let PendingWill { incarnation, epoch, will } = pending;
    let incarnation = *incarnation;
    let epoch = *epoch;
    let publisher = Publisher { client_id: client_id.clone(), incarnation, epoch };
    let batch = will.batch(Arc::new(publisher));
    let mut appends = Vec::new();
    let mut is_retained = false;
    if try_charge_quota(context, &batch) {
        is_retained = will.admit_retained(&context.retained, &batch);
        metrics::WILLS_PUBLISHED.inc();
        appends = append(context, &batch, is_retained, identity);
    }
    let retry = Mutex::new(WillRetry::NotNeeded);
    let in_progress =
        Arc::new(WillInProgress { epoch, batch, is_retained, retry, retried_early: Notify::new() });
    let will = Arc::clone(&in_progress);
    let context = Arc::clone(context);
    let stored = async move {
        while !all_stored(&mut appends).await {
            if context.is_stopping() {
                return false;
            }
            tracing::warn!("cannot store a Will; will retry");
            appends = next_attempt(&context, &will).await;
        }
        true
    };
    (in_progress, stored)
}

/// Charges a Will, or a message from an administrator or an integration, to the throughput quota,
/// like any other message (QUO-2). If the quota is exhausted, counts the message as dropped and
/// returns `false`.
pub(crate) fn try_charge_quota(context: &Context, batch: &Batch) -> bool {
    let Some(quota) = &context.limits.throughput else { return true };
    let view = batch.view(0);
    let publisher = &batch.publisher().client_id;
    let cost = 1 + context.subscriptions.fan_out(view.topic, view.qos, publisher);
    let charged = quota.take_now(cost).is_some();
    if !charged {
        metrics::LIMITED_BY_QUOTA.inc();
        let reason = DropReason::RateLimits;
        let client = publisher.as_str();
        sluice_telemetry::record_dropped(reason, Direction::Inbound, client, view.topic, 1);
    }
    charged
}

/// Appends a message and, if it is retained, its row in the table of retained messages. To learn
/// whether that row was stored, the caller can wrap the row's callback with `wrap_row_callback`.
pub(crate) fn append(
    context: &Context,
    batch: &Arc<Batch>,
    is_retained: bool,
    wrap_row_callback: impl FnOnce(Arc<dyn AppendCallback>) -> Arc<dyn AppendCallback>,
) -> Vec<PendingAppend> {
    let (callback, pending) = pending_append();
    let mut appends = vec![pending];
    let batch = Arc::clone(batch);
    if !is_retained {
        context.log.append(batch, Durability::Durable, callback, 0);
        return appends;
    }
    if context.log.supports_append_and_retain() {
        let retained_indices = [0];
        context.log.append_and_retain(batch, &retained_indices, wrap_row_callback(callback), 0);
        return appends;
    }
    let rows = retained_rows_for_put(&MessageRef::new(Arc::clone(&batch), 0));
    let (row_callback, pending) = pending_append();
    context.retained.with_shared_order_lock(|| {
        context.log.append(batch, Durability::Durable, callback, 0);
        context.tables.put(rows, Durability::Durable, wrap_row_callback(row_callback), 0);
    });
    appends.push(pending);
    appends
}

/// Waits for all appends, even after one has failed, and returns whether all were stored.
pub(crate) async fn all_stored(appends: &mut [PendingAppend]) -> bool {
    let mut all_stored = true;
    for pending in appends {
        all_stored &= matches!(pending.outcome().await, AppendOutcome::Stored(_));
    }
    all_stored
}
