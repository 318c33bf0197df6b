//! Checks whether a connected client is still allowed to stay connected.

use std::sync::Arc;

use sluice_mqtt::ReasonCode;
use sluice_security::{EnabledProviders, Grant, Security};
use sluice_telemetry::clock;

use super::conn::{Conn, EndReason};

/// Whether the client's credentials have expired or were revoked, or its authentication provider
/// was disabled.
pub(crate) fn has_lost_permissions(conn: &Conn, providers: &EnabledProviders, now_ms: u64) -> bool {
    let has_ended = |grant: &Arc<Grant>| grant.has_ended(now_ms) || !providers.still_accept(grant);
    conn.grant.as_ref().is_some_and(has_ended)
}

/// Ends a connection for which [`has_lost_permissions`] is true.
pub(crate) fn end_as_unauthorized(conn: &Conn) {
    let ended = conn.grant.as_deref().filter(|grant| grant.has_ended(clock::wall_ms()));
    let cause = ended.map_or("its authentication provider was turned off", Grant::end_cause);
    conn.end_because(EndReason::Server(ReasonCode::NotAuthorized), cause);
}

/// Ends the connection if it has lost its permissions, or if its client is blocked.
pub(crate) fn end_if_not_permitted(security: &Security, conn: &Conn, providers: &EnabledProviders) {
    let username = conn.grant.as_ref().and_then(|grant| grant.username());
    let address = conn.peer.address.map(|address| address.ip());
    let client_id = conn.client_id.as_str();
    let is_blocked = |name: Option<&str>| security.blocks.is_blocked(client_id, name, address);
    let unverified = conn.unverified_username.as_deref();
    if has_lost_permissions(conn, providers, clock::wall_ms()) {
        end_as_unauthorized(conn);
    } else if is_blocked(username)
        || (unverified.is_some() && is_blocked(unverified))
        || security.blocks.is_blocked_database_user(conn.grant.as_deref())
    {
        // DISCONNECT has no reason code for a ban (MQTT 5 table 2-6).
        conn.end_because(
            EndReason::Server(ReasonCode::AdministrativeAction),
            "the client is blocked",
        );
    }
}
