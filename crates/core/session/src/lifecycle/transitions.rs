//! Manages offline sessions: publishes their Wills, returns their unacknowledged messages to shared
//! groups, and ends the sessions when they expire.
//!
//! ```text
//! connected ──disconnected──▶ offline ──expired──▶ ended
//!                              │   ▲
//!                     Will due ▼   │ Will stored
//!                          Will pending
//! ```

use std::sync::Arc;
use std::time::Duration;

use sluice_delivery::SessionHandles;
use sluice_events::history::ClientEventKind;
use sluice_mqtt::codec::{Disconnect, Packet};
use sluice_mqtt::{ClientId, ReasonCode};
use sluice_routing::RetainedTable;
use sluice_security::Security;
use sluice_storage::facts::{Journal, WillFate};
use sluice_storage::{Epoch, LogOffset, NodeId, Row, StorageError, is_integration};
use sluice_telemetry::{clock, metrics, task};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::groups::GroupMembers;
use super::timers::Timers;
use super::wills::{Wills, drop_denied_will, drop_outdated_will, make_will_pending};
use crate::client::conn::{Conn, EndReason};
use crate::config::Config;
use crate::dependencies::Dependencies;
use crate::drain::Drain;
use crate::engine::Engine;
use crate::publish::inbound::Inbound;
use crate::row::format::SessionRow;
use crate::state::crash::Crash;
use crate::state::events::Events;
use crate::state::registry::{Locked, Registry};
use crate::state::reporter::Reporter;
use crate::state::session::Session;
use crate::state::waiting_wills::WaitingWills;

/// How long a shutdown waits for the last messages of a connection, which are not acknowledged.
const SHUTDOWN_APPEND_WAIT: Duration = Duration::from_millis(500);

/// The pause before client events that could not be stored are appended again.
const REPORT_RETRY_MS: u64 = 500;

/// Applies the events in the life of a session, and owns the timers of offline sessions.
pub(crate) struct Lifecycle {
    config: Config,
    node: NodeId,
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    members: Arc<GroupMembers>,
    /// `None` in a cluster, where no node appends a Will.
    wills: Option<Arc<Wills>>,
    events: Arc<Events>,
    drain: Arc<Drain>,
    session_handles: Arc<SessionHandles>,
    retained: Arc<RetainedTable>,
    security: Arc<Security>,
    journal: Journal,
    timers: Timers,
}

