//! Claims a session in a cluster, where several nodes share the log. The claim is a row. Its effect
//! depends on the rows before it in the log, so all nodes agree on it (docs/decisions/008).

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::{ClientId, ReasonCode};
use sluice_storage::{AppendOutcome, Durability, Position, QueueKey, pending_append};
use sluice_telemetry::{clock, fail_point, metrics};
use tokio::time::{Instant, sleep, timeout_at};

use super::context::Context;
use super::directory::{ClaimResult, Directory};
use super::inbound_state::ExchangeState;
use super::registry::{Deadlines, Locked, Session, StoredClaim};
use super::request::ConnectRequest;
use super::rows::{ClientDetails, SessionRow};
use super::{groups, lifecycle, wills};

/// No connection has this epoch. Setting it stops the session's older connection from appending to
/// the log while a claim is being stored.
const NO_EPOCH: u64 = u64::MAX;

/// How often to check whether the client has disconnected from another node.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Claims the session. If the session is resumed, this waits until this node has routed all records
/// before the claim, and has stored the resulting messages in the session's queue.
pub(super) async fn claim(
    context: &Arc<Context>,
    directory: &Directory,
    locked: &mut Locked<'_>,
    request: &ConnectRequest,
    deadlines: Deadlines,
) -> Result<StoredClaim, ReasonCode> {
    let client_id = &request.client_id;
    if let Some(old) = locked.session() {
        old.inbound_state.set_appending_epoch(NO_EPOCH);
    }
    // The epoch and the incarnation are not known yet: they depend on the claim's log position.
    let row = request
        .row(&context.node.0, 0, 0)
        .with_application(request.application)
        .claiming(request.clean_start, request.client_details());
    let Some((position, result)) =
        store_claim(context, directory, client_id, locked, row, deadlines).await
    else {
        if let Some(old) = locked.session() {
            old.inbound_state.set_appending_epoch(old.epoch);
        }
        return Err(match directory.belongs_to_another_user(client_id, request.owner()) {
            true => ReasonCode::NotAuthorized,
            false => ReasonCode::ServerUnavailable,
        });
    };
    let ClaimResult { before, after, was_member, exceeded_limit } = result;
    if let Some(limit) = exceeded_limit {
        withdraw(context, client_id, locked, before, after);
        return Err(limit.reject());
    }
    let resumes = before.as_ref().is_some_and(|old| old.incarnation == after.incarnation);
    if resumes {
        let queue = QueueKey::of(client_id, after.is_application());
        let queued = async {
            context.progress.wait_routed(position.offset + 1).await;
            context.queue_writer.wait_stored(&queue).await;
            context.groups.fence_earlier_owners(&queue, after.incarnation, after.epoch).await;
        };
        if timeout_at(deadlines.claim, queued).await.is_err() {
            complete_offline(context, client_id, locked, before, after);
            return Err(ReasonCode::ServerUnavailable);
        }
    } else if was_member && !has_returned_messages(locked, before.as_ref()) {
        // The old session joined a shared group too late for `store_claim` to notice it.
        return_group_messages(context, client_id, before.as_ref(), &after, deadlines.claim).await;
    }
    Ok(StoredClaim {
        old: take_previous(context, client_id, locked, before),
        row: after,
        stored: true,
    })
}

/// Claims the session of an integration, which has no connection, and creates it if necessary.
/// Returns `None` if the claim is not stored, or if a limit is reached.
pub(super) async fn claim_offline(
    context: &Arc<Context>,
    directory: &Directory,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    row: SessionRow,
    deadlines: Deadlines,
) -> Option<()> {
    let row = row.claiming(false, ClientDetails::default());
    let (_, result) = store_claim(context, directory, client_id, locked, row, deadlines).await?;
    let ClaimResult { before, after, exceeded_limit, .. } = result;
    if exceeded_limit.is_some() {
        withdraw(context, client_id, locked, before, after);
        return None;
    }
    // An integration has no connection, so its session is offline.
    complete_offline(context, client_id, locked, before, after);
    Some(())
}

