//! Logs the end of a connection, and ends a connection whose task has panicked.

use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_telemetry::{Throttle, metrics};
use tokio::runtime::Handle;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::conn::{Conn, EndReason};
use super::context::Context;
use super::inbound::Inbound;
use super::lifecycle;
use sluice_events::history::{ClientEvent, ClientEventKind};

/// Logs why a client was disconnected, and adds it to the client's history.
pub(crate) fn log_disconnect(context: &Context, conn: &Conn, end: EndReason) {
    let Conn { client_id, peer, .. } = conn;
    let reason = Some(end.to_string().into());
    let reason_code = end.reason().map(|reason| reason.byte());
    let event = context.connection_event(ClientEventKind::Disconnected, conn);
    context.history.clients.record(ClientEvent { reason, reason_code, ..event });
    match end {
        EndReason::ProtocolError(_) => metrics::CONNECTION_ERROR.inc(),
        EndReason::StorageFailed => {
            return tracing::warn!(%client_id, reason = %end, "closing connection: storage failed");
        }
        EndReason::Closed
        | EndReason::Disconnect(_)
        | EndReason::DisconnectWithWill(_)
        | EndReason::TakenOver
        | EndReason::KeepAlive
        | EndReason::Server(_) => {}
    }
    if let Some(suppressed) = context.disconnect_log.as_ref().and_then(Throttle::ready) {
        let suppressed = (suppressed > 0).then_some(suppressed);
        tracing::info!(%client_id, %peer, reason = %end, suppressed, "client disconnected");
    }
}

/// A guard that ends a connection if its handshake panics.
pub(crate) struct EndOnPanic {
    context: Arc<Context>,
    conn: Arc<Conn>,
}

impl EndOnPanic {
    pub(crate) fn new(context: &Arc<Context>, conn: &Arc<Conn>) -> Self {
        Self { context: Arc::clone(context), conn: Arc::clone(conn) }
    }
}

impl Drop for EndOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            end_after_panic(&self.context, &self.conn, None, self.context.connections.token());
        }
    }
}

/// Ends the connection after a panic. Otherwise, the session would stay connected, keep counting
/// towards the session limits, and never publish its Will. The cleanup runs in a new task, because
/// it is asynchronous, and because a second panic during unwinding would abort the process.
pub(crate) fn end_after_panic(
    context: &Arc<Context>,
    conn: &Arc<Conn>,
    inbound: Option<Box<Inbound>>,
    tracker_token: TaskTrackerToken,
) {
    let Ok(runtime) = Handle::try_current() else { return };
    let context = Arc::clone(context);
    let conn = Arc::clone(conn);
    sluice_telemetry::task::spawn_on(&runtime, "session cleanup", async move {
        let end = conn.end_reason().unwrap_or(EndReason::Server(ReasonCode::UnspecifiedError));
        log_disconnect(&context, &conn, end);
        conn.end(end);
        conn.outbox.close(None);
        lifecycle::disconnected(&context, &conn, end).await;
        metrics::CLIENT_DISCONNECTS.inc();
        // This comes last, because the panic may have left the batch in `inbound` inconsistent.
        if let Some(mut inbound) = inbound {
            inbound.abandon();
        }
        drop(tracker_token);
    });
}
