//! Checks whether a connected client is still allowed to stay connected.

use sluice_mqtt::ReasonCode;
use sluice_security::Security;
use sluice_telemetry::{clock, metrics};

use super::conn::{Conn, EndReason};

/// Ends the connection if its grant has expired or was revoked, and then returns `true`.
pub(crate) fn end_if_revoked(conn: &Conn) -> bool {
    let ended = conn.grant.as_deref().filter(|grant| grant.has_ended(clock::wall_ms()));
    let end = EndReason::Server(ReasonCode::NotAuthorized);
    ended.inspect(|grant| conn.end_because(end, grant.end_cause())).is_some()
}

/// Ends the connection unless a new login would give its client the same access.
pub(crate) fn end_if_not_permitted(security: &Security, conn: &Conn) {
    if end_if_revoked(conn) {
        return;
    }
    let confirmed = security.judge.confirm(conn.own_id(), &conn.evidence, conn.grant.as_deref());
    let Err(error) = confirmed else { return };
    if error.reason == ReasonCode::Banned {
        metrics::BLOCKED_REFUSED.inc();
        // DISCONNECT has no reason code for a ban (MQTT 5 table 2-6).
        conn.end_because(EndReason::Server(ReasonCode::AdministrativeAction), error.detail);
    } else {
        let cause = format!("its login no longer holds: {}", error.detail);
        conn.end_because(EndReason::Server(ReasonCode::NotAuthorized), cause);
    }
}
