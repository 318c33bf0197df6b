//! Claims the session of a client for its new connection (docs/decisions/018).
//!
//! A *claim* is the session's row with the new connection as its owner. It is stored before the
//! client's older connection is closed, and before CONNACK is sent.

use std::sync::Arc;

use sluice_delivery::{Outbox, SlotView};
use sluice_mqtt::codec::{Connack, Packet};
use sluice_mqtt::{ClientId, ProtocolVersion, ReasonCode};
use sluice_storage::{
    AppendOutcome, Durability, QueueKey, QueueState, Row, StorageError, pending_append,
};
use sluice_telemetry::{Throttle, clock, metrics, task};
use tokio::time::{Instant, timeout_at};

use super::conn::{Conn, EndReason};
use super::context::Context;
use super::registry::{Deadlines, Locked, Session, StoredClaim, memory_of};
use super::request::ConnectRequest;
use super::session_counter::SessionPermit;
use super::session_index::ExceededLimit;
use super::{cluster_claim, groups, lifecycle, rows, wills};

// Rate limits for log lines about rejected clients.
static MEMORY_LOG: Throttle = Throttle::per_minute();
static PLAN_LOG: Throttle = Throttle::per_minute();
static QUEUE_LOG: Throttle = Throttle::per_minute();

/// Claims the session after all earlier claims of the same client. When this returns, CONNACK is in
/// the outbox of the new connection.
pub(super) async fn claim(
    context: &Arc<Context>,
    request: ConnectRequest,
    connack: Connack,
) -> Result<Arc<Conn>, ReasonCode> {
    let client_id = request.client_id.clone();
    let deadlines = Deadlines::from_now(&context.config);
    let claimed = match timeout_at(deadlines.claim, context.claim_order.next(&client_id)).await {
        Ok(_turn) => claim_in_turn(context, request, connack, deadlines).await,
        Err(_) => Err(ReasonCode::ServerUnavailable),
    };
    match &claimed {
        Ok(_) => context.rejections.reset(),
        Err(ReasonCode::ServerUnavailable) => context.rejections.record(&client_id),
        Err(_) => {}
    }
    claimed
}

/// The steps have the same numbers as in ARCHITECTURE.md, "All steps of a CONNECT".
async fn claim_in_turn(
    context: &Arc<Context>,
    request: ConnectRequest,
    connack: Connack,
    deadlines: Deadlines,
) -> Result<Arc<Conn>, ReasonCode> {
    // Step 8: lock the session, and check the limits on the number of sessions.
    let mut locked = lock(context, &request, deadlines).await?;
    let permits = Permits::acquire(context, &request, locked.session().as_ref())?;

    // Step 9: store the claim. From here on, the older connection appends nothing to the log.
    let claim = match &context.directory {
        // The session directory exists only in a cluster.
        None => store_claim(context, &mut locked, &request, deadlines.claim).await?,
        Some(directory) => {
            cluster_claim::claim(context, directory, &mut locked, &request, deadlines).await?
        }
    };

    // Step 10: give the session to the new connection, and close the older one.
    let owner = take_over(context, &mut locked, &request, claim, permits);

    // Step 11: put CONNACK into the outbox, and then let messages reach it.
    start_delivery(context, &mut locked, &request, owner, connack).await
}

/// The permits that count a session towards the node's limits for as long as the session exists.
struct Permits {
    session: Arc<SessionPermit>,
    application: Option<Arc<SessionPermit>>,
}

impl Permits {
    fn acquire(
        context: &Context,
        request: &ConnectRequest,
        known: Option<&Session>,
    ) -> Result<Self, ReasonCode> {
        Ok(Self {
            session: session_permit(context, request, known)?,
            application: application_permit(context, request, known)?,
        })
    }
}

/// The connection that has taken over a session.
struct NewOwner {
    conn: Arc<Conn>,
    /// The session as the dispatcher will see it.
    view: SlotView,
    session_present: bool,
}