/// Stores the claim. Returns its position and its result, or `None` if the append fails, the
/// deadline passes, or the session belongs to another user. A claim that timed out may still take
/// effect (see [`finish_abandoned`]).
///
/// A claim has no effect if the log contains an earlier claim for the session that this node did
/// not know of. It is then retried, unless its CONNECT has been refused by then. So the claim of a
/// refused CONNECT never displaces a newer connection.
///
/// If the claim ends a session that is a member of shared groups, its unacknowledged messages must
/// go back to the groups first, because a crash after the claim would lose them. In that case, a
/// preliminary claim moves the session to this node, which then returns the messages.
async fn store_claim(
    context: &Arc<Context>,
    directory: &Directory,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    row: SessionRow,
    deadlines: Deadlines,
) -> Option<(Position, ClaimResult)> {
    let _claiming = directory.begin_claim(client_id);
    loop {
        let known = wait_for_disconnect(directory, client_id, deadlines.disconnect).await;
        if Instant::now() >= deadlines.claim {
            return None;
        }
        // `Some` if the claim would end a shared group member's session, and its messages have not
        // been returned to the group yet.
        let member_row = known.as_ref().filter(|known| {
            (row.is_clean_start() || known.expiry_s == 0)
                && context
                    .slots
                    .by_client(client_id.as_str())
                    .is_some_and(|slot| slot.is_persistent())
                && groups::is_member(context, client_id)
                && !has_returned_messages(locked, Some(known))
        });
        let attempt = match member_row {
            Some(member_row) => row.clone().transfer_only(member_row),
            None => row.clone(),
        };
        let attempt = attempt.expecting(known.as_ref().map(|known| known.epoch));
        let (sink, mut settled) = pending_append();
        context.tables.put(vec![attempt.row(client_id)], Durability::Durable, sink, 0);
        let position = match timeout_at(deadlines.claim, settled.outcome()).await {
            Ok(AppendOutcome::Stored(position)) => position,
            Ok(AppendOutcome::NotStored | AppendOutcome::InDoubt) | Err(_) => return None,
        };
        fail_point::hit("claim.stored");
        match directory.take_claim_result(client_id, position) {
            Some(result) if member_row.is_some() && result.exceeded_limit.is_none() => {
                let prepared = prepare_to_end_session(context, client_id, locked, result);
                timeout_at(deadlines.claim, prepared).await.ok()?;
            }
            Some(result) => return Some((position, result)),
            None if directory.belongs_to_another_user(client_id, row.owner.as_ref()) => {
                return None;
            }
            None => {}
        }
    }
}

/// Whether this node holds the session that `row` describes, and has already returned the session's
/// messages to their groups.
fn has_returned_messages(locked: &mut Locked<'_>, row: Option<&SessionRow>) -> bool {
    let both = locked.session().as_ref().zip(row);
    both.is_some_and(|(session, row)| session.epoch == row.epoch && session.group_messages_returned)
}

/// Prepares to end a session after its preliminary claim: closes its connection, publishes its
/// Will, and returns its messages to its groups.
async fn prepare_to_end_session(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    ClaimResult { before, mut after, .. }: ClaimResult,
) {
    if let Some(before) = before.clone() {
        after.pending_wills = before.wills_after_claim(false, clock::wall_ms());
    }
    complete_offline(context, client_id, locked, before, after);
    let Some(session) = locked.session() else { return };
    if !session.pending_wills.is_empty() {
        lifecycle::store(context, client_id, session);
    }
    groups::return_messages(context, client_id, session).await;
}

