//! Connects the quotas of tenants to the tables that count for them.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use sluice_limits::{Reservation, Tally};
use sluice_mqtt::{ClientId, QoS};
use sluice_storage::{OwnLimits, QueueInspector, QueueKey, Resource, SessionQueues, TenantStorage};
use sluice_telemetry::problems::{Finding, MAX_PER_KIND};
use sluice_tenants::{Quota, Tenant, Tenants, Totals};
use tokio::time::{sleep, timeout};

use super::meter::Meter;
use super::notices::Notices;
use super::room::Room;
use super::shares::AllShares;
use super::stored;
use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::row::format::SessionRow;
use crate::state::events::Events;

const METER_INTERVAL: Duration = Duration::from_secs(5);
/// Outdated usage is removed once an hour.
const ROUNDS_PER_CLEANUP: u64 = 720;
const WRITES_PER_ROUND: usize = 4;
/// How long a quota may delay a CONNECT. A client that waited longer might have given up.
const CONNECT_WAIT: Duration = Duration::from_secs(1);
/// How long a shutdown waits for storage.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

// The high four bits of a packet's first byte.
const PUBLISH: u8 = 3;
const SUBSCRIBE: u8 = 8;
const UNSUBSCRIBE: u8 = 10;

/// Charges a packet to the client's tenant, once, unless it has to wait. This needs only the header,
/// so a large packet waits before it takes memory that other tenants need.
#[inline]
pub(crate) fn try_take_turn(
    conn: &Conn,
    has_turn: &mut bool,
    first_byte: u8,
    bytes: usize,
) -> bool {
    let Some(tenant) = conn.tenant().filter(|_| !*has_turn) else { return true };
    *has_turn = match first_byte >> 4 {
        PUBLISH => tenant.usage().try_admit(&tenant.quotas(), bytes).is_ok(),
        SUBSCRIBE | UNSUBSCRIBE => tenant.usage().requests.try_admit(&tenant.quotas()),
        _ => true,
    };
    *has_turn
}

/// How much of each quota a tenant uses on all nodes.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CurrentUsage {
    pub connections: u64,
    pub sessions: u64,
    pub subscriptions: u64,
    pub messages_per_second: u64,
    pub bytes_per_second: u64,
    pub retained_messages: u64,
    pub delayed_messages: u64,
    pub stored_bytes: u64,
}

pub struct TenantQuotas {
    pub(crate) tenants: Arc<Tenants>,
    pub(crate) shares: Arc<AllShares>,
    connections: Arc<Tally>,
    sessions: Arc<Tally>,
    subscriptions: Arc<Tally>,
    retained: Arc<Tally>,
    delayed: Arc<Tally>,
    queues: Arc<dyn SessionQueues>,
    inspector: Arc<dyn QueueInspector>,
    pub(crate) storage: Arc<TenantStorage>,
    room: Room,
    /// In a cluster, the rows of sessions show the connections of all nodes.
    rows_show_connections: bool,
    notices: Notices,
    meter: Meter,
}

impl TenantQuotas {
    pub(crate) fn new(dependencies: &Dependencies, events: &Arc<Events>) -> Arc<Self> {
        let connections = Arc::default();
        let storage = stored::connect(dependencies);
        let quotas = Arc::new(Self {
            tenants: Arc::clone(dependencies.security.tenants()),
            shares: AllShares::new(dependencies),
            meter: Meter::new(dependencies, &connections, &storage),
            room: Room::new(dependencies, &storage),
            storage,
            connections,
            sessions: Arc::default(),
            subscriptions: Arc::clone(dependencies.subscriptions.tally()),
            retained: Arc::clone(dependencies.retained.tally()),
            delayed: Arc::clone(dependencies.delayed.tally()),
            queues: Arc::clone(&dependencies.queues.session),
            inspector: Arc::clone(&dependencies.queues.inspect),
            rows_show_connections: dependencies.peers.is_some(),
            notices: Notices::new(events),
        });
        for (tally, quota) in [
            (&quotas.connections, Quota::Connections),
            (&quotas.sessions, Quota::Sessions),
            (&quotas.subscriptions, Quota::Subscriptions),
            (&quotas.retained, Quota::RetainedMessages),
            (&quotas.delayed, Quota::DelayedMessages),
        ] {
            let quotas = Arc::downgrade(&quotas);
            tally.set_check(move |client, count| {
                quotas.upgrade().is_none_or(|quotas| quotas.admits(quota, client, count))
            });
        }
        quotas
    }

