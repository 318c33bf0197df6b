//! Claims the session of a client for its new connection (docs/decisions/018).
//!
//! A *claim* is the session's row with the new connection as its owner. It is stored before the
//! client's older connection is closed, and before CONNACK is sent. This module contains the steps
//! of a CONNECT before and after [`claim_session`], which stores the claim.

use std::sync::Arc;

use sluice_delivery::{Outbox, SessionSnapshot};
use sluice_mqtt::codec::{Connack, Packet};
use sluice_mqtt::{ClientId, ProtocolVersion, ReasonCode};
use sluice_storage::{QueueKey, QueueState, StorageError};
use sluice_telemetry::{Throttle, clock, metrics};
use tokio::time::timeout_at;

use super::claim_store::{ClaimError, ClaimStore};
use super::conn::{Conn, EndReason};
use super::context::Context;
use super::disconnect::EndOnPanic;
use super::ownership::{StoredClaim, claim_session};
use super::registry::{Deadlines, Locked, Session, memory_of};
use super::request::ConnectRequest;
use super::session_counter::SessionPermit;
use super::session_index::SessionLimit;
use super::{background, groups, lifecycle, wills};

// These throttle the log lines about rejected clients.
static MEMORY_LOG: Throttle = Throttle::per_minute();
static PLAN_LOG: Throttle = Throttle::per_minute();
static QUEUE_LOG: Throttle = Throttle::per_minute();

/// Claims the session after all earlier claims of the same client. If this succeeds, CONNACK is in
/// the outbox of the new connection.
pub(crate) async fn claim(
    context: &Arc<Context>,
    request: ConnectRequest,
    connack: Connack,
) -> Result<Arc<Conn>, ReasonCode> {
    let client_id = request.client_id.clone();
    let deadlines = Deadlines::from_now(&context.config);
    let claimed = match timeout_at(deadlines.claim, context.claim_order.lock(&client_id)).await {
        Ok(_guard) => claim_exclusively(context, request, connack, deadlines).await,
        Err(_) => Err(ReasonCode::ServerUnavailable),
    };
    // The readiness check fails if several clients in a row are rejected with Server unavailable.
    match &claimed {
        Ok(_) => context.rejections.reset(),
        Err(ReasonCode::ServerUnavailable) => context.rejections.record(&client_id),
        Err(_) => {}
    }
    claimed
}

/// Claims the session while no other claim of the client runs on this node. The steps have the same
/// numbers as in ARCHITECTURE.md, "All steps of a CONNECT".
async fn claim_exclusively(
    context: &Arc<Context>,
    request: ConnectRequest,
    connack: Connack,
    deadlines: Deadlines,
) -> Result<Arc<Conn>, ReasonCode> {
    // Step 8: lock the session, and check the limits on the number of sessions.
    let mut locked = lock(context, &request, deadlines).await?;
    let permits = Permits::acquire(context, &request, locked.session().as_ref())?;

    // Step 9: store the claim. If this succeeds, the older connection can no longer append.
    let mut row = request.claim_row(&context.node.0);
    if context.is_cluster() {
        row.client = Some(Box::new(request.client_details()));
    }
    let claim = claim_session(context, &request.client_id, &mut locked, row, deadlines)
        .await
        .map_err(ClaimError::reject)?;

    // Step 10: give the session to the new connection, and close the older one.
    let owner = take_over(context, &mut locked, &request, claim, permits);

    // Step 11: put CONNACK into the outbox, and then start delivering messages.
    start_delivery(context, &mut locked, &request, owner, connack).await
}

/// The permits that count a session towards the node's limits for as long as the session exists.
struct Permits {
    session: Arc<SessionPermit>,
    application: Option<Arc<SessionPermit>>,
}

impl Permits {
    fn acquire(
        context: &Arc<Context>,
        request: &ConnectRequest,
        existing: Option<&Session>,
    ) -> Result<Self, ReasonCode> {
        Ok(Self {
            session: session_permit(context, request, existing)?,
            application: application_permit(context, request, existing)?,
        })
    }
}

/// The connection that has taken over a session.
struct NewOwner {
    conn: Arc<Conn>,
    /// The state that the dispatcher needs to deliver messages to the session.
    snapshot: SessionSnapshot,
    session_present: bool,
    end_on_panic: EndOnPanic,
}

