//! Reports client events to integrations (docs/decisions/039). Connects and disconnects go through
//! the session's [`Report`]. The other events are appended to the log directly.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use sluice_mqtt::{
    ClientId, EventType, ProtocolVersion, ReasonCode, SubscriptionOptions, TopicFilter,
};
use sluice_security::{ClientCertificate, Grant};
use sluice_storage::{
    AppendCallback, AppendOutcome, Batch, Durability, Epoch, NodeId, PendingAppend, PublishLog,
    Publisher, pending_append,
};
use sluice_telemetry::{Throttle, clock, metrics};

use crate::client::conn::{Conn, EndReason};
use crate::client::incoming::PeerInfo;
use crate::client::request::ConnectRequest;
use crate::dependencies::Dependencies;
use crate::row::event::{EventBatch, Subject, refusal_name, shortened, subscription};
use crate::row::format::SessionRow;
use crate::row::report::{Change, Report};

/// For each type of failure, on each node.
const FAILURES_PER_MINUTE: u32 = 600;
/// Keeps one client from using up [`FAILURES_PER_MINUTE`].
const FAILURES_PER_CLIENT_AND_MINUTE: u32 = 30;
/// Refused clients share this many limits, by the hash of their IDs, so that they need no memory.
const REFUSAL_LIMITS: usize = 256;

/// More subscriptions than this are split into several events, so that each fits into a record.
const SUBSCRIPTION_BYTES_PER_EVENT: usize = 32 << 10;
/// The size of a subscription in JSON, without its filter.
const SUBSCRIPTION_OVERHEAD_BYTES: usize = 160;

/// The types of events for which at least one integration asks.
#[derive(Debug, Default)]
pub struct WantedEvents(AtomicU8);

impl WantedEvents {
    pub fn set(&self, types: &[EventType]) {
        let bits = types.iter().fold(0, |bits, event| bits | 1 << *event as u8);
        self.0.store(bits, Ordering::Relaxed);
    }

    fn contains(&self, event: EventType) -> bool {
        self.0.load(Ordering::Relaxed) & 1 << event as u8 != 0
    }
}

pub(crate) struct RefusedConnect<'a> {
    pub(crate) client_id: &'a ClientId,
    pub(crate) username: Option<&'a str>,
    pub(crate) peer: &'a PeerInfo,
    pub(crate) version: ProtocolVersion,
    pub(crate) reason: ReasonCode,
    pub(crate) detail: &'a str,
    pub(crate) is_authentication: bool,
}

/// Exists for a connection once its topic rules have denied something.
struct Denials {
    limit: Throttle,
    last_append: Option<PendingAppend>,
}

/// Counts an event that is not stored, and will not be retried.
struct CountLoss(Arc<dyn AppendCallback>);

impl AppendCallback for CountLoss {
    fn on_complete(&self, append_id: u64, outcome: AppendOutcome) {
        if !matches!(outcome, AppendOutcome::Stored(_)) {
            metrics::CLIENT_EVENTS_NOT_STORED.inc();
        }
        self.0.on_complete(append_id, outcome);
    }
}

pub(crate) struct Reporter {
    node: NodeId,
    log: Arc<dyn PublishLog>,
    append_timeout: Duration,
    wanted: Arc<WantedEvents>,
    failed_authentications: Throttle,
    failed_authorizations: Throttle,
    failed_connections: Throttle,
    refusals: Vec<Throttle>,
    hasher: RandomState,
    denials: Mutex<BTreeMap<Epoch, Denials>>,
}

impl Reporter {
    pub(super) fn new(dependencies: &Dependencies) -> Self {
        Self {
            node: dependencies.node.clone(),
            log: Arc::clone(&dependencies.log),
            append_timeout: dependencies.config.append_timeout,
            wanted: Arc::default(),
            failed_authentications: Throttle::bursts(FAILURES_PER_MINUTE),
            failed_authorizations: Throttle::bursts(FAILURES_PER_MINUTE),
            failed_connections: Throttle::bursts(FAILURES_PER_MINUTE),
            refusals: (0..REFUSAL_LIMITS)
                .map(|_| Throttle::bursts(FAILURES_PER_CLIENT_AND_MINUTE))
                .collect(),
            hasher: RandomState::new(),
            denials: Mutex::default(),
        }
    }

    pub(crate) fn wanted(&self) -> &Arc<WantedEvents> {
        &self.wanted
    }

    // === connects and disconnects ===