/// Waits until the client is no longer connected to another node or the deadline passes, then
/// returns the session's row.
///
/// If the client has just sent a DISCONNECT to that node, this packet determines what happens to
/// the Will and the session (MQTT-3.14.4-3), but that node may not have written the updated session
/// row to the log yet.
async fn wait_for_disconnect(
    directory: &Directory,
    client_id: &ClientId,
    deadline: Instant,
) -> Option<SessionRow> {
    loop {
        let known = directory.get(client_id);
        let is_connected = known.as_ref().is_some_and(|row| directory.is_connected_elsewhere(row));
        if !is_connected || Instant::now() >= deadline {
            return known;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Moves the messages of the `ended` session back to their shared groups. `after` is the claim that
/// ended the session. This must happen before the new session uses the queue. Messages that are not
/// returned in time are counted as lost.
async fn return_group_messages(
    context: &Arc<Context>,
    client_id: &ClientId,
    ended: Option<&SessionRow>,
    after: &SessionRow,
    deadline: Instant,
) {
    let Some(ended) = ended else { return };
    let returned = groups::return_messages_of_ended_session(context, client_id, ended, after.epoch);
    drop(timeout_at(deadline, returned).await);
}

/// Handles a claim that was stored after its caller stopped waiting for it. The session stays on
/// this node with its client offline, or ends if the claim exceeds a limit.
pub(super) async fn finish_abandoned(
    context: &Arc<Context>,
    directory: &Directory,
    client_id: &ClientId,
) {
    let mut locked = context.registry.lock(client_id).await;
    let Some(result) = directory.take_abandoned_claim(client_id) else { return };
    let ClaimResult { before, after, was_member, exceeded_limit } = result;
    if was_member && !has_returned_messages(&mut locked, before.as_ref()) {
        let deadline = Instant::now() + context.config.claim_timeout;
        return_group_messages(context, client_id, before.as_ref(), &after, deadline).await;
    }
    let finish = if exceeded_limit.is_some() { withdraw } else { complete_offline };
    finish(context, client_id, &mut locked, before, after);
}

/// Returns the session before the claim: from this node's memory if it is current, otherwise from
/// its row.
fn take_previous(
    context: &Context,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    before: Option<SessionRow>,
) -> Option<Session> {
    let known = locked.session().as_ref().map(|session| session.epoch);
    if known.is_some() && known == before.as_ref().map(|row| row.epoch) {
        return locked.session().take();
    }
    lifecycle::leave_to_other_node(context, client_id, locked);
    before.map(|row| session_of_other_node(context, client_id, row))
}

/// Uses a row from the log to rebuild a session that another node owned.
pub(super) fn session_of_other_node(
    context: &Context,
    client_id: &ClientId,
    row: SessionRow,
) -> Session {
    if row.will.is_some() {
        metrics::LAST_WILL_CLIENTS.inc();
    }
    let session = context.existing_session(row);
    let mut exchanges = session.inbound_state.exchanges();
    for id in context.dedup.open_exchanges_of(client_id, session.incarnation) {
        // The QoS 2 message is in the log. But if it has the RETAIN flag, the row for the retained
        // message may not have been stored.
        exchanges.set(id, ExchangeState::InDoubt);
    }
    drop(exchanges);
    session
}

/// Completes a stored claim without a connection, for example because the CONNECT has failed. The
/// session then belongs to this node, and its client is offline.
fn complete_offline(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    before: Option<SessionRow>,
    mut after: SessionRow,
) {
    let resumes = before.as_ref().is_some_and(|old| old.incarnation == after.incarnation);
    let old = take_previous(context, client_id, locked, before);
    after.offline_since_ms = Some(clock::wall_ms());
    // The client has not received CONNACK, so its Will was not accepted.
    after.will = None;
    let mut session = context.existing_session(after);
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

/// Withdraws a claim that exceeds a limit. This ends the session, along with any session that
/// existed before the claim.
fn withdraw(
    context: &Arc<Context>,
    client_id: &ClientId,
    locked: &mut Locked<'_>,
    before: Option<SessionRow>,
    mut after: SessionRow,
) {
    after.expiry_s = 0;
    complete_offline(context, client_id, locked, before, after);
}