/// Replaces the old session, closes its connection, and publishes the Wills that are due.
fn take_over(
    context: &Arc<Context>,
    locked: &mut Locked<'_>,
    request: &ConnectRequest,
    StoredClaim { mut old, row, has_durable_row }: StoredClaim,
    permits: Permits,
) -> NewOwner {
    let client_id = &request.client_id;
    if let Some(old) = &mut old
        && context.is_cluster()
        && old.grant.is_none()
        && old.owner.is_some()
        && old.owner == row.owner
    {
        // This node does not know the permissions of a session from another node. Check its Will
        // against those of the new connection, which has the same identity (`owner`).
        old.grant.clone_from(&request.grant);
    }
    let incarnation = row.incarnation;
    let resumed = old.as_ref().filter(|old| old.incarnation == incarnation);
    let session_present = resumed.is_some();
    let inbound_state = resumed.map(|old| Arc::clone(&old.inbound_state)).unwrap_or_default();
    inbound_state.set_appending_epoch(row.epoch);

    let application = row.is_application();
    if application != request.application && request.expiry_s > 0 {
        let text = "client type changed; the existing session keeps its type until a clean start";
        tracing::info!(%client_id, application, "{text}");
    }
    let application_permit = application.then(|| {
        permits.application.unwrap_or_else(|| Arc::new(context.application_counter.acquire()))
    });
    let outbox = Outbox::new(
        request.settings.clone(),
        Arc::clone(&context.delivery),
        Arc::clone(&context.queues),
    );
    // A resumed session keeps its queue even if its new expiry interval is 0, because the queued
    // messages must still be delivered.
    let persistent = request.expiry_s > 0 || session_present;
    let conn =
        Conn::new(request, &row, persistent, Arc::clone(&outbox), Arc::clone(&inbound_state));
    let conn = Arc::new(conn);
    let end_on_panic = EndOnPanic::new(context, &conn);
    let session = locked.session().insert(Session {
        conn: Some(Arc::clone(&conn)),
        grant: request.grant.clone(),
        inbound_state,
        has_durable_row,
        ..Session::new(row, permits.session, application_permit)
    });
    session.update_memory_use(client_id);
    if old.as_ref().is_some_and(|old| wills::inherit(session, old)) {
        lifecycle::store(context, client_id, session);
    }
    lifecycle::displace(context, client_id, old, session_present);
    wills::retry_now(context, session);
    lifecycle::publish_wills(context, client_id, session);
    let snapshot = SessionSnapshot { incarnation, persistent, application, outbox: Some(outbox) };
    NewOwner { conn, snapshot, session_present, end_on_panic }
}

/// Puts CONNACK into the outbox, and connects the outbox to the dispatcher and to the session's
/// queue.
async fn start_delivery(
    context: &Arc<Context>,
    locked: &mut Locked<'_>,
    request: &ConnectRequest,
    NewOwner { conn, snapshot, session_present, end_on_panic: _end_on_panic }: NewOwner,
    mut connack: Connack,
) -> Result<Arc<Conn>, ReasonCode> {
    let client_id = &request.client_id;
    let incarnation = conn.incarnation;
    let epoch = conn.epoch;
    let queue = snapshot.persistent.then(|| QueueKey::of(client_id, snapshot.application));
    let store = ClaimStore::new(context, client_id);
    let remote_queue = queue.as_ref().filter(|_| store.has_remote_queues());
    let Ok(opened) = open_before_connack(context, remote_queue, incarnation, epoch).await else {
        abandon_claim(context, client_id, locked);
        return Err(ReasonCode::ServerUnavailable);
    };

    if request.will.is_some() {
        metrics::LAST_WILL_CLIENTS.inc();
    }
    context.registry.add_connection(&conn);
    context.update_group_gauge(&conn);
    // Set Session Present (MQTT-3.2.2-2), except in MQTT 3.1, which has no such flag.
    connack.session_present = session_present && request.settings.version != ProtocolVersion::V31;
    // CONNACK must be in the outbox before routing adds messages to it.
    conn.outbox.control(&Packet::Connack(Box::new(connack)));
    store.attach_to_routing(snapshot);
    groups::client_connected(context, client_id);
    if let Some(queue) = queue {
        attach_queue(context, &conn, queue, incarnation, opened).await;
    }
    if store.is_claimed_elsewhere(epoch) {
        // Another node has claimed the session before this connection was registered.
        conn.end(EndReason::TakenOver);
    }
    // Permission changes are applied only to registered connections, so this one has missed any
    // change during its handshake. This check must follow `add_connection`.
    background::end_if_not_permitted(context, &conn, &context.security.enabled_providers());
    Ok(conn)
}

/// Gives the older connection time to handle the packets that it has received, and then locks the
/// session. Fails if another identity (user or certificate) owns the session.
async fn lock<'a>(
    context: &'a Context,
    request: &ConnectRequest,
    deadlines: Deadlines,
) -> Result<Locked<'a>, ReasonCode> {
    let locked = context.registry.lock_after_read(&request.client_id, request.owner(), deadlines);
    let locked = timeout_at(deadlines.claim, locked).await;
    let mut locked = locked.map_err(|_| ReasonCode::ServerUnavailable)?;
    let session = locked.session().as_ref();
    if session.is_some_and(|old| old.belongs_to_another_user(request.owner())) {
        return Err(ReasonCode::NotAuthorized);
    }
    Ok(locked)
}

