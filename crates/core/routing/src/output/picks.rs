//! Writes the recipients of shared-group messages to the log, so that a replay does not pick
//! different ones (INV-2).

use std::sync::Arc;

use sluice_delivery::{SessionHandle, SessionSnapshot};
use sluice_limits::{BATCH_BYTES, BATCH_MESSAGES};
use sluice_storage::{
    AddressedCopy, CopyOrigin, DecisionKey, LocalLog, LogBatch, MessageRef, QueueKey,
};

use super::drops::count_without_recipient;
use super::queue_write::queue_of;
use crate::addressed::append::{AddressedAppend, Destination, append_all, backlog_copy};
use crate::addressed::decisions::Decisions;
use crate::groups::backlogs::GroupBacklogs;
use crate::groups::members::GroupMembers;
use crate::matching::copies::{BackloggedMessage, MessageCopy, publishes_at, source_of};
use crate::moves::returns::Returns;
use crate::replay::Replay;

/// Log records that say which member or backlog gets each message of a shared group. The picks take
/// effect when the dispatcher reads these records.
#[derive(Default)]
pub(crate) struct Picks {
    appends: Vec<AddressedAppend>,
    /// The backlogs that some of the records are addressed to.
    backlogs: Vec<QueueKey>,
    /// Copies that go back to their backlogs, because the picked member could not take them.
    returned: Vec<AddressedAppend>,
}

impl Picks {
    pub(crate) fn is_empty(&self) -> bool {
        self.appends.is_empty() && self.returned.is_empty()
    }

    pub(super) fn add_returned(&mut self, returned: Vec<AddressedAppend>) {
        self.returned.extend(returned);
    }

    /// Creates the log records that add these messages to their groups' backlogs, one for each
    /// group and item of the batch.
    pub(super) fn add_backlogged(&mut self, batch: &LogBatch, messages: &[BackloggedMessage]) {
        let mut messages: Vec<&BackloggedMessage> = messages.iter().collect();
        messages.sort_by_key(|message| (message.group, message.item));
        for messages in messages.chunk_by(|a, b| (a.group, a.item) == (b.group, b.item)) {
            let (position, publishes) = publishes_at(batch, messages[0].item);
            let indices: Vec<usize> = messages.iter().map(|message| message.index).collect();
            let copies = messages.iter().map(|message| {
                let source = MessageRef::new(Arc::clone(publishes), message.index);
                let group = message.group;
                let index = message.index as u32;
                let decision = DecisionKey::for_group(position, index, group);
                backlog_copy(&source, CopyOrigin::Decided(decision))
            });
            let backlog = &messages[0].backlog;
            let to = Destination::backlog(backlog.clone());
            self.appends.push(AddressedAppend::new(to, publishes, indices, copies.collect()));
            self.backlogs.push(backlog.clone());
        }
    }

    /// Creates the log records for those of `copies` that the recipient gets as a member of shared
    /// groups.
    pub(crate) fn add_member<'a>(
        &mut self,
        batch: &LogBatch,
        handle: &SessionHandle,
        session: &SessionSnapshot,
        copies: impl Iterator<Item = &'a MessageCopy>,
    ) {
        let copies: Vec<&MessageCopy> = copies.filter(|copy| copy.group.is_some()).collect();
        // A member of several groups gets a copy for each, so the copies can outgrow the original
        // log record. Split them like a publisher's batches, which bounds the size of a record.
        let (mut bytes, mut count) = (0, 0);
        let by_record = copies.chunk_by(move |a, b| {
            bytes += source_of(batch, a).1.message_bytes(a.index as usize);
            count += 1;
            let fits = a.item == b.item && bytes < BATCH_BYTES && count < BATCH_MESSAGES;
            if !fits {
                (bytes, count) = (0, 0);
            }
            fits
        });
        for copies in by_record {
            let (position, publishes) = source_of(batch, copies[0]);
            let indices: Vec<usize> = copies.iter().map(|copy| copy.index as usize).collect();
            let addressed = copies.iter().filter_map(|copy| {
                let decision = DecisionKey::for_group(position, copy.index, copy.group?);
                Some(AddressedCopy {
                    delivery: copy.delivery,
                    subscription_ids: copy.subscription_ids_arc(),
                    origin: CopyOrigin::Decided(decision),
                })
            });
            let to =
                Destination { queue: queue_of(handle, session), incarnation: session.incarnation };
            self.appends.push(AddressedAppend::new(to, publishes, indices, addressed.collect()));
        }
    }
}

/// Appends [`Picks`] to the log.
pub(crate) struct PickLog {
    log: Arc<dyn LocalLog>,
    members: Arc<GroupMembers>,
    backlogs: Arc<GroupBacklogs>,
    returns: Arc<Returns>,
    replay: Replay,
}

impl PickLog {
    pub(crate) fn new(
        log: Arc<dyn LocalLog>,
        members: Arc<GroupMembers>,
        backlogs: Arc<GroupBacklogs>,
        returns: Arc<Returns>,
        replay: Replay,
    ) -> Self {
        Self { log, members, backlogs, returns, replay }
    }

    /// Appends the picks to the log, and waits until they are stored. This takes a disk sync,
    /// so the dispatcher collects as many picks as it can first.
    pub(crate) async fn append(&self, picks: Picks, decisions: &mut Decisions) {
        // Returned messages are older, so they go first.
        self.returns.append(&picks.returned).await;
        let appended = append_all(&*self.log, &picks.appends, Some(decisions)).await;
        for append in appended.given_up {
            append.count_dropped(&*self.log, &self.members);
        }
        for backlog in &picks.backlogs {
            self.backlogs.append_finished(backlog.name(), appended.last.offset + 1);
        }
    }

    /// Redirects copies to the backlogs of their groups. The caller appends the result to the log.
    pub(super) fn to_backlogs(
        &self,
        batch: &LogBatch,
        copies: Vec<&MessageCopy>,
    ) -> Vec<BackloggedMessage> {
        let message = |copy: &MessageCopy| {
            let group = copy.group?;
            let Some(backlog) = self.members.backlog_of(group) else {
                count_without_recipient(self.replay, batch, copy);
                return None;
            };
            self.backlogs.append_started_to(&backlog);
            let item = copy.item as usize;
            let index = copy.index as usize;
            Some(BackloggedMessage { backlog, group, item, index })
        };
        copies.into_iter().filter_map(message).collect()
    }
}