    fn admits(&self, quota: Quota, client: &ClientId, count: u64) -> bool {
        let Some(tenant) = self.tenants.of_client(client.as_str()) else { return true };
        let fits = tenant.quotas().get(quota).is_none_or(|limit| count < limit);
        if !fits {
            self.note_refusal(&tenant, quota, Some(client));
        }
        fits
    }

    fn note_refusal(&self, tenant: &Tenant, quota: Quota, client: Option<&ClientId>) {
        tenant.usage().add(&Totals { refusals: 1, ..Totals::default() });
        self.notices.note(tenant, quota, client);
    }

    /// Returns `false` if a message must be refused, because it would enlarge a closed queue.
    #[inline]
    pub(crate) fn has_room_for(&self, publisher: &ClientId, topic: &str, qos: QoS) -> bool {
        !self.storage.is_refusing() || self.avoids_closed_queues(publisher, topic, qos)
    }

    #[cold]
    fn avoids_closed_queues(&self, publisher: &ClientId, topic: &str, qos: QoS) -> bool {
        let Some((queue, lacks)) = self.room.closed_queue(publisher, topic, qos) else {
            return true;
        };
        if lacks == Resource::Quota
            && let Some(tenant) =
                TenantStorage::named_by(&queue).and_then(|it| self.tenants.get(it))
        {
            let client = self.tenants.of_client(&queue).map(|_| ClientId::new(&queue));
            self.note_refusal(&tenant, Quota::StoredBytes, client.as_ref());
        }
        false
    }

    /// Keeps room for a client's connection and session during its claim.
    pub(crate) fn admit_client(&self, client: &ClientId) -> Result<[Reservation; 2], Quota> {
        let reserve = |tally: &Arc<Tally>, quota| {
            let mut reservation = tally.reservation(client, 0);
            if reservation.try_add() { Ok(reservation) } else { Err(quota) }
        };
        let connection = reserve(&self.connections, Quota::Connections)?;
        Ok([connection, reserve(&self.sessions, Quota::Sessions)?])
    }

    /// Waits for the turn of a CONNECT. The wait also slows a client that retries at once.
    pub(crate) async fn admit_connect(
        &self,
        tenant: &Tenant,
        client: &ClientId,
    ) -> Result<(), Quota> {
        let waited = timeout(CONNECT_WAIT, self.wait_for_request(tenant, client)).await;
        let admitted = waited.map_err(|_| Quota::RequestsPerSecond);
        admitted.inspect_err(|quota| self.note_refusal(tenant, *quota, None))
    }

    async fn wait_for_request(&self, tenant: &Tenant, client: &ClientId) {
        let note = || self.notices.note(tenant, Quota::RequestsPerSecond, Some(client));
        tenant.usage().requests.admit(|| tenant.quotas(), note).await;
    }

    /// The limit that a claim stores. A lower one must not drop what the queue has accepted, so it
    /// applies only if it leaves as much room again for the messages that are on their way.
    pub(crate) async fn queue_limit(
        &self,
        tenant: &Tenant,
        client: &ClientId,
        resumed: Option<SessionRow>,
    ) -> Option<NonZeroU32> {
        let quota = tenant.quotas().queue_length?;
        let is_lowered = |row: &SessionRow| {
            !row.is_application() && row.queue_limit.is_none_or(|old| quota < old)
        };
        let Some(row) = resumed.filter(is_lowered) else { return Some(quota) };
        let queue = QueueKey::Device(client.clone());
        match timeout(CONNECT_WAIT, self.inspector.summary(&queue, row.incarnation)).await {
            Ok(Ok(queued)) if queued.messages <= u64::from(quota.get() / 2) => Some(quota),
            Ok(_) | Err(_) => row.queue_limit,
        }
    }

    /// Waits until the rates allow a client's packet. Cancel safe: yes.
    pub(crate) async fn wait_for_turn(&self, conn: &Conn, first_byte: u8, bytes: usize) {
        let Some(tenant) = conn.tenant() else { return };
        if first_byte >> 4 != PUBLISH {
            return self.wait_for_request(tenant, &conn.client_id).await;
        }
        let note = |quota| self.notices.note(tenant, quota, Some(&conn.client_id));
        tenant.usage().admit(|| tenant.quotas(), bytes, note).await;
    }

