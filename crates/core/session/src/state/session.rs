//! One session of this node, connected or not.

use std::num::NonZeroU32;
use std::sync::Arc;

use sluice_mqtt::{ClientId, ProtocolVersion, ReasonCode};
use sluice_security::Grant;
use sluice_storage::{Epoch, Incarnation, NodeId, QueueKey};
use sluice_telemetry::{clock, running_time};
use thin_vec::ThinVec;
use tokio::task::JoinHandle;

use super::counter::{SessionPermit, session_bytes};
use super::crash::Crash;
use super::will_in_progress::WillInProgress;
use crate::client::conn::{Conn, EndReason};
use crate::client::inbound_state::InboundState;
use crate::config::Config;
use crate::row::format::{NEVER, SessionRow};
use crate::row::report::Report;
use crate::row::will::{PendingWill, WillRow};

/// Estimates the memory of a session.
pub(crate) fn memory_of(client_id: &ClientId, will: Option<&WillRow>) -> u64 {
    session_bytes(client_id.as_str().len() + will.map_or(0, WillRow::bytes))
}

/// The offline time of a session whose expiry interval Sluice has chosen. It is measured in
/// [running time](running_time).
#[derive(Clone, Copy)]
pub(crate) struct DefaultLifetime {
    /// The wall clock at the disconnect. The running time accounts for later changes of that clock.
    disconnected_ms: u64,
    /// When the expiry interval began, as a [`clock::steady_ms`] time.
    began_ms: u64,
}

/// The state of a session, protected by its lock.
pub(crate) struct Session {
    /// Distinguishes the session from earlier ones of the same client. A clean start changes it.
    pub(crate) incarnation: Incarnation,
    /// The epoch of its newest connection.
    pub(crate) epoch: Epoch,
    pub(crate) version: ProtocolVersion,
    pub(crate) expiry_s: u32,
    pub(crate) queue_limit: Option<NonZeroU32>,
    /// The current connection.
    pub(crate) conn: Option<Arc<Conn>>,
    /// When the client disconnected, as a [`clock::steady_ms`] time, or `None` while it is
    /// connected.
    pub(crate) offline_since_ms: Option<u64>,
    pub(crate) default_lifetime: Option<DefaultLifetime>,
    /// The connection was lost when its node restarted, and `offline_since_ms` is the end of the
    /// grace period for reconnecting.
    pub(crate) has_grace_period: bool,
    pub(crate) will: Option<Box<WillRow>>,
    /// Set if a crash has ended the connection, and its Will is to be retained.
    pub(crate) crash: Option<Box<Crash>>,
    /// Wills that are to be published, but are not stored in the log yet. The session does not end
    /// until they are stored.
    pub(crate) pending_wills: ThinVec<PendingWill>,
    /// The pending Wills that a task of this node is publishing.
    pub(crate) wills_in_progress: ThinVec<Arc<WillInProgress>>,
    /// The session does not end while this has due events.
    pub(crate) report: Report,
    /// The permissions of the last connection. `None` if the client is anonymous. A session that was
    /// rebuilt from its row has one only if its Will depends on the login database.
    pub(crate) grant: Option<Arc<Grant>>,
    /// The authenticated identity, such as `user:alice`, that a client must have to take over the
    /// session. If `None`, any client may take it over.
    pub(crate) owner: Option<Arc<str>>,
    /// Which connection may append to the log, and the open QoS 2 exchanges for the client's
    /// PUBLISHes. This state outlives a connection.
    pub(crate) inbound_state: Arc<InboundState>,
    /// When the session's timer fires, as a [`clock::steady_ms`] time.
    pub(crate) timer_ms: Option<u64>,
    /// The session has a durable row in the table, which has to be deleted when the session ends.
    pub(crate) has_durable_row: bool,
    /// Counts the session for `mqtt.sessions-limit`.
    pub(crate) permit: Arc<SessionPermit>,
    /// Present if the session was created for an APPLICATION client. The permit counts the session
    /// for `mqtt.application-clients-limit`.
    pub(crate) application: Option<Arc<SessionPermit>>,
    /// The client has unsubscribed from a shared group, but may still hold the group's messages.
    pub(crate) has_left_group: bool,
    /// The session has returned its unacknowledged shared subscription messages to their groups,
    /// and may end.
    pub(crate) group_messages_returned: bool,
    /// The task that returns these messages. It outlives a CONNECT that times out, and nothing else
    /// may open the session's queue until it has finished.
    pub(crate) group_return: Option<JoinHandle<()>>,
}

impl Session {
    /// Creates a session without a connection from its row.
    pub(crate) fn new(
        row: SessionRow,
        permit: Arc<SessionPermit>,
        application: Option<Arc<SessionPermit>>,
    ) -> Self {
        let inbound_state = row.exchanges().map(InboundState::with_exchanges).unwrap_or_default();
        let row = row.without_due_wills();
        Self {
            incarnation: row.incarnation,
            epoch: row.epoch,
            version: row.version(),
            expiry_s: row.expiry_s,
            queue_limit: row.queue_limit,
            conn: None,
            offline_since_ms: row.offline_since_ms.map(clock::to_steady),
            default_lifetime: None,
            has_grace_period: row.has_grace_period(),
            has_left_group: row.has_left_group(),
            will: row.will,
            crash: None,
            pending_wills: row.pending_wills.into(),
            wills_in_progress: ThinVec::new(),
            report: row.report,
            grant: None,
            owner: row.owner,
            inbound_state: Arc::new(inbound_state),
            timer_ms: None,
            has_durable_row: true,
            permit,
            application,
            group_messages_returned: false,
            group_return: None,
        }
    }