/// Returns the permit of the existing session, or one for a new session if the limits allow it.
fn session_permit(
    context: &Arc<Context>,
    request: &ConnectRequest,
    existing: Option<&Session>,
) -> Result<Arc<SessionPermit>, ReasonCode> {
    let client_id = &request.client_id;
    let bytes = memory_of(client_id, request.will.as_deref());
    let store = ClaimStore::new(context, client_id);
    let existing_bytes = store.session_bytes(existing);
    if bytes.saturating_sub(existing_bytes) > context.free_bytes() {
        if let Some(suppressed) = MEMORY_LOG.ready() {
            let text = "rejecting new sessions: mqtt.sessions-max-bytes is reached";
            tracing::warn!(suppressed, "{text}");
        }
        return Err(SessionLimit::Sessions.reject());
    }
    if let Some(existing) = existing {
        // Do not update the permit's byte count yet, because the claim may still be refused. The
        // list of pending Wills needs a free slot, because the take-over may add the older
        // connection's Will to it.
        let can_add_will = existing.pending_wills.len() < wills::MAX_PENDING_WILLS;
        return can_add_will
            .then(|| Arc::clone(&existing.permit))
            .ok_or(ReasonCode::ServerUnavailable);
    }
    if context.config.new_sessions_until_ms.is_some_and(|until_ms| clock::wall_ms() >= until_ms)
        && !store.is_counted_elsewhere(SessionLimit::Sessions)
    {
        // The plan is the signed license file (docs/limits.md).
        if let Some(suppressed) = PLAN_LOG.ready() {
            tracing::error!(suppressed, "rejecting new sessions: the plan has expired");
        }
        return Err(SessionLimit::Sessions.reject());
    }
    let permit = store.acquire_permit(SessionLimit::Sessions)?;
    permit.set_bytes(bytes);
    Ok(permit)
}

/// Like [`session_permit`], for `mqtt.application-clients-limit`. Reuses the permit of the existing
/// session, if it has one. Otherwise, returns `None` if the client is a DEVICE client or resumes
/// the session, because a resumed session keeps its type.
fn application_permit(
    context: &Arc<Context>,
    request: &ConnectRequest,
    existing: Option<&Session>,
) -> Result<Option<Arc<SessionPermit>>, ReasonCode> {
    if let Some(permit) = existing.and_then(|existing| existing.application.clone()) {
        return Ok(Some(permit));
    }
    let resumes = !request.clean_start && existing.is_some_and(Session::is_resumable);
    if !request.application || resumes {
        return Ok(None);
    }
    let store = ClaimStore::new(context, &request.client_id);
    store.acquire_permit(SessionLimit::Applications).map(Some)
}

/// In a cluster, opens the session's queue before CONNACK. The queue is on another server, so
/// opening it can fail, and CONNACK must then refuse the client. The previous connection has
/// finished its changes to the queue by now.
///
/// The queue is opened only once: opening it again would treat all messages with reserved packet
/// IDs as already sent. Returns `None` if `queue` is `None`.
async fn open_before_connack(
    context: &Context,
    queue: Option<&QueueKey>,
    incarnation: u64,
    epoch: u64,
) -> Result<Option<QueueState>, StorageError> {
    let Some(queue) = queue else { return Ok(None) };
    let opened = context.queues.open_with_epoch(queue, incarnation, epoch).await;
    if let Err(error) = &opened
        && !matches!(error, StorageError::Fenced)
        && let Some(suppressed) = QUEUE_LOG.ready()
    {
        tracing::warn!(%queue, %error, suppressed, "rejecting client: cannot open its queue");
    }
    opened.map(Some)
}

/// Marks the session as offline when the client is refused after its claim was stored. The
/// connection was never accepted, so the Will of this CONNECT is discarded.
fn abandon_claim(context: &Arc<Context>, client_id: &ClientId, locked: &mut Locked<'_>) {
    if let Some(session) = locked.session() {
        session.conn = None;
        session.will = None;
        session.offline_since_ms = Some(clock::steady_ms());
    }
    let row_changed = true;
    lifecycle::handle_offline_session(context, client_id, locked, row_changed);
}

/// Attaches the queue to the outbox, which delivers its messages from now on. `opened` is the state
/// of the queue if [`open_before_connack`] has already opened it.
async fn attach_queue(
    context: &Context,
    conn: &Conn,
    queue: QueueKey,
    incarnation: u64,
    opened: Option<QueueState>,
) {
    let state = match opened {
        Some(state) => Ok(state),
        None => context.queues.open_with_epoch(&queue, incarnation, conn.epoch).await,
    };
    match state {
        Ok(state) => conn.outbox.attach_queue(queue, &state),
        // A newer connection has opened the queue.
        Err(StorageError::Fenced) => conn.end(EndReason::TakenOver),
        Err(error) => {
            let client = &conn.client_id;
            tracing::warn!(%client, %error, "closing connection: cannot open its queue");
            conn.end(EndReason::StorageFailed);
        }
    }
}