    /// Returns the report for the claim of a new connection.
    pub(crate) fn connecting(&self, request: &ConnectRequest, connected_ms: u64) -> Report {
        let username = username(request.grant.as_deref(), request.unverified_username.as_deref());
        let subject = || self.subject(Epoch::NONE, connected_ms, &request.peer, username);
        let mut report = Report::default();
        if self.wanted.contains(EventType::Connected) {
            let ConnectRequest { clean_start, keep_alive_s, expiry_s, .. } = *request;
            let protocol_level = request.settings.version.level();
            let change = Change::Connected { clean_start, keep_alive_s, protocol_level, expiry_s };
            report.add(subject(), connected_ms, change);
        }
        if self.wanted.contains(EventType::Disconnected) {
            report.watch(subject());
        }
        report
    }

    /// Call this before a connection ends, because it may be older than the integration.
    pub(crate) fn watch(&self, conn: &Conn, report: &mut Report) {
        if self.wanted.contains(EventType::Disconnected) && !report.is_watching() {
            report.watch(self.subject_of(conn));
        }
    }

    pub(crate) fn disconnected(&self, conn: &Conn, end: EndReason, report: &mut Report) {
        self.watch(conn, report);
        if report.is_watching() {
            report.close(clock::wall_ms(), disconnect_reason(end), &conn.describe_end(end));
        }
    }

    /// The client of this row was connected when its node failed.
    pub(crate) fn connection_lost(&self, row: &mut SessionRow) {
        if self.wanted.contains(EventType::Disconnected) {
            row.report = row.watching_report();
        }
        let detail = "connection lost: its node failed";
        row.report.close(clock::wall_ms(), ReasonCode::UnspecifiedError, detail);
    }

    /// On a single node: moves the due events to the log. Returns `false` if they remain due.
    pub(crate) async fn append_due(&self, client_id: &ClientId, report: &mut Report) -> bool {
        let Some(batch) = report.batch(client_id, clock::wall_ms()) else { return true };
        let (callback, pending) = pending_append();
        self.log.append(batch, Durability::Durable, callback, 0);
        let is_stored = self.is_stored(pending).await;
        if is_stored {
            report.clear_due_events();
        }
        is_stored
    }

    // === subscriptions ===

    /// Call this with the session locked. After an error, the client must get no SUBACK.
    pub(crate) async fn subscribed(
        &self,
        conn: &Conn,
        added: &[(&TopicFilter, SubscriptionOptions)],
    ) -> Result<(), EndReason> {
        if !self.wanted.contains(EventType::Subscribed) {
            return Ok(());
        }
        let changes = added.iter().map(|&(filter, options)| (filter, Some(options))).collect();
        Box::pin(self.append_subscriptions(conn, EventType::Subscribed, changes)).await
    }

    /// Like [`Self::subscribed`].
    pub(crate) async fn unsubscribed(
        &self,
        conn: &Conn,
        deleted: &[&TopicFilter],
    ) -> Result<(), EndReason> {
        if !self.wanted.contains(EventType::Unsubscribed) {
            return Ok(());
        }
        let changes = deleted.iter().map(|&filter| (filter, None)).collect();
        Box::pin(self.append_subscriptions(conn, EventType::Unsubscribed, changes)).await
    }

    async fn append_subscriptions(
        &self,
        conn: &Conn,
        event: EventType,
        changes: Vec<(&TopicFilter, Option<SubscriptionOptions>)>,
    ) -> Result<(), EndReason> {
        let (subject, now_ms) = (self.subject_of(conn), clock::wall_ms());
        let (incarnation, epoch) = (conn.incarnation, conn.epoch);
        let mut rest = changes.as_slice();
        while !rest.is_empty() {
            let (mut entries, mut bytes) = (Vec::new(), 0);
            while bytes < SUBSCRIPTION_BYTES_PER_EVENT
                && let Some(&(filter, options)) = rest.split_off_first()
            {
                bytes += filter.as_str().len() + SUBSCRIPTION_OVERHEAD_BYTES;
                entries.push(subscription(filter, options));
            }
            let publisher = Publisher { client_id: conn.client_id.clone(), incarnation, epoch };
            let mut batch = EventBatch::while_connected(publisher, now_ms);
            batch.push(event, &subject, now_ms, json!({ "subscriptions": entries }));
            if !self.is_stored(self.append(batch.finish())).await {
                return Err(conn.end_reason().unwrap_or(EndReason::StorageFailed));
            }
        }
        Ok(())
    }

    // === failures ===

    pub(crate) fn refused(&self, refused: &RefusedConnect<'_>) {
        let detail = shortened(refused.detail);
        let (event, limit) = match refused.is_authentication {
            true => (EventType::AuthenticationFailed, &self.failed_authentications),
            false => (EventType::ConnectionFailed, &self.failed_connections),
        };
        let own =
            || &self.refusals[self.hasher.hash_one(refused.client_id) as usize % REFUSAL_LIMITS];
        if !self.wanted.contains(event) || !is_within(own()) || !is_within(limit) {
            return;
        }
        let mut fields = match refused.is_authentication {
            true => json!({ "reason": detail }),
            false => {
                json!({ "reason": refusal_name(refused.reason, refused.version), "detail": detail })
            }
        };
        fields["protocolVersion"] = refused.version.level().into();
        let random = Epoch::new(RandomState::new().hash_one(0_u8));
        let subject = self.subject(random, clock::wall_ms(), refused.peer, refused.username);
        let client_id = ClientId::new(shortened(refused.client_id.as_str()));
        self.append_failure(&client_id, event, &subject, fields);
    }

