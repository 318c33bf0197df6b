//! Claims the session of a client for its new connection (docs/decisions/018).
//!
//! A *claim* is the session's row with the new connection as its owner. It is stored before the
//! client's older connection is closed, and before CONNACK is sent. This module contains the steps
//! of a CONNECT before and after [`Claims::claim_session`], which stores the claim.

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::{DeliveryConfig, Outbox, SessionSnapshot};
use sluice_mqtt::codec::{Connack, Packet};
use sluice_mqtt::{ClientId, ProtocolVersion, ReasonCode};
use sluice_routing::Subscriptions;
use sluice_security::Security;
use sluice_storage::facts::Journal;
use sluice_storage::{Epoch, NodeId, SessionQueues};
use sluice_telemetry::{Throttle, metrics, task};
use sluice_tenants::Quota;
use tokio::time::{Instant, timeout, timeout_at};

use super::admission::{Admission, Permit, TARGET};
use super::attempt::Attempt;
use super::eviction::Eviction;
use super::order::ClaimOrder;
use super::protocol::{Claims, StoredClaim};
use super::queue::QueueOpener;
use super::store::{ClaimError, ClaimStore};
use crate::client::conn::{Conn, EndReason};
use crate::client::inbound_state::InboundState;
use crate::client::permissions::end_if_not_permitted;
use crate::client::request::ConnectRequest;
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::engine::Engine;
use crate::lifecycle::groups::GroupMembers;
use crate::lifecycle::panic::EndOnPanic;
use crate::lifecycle::transitions::Lifecycle;
use crate::lifecycle::wills::{inherit_wills, note_discarded_will};
use crate::limits::{Permits, SessionLimits};
use crate::readiness::Rejections;
use crate::state::counter::SessionLimit;
use crate::state::deadlines::Deadlines;
use crate::state::registry::{Locked, Registry};
use crate::state::session::Session;

/// Longer than most clients wait, because a refused client comes back, and each attempt costs time.
const MAX_WAIT: Duration = Duration::from_secs(30);

static BUSY_LOG: Throttle = Throttle::per_minute();

/// A CONNECT that may claim its session now.
pub(crate) struct Turn {
    permit: Permit,
    waited: Duration,
}

/// The connection that has taken over a session.
struct NewOwner {
    conn: Arc<Conn>,
    /// The state that the dispatcher needs to deliver messages to the session.
    snapshot: SessionSnapshot,
    session_present: bool,
    end_on_panic: EndOnPanic,
}

pub(crate) enum ConnectError {
    Quota(Quota),
    /// The CONNECT did not get its turn.
    Busy,
    /// See [`ClaimError::Overtaken`].
    Overtaken,
    Other(ReasonCode),
}

impl From<ClaimError> for ConnectError {
    /// An exceeded limit is counted in the metrics.
    fn from(error: ClaimError) -> Self {
        match error {
            ClaimError::Unavailable => Self::Other(ReasonCode::ServerUnavailable),
            ClaimError::AnotherUser => Self::Other(ReasonCode::NotAuthorized),
            ClaimError::Overtaken => Self::Overtaken,
            ClaimError::Limit(limit) => Self::Other(limit.reject()),
        }
    }
}

/// Turns a validated CONNECT into a connection that owns its session.
pub(crate) struct Connector {
    config: Config,
    node: NodeId,
    admission: Arc<Admission>,
    order: ClaimOrder,
    store: Arc<dyn ClaimStore>,
    engine: Arc<dyn Engine>,
    registry: Arc<Registry>,
    lifecycle: Arc<Lifecycle>,
    members: Arc<GroupMembers>,
    rejections: Arc<Rejections>,
    claims: Arc<Claims>,
    session_limits: SessionLimits,
    delivery: Arc<DeliveryConfig>,
    queues: Arc<dyn SessionQueues>,
    journal: Journal,
    opener: Arc<QueueOpener>,
    eviction: Eviction,
    security: Arc<Security>,
    subscriptions: Arc<Subscriptions>,
}

