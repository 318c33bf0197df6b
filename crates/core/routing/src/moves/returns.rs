//! Returns copies to their shared groups if the picked member cannot take them.

use std::sync::Arc;

use sluice_storage::{
    AddressedRecord, CopyOrigin, Incarnation, LocalLog, MovedFrom, QueueAppend, QueueEntry,
    QueueKey, SourceId, SourceQueue,
};
use sluice_telemetry::{Direction, DropReason};

use super::state::MoveState;
use crate::addressed::append::{AddressedAppend, Destination, backlog_copy};
use crate::groups::members::GroupMembers;

/// A flag in [`MovedFrom::seq`]: the copy returns to its shared group without ever having been in
/// the member's queue, so there is no entry to remove. Real sequence numbers never have this bit
/// set.
pub(crate) const NOT_DELIVERED: u64 = 1 << 63;

/// Like [`NOT_DELIVERED`], for a member that is not allowed to receive the topic.
pub(crate) const NOT_AUTHORIZED: u64 = NOT_DELIVERED | 1 << 62;

/// A flag in the [`Destination::incarnation`] of a moved copy: the receiving group member has no
/// durable queue.
pub(crate) const NO_QUEUE: u64 = AddressedRecord::NO_QUEUE;

/// Builds and appends the log records that return copies.
pub(crate) struct Returns {
    members: Arc<GroupMembers>,
    moves: Arc<MoveState>,
    log: Arc<dyn LocalLog>,
}

impl Returns {
    pub(crate) fn new(
        members: Arc<GroupMembers>,
        moves: Arc<MoveState>,
        log: Arc<dyn LocalLog>,
    ) -> Self {
        Self { members, moves, log }
    }

    /// Creates appends that return copies to the backlogs of their groups, because the member could
    /// not take them. `reason` is [`NOT_DELIVERED`] or [`NOT_AUTHORIZED`].
    pub(crate) fn build(
        &self,
        queue: &QueueKey,
        incarnation: Incarnation,
        entries: &[QueueEntry],
        reason: u64,
    ) -> Vec<AddressedAppend> {
        let from = Arc::new(SourceQueue { queue: queue.clone(), incarnation, epoch: None });
        let mut returned = Vec::new();
        for entry in entries {
            let Some(group) = entry.group.filter(|_| entry.delivery.qos.is_acknowledged()) else {
                continue;
            };
            let Some(backlog) = self.members.backlog_of(group) else {
                // The group has no members any more.
                let reason = DropReason::SessionEnded;
                let topic = entry.message.view().topic;
                let client = queue.name();
                sluice_telemetry::record_dropped(reason, Direction::Outbound, client, topic, 1);
                continue;
            };
            let seq = return_seq(reason, entry.source);
            let moved_from = MovedFrom { from: Arc::clone(&from), seq, group };
            let copy = backlog_copy(&entry.message, CopyOrigin::Moved(moved_from));
            let copies = std::iter::once((entry.message.clone(), copy));
            returned.extend(AddressedAppend::moved(Destination::backlog(backlog), copies));
        }
        returned
    }

    /// Like [`Self::build`], for copies that the recipient of `append` could not take.
    pub(crate) fn undelivered(
        &self,
        append: &QueueAppend,
        entries: &[QueueEntry],
    ) -> Vec<AddressedAppend> {
        self.build(&append.queue, append.incarnation, entries, NOT_DELIVERED)
    }

    /// Returns copies to the backlogs of their shared groups, by appending them to the log.
    pub(crate) async fn append(&self, copies: &[AddressedAppend]) {
        if !copies.is_empty() {
            for append in self.moves.move_appends.append(&*self.log, copies).await.given_up {
                append.count_dropped(&*self.log, &self.members);
            }
        }
    }
}

/// The [`MovedFrom::seq`] of a returned copy that was never queued, and so has no sequence number.
/// Its position in the log identifies it instead, so that a repeated return is recognized.
fn return_seq(reason: u64, SourceId { position, index, .. }: SourceId) -> u64 {
    // An index in a batch fits into 16 bits. The flags overwrite the highest bits of the offset.
    // This is harmless, because duplicates are detected only among recent returns.
    let log_position = position.offset.get() << 16 | u64::from(index);
    reason | (log_position & !NOT_AUTHORIZED)
}

#[cfg(test)]
mod tests {
    use sluice_storage::LogIncarnation;

    use super::*;
    use crate::test_support::at;

    /// Offsets of the embedded log count bytes, so they reach 2^46 after 64 TiB.
    #[test]
    fn a_high_log_offset_does_not_change_the_reason_of_a_return() {
        for reason in [NOT_DELIVERED, NOT_AUTHORIZED] {
            for offset in [5, (1 << 46) + 5, (1 << 47) + 5] {
                let position = at(offset);
                let seq = return_seq(
                    reason,
                    SourceId { incarnation: LogIncarnation::new(1), position, index: 3 },
                );
                assert_eq!(seq, reason | 0x5_0003, "offset {offset}");
            }
        }
    }
}
