//! Checks all connections of this node: periodically, and when permissions change.

use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::{ClientId, ReasonCode};
use sluice_routing::RateLimits;
use sluice_security::Security;
use sluice_telemetry::{clock, metrics};
use tokio::time::Instant;

use crate::client::conn::EndReason;
use crate::client::permissions::{end_as_unauthorized, end_if_not_permitted, has_lost_permissions};
use crate::dependencies::Dependencies;
use crate::drain::Drain;
use crate::lifecycle::transitions::Lifecycle;
use crate::publish::flow::FlowControl;
use crate::state::counter::SessionLimit;
use crate::state::registry::Registry;

/// How often connections are checked. The interval is short enough to enforce a keep alive of one
/// second.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Ends the connections that may not stay open.
pub(crate) struct ConnectionChecks {
    registry: Arc<Registry>,
    drain: Arc<Drain>,
    flow: Arc<FlowControl>,
    security: Arc<Security>,
    limits: Arc<RateLimits>,
    append_timeout: Duration,
}

impl ConnectionChecks {
    pub(crate) fn new(
        dependencies: &Dependencies,
        registry: &Arc<Registry>,
        drain: &Arc<Drain>,
        flow: &Arc<FlowControl>,
    ) -> Arc<Self> {
        Arc::new(Self {
            registry: Arc::clone(registry),
            drain: Arc::clone(drain),
            flow: Arc::clone(flow),
            security: Arc::clone(&dependencies.security),
            limits: Arc::clone(&dependencies.limits),
            append_timeout: dependencies.config.append_timeout,
        })
    }

    /// Ends connections whose keep alive has expired (MQTT-3.1.2-22), whose messages have waited
    /// too long for the log (IN-7), or that have lost their permissions. Marks silent connections
    /// as idle, so that they can wait without a session task. Also updates gauges, and cleans up
    /// the rate limiters.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            let started = Instant::now();
            tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
            if started.elapsed() > 2 * CONNECTION_CHECK_INTERVAL {
                // The process was suspended. Skip this round, so that session tasks can first read
                // the packets that have arrived meanwhile.
                continue;
            }
            let now_ms = clock::wall_ms();
            let providers = self.security.providers.enabled();
            let is_isolated = self.drain.is_isolated();
            self.registry.each_connection(|conn| {
                if is_isolated {
                    let end = EndReason::Server(ReasonCode::UseAnotherServer);
                    conn.end_because(end, "the node cannot reach Kafka");
                } else if conn.is_keep_alive_expired() {
                    conn.end(EndReason::KeepAlive);
                } else if conn.is_append_overdue(self.append_timeout) {
                    conn.end(EndReason::StorageFailed);
                } else if has_lost_permissions(conn, &providers, now_ms) {
                    // `apply_permission_changes` is not notified when a token expires, so check
                    // here.
                    end_as_unauthorized(conn);
                } else {
                    conn.update_activity();
                }
            });
            metrics::ALL_CLIENT_SESSIONS
                .set(self.registry.counter(SessionLimit::Sessions).count() as i64);
            self.flow.budget().update_metric();
            self.limits.sweep();
        }
    }

    /// Checks the Wills of clients whose permissions have changed, whether connected or not.
    pub(crate) async fn cancel_denied_wills(self: Arc<Self>, lifecycle: Arc<Lifecycle>) {
        loop {
            for client_id in self.security.credentials.changed_clients().take().await {
                let client_id = ClientId::new(&client_id);
                lifecycle.cancel_denied_will(&client_id, &mut self.registry.lock(&client_id).await);
            }
        }
    }

    /// Ends connections that have lost their permissions (see [`has_lost_permissions`]), and
    /// connections of newly blocked clients.
    pub(crate) async fn apply_permission_changes(self: Arc<Self>) {
        let mut changes = self.security.permission_changes();
        while changes.changed().await.is_ok() {
            let providers = self.security.providers.enabled();
            self.registry
                .each_connection(|conn| end_if_not_permitted(&self.security, conn, &providers));
        }
    }
}