    /// Charges copies of retained messages with these sizes to the rates of the client's tenant.
    /// Waits for the turn of the first, and returns how many may be sent now.
    pub(crate) async fn admit_copies(
        &self,
        conn: &Conn,
        mut sizes: impl ExactSizeIterator<Item = usize>,
    ) -> usize {
        let Some(tenant) = conn.tenant() else { return sizes.len() };
        let Some(first) = sizes.next() else { return 0 };
        let note = |quota| self.notices.note(tenant, quota, Some(&conn.client_id));
        tenant.usage().charge(|| tenant.quotas(), first, note).await;
        let quotas = tenant.quotas();
        1 + sizes.take_while(|bytes| tenant.usage().try_charge(&quotas, *bytes)).count()
    }

    /// Charges an administrator's message to the rates. It does not wait, because all tenants share
    /// the connections of the REST API.
    pub fn admit_message(&self, tenant: &Tenant, bytes: usize) -> Result<(), Quota> {
        let admitted = tenant.usage().try_admit(&tenant.quotas(), bytes);
        admitted.inspect_err(|quota| self.note_refusal(tenant, *quota, None))
    }

    /// Call this when a session is loaded, claimed or ended, and in a cluster for each of its rows.
    pub(crate) fn session_changed(&self, client: &ClientId, row: Option<&SessionRow>) {
        self.sessions.set(client, row.is_some().into());
        if self.rows_show_connections {
            let is_connected = row.is_some_and(|row| row.offline_since_ms.is_none());
            self.connections.set(client, is_connected.into());
        }
        if let Some(limits) = self.queues.own_limits() {
            let device = row.filter(|row| !row.is_application());
            limits.set(client, device.and_then(|row| row.queue_limit));
        }
    }

    pub(in crate::state) fn connected(&self, conn: &Arc<Conn>) {
        let Some(tenant) = conn.tenant() else { return };
        if !self.rows_show_connections {
            self.connections.add(&conn.client_id, 1);
        }
        self.meter.connected(conn, tenant);
    }

    pub(in crate::state) fn disconnected(&self, conn: &Conn) {
        if !self.rows_show_connections {
            self.connections.remove(&conn.client_id, 1);
        }
        if conn.tenant().is_some() {
            self.meter.disconnected(conn);
        }
    }

    pub(crate) fn sessions_of(&self, tenant: &str) -> u64 {
        self.sessions.of(tenant)
    }

    pub fn current(&self, tenant: &Tenant) -> CurrentUsage {
        let name = tenant.name().as_str();
        let [messages_per_second, bytes_per_second] = tenant.usage().rates();
        CurrentUsage {
            connections: self.connections.of(name),
            sessions: self.sessions.of(name),
            subscriptions: self.subscriptions.of(name),
            messages_per_second,
            bytes_per_second,
            retained_messages: self.retained.of(name),
            delayed_messages: self.delayed.of(name),
            stored_bytes: self.storage.stored_bytes(name),
        }
    }

    /// The quotas that were reached on this node within `window`. Call this regularly.
    pub fn findings(&self, window: Duration) -> Vec<Finding> {
        for client in self.queues.own_limits().into_iter().flat_map(OwnLimits::take_overflowed) {
            if let Some(tenant) = self.tenants.of_client(client.as_str()) {
                self.notices.note(&tenant, Quota::QueueLength, Some(&client));
            }
        }
        let mut findings = self.notices.findings(window.as_millis() as u64);
        findings.extend(self.shares.findings(window));
        findings.truncate(MAX_PER_KIND);
        let is_cluster = self.rows_show_connections;
        findings.extend(stored::findings(&self.storage.shortages(), is_cluster));
        findings
    }

    /// Records usage until the task is aborted.
    pub(crate) async fn run_meter(self: Arc<Self>) {
        for round in (1..=ROUNDS_PER_CLEANUP).cycle() {
            sleep(METER_INTERVAL).await;
            self.meter.collect().await;
            for _ in 0..WRITES_PER_ROUND {
                self.meter.save_some().await;
            }
            if round == ROUNDS_PER_CLEANUP {
                self.meter.remove_outdated();
            }
        }
    }

    /// Stores the rest of the usage at a shutdown.
    pub(crate) async fn stop(&self) {
        self.meter.collect().await;
        drop(timeout(STOP_TIMEOUT, async { while self.meter.save_some().await {} }).await);
    }
}