    pub(crate) fn publish_denied(&self, conn: &Conn, topic: &str) {
        self.denied(conn, "publish", topic);
    }

    pub(super) fn subscribe_denied(&self, conn: &Conn, filter: &TopicFilter) {
        self.denied(conn, "subscribe", filter.plain());
    }

    fn denied(&self, conn: &Conn, action: &str, topic: &str) {
        let event = EventType::AuthorizationFailed;
        if !self.wanted.contains(event) {
            return;
        }
        let mut denials = self.denials.lock();
        // `settle` may have run, and nothing else would remove the entry.
        if conn.is_ended() {
            return;
        }
        let own = denials.entry(conn.epoch).or_insert_with(|| Denials {
            limit: Throttle::bursts(FAILURES_PER_CLIENT_AND_MINUTE),
            last_append: None,
        });
        if is_within(&own.limit) && is_within(&self.failed_authorizations) {
            let fields = json!({ "action": action, "topic": shortened(topic) });
            let subject = self.subject_of(conn);
            own.last_append = Some(self.append_failure(&conn.client_id, event, &subject, fields));
        }
    }

    /// Waits for the events of a connection that has ended, so that its disconnect follows them.
    pub(crate) async fn settle(&self, conn: &Conn) {
        let last = self.denials.lock().remove(&conn.epoch).and_then(|own| own.last_append);
        if let Some(pending) = last {
            self.is_stored(pending).await;
        }
    }

    fn append_failure(
        &self,
        client_id: &ClientId,
        event: EventType,
        subject: &Subject,
        fields: Value,
    ) -> PendingAppend {
        let now_ms = clock::wall_ms();
        let mut batch = EventBatch::new(client_id, now_ms);
        batch.push(event, subject, now_ms, fields);
        self.append(batch.finish())
    }

    fn append(&self, batch: Arc<Batch>) -> PendingAppend {
        let (callback, pending) = pending_append();
        self.log.append(batch, Durability::Durable, Arc::new(CountLoss(callback)), 0);
        pending
    }

    async fn is_stored(&self, mut pending: PendingAppend) -> bool {
        let outcome = tokio::time::timeout(self.append_timeout, pending.outcome()).await;
        matches!(outcome, Ok(AppendOutcome::Stored(_)))
    }

    fn subject_of(&self, conn: &Conn) -> Subject {
        let username = username(conn.grant.as_deref(), conn.unverified_username.as_deref());
        self.subject(conn.epoch, conn.connected_ms, &conn.peer, username)
    }

    fn subject(
        &self,
        epoch: Epoch,
        connected_ms: u64,
        peer: &PeerInfo,
        username: Option<&str>,
    ) -> Subject {
        let certificate = (peer.tls.as_ref())
            .and_then(|tls| ClientCertificate::of_chain(tls.chain.get(..1)?, &tls.lineage));
        let common_name = certificate.as_ref().and_then(|own| own.common_names.first());
        Subject {
            epoch,
            connected_ms,
            node: self.node.0.to_string(),
            address: peer.address.map(|address| address.ip()),
            username: shortened(username.unwrap_or_default()).to_owned(),
            common_name: shortened(common_name.map_or("", String::as_str)).to_owned(),
        }
    }
}

fn username<'a>(grant: Option<&'a Grant>, unverified: Option<&'a str>) -> Option<&'a str> {
    grant.and_then(Grant::username).or(unverified)
}

/// Counts the event if it exceeds the limit.
fn is_within(limit: &Throttle) -> bool {
    let is_within = limit.ready().is_some();
    metrics::CLIENT_EVENTS_LIMITED.add((!is_within).into());
    is_within
}

fn disconnect_reason(end: EndReason) -> ReasonCode {
    match end {
        EndReason::Disconnect(_) => ReasonCode::Success,
        EndReason::DisconnectWithWill(_) => ReasonCode::DisconnectWithWill,
        // TBMQ uses this code for a closed socket.
        EndReason::Closed => ReasonCode::ImplementationSpecificError,
        EndReason::ProtocolError(_)
        | EndReason::TakenOver
        | EndReason::KeepAlive
        | EndReason::Server(_)
        | EndReason::StorageFailed => end.reason().unwrap_or(ReasonCode::UnspecifiedError),
    }
}
