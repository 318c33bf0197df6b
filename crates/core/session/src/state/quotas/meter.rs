//! Measures and stores the usage of tenants.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use sluice_limits::Tally;
use sluice_storage::{AppendOutcome, Durability, Epoch, NodeId, Peers, TenantStorage};
use sluice_telemetry::clock;
use sluice_telemetry::metrics::{self, TenantMetrics};
use sluice_tenants::{DAY_MS, Tenant, Tenants, Totals};

use crate::client::conn::Conn;
use crate::dependencies::Dependencies;
use crate::state::tables::TableWriter;

/// Keeps a write well below the size of a Kafka record.
const ROWS_PER_WRITE: usize = 250;
/// Connects and disconnects wait for at most this many connections to be read.
const CONNECTIONS_PER_LOCK: usize = 256;

pub(super) struct Meter {
    node: NodeId,
    peers: Option<Arc<Peers>>,
    tenants: Arc<Tenants>,
    tables: TableWriter,
    storage: Arc<TenantStorage>,
    all_connections: Arc<Tally>,
    /// Those of tenants on this node. Outboxes count anyway, so a delivery costs nothing extra.
    connections: Mutex<BTreeMap<Epoch, Metered>>,
}

struct Metered {
    conn: Arc<Conn>,
    tenant: Arc<Tenant>,
    /// The totals of the outbox at the last reading.
    counted: (u64, u64),
}

impl Metered {
    fn read(&mut self) {
        let (messages, bytes) = std::mem::replace(&mut self.counted, self.conn.outbox.totals());
        let (messages_out, bytes_out) = (self.counted.0 - messages, self.counted.1 - bytes);
        self.tenant.usage().add(&Totals { messages_out, bytes_out, ..Totals::default() });
    }
}

impl Meter {
    pub(super) fn new(
        dependencies: &Dependencies,
        all_connections: &Arc<Tally>,
        storage: &Arc<TenantStorage>,
    ) -> Self {
        Self {
            node: dependencies.node.clone(),
            peers: dependencies.peers.clone(),
            tenants: Arc::clone(dependencies.security.tenants()),
            tables: TableWriter::new(dependencies),
            all_connections: Arc::clone(all_connections),
            storage: Arc::clone(storage),
            connections: Mutex::default(),
        }
    }

    pub(super) fn connected(&self, conn: &Arc<Conn>, tenant: &Arc<Tenant>) {
        self.count_connections(tenant, 1);
        let metered =
            Metered { conn: Arc::clone(conn), tenant: Arc::clone(tenant), counted: (0, 0) };
        self.connections.lock().insert(conn.epoch, metered);
    }

    pub(super) fn disconnected(&self, conn: &Conn) {
        let metered = self.connections.lock().remove(&conn.epoch);
        if let Some(mut metered) = metered {
            metered.read();
        }
    }

    fn count_connections(&self, tenant: &Tenant, connects: u64) {
        let peak_connections = self.all_connections.of(tenant.name().as_str());
        tenant.usage().add(&Totals { connects, peak_connections, ..Totals::default() });
    }

    /// Adds the usage since the last call to the current day, and to the metrics.
    pub(super) async fn collect(&self) {
        let (mut connected, mut next) = (BTreeMap::new(), Some(Epoch::NONE));
        while let Some(first) = next {
            tokio::task::yield_now().await;
            let mut connections = self.connections.lock();
            let mut rest = connections.range_mut(first..);
            for (_, metered) in rest.by_ref().take(CONNECTIONS_PER_LOCK) {
                metered.read();
                *connected.entry(metered.tenant.name().clone()).or_insert(0) += 1;
            }
            next = rest.next().map(|(epoch, _)| *epoch);
            MutexGuard::unlock_fair(connections);
        }
        let (tenants, mut active) = (self.tenants.list(), Vec::new());
        for tenant in &tenants {
            let connections = connected.get(tenant.name()).copied().unwrap_or(0);
            if connections > 0 {
                self.count_connections(tenant, 0);
            }
            let name = tenant.name().as_str();
            let stored_bytes = self.storage.stored_bytes(name);
            let Some(new) = tenant.usage().take_totals() else {
                let idle = TenantMetrics { stored_bytes, ..TenantMetrics::default() };
                active.extend((stored_bytes > 0).then_some((name, idle)));
                continue;
            };
            self.tenants.daily_usage().add((name, tenant.created_ms()), &self.node.0, today(), new);
            let messages = [new.messages_in, new.messages_out];
            let (bytes, refusals) = ([new.bytes_in, new.bytes_out], new.refusals);
            active.push((
                name,
                TenantMetrics { messages, bytes, refusals, connections, stored_bytes },
            ));
            tokio::task::coop::consume_budget().await;
        }
        metrics::update_tenants(&active, |name| self.tenants.get(name).is_some());
    }

    /// Stores the days that have waited the longest. Returns whether it has stored any.
    pub(super) async fn save_some(&self) -> bool {
        let rows = self.tenants.daily_usage().take_unsaved(ROWS_PER_WRITE);
        if rows.is_empty() {
            return false;
        }
        let outcome = self.tables.begin_put(rows.clone(), Durability::Durable).outcome().await;
        let is_stored = matches!(outcome, AppendOutcome::Stored(_));
        if !is_stored {
            self.tenants.daily_usage().retry(&rows);
        }
        is_stored
    }

    pub(super) fn remove_outdated(&self) {
        if self.peers.as_ref().is_none_or(|peers| peers.is_table_writer()) {
            let rows = self.tenants.daily_usage().outdated(today(), |(name, created_ms)| {
                self.tenants.get(name).is_some_and(|tenant| tenant.created_ms() == created_ms)
            });
            self.tables.put_in_parts(rows, "the removal of old usage");
        }
    }
}

fn today() -> u64 {
    clock::wall_ms() / DAY_MS
}
