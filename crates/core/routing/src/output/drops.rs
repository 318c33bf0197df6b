//! Counts the copies that an output drops (INV-7).

use sluice_delivery::SessionHandle;
use sluice_storage::{LogBatch, QueueEntry, QueueKey};
use sluice_telemetry::{Direction, DropReason};

use crate::matching::copies::{MessageCopy, source_of};
use crate::replay::Replay;

pub(super) fn count_dropped(
    reason: DropReason,
    handle: &SessionHandle,
    batch: &LogBatch,
    copy: &MessageCopy,
) {
    let (_, publishes) = source_of(batch, copy);
    let topic = publishes.view(copy.index as usize).topic;
    sluice_telemetry::record_dropped(
        reason,
        Direction::Outbound,
        handle.client_id().as_str(),
        topic,
        1,
    );
}

/// Counts a copy as dropped. The recipient is gone, so the drop is attributed to the publisher.
pub(super) fn count_without_recipient(replay: Replay, batch: &LogBatch, copy: &MessageCopy) {
    let (position, publishes) = source_of(batch, copy);
    if !replay.contains(position) {
        let publisher = publishes.publisher().client_id.as_str();
        let topic = publishes.view(copy.index as usize).topic;
        let reason = DropReason::SessionEnded;
        sluice_telemetry::record_dropped(reason, Direction::Outbound, publisher, topic, 1);
    }
}

/// Counts copies whose session ended before they could be stored, unless they are replayed after a
/// restart.
pub(super) fn count_unstored<'a>(
    replay: Replay,
    queue: &QueueKey,
    entries: impl IntoIterator<Item = &'a QueueEntry>,
) {
    for entry in entries.into_iter().filter(|entry| !replay.contains(entry.source.position)) {
        let reason = DropReason::SessionEnded;
        let topic = entry.message.view().topic;
        sluice_telemetry::record_dropped(reason, Direction::Outbound, queue.name(), topic, 1);
    }
}
