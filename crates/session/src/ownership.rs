//! The protocol that makes this node the owner of a session (docs/decisions/018). Clients and
//! integrations both use [`claim_session`]. [`ClaimStore`] contains the steps that differ between a
//! single node and a cluster.

use std::sync::Arc;

use sluice_delivery::SessionSnapshot;
use sluice_mqtt::ClientId;
use sluice_telemetry::{clock, metrics};
use tokio::time::{Instant, timeout_at};

use super::claim_store::{ClaimError, ClaimOutcome, ClaimStore};
use super::context::Context;
use super::directory::{ClaimResult, Directory};
use super::inbound_state::ExchangeState;
use super::registry::{Deadlines, Locked, Session};
use super::rows::SessionRow;
use super::{groups, lifecycle, wills};

/// No connection has this epoch. While a claim is being stored, this is the only epoch that may
/// append to the log, which blocks the session's older connection.
const NO_EPOCH: u64 = u64::MAX;

/// A claim that has taken effect.
pub(crate) struct StoredClaim {
    /// The client's previous session, which is no longer in the registry.
    pub(crate) old: Option<Session>,
    pub(crate) row: SessionRow,
    /// See [`Session::has_durable_row`].
    pub(crate) has_durable_row: bool,
}

/// Claims a session. `claim` comes from [`SessionRow::claiming`]. If this succeeds, the caller must
/// put the new session into `locked`, and pass the old one to [`lifecycle::displace`].
pub(crate) async fn claim_session(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    claim: SessionRow,
    deadlines: Deadlines,
) -> Result<StoredClaim, ClaimError> {
    let store = ClaimStore::new(context, client_id);
    let identity = claim.owner.clone();
    let has_connection = claim.offline_since_ms.is_none();

    // Stop the older connection from appending, so that none of its records follows the claim.
    if let Some(old) = locked.session() {
        old.inbound_state.set_appending_epoch(NO_EPOCH);
    }

    // Store the claim. If that fails, the older connection may continue.
    let result = match store_claim(context, client_id, locked, claim, deadlines).await {
        Ok(result) => result,
        Err(error) => {
            if let Some(old) = locked.session() {
                old.inbound_state.set_appending_epoch(old.epoch);
            }
            return Err(store.handle_failure(locked, identity.as_ref(), error));
        }
    };

    // The claim has taken effect and cannot be undone. A failure now leaves the client offline.
    if let Some(limit) = result.exceeded_limit {
        complete_offline(context, client_id, locked, result);
        return Err(ClaimError::Limit(limit));
    }

    return_missed_group_messages(context, client_id, locked, &result, deadlines.claim).await;

    // Wait until the new connection can use the session's queue.
    if has_connection && result.resumes() {
        let ready = store.wait_for_queue(&result.after);
        if timeout_at(deadlines.claim, ready).await.is_err() {
            complete_offline(context, client_id, locked, result);
            return Err(ClaimError::Unavailable);
        }
        // This node may have taken over the session before its dispatcher reached the client's last
        // QoS 2 messages. By now, the dispatcher has read everything that precedes the claim.
        if let Some(old) = locked.session().as_ref().filter(|_| context.is_cluster()) {
            add_open_exchanges(context, client_id, old);
        }
    }

    Ok(take_previous(context, client_id, locked, result))
}

/// Stores the claim, and returns its result.
///
/// In a cluster, a claim has no effect if the log contains an earlier claim that this node did not
/// know of. This function then retries, but only until the deadline, so that the claim of a refused
/// CONNECT never displaces a newer connection.
async fn store_claim(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    mut claim: SessionRow,
    deadlines: Deadlines,
) -> Result<ClaimResult, ClaimError> {
    let store = ClaimStore::new(context, client_id);
    let deadline = deadlines.claim;
    let _claiming = store.begin_claim();
    loop {
        let current = store.current_row(locked, deadlines.disconnect).await;
        if Instant::now() >= deadline {
            return Err(ClaimError::Unavailable);
        }

        // If the claim does not resume the session, the session's unacknowledged messages must go
        // back to their shared groups first, because a crash after the claim would lose them.
        if let Some(row) = &current
            && !claim.would_resume(row)
            && store.must_return_messages(locked.session().as_ref(), row)
        {
            if let Some(preliminary) = store.preliminary_claim(&claim) {
                match store.try_claim(locked, preliminary, current, deadline).await? {
                    ClaimOutcome::Applied(result) if result.exceeded_limit.is_some() => {
                        return Ok(result);
                    }
                    ClaimOutcome::Applied(result) => {
                        complete_preliminary(context, client_id, locked, result)
                    }
                    ClaimOutcome::Outdated(_) => continue,
                }
            }
            if let Some(old) = locked.session() {
                // The client must not acknowledge messages that are returned to the group.
                lifecycle::close_connection(context, client_id, old);
                timeout_at(deadline, groups::return_messages(context, client_id, old)).await?;
            }
            // The session has changed, so read its row again.
            continue;
        }

        // An earlier CONNECT may have timed out while it was returning messages to shared groups.
        // Wait until they have been returned.
        if let Some(old) = locked.session() {
            timeout_at(deadline, groups::finish_return(old)).await?;
        }
        match store.try_claim(locked, claim, current, deadline).await? {
            ClaimOutcome::Applied(result) => return Ok(result),
            ClaimOutcome::Outdated(outdated) => claim = outdated,
        }
    }
}

