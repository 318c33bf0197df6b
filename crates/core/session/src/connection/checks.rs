//! Checks the connections of this node: each when a timeout can be due, and all when permissions
//! change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sluice_mqtt::{ClientId, ReasonCode};
use sluice_routing::RateLimits;
use sluice_security::{Changes, Grant, Security};
use sluice_storage::Epoch;
use sluice_telemetry::{clock, metrics};
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use crate::client::conn::{Conn, EndReason};
use crate::client::permissions::{end_if_not_permitted, end_if_revoked};
use crate::dependencies::Dependencies;
use crate::drain::Drain;
use crate::lifecycle::transitions::Lifecycle;
use crate::publish::flow::FlowControl;
use crate::state::counter::SessionLimit;
use crate::state::registry::Registry;

/// The length of a round of checks. It is short enough to enforce a keep alive of one second.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// After each pass over the connections, the judge rests this many times as long. So a stream of
/// changes, which a tenant can cause, takes only a small part of one thread.
const REST_PER_PASS: u32 = 4;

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
        let (began, mut revocations) = (Instant::now(), Grant::revocations());
        let round_in =
            |time: Duration| (began.elapsed() + time).div_duration_f64(CONNECTION_CHECK_INTERVAL);
        // A timer wheel: the connections to check in each round.
        let mut rounds = BTreeMap::<u64, Vec<Epoch>>::new();
        loop {
            let started = Instant::now();
            tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
            if started.elapsed() > 2 * CONNECTION_CHECK_INTERVAL {
                // The process was suspended. Skip this round, so that session tasks can first read
                // the packets that have arrived meanwhile.
                continue;
            }
            let has_revocations =
                std::mem::replace(&mut revocations, Grant::revocations()) != revocations;
            if has_revocations || self.drain.is_isolated() {
                self.registry.each_connection(|conn| self.check(conn)).await;
            }
            let later = rounds.split_off(&(round_in(Duration::ZERO) as u64 + 1));
            let due = std::mem::replace(&mut rounds, later).into_values();
            for epoch in due.chain([self.registry.take_unchecked()]).flatten() {
                if let Some(conn) = self.registry.connection(epoch) {
                    self.check(&conn);
                    let round = round_in(self.time_to_next_check(&conn)) as u64;
                    rounds.entry(round).or_default().push(epoch);
                }
                consume_budget().await;
            }
            metrics::ALL_CLIENT_SESSIONS
                .set(self.registry.counter(SessionLimit::Sessions).count() as i64);
            self.flow.budget().update_metric();
            self.limits.sweep();
        }
    }

    fn check(&self, conn: &Conn) {
        if self.drain.is_isolated() {
            let end = EndReason::Server(ReasonCode::UseAnotherServer);
            conn.end_because(end, "the node cannot reach Kafka");
        } else if conn.is_keep_alive_expired() {
            conn.end(EndReason::KeepAlive);
        } else if conn.is_append_overdue(self.append_timeout) {
            conn.end(EndReason::StorageFailed);
        } else if !end_if_revoked(conn) {
            conn.update_activity();
        }
    }

    fn time_to_next_check(&self, conn: &Conn) -> Duration {
        let time = conn.time_without_timeouts(self.append_timeout);
        let then_ms = clock::wall_ms() + time.as_millis() as u64;
        let expires = conn.grant.as_ref().is_some_and(|grant| grant.has_ended(then_ms));
        if expires { Duration::ZERO } else { time }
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

    /// Judges the connections again that a change may concern.
    pub(crate) async fn apply_permission_changes(self: Arc<Self>) {
        let mut changes_for_all = self.security.permission_changes();
        loop {
            let only: Option<Changes> = tokio::select! {
                biased;
                Ok(()) = changes_for_all.changed() => None,
                changes = self.security.credentials.changes().take() => Some(changes),
            };
            let started = Instant::now();
            let judge = |conn: &Arc<Conn>| {
                let concern =
                    |it| conn.evidence.depends_on(it, conn.own_id(), conn.grant.as_deref());
                if only.as_ref().is_none_or(concern) {
                    end_if_not_permitted(&self.security, conn);
                } else {
                    end_if_revoked(conn);
                }
            };
            self.registry.each_connection(judge).await;
            tokio::time::sleep(started.elapsed() * REST_PER_PASS).await;
        }
    }
}