/// Replaces the old session, closes its connection, and publishes the Wills that are due.
fn take_over(
    context: &Arc<Context>,
    locked: &mut Locked<'_>,
    request: &ConnectRequest,
    StoredClaim { old, row, stored }: StoredClaim,
    permits: Permits,
) -> NewOwner {
    let client_id = &request.client_id;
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
    let session = locked.session().insert(Session {
        conn: Some(Arc::clone(&conn)),
        grant: request.grant.clone(),
        inbound_state,
        stored,
        ..Session::new(row, permits.session, application_permit)
    });
    session.update_memory_use(client_id);
    if old.as_ref().is_some_and(|old| wills::inherit(session, old)) {
        lifecycle::store(context, client_id, session);
    }
    lifecycle::displace(context, client_id, old, session_present);
    lifecycle::publish_wills(context, client_id, session);
    let view = SlotView { incarnation, persistent, application, outbox: Some(outbox) };
    NewOwner { conn, view, session_present }
}

/// Puts CONNACK into the outbox, and connects the outbox to the dispatcher and to the session's
/// queue.
async fn start_delivery(
    context: &Arc<Context>,
    locked: &mut Locked<'_>,
    request: &ConnectRequest,
    NewOwner { conn, view, session_present }: NewOwner,
    mut connack: Connack,
) -> Result<Arc<Conn>, ReasonCode> {
    let client_id = &request.client_id;
    let incarnation = conn.incarnation;
    let epoch = conn.epoch;
    let queue = view.persistent.then(|| QueueKey::of(client_id, view.application));
    let Ok(opened) = open_before_connack(context, queue.as_ref(), incarnation, epoch).await else {
        abandon_claim(context, client_id, locked);
        return Err(ReasonCode::ServerUnavailable);
    };

    if request.will.is_some() {
        metrics::LAST_WILL_CLIENTS.inc();
    }
    context.registry.add_connection(&conn);
    context.update_group_gauge(&conn);
    // MQTT-3.2.2-2: in MQTT 3.1, CONNACK has no Session Present flag.
    connack.session_present = session_present && request.settings.version != ProtocolVersion::V31;
    // CONNACK must be in the outbox before routing adds messages to it.
    conn.outbox.control(&Packet::Connack(Box::new(connack)));
    attach_to_routing(context, client_id, view);
    groups::client_connected(context, client_id);
    if let Some(queue) = queue {
        attach_queue(context, &conn, queue, incarnation, opened).await;
    }
    if context.directory.as_ref().is_some_and(|directory| directory.epoch(client_id) != Some(epoch))
    {
        // Another node has claimed the session before this connection was registered.
        conn.end(EndReason::TakenOver);
    }
    Ok(conn)
}

/// Locks the session after its older connection has handled all received packets. Fails if another
/// identity (user or certificate) owns the session.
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
    context: &Context,
    request: &ConnectRequest,
    known: Option<&Session>,
) -> Result<Arc<SessionPermit>, ReasonCode> {
    let client_id = &request.client_id;
    let bytes = memory_of(client_id, request.will.as_deref());
    let before = match &context.directory {
        Some(directory) => directory.bytes_of(client_id),
        None => known.map_or(0, |known| known.permit.bytes()),
    };
    if bytes.saturating_sub(before) > context.free_bytes() {
        if let Some(suppressed) = MEMORY_LOG.ready() {
            let text = "rejecting new sessions: mqtt.sessions-max-bytes is reached";
            tracing::warn!(suppressed, "{text}");
        }
        return Err(ExceededLimit::Sessions.reject());
    }
    if let Some(known) = known {
        // Do not update the permit's byte count yet, because the claim may still be refused.
        let can_add_will = known.pending_wills.len() < wills::MAX_PENDING_WILLS;
        return can_add_will
            .then(|| Arc::clone(&known.permit))
            .ok_or(ReasonCode::ServerUnavailable);
    }
    let permit = Arc::new(new_session_permit(context, client_id)?);
    permit.set_bytes(bytes);
    Ok(permit)
}