impl Connector {
    pub(crate) fn new(
        dependencies: &Dependencies,
        claims: &Arc<Claims>,
        engine: &Arc<dyn Engine>,
        registry: &Arc<Registry>,
        lifecycle: &Arc<Lifecycle>,
        members: &Arc<GroupMembers>,
        rejections: &Arc<Rejections>,
    ) -> Self {
        Self {
            config: dependencies.config.clone(),
            node: dependencies.node.clone(),
            admission: Admission::new(),
            order: ClaimOrder::default(),
            store: Arc::clone(claims.store()),
            engine: Arc::clone(engine),
            registry: Arc::clone(registry),
            lifecycle: Arc::clone(lifecycle),
            members: Arc::clone(members),
            rejections: Arc::clone(rejections),
            claims: Arc::clone(claims),
            session_limits: SessionLimits::new(dependencies, engine, &registry.quotas().shares),
            delivery: Arc::clone(&dependencies.delivery),
            queues: Arc::clone(&dependencies.queues.session),
            journal: dependencies.journal.clone(),
            opener: QueueOpener::new(dependencies, engine.has_remote_queues(), members),
            eviction: Eviction::new(dependencies, registry, engine, lifecycle),
            security: Arc::clone(&dependencies.security),
            subscriptions: Arc::clone(&dependencies.subscriptions),
        }
    }

    /// Waits for the rate of the client's tenant, and then until this node can take another client.
    /// `gone` completes when the client has given up.
    pub(crate) async fn wait_for_turn(
        &self,
        request: &ConnectRequest,
        gone: impl Future<Output = ()>,
    ) -> Result<Turn, ConnectError> {
        if let Some(tenant) = request.tenant() {
            let turn = self.registry.quotas().admit_connect(tenant, &request.client_id);
            turn.await.map_err(ConnectError::Quota)?;
        }
        if let Some(permit) = self.admission.try_enter() {
            return Ok(Turn { permit, waited: Duration::ZERO });
        }
        let arrived = Instant::now();
        let permit = tokio::select! {
            biased;
            () = gone => None,
            permit = timeout(MAX_WAIT, self.enter_unless_overtaken(request)) => permit.ok().flatten(),
        };
        let waited = arrived.elapsed();
        if waited > self.config.claim_timeout
            && let Some(suppressed) = BUSY_LOG.ready()
        {
            tracing::warn!(?waited, suppressed, "clients connect faster than this node takes them");
        }
        permit.map(|permit| Turn { permit, waited }).ok_or(ConnectError::Busy)
    }

    /// A client may try again while its first CONNECT waits. That one must not displace the second.
    async fn enter_unless_overtaken(&self, request: &ConnectRequest) -> Option<Permit> {
        let before = self.newest_epoch(&request.client_id).await;
        let tenant = request.tenant().map(|tenant| tenant.name().clone());
        let permit = self.admission.enter(tenant).await;
        let after = self.newest_epoch(&request.client_id).await;
        (after.is_none() || after == before).then_some(permit)
    }

    /// Waits for a claim that is in progress on this node.
    async fn newest_epoch(&self, client_id: &ClientId) -> Option<Epoch> {
        let mut locked = self.registry.lock(client_id).await;
        let local = locked.session().as_ref().map(|session| session.epoch);
        self.engine.shared_row(client_id).map(|row| row.epoch).or(local)
    }

    /// Claims the session after all earlier claims of the same client. If this succeeds, CONNACK is
    /// in the outbox of the new connection.
    pub(crate) async fn claim(
        &self,
        request: ConnectRequest,
        connack: Connack,
        Turn { permit, waited }: Turn,
        attempt: Attempt<'_>,
    ) -> Result<Arc<Conn>, ConnectError> {
        let client_id = request.client_id.clone();
        let deadlines = Deadlines::from_now(&self.config).after_waiting(waited);
        // The claims of one client run one by one, and must not hold many permits meanwhile.
        let permit = (!self.order.has_claim(&client_id)).then_some(permit);
        let claimed = match timeout_at(deadlines.claim, self.order.lock(&client_id)).await {
            Ok(None) => return Err(ConnectError::Busy),
            Ok(Some(_guard)) => {
                let admitted = self.registry.quotas().admit_client(&client_id);
                let _reserved = admitted.map_err(ConnectError::Quota)?;
                self.claim_exclusively(request, connack, attempt, deadlines).await
            }
            Err(_) => Err(ConnectError::Other(ReasonCode::ServerUnavailable)),
        };
        // The readiness check fails if several clients in a row are rejected with Server
        // unavailable.
        match &claimed {
            Ok(_) => self.rejections.reset(),
            Err(ConnectError::Other(ReasonCode::ServerUnavailable)) => {
                self.rejections.record(&client_id)
            }
            Err(_) => {}
        }
        match (&claimed, permit) {
            (Ok(conn), Some(permit)) if !conn.is_attached() => {
                let conn = Arc::clone(conn);
                task::spawn("admission", async move {
                    drop(timeout(TARGET, conn.attached()).await);
                    permit.finish();
                });
            }
            (Ok(_) | Err(ConnectError::Other(ReasonCode::ServerUnavailable)), Some(permit)) => {
                permit.finish();
            }
            _ => {}
        }
        claimed
    }

