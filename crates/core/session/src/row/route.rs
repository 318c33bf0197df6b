//! What a session row means for the dispatchers of a cluster.

use bytes::Bytes;
use sluice_mqtt::ClientId;
use sluice_routing::SessionRoute;
use sluice_storage::{Epoch, StorageError};

use super::format::SessionRow;

/// The [`DecodeSession`](sluice_routing::DecodeSession) for the rows of this crate.
pub fn session_route(client_id: &ClientId, value: &[u8]) -> Result<SessionRoute, StorageError> {
    let row = SessionRow::decode(value)?;
    let due_wills = row.stamp.as_ref().map_or_else(Vec::new, |stamp| {
        let wills = row.pending_wills.iter().map(|will| will.batch(client_id, stamp.at_ms));
        wills.chain(row.report.batch(client_id, stamp.at_ms)).collect()
    });
    Ok(SessionRoute {
        incarnation: row.incarnation,
        epoch: row.epoch,
        is_connected: row.offline_since_ms.is_none(),
        has_queue: row.has_queue(),
        is_application: row.is_application(),
        node: row.node,
        due_wills,
    })
}

/// Removes Wills from a row, for a backup, or because an earlier release has published them and they
/// would become due again. `was_published` gets the epoch of each Will's connection.
pub fn without_wills(
    value: &[u8],
    was_published: impl Fn(Epoch) -> bool,
) -> Result<Bytes, StorageError> {
    let mut row = SessionRow::decode(value)?;
    row.pending_wills.retain(|pending| !was_published(pending.epoch));
    row.will.take_if(|_| was_published(row.epoch));
    Ok(row.encode())
}