fn new_session_permit(
    context: &Context,
    client_id: &ClientId,
) -> Result<SessionPermit, ReasonCode> {
    if context.directory.as_ref().is_some_and(|directory| directory.epoch(client_id).is_some()) {
        // The session comes from another node, where it was counted.
        return Ok(context.session_counter.acquire());
    }
    if context.config.new_sessions_until_ms.is_some_and(|until_ms| clock::wall_ms() >= until_ms) {
        // The plan is the signed license file (docs/limits.md).
        if let Some(suppressed) = PLAN_LOG.ready() {
            tracing::error!(suppressed, "rejecting new sessions: the plan has expired");
        }
        return Err(ExceededLimit::Sessions.reject());
    }
    let permit = match &context.directory {
        // The limit is enforced when the claim is read from the log. This check only avoids writing
        // claims that would be rejected.
        Some(directory) => {
            (!directory.is_full(ExceededLimit::Sessions)).then(|| context.session_counter.acquire())
        }
        None => context.session_counter.try_acquire(context.config.sessions_limit),
    };
    permit.ok_or_else(|| ExceededLimit::Sessions.reject())
}

/// Like [`session_permit`], for `mqtt.application-clients-limit`. Returns `None` if the session
/// does not belong to an APPLICATION client.
fn application_permit(
    context: &Context,
    request: &ConnectRequest,
    known: Option<&Session>,
) -> Result<Option<Arc<SessionPermit>>, ReasonCode> {
    if let Some(permit) = known.and_then(|known| known.application.clone()) {
        return Ok(Some(permit));
    }
    let resumes = !request.clean_start && known.is_some_and(Session::is_resumable);
    if !request.application || resumes {
        return Ok(None);
    }
    let permit = match &context.directory {
        Some(directory) => {
            let is_counted =
                directory.get(&request.client_id).is_some_and(|row| row.is_application());
            let is_allowed = is_counted || !directory.is_full(ExceededLimit::Applications);
            is_allowed.then(|| context.application_counter.acquire())
        }
        None => context.application_counter.try_acquire(context.config.application_clients_limit),
    };
    permit.map(|permit| Some(Arc::new(permit))).ok_or_else(|| ExceededLimit::Applications.reject())
}

/// Stores the claim on a single node. A cluster uses `cluster_claim::claim` instead.
async fn store_claim(
    context: &Arc<Context>,
    locked: &mut Locked<'_>,
    request: &ConnectRequest,
    deadline: Instant,
) -> Result<StoredClaim, ReasonCode> {
    let client_id = &request.client_id;
    let is_resumed = |old: &Session| !request.clean_start && old.is_resumable();
    let resumes = locked.session().as_ref().is_some_and(is_resumed);
    if let Some(old) = locked.session()
        && timeout_at(deadline, finish_group_returns(context, client_id, old, resumes))
            .await
            .is_err()
    {
        lifecycle::keep_session(context, client_id, locked);
        return Err(ReasonCode::ServerUnavailable);
    }

    let epoch = context.next_epoch();
    let before = locked.session().as_ref().map(|old| old.row(&context.node.0));
    // The incarnation of a new session is the epoch of its first connection.
    let row = request.row(&context.node.0, epoch, epoch).with_application(request.application);
    let row = row.replacing(before, resumes, epoch, clock::wall_ms());
    let mut rows = Vec::new();
    let mut was_stored = false;
    if let Some(old) = locked.session() {
        old.inbound_state.set_appending_epoch(epoch);
        was_stored = old.stored;
        if !resumes {
            rows = lifecycle::subscription_tombstones(context, client_id, old);
        }
    }
    // A session that ends with its connection and has no Wills needs no durable row. In that case,
    // the claim deletes the row of the previous session, if there is one.
    let needs_row =
        row.expiry_s > 0 || resumes || row.will.is_some() || !row.pending_wills.is_empty();
    rows.push(match needs_row || !was_stored {
        true => row.row(client_id),
        false => rows::tombstone(client_id),
    });
    let durability =
        if needs_row || was_stored { Durability::Durable } else { Durability::Relaxed };
    if !store_rows(context, client_id, rows, durability, deadline).await {
        if let Some(old) = locked.session() {
            old.inbound_state.set_appending_epoch(old.epoch);
        }
        lifecycle::keep_session(context, client_id, locked);
        return Err(ReasonCode::ServerUnavailable);
    }
    Ok(StoredClaim { old: locked.session().take(), row, stored: needs_row })
}