    /// Claims the session while no other claim of the client runs on this node. The steps have the
    /// same numbers as in the crate documentation, "Steps of a CONNECT".
    async fn claim_exclusively(
        &self,
        request: ConnectRequest,
        connack: Connack,
        attempt: Attempt<'_>,
        deadlines: Deadlines,
    ) -> Result<Arc<Conn>, ConnectError> {
        // Step 8: lock the session, and check the limits on the number of sessions.
        let mut locked = self.lock(&request, deadlines).await.map_err(ConnectError::Other)?;
        let permits = self.session_limits.acquire(&request, locked.session().as_ref());
        let permits = permits.map_err(ConnectError::Other)?;

        // Step 9: store the claim. If this succeeds, the older connection can no longer append.
        let mut claim = request.claim(&self.node.0);
        if let Some(tenant) = request.tenant() {
            let current = self.store.current_row(&request.client_id, locked.session().as_ref());
            let resumed = current.filter(|row| claim.would_resume(row));
            let limit = self.registry.quotas().queue_limit(tenant, &request.client_id, resumed);
            claim = claim.with_queue_limit(Box::pin(limit).await);
        }
        let claim = self.store.prepare_claim(claim, locked.session().as_ref(), Some(&request));
        let connected_ms = claim.connected_ms();
        let reporter = self.lifecycle.reporter();
        let claim = claim.with_report(reporter.connecting(&request, connected_ms));
        if let Some(Session { conn: Some(older), report, .. }) = locked.session() {
            reporter.watch(older, report);
        }
        let claim = self
            .claims
            .claim_session(&request.client_id, &mut locked, claim, attempt, deadlines)
            .await?;

        // Step 10: give the session to the new connection, and close the older one.
        let owner = self.take_over(&mut locked, &request, claim, permits, connected_ms);

        // Step 11: put CONNACK into the outbox, and then start delivering messages.
        Ok(self.start_delivery(&mut locked, &request, owner, connack).await)
    }

    /// Replaces the old session, closes its connection, and publishes the Wills that are due.
    fn take_over(
        &self,
        locked: &mut Locked<'_>,
        request: &ConnectRequest,
        StoredClaim { old, row, has_durable_row }: StoredClaim,
        permits: Permits,
        connected_ms: u64,
    ) -> NewOwner {
        let client_id = &request.client_id;
        let incarnation = row.incarnation;
        let resumed = old.as_ref().filter(|old| old.incarnation == incarnation);
        let session_present = resumed.is_some();
        let inbound_state = match resumed {
            Some(old) => Arc::clone(&old.inbound_state),
            None => Arc::new(InboundState::with_exchanges([])),
        };
        inbound_state.set_appending_epoch(row.epoch);

        let application = row.is_application();
        if application != request.application && request.expiry_s > 0 {
            let text =
                "client type changed; the existing session keeps its type until a clean start";
            tracing::info!(%client_id, application, "{text}");
        }
        let application_permit = application.then(|| {
            permits.application.unwrap_or_else(|| {
                Arc::new(self.registry.counter(SessionLimit::Applications).acquire(client_id))
            })
        });
        let outbox = Outbox::with_journal(
            request.settings.clone(),
            Arc::clone(&self.delivery),
            Arc::clone(&self.queues),
            Some(self.journal.clone()),
        );
        // A resumed session keeps its queue even if its new expiry interval is 0, because the
        // queued messages must still be delivered.
        let persistent = request.expiry_s > 0 || session_present;
        let mut conn =
            Conn::new(request, &row, persistent, Arc::clone(&outbox), Arc::clone(&inbound_state));
        conn.connected_ms = connected_ms;
        let conn = Arc::new(conn);
        let end_on_panic = EndOnPanic::new(&self.lifecycle, &conn);
        let session = locked.session().insert(Session {
            conn: Some(Arc::clone(&conn)),
            grant: request.grant.clone(),
            inbound_state,
            has_durable_row,
            ..Session::new(row, permits.session, application_permit)
        });
        session.update_memory_use(client_id);
        if old.as_ref().is_some_and(|old| inherit_wills(client_id, session, old, &self.security)) {
            self.engine.store(client_id, session);
        }
        if let Some(old) = &old {
            note_discarded_will(client_id, session, old, &self.security, &self.journal);
        }
        self.lifecycle.displace(client_id, old, session_present);
        self.lifecycle.publish_wills_now(client_id, session);
        let snapshot =
            SessionSnapshot { incarnation, persistent, application, outbox: Some(outbox) };
        NewOwner { conn, snapshot, session_present, end_on_panic }
    }