    /// Returns the session's table row. `node` is the name of this node.
    pub(crate) fn row(&self, node: &str) -> SessionRow {
        SessionRow::new(
            self.incarnation,
            self.epoch,
            node,
            self.version,
            self.expiry_s,
            self.disconnected_ms(),
            self.will.clone(),
        )
        .with_application(self.application.is_some())
        .with_grace_period(self.has_grace_period)
        .with_left_group(self.has_left_group)
        .with_pending_wills(self.pending_wills.to_vec())
        .with_queue_limit(self.queue_limit)
        .with_report(self.report.clone())
        .owned_by(self.owner.clone())
    }

    /// Updates the session's memory use for `mqtt.sessions-max-bytes`, which includes the size of
    /// its Will.
    pub(crate) fn update_memory_use(&self, client_id: &ClientId) {
        self.permit.set_bytes(memory_of(client_id, self.will.as_deref()));
    }

    pub(crate) fn queue(&self, client_id: &ClientId) -> QueueKey {
        QueueKey::of(client_id, self.application.is_some())
    }

    /// When the client disconnected, by the wall clock.
    pub(crate) fn disconnected_ms(&self) -> Option<u64> {
        let since_ms = self.offline_since_ms?;
        Some(
            self.default_lifetime.map_or_else(|| clock::to_wall(since_ms), |it| it.disconnected_ms),
        )
    }

    /// Call this for an offline session. Sluice chooses the expiry interval of an MQTT 3.x client,
    /// and of a client that has asked for as much as it allows, or more.
    pub(crate) fn begin_default_lifetime(&mut self, config: &Config) {
        let is_default = self.version != ProtocolVersion::V5
            || config.max_session_expiry_secs == Some(self.expiry_s);
        if let Some(since_ms) = self.offline_since_ms
            && is_default
            && self.expiry_s > 0
            && self.default_lifetime.is_none()
        {
            let disconnected_ms = clock::to_wall(since_ms);
            let began_ms = running_time::counted_since_ms(disconnected_ms).max(since_ms);
            self.default_lifetime = Some(DefaultLifetime { disconnected_ms, began_ms });
        }
    }

    /// When the session expires if the client does not reconnect, as a [`clock::steady_ms`] time.
    /// `None` if the client is connected, or if the session never expires.
    pub(crate) fn expires_at_ms(&self) -> Option<u64> {
        let since_ms = self.offline_since_ms?;
        let since_ms = self.default_lifetime.map_or(since_ms, |it| it.began_ms);
        let never_expires = self.expiry_s == NEVER;
        (!never_expires).then(|| since_ms.saturating_add(u64::from(self.expiry_s) * 1000))
    }

    /// Whether the session belongs to an identity other than `identity`, and has not expired.
    pub(crate) fn belongs_to_another_user(&self, identity: Option<&Arc<str>>) -> bool {
        let owner = self.owner.as_ref();
        owner.is_some() && owner != identity && !self.has_expired()
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.expires_at_ms().is_some_and(|end_ms| end_ms <= clock::steady_ms())
    }

    /// Whether a client that connects now can resume the session.
    pub(crate) fn is_resumable(&self) -> bool {
        self.expiry_s > 0 && !self.has_expired()
    }

    /// When the Will is due: after its delay, or when the session expires, whichever is first
    /// (MQTT-3.1.2-8). `None` if the client is connected, or if there is no Will.
    pub(crate) fn will_due_ms(&self) -> Option<u64> {
        let since_ms = self.offline_since_ms?;
        let will = self.will.as_ref()?;
        let due_ms = since_ms.saturating_add(u64::from(will.delay_s) * 1000);
        Some(self.expires_at_ms().map_or(due_ms, |end_ms| end_ms.min(due_ms)))
    }

    /// Whether only the grace period keeps the Will from being due.
    pub(crate) fn will_awaits_only_grace(&self) -> bool {
        self.has_grace_period && self.will.is_some() && self.will_due_ms() == self.offline_since_ms
    }

    /// Whether a task of this node is publishing the Will of the connection with this epoch.
    pub(crate) fn is_publishing_will(&self, epoch: Epoch) -> bool {
        self.wills_in_progress.iter().any(|will| will.epoch == epoch)
    }

    /// Whether Wills or client events wait to be stored.
    pub(crate) fn has_unpublished(&self) -> bool {
        !self.pending_wills.is_empty() || self.report.has_due_events()
    }

    /// When the session's timer has to fire next.
    pub(crate) fn due_ms(&self) -> Option<u64> {
        if self.report.has_due_events()
            || self.pending_wills.iter().any(|will| !self.is_publishing_will(will.epoch))
        {
            // An event or a pending Will is not being published yet, so the timer is due at once.
            return Some(0);
        }
        match (self.expires_at_ms(), self.will_due_ms()) {
            (Some(end_ms), Some(will_ms)) => Some(end_ms.min(will_ms)),
            (end_ms, will_ms) => end_ms.or(will_ms),
        }
    }

    /// Ends the connection at an administrator's request. Returns `false` if there is none.
    pub(crate) fn disconnect(&self) -> bool {
        if let Some(conn) = &self.conn {
            conn.end(EndReason::Server(ReasonCode::AdministrativeAction));
        }
        self.conn.is_some()
    }

    /// Returns the table row to store for the session, which has a durable row from here on.
    pub(crate) fn prepare_store(&mut self, client_id: &ClientId, node: &NodeId) -> SessionRow {
        self.has_durable_row = true;
        self.update_memory_use(client_id);
        self.row(&node.0)
    }
}