impl Lifecycle {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        engine: &Arc<dyn Engine>,
        members: &Arc<GroupMembers>,
        wills: Option<Arc<Wills>>,
        events: &Arc<Events>,
        drain: &Arc<Drain>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: dependencies.config.clone(),
            node: dependencies.node.clone(),
            registry: Arc::clone(registry),
            engine: Arc::clone(engine),
            members: Arc::clone(members),
            wills,
            events: Arc::clone(events),
            drain: Arc::clone(drain),
            session_handles: Arc::clone(&dependencies.session_handles),
            retained: Arc::clone(&dependencies.retained),
            security: Arc::clone(&dependencies.security),
            journal: dependencies.journal.clone(),
            timers: Timers::default(),
        })
    }

    pub(crate) fn reporter(&self) -> &Reporter {
        self.events.reporter()
    }

    /// Loads one session. If its client was connected when the process ended, the client counts as
    /// offline after `will_grace`. In that case, returns the updated row for the caller to store. A
    /// cluster node only adds the session to its directory.
    pub(super) fn load_session(
        &self,
        client_id: &ClientId,
        value: &[u8],
        will_grace: Duration,
        waiting: &WaitingWills,
    ) -> Result<Option<Row>, StorageError> {
        let mut row = SessionRow::decode(value)?;
        if !self.engine.load(client_id, &row, value) {
            return Ok(None);
        }
        let was_connected = row.offline_since_ms.is_none();
        if was_connected {
            self.events.record_lost_connection(client_id, &row, clock::wall_ms());
            self.reporter().connection_lost(&mut row);
            row = row.with_grace_period(true);
        }
        // A client that was connected counts as offline only after `will_grace`. A stored
        // disconnect time is capped at the end of that period, so that the session does not expire
        // late if the clock was set back.
        let latest_ms = clock::wall_ms() + will_grace.as_millis() as u64;
        row.offline_since_ms = Some(row.offline_since_ms.unwrap_or(latest_ms).min(latest_ms));
        row.apply_pending_removal();
        if row.will.is_some() {
            metrics::LAST_WILL_CLIENTS.inc();
        }
        if row.has_left_group() {
            self.members.track_former_member(client_id);
            self.members.client_disconnected(client_id);
        }
        let mut session = self.rebuilt_session(client_id, row);
        session.update_memory_use(client_id);
        if was_connected {
            self.note_waiting_will(client_id, &session);
        }
        if session.has_grace_period && session.will.as_ref().is_some_and(|will| will.retain) {
            session.crash = Some(Crash::noticed_now(LogOffset::MAX));
        }
        let is_due = session.will_awaits_only_grace()
            || session.will_due_ms().is_some_and(|due_ms| due_ms <= clock::steady_ms());
        let pending = session.pending_wills.iter().map(|pending| &pending.will);
        for will in pending.chain(session.will.as_ref().filter(|_| is_due)) {
            waiting.add(will.topic(), client_id);
        }
        let due_ms = session.due_ms();
        self.timers.set(&mut session.timer_ms, due_ms, client_id);
        // Store the disconnect time, so that another restart does not extend the session.
        let updated_row = was_connected.then(|| session.row(&self.node.0).row(client_id));
        self.registry.load(client_id.clone(), session);
        Ok(updated_row)
    }

    /// Updates the session after its connection has ended. If a newer connection owns the session,
    /// the session is left unchanged (TKO-2).
    pub(crate) async fn disconnected(self: &Arc<Self>, conn: &Arc<Conn>, end: EndReason) {
        // Collect the unacknowledged messages from shared groups first, while the client is still a
        // member.
        let returned = self.members.close_and_collect_unacknowledged(conn);
        self.go_offline(conn, end).await;
        // A newer CONNECT may be waiting for this connection to process its last packets.
        conn.complete_all_read_requests();
        if let Some(returned) = returned {
            self.members.store_returned(returned).await;
            conn.outbox.forget_group_messages();
        }
    }

    async fn go_offline(self: &Arc<Self>, conn: &Arc<Conn>, end: EndReason) {
        let client_id = &conn.client_id;
        self.registry.remove_connection(conn);
        if let Some(handle) = self.session_handles.by_client(client_id.as_str()) {
            handle.detach(&conn.outbox);
        }
        self.reporter().settle(conn).await;
        let mut locked = self.registry.lock(client_id).await;
        if !locked.is_current(conn) {
            return;
        }
        if let Some(session) = locked.session() {
            let is_shutdown = end == EndReason::Server(ReasonCode::ServerShuttingDown);
            let wait = if is_shutdown { SHUTDOWN_APPEND_WAIT } else { self.config.append_timeout };
            self.engine.wait_for_appends(session, Instant::now() + wait).await;
        }
        if self.engine.is_superseded(client_id, conn.epoch) {
            return self.leave_to_other_node(client_id, &mut locked);
        }
        let Some(session) = locked.session() else { return };
        self.reporter().disconnected(conn, end, &mut session.report);
        session.conn = None;
        session.offline_since_ms = Some(clock::steady_ms());
        if let EndReason::Disconnect(_) = end
            && let Some(will) = session.will.take()
        {
            self.journal.note_will(client_id.as_str(), will.topic(), WillFate::Disconnected);
            metrics::LAST_WILL_CLIENTS.dec();
        }
        if let EndReason::Disconnect(requested) | EndReason::DisconnectWithWill(requested) = end
            && let Some(expiry_s) = requested
            && session.expiry_s > 0
        {
            // The Session Expiry Interval in DISCONNECT replaces the one in CONNECT (SES-2). An
            // interval of 0 is kept, so that a session that an administrator has removed still
            // ends.
            session.expiry_s = self.config.capped_expiry_s(expiry_s);
        }
        self.handle_offline_session(client_id, &mut locked, true);
        self.members.client_disconnected(client_id);
    }

    /// Publishes Wills and ends sessions when their timers expire.
    pub(crate) async fn run_timers(self: Arc<Self>) {
        loop {
            let client_id = self.timers.next().await;
            self.timer_due(&client_id).await;
        }
    }

    /// Called when a session's timer fires.
    pub(crate) async fn timer_due(self: &Arc<Self>, client_id: &ClientId) {
        let mut locked = self.registry.lock(client_id).await;
        if let Some(session) = locked.session()
            && self.engine.is_superseded(client_id, session.epoch)
        {
            // A newer claim has cancelled the Will or made it pending, or the session has ended.
            // The task in `claim::ownership` will remove or replace this node's copy of the
            // session.
            return;
        }
        self.handle_offline_session(client_id, &mut locked, false);
    }

    /// Appends the Wills of a loaded session that are due, or wait only for the grace period.
    pub(crate) async fn publish_waiting_will(self: &Arc<Self>, client_id: &ClientId) {
        let mut locked = self.registry.lock(client_id).await;
        let Some(session) = locked.session() else { return };
        let is_early = session.will_awaits_only_grace();
        if is_early {
            make_will_pending(client_id, session, &self.security, &self.journal);
        }
        self.handle_offline_session(client_id, &mut locked, is_early);
    }

    /// Removes a Will that has become denied from the session's row. This cannot wait until the
    /// Will is due, because a restart forgets the answers of the login database.
    pub(crate) fn cancel_denied_will(self: &Arc<Self>, id: &ClientId, locked: &mut Locked<'_>) {
        if let Some(session) = locked.session()
            && session.will.is_some()
            && !self.engine.is_superseded(id, session.epoch)
            && drop_denied_will(id, session, &self.security, &self.journal)
        {
            match session.conn {
                Some(_) => self.engine.store(id, session),
                None => self.handle_offline_session(id, locked, true),
            }
        }
    }

    /// Does whatever is due for an offline session: publishes its Will and its events, ends the
    /// session, or sets its next timer. Set `row_changed` if the session's row has to be stored.
    pub(crate) fn handle_offline_session(
        self: &Arc<Self>,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        mut row_changed: bool,
    ) {
        let Some(session) = locked.session() else { return };
        if session.conn.is_some() {
            return;
        }
        session.begin_default_lifetime(&self.config);
        // If a connection is still watched, a claim has failed after it had an effect.
        let detail = "the session could not be given to a new connection";
        session.report.close(clock::wall_ms(), ReasonCode::UnspecifiedError, detail);
        if row_changed && session.has_unpublished() {
            // Store the row without waiting for events, or for the Wills of earlier connections.
            // Otherwise, a crash in the meantime would restore a Will that a DISCONNECT has
            // cancelled.
            self.engine.store(client_id, session);
        }
        if session.will_due_ms().is_some_and(|due_ms| due_ms <= clock::steady_ms()) {
            drop_outdated_will(client_id, session, &self.retained, &*self.engine);
            make_will_pending(client_id, session, &self.security, &self.journal);
            row_changed = true;
        }
        self.note_waiting_will(client_id, session);
        if let (Some(grant), None) = (&session.grant, &session.will) {
            grant.retire();
        }
        self.publish_wills(client_id, session);
        // In a cluster, the row has made the events due, as it does with Wills.
        if session.report.has_due_events() && self.wills.is_some() {
            self.report_disconnect(client_id);
        }
        if session.has_unpublished() {
            // This function runs again once they are stored. Until then, the row contains them.
            return self.timers.set(&mut session.timer_ms, None, client_id);
        }
        if !session.has_expired() {
            let due_ms = session.due_ms();
            self.timers.set(&mut session.timer_ms, due_ms, client_id);
            if row_changed {
                self.engine.store(client_id, session);
            }
            return;
        }
        if self.members.must_return_messages(client_id, session) {
            if row_changed {
                self.engine.store(client_id, session);
            }
            return self.return_messages_and_end(client_id);
        }
        if session.expiry_s > 0 {
            metrics::SESSIONS_EXPIRED.inc();
            self.events.record(ClientEventKind::SessionExpired, client_id);
        }
        if let Some(mut session) = locked.session().take() {
            self.timers.set(&mut session.timer_ms, None, client_id);
            self.engine.end(client_id, &session);
        }
    }

    fn note_waiting_will(&self, client_id: &ClientId, session: &Session) {
        if let Some((will, due_ms)) = session.will.as_ref().zip(session.will_due_ms()) {
            let fate = WillFate::Delayed { by_ms: due_ms.saturating_sub(clock::steady_ms()) };
            self.journal.note_will(client_id.as_str(), will.topic(), fate);
        }
    }

    /// Appends the events of a claim on a single node, before the client gets its CONNACK.
    pub(crate) async fn report_connect(&self, conn: &Conn, session: &mut Session) {
        if !session.report.has_due_events() {
            return;
        }
        match self.reporter().append_due(&conn.client_id, &mut session.report).await {
            true => self.engine.store(&conn.client_id, session),
            false => conn.end(EndReason::StorageFailed),
        }
    }

    /// Appends the events of an offline session on a single node. The session stays locked
    /// meanwhile, so that the events of its next connection follow them.
    fn report_disconnect(self: &Arc<Self>, client_id: &ClientId) {
        let (lifecycle, client_id) = (Arc::clone(self), client_id.clone());
        let tracker_token = self.drain.token();
        task::spawn("client events", async move {
            let mut locked = lifecycle.registry.lock(&client_id).await;
            let Some(session) = locked.session() else { return };
            if session.conn.is_some() || !session.report.has_due_events() {
                return;
            }
            if lifecycle.reporter().append_due(&client_id, &mut session.report).await {
                lifecycle.handle_offline_session(&client_id, &mut locked, true);
            } else {
                let retry_ms = Some(clock::steady_ms() + REPORT_RETRY_MS);
                lifecycle.timers.set(&mut session.timer_ms, retry_ms, &client_id);
            }
            drop(tracker_token);
        });
    }

    /// Appends all pending Wills of a session that was taken over, so that they precede the
    /// messages of its new connection (WIL-1).
    pub(crate) fn publish_wills_now(self: &Arc<Self>, client_id: &ClientId, session: &mut Session) {
        if let Some(wills) = &self.wills {
            wills.retry_now(session);
        }
        self.publish_wills(client_id, session);
    }

    /// Publishes the pending Wills of the session, unless this node is already doing so.
    fn publish_wills(self: &Arc<Self>, client_id: &ClientId, session: &mut Session) {
        if session.pending_wills.is_empty() {
            return;
        }
        let Some(wills) = &self.wills else { return self.engine.store(client_id, session) };
        for pending in &session.pending_wills {
            let epoch = pending.epoch;
            if session.is_publishing_will(epoch) {
                continue;
            }
            let (in_progress, stored) = wills.publish(client_id, pending);
            session.wills_in_progress.push(in_progress);
            let lifecycle = Arc::clone(self);
            let client_id = client_id.clone();
            // A shutdown waits until this token is dropped.
            let tracker_token = self.drain.token();
            task::spawn("will", async move {
                if stored.await {
                    lifecycle.will_stored(&client_id, epoch).await;
                }
                drop(tracker_token);
            });
        }
    }

    /// Removes a Will from the session once it is stored in the log, and ends the session if it has
    /// expired.
    async fn will_stored(self: &Arc<Self>, client_id: &ClientId, epoch: Epoch) {
        let mut locked = self.registry.lock(client_id).await;
        let Some(session) = locked.session() else { return };
        session.wills_in_progress.retain(|in_progress| in_progress.epoch != epoch);
        session.pending_wills.retain(|pending| pending.epoch != epoch);
        match session.conn {
            Some(_) => self.engine.store(client_id, session),
            None => self.handle_offline_session(client_id, &mut locked, true),
        }
    }

    /// In a cluster: lets an offline session continue once the stored `row` shows that its pending
    /// Wills and its events have become due.
    pub(crate) fn row_stored(
        self: &Arc<Self>,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
        row: SessionRow,
    ) {
        let Some(session) = locked.session() else { return };
        let row = row.without_due_wills();
        let count_before = session.pending_wills.len();
        session.pending_wills.retain(|pending| row.has_will(pending));
        let is_reported = session.report.has_due_events() && row.offline_since_ms.is_some();
        if is_reported {
            session.report.clear_due_events();
        }
        if is_reported || session.pending_wills.len() < count_before {
            self.handle_offline_session(client_id, locked, false);
        }
    }

    /// Moves an expired session's messages back to their shared groups, and then ends the session.
    fn return_messages_and_end(self: &Arc<Self>, client_id: &ClientId) {
        let lifecycle = Arc::clone(self);
        let client_id = client_id.clone();
        task::spawn("session end", async move {
            let mut locked = lifecycle.registry.lock(&client_id).await;
            let Some(session) = locked.session() else { return };
            if session.conn.is_some() || !session.has_expired() {
                return;
            }
            if !session.group_messages_returned {
                lifecycle.members.return_messages(&client_id, session).await;
            }
            lifecycle.handle_offline_session(&client_id, &mut locked, false);
        });
    }

    /// Marks a session as offline after a failed take-over: the old connection was closed, and then
    /// the new connection's claim failed.
    pub(crate) fn mark_offline_after_failed_claim(
        self: &Arc<Self>,
        client_id: &ClientId,
        locked: &mut Locked<'_>,
    ) {
        let is_offline = |session: &&mut Session| session.conn.is_none();
        if let Some(session) = locked.session().as_mut().filter(is_offline) {
            session.offline_since_ms.get_or_insert_with(clock::steady_ms);
            self.handle_offline_session(client_id, locked, true);
        }
    }

    /// Ends the session at an administrator's request. If the client is connected, this disconnects
    /// it, and the session ends with the connection. Otherwise, the session expires at once.
    pub(crate) fn remove(self: &Arc<Self>, client_id: &ClientId, locked: &mut Locked<'_>) {
        let Some(session) = locked.session() else { return };
        if !is_integration(client_id.as_str()) {
            self.events.record(ClientEventKind::SessionRemoved, client_id);
        }
        session.expiry_s = 0;
        session.default_lifetime = None;
        // After a restart, `offline_since_ms` can be the end of the grace period for reconnecting.
        // Such a time in the future would delay the end of the session.
        session.offline_since_ms = session.offline_since_ms.map(|ms| ms.min(clock::steady_ms()));
        if !session.disconnect() {
            self.handle_offline_session(client_id, locked, false);
        }
    }

    /// Closes the session's connection to this node, if there is one, because a newer connection
    /// takes over.
    pub(crate) fn close_connection(&self, client_id: &ClientId, session: &mut Session) {
        let Some(conn) = session.conn.take() else { return };
        let disconnect = Packet::Disconnect(Disconnect::new(ReasonCode::SessionTakenOver));
        conn.end(EndReason::TakenOver);
        if let Some(handle) = self.session_handles.by_client(client_id.as_str()) {
            handle.detach(&conn.outbox);
        }
        conn.outbox.close(session.version.is_v5().then_some(&disconnect));
        self.registry.remove_connection(&conn);
        metrics::TAKEOVERS.inc();
    }

    /// Cleans up the previous session `old` after a claim: cancels its timer, and closes its
    /// connection. The old session's Will is not published here, because the claim has already
    /// cancelled it or queued it in `pending_wills`. Unless the claim `resumes` the session, the
    /// session's data is deleted.
    pub(crate) fn displace(&self, client_id: &ClientId, old: Option<Session>, resumes: bool) {
        let Some(mut old) = old else { return };
        self.timers.set(&mut old.timer_ms, None, client_id);
        self.close_connection(client_id, &mut old);
        if old.will.is_some() {
            metrics::LAST_WILL_CLIENTS.dec();
        }
        if !resumes {
            self.engine.delete_replaced(client_id, &old);
        }
    }

    /// Removes a session from this node because another node owns it now.
    pub(crate) fn leave_to_other_node(&self, client_id: &ClientId, locked: &mut Locked<'_>) {
        // The other node continues the session, so its data must not be deleted.
        let resumes = true;
        self.displace(client_id, locked.session().take(), resumes);
    }

    /// Uses a row from the log to rebuild a session that another node owned.
    pub(crate) fn session_of_other_node(&self, client_id: &ClientId, row: SessionRow) -> Session {
        if row.will.is_some() {
            metrics::LAST_WILL_CLIENTS.inc();
        }
        self.rebuilt_session(client_id, row)
    }

    fn rebuilt_session(&self, client_id: &ClientId, row: SessionRow) -> Session {
        let sender = row.will.as_ref().and_then(|will| will.sender());
        let grant = sender.and_then(|it| it.follow_database(&self.security, client_id.as_str()));
        let mut session = Session { grant, ..self.registry.existing_session(client_id, row) };
        session.begin_default_lifetime(&self.config);
        session
    }

    /// Ends the connection after a panic. Otherwise, the session would stay connected, keep
    /// counting towards the session limits, and never publish its Will. The cleanup runs in a new
    /// task, because it is asynchronous, and because a second panic during unwinding would abort
    /// the process.
    pub(crate) fn end_after_panic(
        self: &Arc<Self>,
        conn: &Arc<Conn>,
        inbound: Option<Box<Inbound>>,
        tracker_token: TaskTrackerToken,
    ) {
        let Ok(runtime) = Handle::try_current() else { return };
        let lifecycle = Arc::clone(self);
        let conn = Arc::clone(conn);
        task::spawn_on(&runtime, "session cleanup", async move {
            let end = conn.end_reason().unwrap_or(EndReason::Server(ReasonCode::UnspecifiedError));
            lifecycle.events.log_disconnect(&conn, end);
            conn.end(end);
            conn.outbox.close(None);
            lifecycle.disconnected(&conn, end).await;
            metrics::CLIENT_DISCONNECTS.inc();
            // This comes last, because the panic may have left the batch in `inbound` inconsistent.
            if let Some(mut inbound) = inbound {
                inbound.abandon();
            }
            drop(tracker_token);
        });
    }

    /// A shutdown waits until the returned token is dropped.
    pub(super) fn tracker_token(&self) -> TaskTrackerToken {
        self.drain.token()
    }
}
