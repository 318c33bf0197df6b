//! Decides whether a QoS 2 duplicate changes its topic's retained message, for both engines.

use sluice_mqtt::ClientId;
use sluice_storage::{MessageRef, MessageView};

/// A client repeats its unacknowledged messages in order, and a repeated QoS 1 message is retained
/// again. The duplicates that follow it must then replace it once more. Any other value is newer.
pub fn duplicate_replaces(
    current: &MessageRef,
    publisher: &ClientId,
    duplicate: &MessageView<'_>,
) -> bool {
    let view = current.view();
    current.batch().publisher().client_id == *publisher
        && view.qos.is_acknowledged()
        && view != *duplicate
}
