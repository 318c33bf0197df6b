//! Decides whether a message was published after the crash that has ended a connection.

use sluice_mqtt::ClientId;
use sluice_storage::{LogOffset, MessageKind, MessageRef};
use sluice_telemetry::clock;

/// Other nodes notice a crash within this time. A restored message is older, and its epoch comes
/// from another log.
const MAX_UNNOTICED_MS: u64 = 60_000;

#[derive(Debug)]
pub(crate) struct Crash {
    noticed_ms: u64,
    /// The last sign of life of the crashed node in a cluster's control log.
    last_seen: LogOffset,
}

impl Crash {
    pub(crate) fn noticed_now(last_seen: LogOffset) -> Box<Self> {
        Box::new(Self { noticed_ms: clock::wall_ms(), last_seen })
    }

    /// Whether another client has published this message since the crash. Wills do not count,
    /// because those of one crash must not cancel each other.
    pub(crate) fn precedes(&self, message: &MessageRef, lost_client: &ClientId) -> bool {
        let (publisher, received_ms) =
            (message.batch().publisher(), message.batch().received_at_ms());
        let has_connected_since = publisher.epoch.claim_offset() > self.last_seen
            && received_ms + MAX_UNNOTICED_MS > self.noticed_ms;
        (received_ms > self.noticed_ms || has_connected_since)
            && publisher.client_id != *lost_client
            && message.view().kind != MessageKind::Will
    }
}