/// Returns the messages of shared groups if the `old` session ends. If it is resumed, waits for a
/// return that an earlier CONNECT has started.
async fn finish_group_returns(
    context: &Arc<Context>,
    client_id: &ClientId,
    old: &mut Session,
    resumes: bool,
) {
    if resumes {
        groups::finish_return(old).await;
    } else if groups::must_return_messages(context, client_id, old) {
        // Close the connection first: its client must not acknowledge messages that are returned to
        // the group.
        lifecycle::close_connection(context, client_id, old);
        groups::return_messages(context, client_id, old).await;
    }
}

/// Stores the rows of a claim. Returns `false` if they are not stored, or if that is unknown.
async fn store_rows(
    context: &Arc<Context>,
    client_id: &ClientId,
    rows: Vec<Row>,
    durability: Durability,
    deadline: Instant,
) -> bool {
    let (sink, mut settled) = pending_append();
    context.tables.put(rows, durability, sink, 0);
    match timeout_at(deadline, settled.outcome()).await {
        Ok(AppendOutcome::Stored(_)) => true,
        Ok(AppendOutcome::NotStored) => false,
        Ok(AppendOutcome::InDoubt) | Err(_) => {
            // The failed claim may still be stored later. Once it has settled, overwrite it with
            // the session's current state (docs/decisions/018).
            let context = Arc::clone(context);
            let client_id = client_id.clone();
            task::spawn("late claim", async move {
                settled.outcome().await;
                lifecycle::restore_row(&context, &client_id).await;
            });
            false
        }
    }
}

/// In a cluster, opens the session's queue before CONNACK: the queue is on another server, so
/// opening it can fail. The previous connection has finished its changes to the queue by now.
///
/// The queue is opened only once: opening it again would treat all messages with reserved packet
/// ids as already sent. Returns `None` if there is no queue, or if it is to be opened after
/// CONNACK.
async fn open_before_connack(
    context: &Context,
    queue: Option<&QueueKey>,
    incarnation: u64,
    epoch: u64,
) -> Result<Option<QueueState>, StorageError> {
    let Some(queue) = queue.filter(|_| context.directory.is_some()) else { return Ok(None) };
    let opened = context.queues.open_with_epoch(queue, incarnation, epoch).await;
    if let Err(error) = &opened
        && !matches!(error, StorageError::Fenced)
        && let Some(suppressed) = QUEUE_LOG.ready()
    {
        tracing::warn!(%queue, %error, suppressed, "rejecting client: cannot open its queue");
    }
    opened.map(Some)
}

/// Abandons a stored claim. No CONNACK was sent, so the session is offline, and the Will of this
/// CONNECT does not apply.
fn abandon_claim(context: &Arc<Context>, client_id: &ClientId, locked: &mut Locked<'_>) {
    if let Some(session) = locked.session() {
        session.conn = None;
        session.will = None;
        session.offline_since_ms = Some(clock::steady_ms());
    }
    lifecycle::handle_offline_session(context, client_id, locked, true);
}

fn attach_to_routing(context: &Context, client_id: &ClientId, view: SlotView) {
    if context.directory.is_some() {
        // In a cluster, only the outbox is set here. `table_observer` sets the slot's other fields
        // when it reads the claim from the log.
        if let (Some(slot), Some(outbox)) =
            (context.slots.by_client(client_id.as_str()), view.outbox)
        {
            slot.attach(view.incarnation, outbox);
        }
        return;
    }
    let slot = context.slots.ensure(client_id);
    if slot.is_persistent() != view.persistent {
        context.subscriptions.increase_version();
    }
    slot.set(view);
}

/// Attaches the queue to the outbox, which delivers its messages from now on.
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
