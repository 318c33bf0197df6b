//! Background tasks that serve all sessions. They run timers, enforce keep alive, monitor the
//! publish log and the wall clock, apply permission changes, and delete expired retained messages.
//! [`start`] also starts the tasks of `groups.rs` and `cluster.rs`.

use std::sync::Arc;
use std::time::Duration;

use sluice_limits::PENDING_PICKS_BYTES;
use sluice_mqtt::ReasonCode;
use sluice_security::{EnabledProviders, Grant};
use sluice_telemetry::{Throttle, clock, metrics, task};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::conn::{Conn, EndReason};
use super::context::Context;
use super::{cluster, groups, lifecycle};

/// How often connections are checked. The interval is short enough to enforce a keep alive of one
/// second.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The delay between retries of failed session writes.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(5);
const LOG_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Offline sessions are stored again only if the wall clock has jumped by at least this much.
const MIN_CLOCK_JUMP_MS: u64 = 60_000;
/// After such a jump, sessions are stored in pages of this size, with a pause after each page.
/// Otherwise, publishers would have to wait until the log has stored all sessions, possibly
/// millions.
const CLOCK_JUMP_PAGE_SIZE: usize = 1000;
const CLOCK_JUMP_PAGE_PAUSE: Duration = Duration::from_millis(100);

pub(crate) fn start(context: &Arc<Context>) -> Vec<JoinHandle<()>> {
    let mut tasks = vec![
        task::spawn_essential("session timers", session_timers(Arc::clone(context))),
        task::spawn_essential("keep-alive check", check_connections(Arc::clone(context))),
        task::spawn_essential("log monitor", monitor_log(Arc::clone(context))),
        task::spawn_essential("shared groups", groups::run(Arc::clone(context))),
        task::spawn_essential("permission changes", apply_permission_changes(Arc::clone(context))),
        task::spawn_essential("clock check", check_clock(Arc::clone(context))),
        task::spawn_essential("retained expiry", expire_retained(Arc::clone(context))),
    ];
    if context.is_cluster() {
        tasks.push(task::spawn_essential("session ownership", cluster::run(Arc::clone(context))));
    }
    tasks.push(task::spawn_essential("unstored sessions", retry_row_writes(Arc::clone(context))));
    tasks
}

/// Publishes Wills and ends sessions when their timers expire.
async fn session_timers(context: Arc<Context>) {
    loop {
        let client_id = context.timers.next().await;
        lifecycle::timer_due(&context, &client_id).await;
    }
}

/// Retries failed writes of session rows.
async fn retry_row_writes(context: Arc<Context>) {
    loop {
        let (client_id, row) = context.unstored_sessions.next().await;
        lifecycle::retry_unstored_row(&context, &client_id, row).await;
        // Avoid a busy loop while storage is unavailable and every attempt fails.
        tokio::time::sleep(WRITE_RETRY_DELAY).await;
    }
}

/// Stores the rows of offline sessions again after the wall clock has jumped. The sessions keep
/// their remaining time until expiry, but their rows contain wall-clock times. With the old rows,
/// the sessions would end too early or too late after a restart.
async fn check_clock(context: Arc<Context>) {
    let mut stored_offset_ms = 0;
    let mut last_jump = Instant::now();
    loop {
        tokio::time::sleep(CLOCK_CHECK_INTERVAL).await;
        let offset_ms = clock::wall_offset_ms();
        if offset_ms.abs_diff(stored_offset_ms) < MIN_CLOCK_JUMP_MS {
            if last_jump.elapsed() > context.max_message_ttl {
                // Message expiry ignores a forward jump at first, so that queued messages do not
                // expire early. By now, the messages from before the last jump have expired, unless
                // they have a longer Message Expiry Interval, so expiry can follow the wall clock
                // again.
                clock::accept_forward_jump(offset_ms);
            }
            continue;
        }
        last_jump = Instant::now();
        let mut clients = context.registry.clients_after("", CLOCK_JUMP_PAGE_SIZE);
        while let Some(last) = clients.last().cloned() {
            for client_id in &clients {
                let mut locked = context.registry.lock(client_id).await;
                if let Some(session) = locked.session()
                    && session.offline_since_ms.is_some()
                {
                    lifecycle::store(&context, client_id, session);
                }
            }
            tokio::time::sleep(CLOCK_JUMP_PAGE_PAUSE).await;
            clients = context.registry.clients_after(last.as_str(), CLOCK_JUMP_PAGE_SIZE);
        }
        let forward_s = (offset_ms - stored_offset_ms) / 1000;
        tracing::warn!(
            forward_s,
            "the wall clock has jumped; offline sessions keep their remaining time"
        );
        stored_offset_ms = offset_ms;
    }
}

/// Ends connections whose keep alive has expired (MQTT-3.1.2-22), whose messages have waited too
/// long for the log (IN-7), or that have lost their permissions. Marks silent connections as idle,
/// so that they can wait without a session task. Also updates gauges, and cleans up the rate
/// limiters.
async fn check_connections(context: Arc<Context>) {
    let append_timeout = context.config.append_timeout;
    loop {
        let started = Instant::now();
        tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
        if started.elapsed() > 2 * CONNECTION_CHECK_INTERVAL {
            // The process was suspended. Skip this round, so that session tasks can first read the
            // packets that have arrived meanwhile.
            continue;
        }
        let now_ms = clock::wall_ms();
        let providers = context.security.enabled_providers();
        context.registry.each_connection(|conn| {
            if conn.is_keep_alive_expired() {
                conn.end(EndReason::KeepAlive);
            } else if conn.is_append_overdue(append_timeout) {
                conn.end(EndReason::StorageFailed);
            } else if has_lost_permissions(conn, &providers, now_ms) {
                // `apply_permission_changes` is not notified when a token expires, so check here.
                conn.end(EndReason::Server(ReasonCode::NotAuthorized));
            } else {
                conn.update_activity();
            }
        });
        metrics::ALL_CLIENT_SESSIONS.set(context.session_counter.count() as i64);
        context.budget.update_metric();
        context.limits.sweep();
    }
}