    /// Puts CONNACK into the outbox, and connects the outbox to the dispatcher and to the session's
    /// queue.
    async fn start_delivery(
        &self,
        locked: &mut Locked<'_>,
        request: &ConnectRequest,
        NewOwner { conn, snapshot, session_present, end_on_panic: _end_on_panic }: NewOwner,
        mut connack: Connack,
    ) -> Arc<Conn> {
        let client_id = &request.client_id;
        if request.will.is_some() {
            metrics::LAST_WILL_CLIENTS.inc();
        }
        self.registry.add_connection(&conn);
        self.members.update_group_gauge(&conn);
        // Set Session Present (MQTT-3.2.2-2), except in MQTT 3.1, which has no such flag.
        connack.session_present =
            session_present && request.settings.version != ProtocolVersion::V31;
        if session_present {
            conn.outbox.set_former_filters(self.subscriptions.former(client_id));
            for (filter, requested) in self.subscriptions.rewritten(client_id) {
                conn.outbox.set_requested_filter(&filter, Some(requested));
            }
        }
        // CONNACK must be in the outbox before routing adds messages to it.
        conn.outbox.control(&Packet::Connack(Box::new(connack)));
        self.store.attach_to_routing(client_id, snapshot);
        self.members.client_connected(client_id);
        if conn.persistent {
            let has_left_group = locked.session().as_ref().is_some_and(|new| new.has_left_group);
            self.opener.attach(&conn, has_left_group).await;
        }
        if let Some(session) = locked.session() {
            self.lifecycle.report_connect(&conn, session).await;
        }
        if self.engine.is_superseded(client_id, conn.epoch) {
            // Another node has claimed the session before this connection was registered.
            conn.end(EndReason::TakenOver);
        }
        // Permission changes are applied only to registered connections, so this one has missed any
        // change during its handshake. This check must follow `add_connection`.
        end_if_not_permitted(&self.security, &conn);
        conn
    }

    /// Gives the older connection time to handle the packets that it has received, and then locks
    /// the session. Fails if another identity (user or certificate) keeps the session.
    async fn lock<'a>(
        &'a self,
        request: &ConnectRequest,
        deadlines: Deadlines,
    ) -> Result<Locked<'a>, ReasonCode> {
        let locked = self.registry.lock_after_read(&request.client_id, request.owner(), deadlines);
        let locked = timeout_at(deadlines.claim, locked).await;
        let mut locked = locked.map_err(|_| ReasonCode::ServerUnavailable)?;
        if let Some(foreign) = self.eviction.foreign_session(request, locked.session().as_ref()) {
            drop(locked);
            let evict = async {
                self.eviction.evict(request, &foreign).await;
                self.registry.lock(&request.client_id).await
            };
            let evicted = timeout_at(deadlines.claim, Box::pin(evict)).await;
            locked = evicted.map_err(|_| ReasonCode::ServerUnavailable)?;
        }
        let session = locked.session().as_ref();
        if session.is_some_and(|old| old.belongs_to_another_user(request.owner())) {
            return Err(ReasonCode::NotAuthorized);
        }
        Ok(locked)
    }
}