/// Claims a session that has no connection, such as that of an integration, and creates it if
/// necessary. `claim.offline_since_ms` must be set.
pub(crate) async fn claim_offline(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    claim: SessionRow,
) -> Result<(), ClaimError> {
    let deadlines = Deadlines::from_now(&context.config);
    let claimed = claim_session(context, client_id, locked, claim, deadlines).await?;
    let snapshot = SessionSnapshot {
        incarnation: claimed.row.incarnation,
        persistent: true,
        application: claimed.row.is_application(),
        outbox: None,
    };
    ClaimStore::new(context, client_id).attach_to_routing(snapshot);
    insert_offline_session(context, client_id, locked, claimed);
    Ok(())
}

/// In a cluster, handles a claim that was stored after its caller stopped waiting for it.
pub(crate) async fn finish_abandoned(
    context: &Arc<Context>,
    directory: &Directory,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
) {
    let Some(result) = directory.take_abandoned_claim(client_id) else { return };
    let deadline = Instant::now() + context.config.claim_timeout;
    return_missed_group_messages(context, client_id, locked, &result, deadline).await;
    complete_offline(context, client_id, locked, result);
}

/// In a cluster, a session can join a shared group too late for [`store_claim`] to notice. If the
/// claim has ended such a session, this moves its messages back to the group, before the new
/// session uses the queue. Messages that are not moved in time are counted as lost.
async fn return_missed_group_messages(
    context: &Context,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    result: &ClaimResult,
    deadline: Instant,
) {
    let Some(ended) = result.before.as_ref().filter(|_| result.was_member) else { return };
    if groups::has_returned_messages(locked.session().as_ref(), ended) {
        return;
    }
    let epoch = result.after.epoch;
    let returned = groups::return_messages_of_ended_session(context, client_id, ended, epoch);
    drop(timeout_at(deadline, returned).await);
}

/// Removes the replaced session from the registry, and returns it with the claim. If the registry
/// does not have that session, or has it with an outdated epoch, the session is rebuilt from its
/// row instead.
fn take_previous(
    context: &Context,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    ClaimResult { before, after, has_durable_row, .. }: ClaimResult,
) -> StoredClaim {
    let local_epoch = locked.session().as_ref().map(|session| session.epoch);
    let old = if local_epoch == before.as_ref().map(|row| row.epoch) {
        locked.session().take()
    } else {
        lifecycle::leave_to_other_node(context, client_id, locked);
        before.map(|row| session_of_other_node(context, client_id, row))
    };
    StoredClaim { old, row: after, has_durable_row }
}

/// Uses a row from the log to rebuild a session that another node owned.
pub(crate) fn session_of_other_node(
    context: &Context,
    client_id: &ClientId,
    row: SessionRow,
) -> Session {
    if row.will.is_some() {
        metrics::LAST_WILL_CLIENTS.inc();
    }
    if row.has_left_group() {
        groups::track_former_member(context, client_id);
    }
    let session = context.existing_session(row);
    add_open_exchanges(context, client_id, &session);
    session
}

/// Adds the QoS 2 exchanges that are open in the dispatcher, but unknown to the session.
fn add_open_exchanges(context: &Context, client_id: &ClientId, session: &Session) {
    let mut exchanges = session.inbound_state.exchanges();
    for id in context.dedup.open_exchanges_of(client_id, session.incarnation) {
        // The QoS 2 message is in the log. But if it has the RETAIN flag, the row for the retained
        // message may not have been stored. In the state `InDoubt`, a repeated PUBLISH is stored
        // again.
        if exchanges.get(id).is_none() {
            exchanges.set(id, ExchangeState::InDoubt);
        }
    }
}

/// Completes a claim that has only moved the session to this node (see
/// [`ClaimStore::preliminary_claim`]). The session is about to end, so its Will is published.
fn complete_preliminary(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    mut result: ClaimResult,
) {
    if let Some(before) = &result.before {
        let resumes = false;
        result.after.pending_wills = before.wills_after_claim(resumes, clock::wall_ms());
    }
    complete_offline(context, client_id, locked, result);
    if let Some(session) = locked.session()
        && !session.pending_wills.is_empty()
    {
        lifecycle::store(context, client_id, session);
    }
}

/// Completes a stored claim without a connection, for example because the CONNECT has failed. The
/// session then belongs to this node, and its client is offline. If the claim exceeds the limit on
/// sessions or on APPLICATION clients, the session ends, along with any session that existed before
/// the claim.
fn complete_offline(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    mut result: ClaimResult,
) {
    if result.exceeded_limit.is_some() {
        result.after.expiry_s = 0;
    }
    let claimed = take_previous(context, client_id, locked, result);
    insert_offline_session(context, client_id, locked, claimed);
}

/// Replaces the old session with the claimed one, whose client is offline.
fn insert_offline_session(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    StoredClaim { old, mut row, .. }: StoredClaim,
) {
    let resumes = old.as_ref().is_some_and(|old| old.incarnation == row.incarnation);
    row.offline_since_ms = Some(clock::wall_ms());
    // The client has not received CONNACK, so its Will was not accepted.
    row.will = None;
    let mut session = context.existing_session(row);
    if let Some(old) = &old {
        wills::inherit(&mut session, old);
        if resumes {
            session.inbound_state = Arc::clone(&old.inbound_state);
        }
    }
    *locked.session() = Some(session);
    lifecycle::displace(context, client_id, old, resumes);
    lifecycle::handle_offline_session(context, client_id, locked, true);
    groups::client_disconnected(context, client_id);
}