/// Whether the client's credentials have expired or were revoked, or its authentication provider
/// was disabled.
fn has_lost_permissions(conn: &Conn, providers: &EnabledProviders, now_ms: u64) -> bool {
    let has_ended =
        |grant: &Arc<Grant>| grant.has_ended(now_ms) || !providers.contains(grant.provider());
    conn.grant.as_ref().is_some_and(has_ended)
}

/// Ends connections that have lost their permissions (see [`has_lost_permissions`]), and
/// connections of newly blocked clients.
async fn apply_permission_changes(context: Arc<Context>) {
    let mut changes = context.security.permission_changes();
    while changes.changed().await.is_ok() {
        let providers = context.security.enabled_providers();
        context.registry.each_connection(|conn| end_if_not_permitted(&context, conn, &providers));
    }
}

/// Ends the connection if it has lost its permissions, or if its client is blocked.
pub(crate) fn end_if_not_permitted(context: &Context, conn: &Conn, providers: &EnabledProviders) {
    let username = conn.grant.as_ref().and_then(|grant| grant.username());
    let address = conn.peer.address.map(|address| address.ip());
    let client_id = conn.client_id.as_str();
    let is_blocked = |name: Option<&str>| context.security.is_blocked(client_id, name, address);
    let unverified = conn.unverified_username.as_deref();
    if has_lost_permissions(conn, providers, clock::wall_ms()) {
        conn.end(EndReason::Server(ReasonCode::NotAuthorized));
    } else if is_blocked(username) || (unverified.is_some() && is_blocked(unverified)) {
        // DISCONNECT has no reason code for a ban (MQTT 5 table 2-6).
        conn.end(EndReason::Server(ReasonCode::AdministrativeAction));
    }
}

static PAUSED_THROTTLE: Throttle = Throttle::per_minute();
static OVERLOAD_THROTTLE: Throttle = Throttle::per_minute();
static RESUMED_THROTTLE: Throttle = Throttle::per_minute();

/// Pauses publishers while routing is too far behind the log (IN-8), on this node or another.
/// Also logs changes of the log's health.
async fn monitor_log(context: Arc<Context>) {
    let backpressure = context.directory.as_ref().map(|directory| &directory.peers.backpressure);
    loop {
        match backpressure {
            Some(backpressure) => drop(timeout(LOG_CHECK_INTERVAL, backpressure.changed()).await),
            None => tokio::time::sleep(LOG_CHECK_INTERVAL).await,
        }
        let (bytes, age_ms) = context.log.lag();
        // Include the delay of writes to the durable queues. While the queues are unavailable, the
        // queue writer reports no lag, so publishers continue until it reaches its memory limit.
        let age_ms = age_ms.max(context.queue_writer.lag().as_millis() as u64);
        metrics::LOG_LAG_BYTES.set(bytes as i64);
        metrics::LOG_LAG_MS.set(age_ms as i64);
        let max_age_ms = context.config.dispatch_lag_max_age.as_millis();
        // Messages for which another node has yet to pick a member of a shared group.
        let pending_pick_bytes = context.progress.pending_pick_bytes();
        let is_lagging = bytes > context.config.dispatch_lag_max_bytes
            || u128::from(age_ms) > max_age_ms
            || pending_pick_bytes > PENDING_PICKS_BYTES;
        if is_lagging != context.is_lagging() {
            // Near the limit, the state can change often, so the log lines are throttled.
            if is_lagging {
                if let Some(suppressed) = PAUSED_THROTTLE.ready() {
                    tracing::warn!(
                        bytes,
                        age_ms,
                        bytes_awaiting_other_nodes = pending_pick_bytes,
                        suppressed,
                        "pausing publishers: message routing is behind the log"
                    );
                }
            } else if let Some(suppressed) = RESUMED_THROTTLE.ready() {
                tracing::info!(suppressed, "resuming publishers: message routing has caught up");
            }
            context.set_lagging(is_lagging);
        }
        if let Some(backpressure) = backpressure {
            backpressure.set_queues_unavailable(context.queue_writer.has_unavailable_shard());
        }
        let is_overloaded = backpressure.is_some_and(|state| state.should_pause_publishers());
        if is_overloaded && OVERLOAD_THROTTLE.ready().is_some() {
            tracing::info!("slowing publishers down: a node cannot route messages fast enough");
        }
        context.update_overload(is_overloaded);
        let problem = context.log.problem();
        let mut last_problem = context.log_problem.lock();
        if *last_problem != problem {
            match &problem {
                Some(problem) => tracing::error!(problem, "publish log cannot store messages"),
                None => tracing::info!("publish log can store messages again"),
            }
            *last_problem = problem;
        }
    }
}

/// Deletes expired retained messages (MQTT-3.3.2-5).
async fn expire_retained(context: Arc<Context>) {
    let period = context.retained_expiry_period;
    loop {
        tokio::time::sleep(period).await;
        // Delete one page at a time, so that the locks are held only briefly.
        loop {
            let has_expired = context.retained.with_exclusive_order_lock(|| {
                let rows = context.retained.next_expiry_rows();
                let has_expired = !rows.is_empty();
                if has_expired {
                    context.put_in_parts(rows, "the expiry of retained messages");
                }
                has_expired
            });
            if !has_expired {
                break;
            }
            tokio::task::yield_now().await;
        }
    }
}
