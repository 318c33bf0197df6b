//! Decides whether a message was published after the crash that has ended a connection.

use sluice_mqtt::ClientId;
use sluice_storage::{LogOffset, MessageKind, MessageRef, Publisher};
use sluice_telemetry::clock;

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
    /// because those of one crash must not cancel each other. Before the crash was noticed, only a
    /// new connection counts, and only if it is still open: the crashed node may have served it.
    pub(crate) fn precedes(
        &self,
        message: &MessageRef,
        lost_client: &ClientId,
        is_connected: impl FnOnce(&Publisher) -> bool,
    ) -> bool {
        let (publisher, received_ms) =
            (message.batch().publisher(), message.batch().received_at_ms());
        let is_new = publisher.epoch.claim_offset() > self.last_seen;
        (received_ms > self.noticed_ms || (is_new && is_connected(publisher)))
            && publisher.client_id != *lost_client
            && message.view().kind != MessageKind::Will
    }
}
