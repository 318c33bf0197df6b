//! Keeps a repeated QoS 2 message from replacing a newer retained one on a single node, where the
//! row of a message is stored before the dispatcher can detect a duplicate.

use sluice_mqtt::{ClientId, PacketId};
use sluice_routing::{RetainedTable, duplicate_replaces};
use sluice_storage::MessageView;

use crate::client::inbound_state::InboundState;

/// Whether a repeated message with RETAIN must not be stored again. `is_stored` says that its first
/// copy has been appended since the node started.
pub(super) fn is_needless(
    table: &RetainedTable,
    state: &InboundState,
    (publisher, id): (&ClientId, PacketId),
    message: &MessageView<'_>,
    is_stored: bool,
) -> bool {
    if !is_stored && !state.exchanges().is_recovered(id) {
        return false;
    }
    if let Some(newest) = table.pending_publisher(message.topic) {
        return newest != *publisher;
    }
    match table.get_including_expired(message.topic) {
        Some(current) => !duplicate_replaces(&current, publisher, message),
        // A crash can have come between the first copy and its row.
        None => is_stored,
    }
}
