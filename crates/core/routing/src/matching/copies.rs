//! The message copies for one batch, grouped by recipient so that each queue and each outbox is
//! accessed only once per batch. Here, *batch* means a `LogBatch`: the log records that the
//! dispatcher reads together, possibly from many publishers.

use std::sync::Arc;

use sluice_delivery::{HandleId, last_session_number};
use sluice_mqtt::{Delivery, QoS, SubscriptionOptions};
use sluice_storage::{Batch, GroupId, LogBatch, LogOffset, MessageView, Position, QueueKey};

use crate::subscriptions::table::SubscriptionEntry;

/// A copy of one message for one recipient.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct MessageCopy {
    /// The index of the item (a log record) in the log batch.
    pub(crate) item: u32,
    /// The index of the message in that item.
    pub(crate) index: u32,
    pub(crate) delivery: Delivery,
    /// Identifies the shared group for which the recipient was picked. A copy for a group is never
    /// merged with one for a non-shared subscription (SHR-12).
    pub(crate) group: Option<GroupId>,
    /// If the recipient is offline, the copy belongs in [`Samples::offline`](crate::Samples).
    pub(crate) is_sampled: bool,
    subscription_ids: SubscriptionIds,
}

/// The Subscription Identifiers of a copy. Few copies have more than one, so only that case
/// allocates.
#[derive(Clone, Debug, PartialEq, Eq)]
enum SubscriptionIds {
    None,
    One([u32; 1]),
    Many(Vec<u32>),
}

#[derive(Clone, Debug)]
pub(crate) struct RecipientCopies {
    pub(crate) handle_id: HandleId,
    /// Some of the copies belong to shared groups.
    pub(crate) has_group_copies: bool,
    pub(crate) copies: Vec<MessageCopy>,
}

/// Reused for all batches, so that routing does not allocate memory for each copy.
#[derive(Clone, Debug, Default)]
pub(crate) struct MatchedCopies {
    /// Indexed by handle ID, the small number that identifies a session on this node. Holds the
    /// index of the session's entry in `recipients` plus 1, or 0 if it has none.
    by_handle: Vec<u32>,
    recipients: Vec<RecipientCopies>,
    /// The number of entries in `recipients` that belong to this batch.
    used: usize,
    copy_count: usize,
    /// The value of [`last_session_number`] before matching began. A session that began later may
    /// have reused a handle ID, and must not get these copies.
    pub(crate) last_session_number: u64,
    /// A buffer for the non-shared subscriptions that match one message.
    pub(crate) plain: Vec<(HandleId, SubscriptionEntry)>,
    /// The item and index of that message, unless it matches a shared group. The next message of
    /// the item usually has the same topic, and then needs no lookup.
    pub(crate) plain_of: Option<(usize, usize)>,
    /// A buffer for the shared group members that were picked for one message, with their groups.
    pub(crate) picked: Vec<(HandleId, SubscriptionEntry, GroupId)>,
    /// Messages for the backlogs of shared groups.
    pub(crate) backlogged: Vec<BackloggedMessage>,
}

/// A message that has to wait in the backlog of a shared group.
#[derive(Clone, Debug)]
pub(crate) struct BackloggedMessage {
    pub(crate) backlog: QueueKey,
    pub(crate) group: GroupId,
    /// The index of the item in the log batch, and of the message in the item.
    pub(crate) item: usize,
    pub(crate) index: usize,
}

/// While a copy has fewer Subscription Identifiers than this, each new one is checked for
/// duplicates immediately.
const FEW_IDS: usize = 32;
/// The largest capacity that a list of copies keeps for the next batch.
const MAX_KEPT_CAPACITY: usize = 4096;

impl MessageCopy {
    pub(crate) fn new(
        (item, index): (usize, usize),
        message: &MessageView<'_>,
        options: &SubscriptionOptions,
    ) -> Self {
        let subscription_ids =
            options.subscription_id.map_or(SubscriptionIds::None, |id| SubscriptionIds::One([id]));
        let delivery = options.delivery(message.qos, message.retain);
        let (item, index) = (item as u32, index as u32);
        Self { item, index, delivery, group: None, is_sampled: false, subscription_ids }
    }

    #[must_use]
    pub(crate) fn for_group(mut self, group: GroupId) -> Self {
        self.group = Some(group);
        self
    }

    /// Raises QoS 0 to 1, so that the copy is stored in the recipient's queue. Integrations read
    /// all their messages from their queues.
    #[must_use]
    pub(crate) fn queued(mut self) -> Self {
        self.delivery.qos = self.delivery.qos.max(QoS::AtLeastOnce);
        self
    }

    pub(crate) fn subscription_ids(&self) -> &[u32] {
        match &self.subscription_ids {
            SubscriptionIds::None => &[],
            SubscriptionIds::One(id) => id,
            SubscriptionIds::Many(ids) => ids,
        }
    }

    /// Returns the Subscription Identifiers in an `Arc`. If there are none, this allocates
    /// nothing.
    pub(crate) fn subscription_ids_arc(&self) -> Arc<[u32]> {
        let ids = self.subscription_ids();
        if ids.is_empty() { Arc::default() } else { Arc::from(ids) }
    }

    /// Whether the copy must be stored in a queue, provided that the recipient has one.
    pub(crate) fn is_queueable(&self) -> bool {
        self.delivery.qos != QoS::AtMostOnce
    }

    /// Whether another member of the group must get the message if the recipient cannot.
    pub(crate) fn must_redeliver(&self) -> bool {
        self.is_queueable() && self.group.is_some()
    }

    /// A session with several matching subscriptions gets one copy, with the highest QoS and all
    /// Subscription Identifiers (CLI-1).
    fn merge(&mut self, other: &MessageCopy) {
        self.delivery = self.delivery.merge(other.delivery);
        other.subscription_ids().iter().for_each(|id| self.subscription_ids.add(*id));
    }
}

impl SubscriptionIds {
    fn add(&mut self, id: u32) {
        match self {
            Self::None => *self = Self::One([id]),
            Self::One([known]) if *known == id => {}
            Self::One([known]) => *self = Self::Many(vec![*known, id]),
            Self::Many(ids) if ids.len() < FEW_IDS => {
                if !ids.contains(&id) {
                    ids.push(id);
                }
            }
            // A client can have 100,000 identifiers, so searching the list each time would be slow.
            // A PUBLISH may repeat an identifier (MQTT 5 section 3.3.4), so duplicates are removed
            // only when the list reaches its capacity.
            Self::Many(ids) => {
                if ids.len() == ids.capacity() {
                    ids.sort_unstable();
                    ids.dedup();
                    ids.reserve(ids.len());
                }
                ids.push(id);
            }
        }
    }
}

impl MatchedCopies {
    /// Prepares for the next batch. Reserves space for handle IDs below `id_upper_bound`.
    pub(crate) fn clear(&mut self, id_upper_bound: usize) {
        self.plain_of = None;
        for recipient in &mut self.recipients[..self.used] {
            self.by_handle[recipient.handle_id.0 as usize] = 0;
            recipient.copies.clear();
            recipient.copies.shrink_to(MAX_KEPT_CAPACITY);
        }
        self.used = 0;
        self.copy_count = 0;
        self.backlogged.clear();
        self.last_session_number = last_session_number();
        if self.by_handle.len() < id_upper_bound {
            self.by_handle.resize(id_upper_bound, 0);
        }
    }

    /// The number of copies for all recipients, counted before duplicates are merged.
    pub(crate) fn copies(&self) -> usize {
        self.copy_count
    }

    /// Adds the copies, including those for backlogs, to the counts of the batch's items.
    pub(crate) fn count_by_item(&self, items: &mut [(LogOffset, u64)]) {
        let copies = self.iter().flat_map(|recipient| &recipient.copies);
        copies.for_each(|copy| items[copy.item as usize].1 += 1);
        self.backlogged.iter().for_each(|message| items[message.item].1 += 1);
    }

    /// The number of copies for one recipient.
    pub(crate) fn copies_for(&self, handle_id: HandleId) -> usize {
        let entry = self.by_handle.get(handle_id.0 as usize).copied().unwrap_or(0) as usize;
        entry.checked_sub(1).map_or(0, |index| self.recipients[index].copies.len())
    }

    pub(crate) fn iter(&self) -> std::slice::Iter<'_, RecipientCopies> {
        self.recipients[..self.used].iter()
    }

    /// The recipient at this index of [`Self::iter`].
    pub(crate) fn recipient(&self, index: usize) -> &RecipientCopies {
        &self.recipients[index]
    }

    /// Moves all copies from `later`, which covers a later part of the batch, into `self`. `later`
    /// must not contain copies for shared groups.
    pub(crate) fn append(&mut self, later: &mut MatchedCopies) {
        self.copy_count += std::mem::take(&mut later.copy_count);
        for recipient in &mut later.recipients[..later.used] {
            self.entry(recipient.handle_id).copies.append(&mut recipient.copies);
        }
    }

    /// Returns the copies for a session, first adding the session to the recipients if necessary.
    #[inline]
    fn entry(&mut self, handle_id: HandleId) -> &mut RecipientCopies {
        let number = handle_id.0 as usize;
        if number >= self.by_handle.len() {
            self.by_handle.resize(number + 1, 0);
        }
        if self.by_handle[number] == 0 {
            if self.used == self.recipients.len() {
                let copies = Vec::new();
                self.recipients.push(RecipientCopies {
                    handle_id,
                    has_group_copies: false,
                    copies,
                });
            }
            self.recipients[self.used].handle_id = handle_id;
            self.recipients[self.used].has_group_copies = false;
            self.used += 1;
            self.by_handle[number] = self.used as u32;
        }
        &mut self.recipients[self.by_handle[number] as usize - 1]
    }

    /// Adds the copy for a subscription that is not shared.
    #[inline]
    pub(crate) fn add_plain(
        &mut self,
        handle_id: HandleId,
        entry: &SubscriptionEntry,
        copy: MessageCopy,
    ) {
        if !entry.copy_per_identifier {
            return self.add(handle_id, copy);
        }
        self.copy_count += 1;
        let copies = &mut self.entry(handle_id).copies;
        let of_message =
            |other: &&mut MessageCopy| (other.item, other.index) == (copy.item, copy.index);
        // The search is limited, so a client with very many matches can get an identifier twice.
        let mut earlier = copies.iter_mut().rev().take(FEW_IDS).take_while(of_message);
        match earlier
            .find(|other| can_share_copy(other.subscription_ids(), copy.subscription_ids()))
        {
            Some(other) => other.merge(&copy),
            None => copies.push(copy),
        }
    }

    /// Adds a copy, or merges it into the recipient's previous copy if both are for the same
    /// message and neither is for a shared group. So add all copies of a message consecutively, and
    /// add those for groups last.
    pub(crate) fn add(&mut self, handle_id: HandleId, copy: MessageCopy) {
        self.copy_count += 1;
        let recipient = self.entry(handle_id);
        recipient.has_group_copies |= copy.group.is_some();
        if let Some(last) = recipient.copies.last_mut()
            && copy.group.is_none()
            && last.group.is_none()
            && (last.item, last.index) == (copy.item, copy.index)
        {
            return last.merge(&copy);
        }
        recipient.copies.push(copy);
    }
}

/// Whether two copies with at most one Subscription Identifier each have at most one together.
pub fn can_share_copy(first: &[u32], second: &[u32]) -> bool {
    first.is_empty() || second.is_empty() || first == second
}

/// The log position and the batch of publishes that a copy belongs to.
pub(crate) fn source_of<'a>(batch: &'a LogBatch, copy: &MessageCopy) -> (Position, &'a Arc<Batch>) {
    publishes_at(batch, copy.item as usize)
}

pub(crate) fn publishes_at(batch: &LogBatch, item: usize) -> (Position, &Arc<Batch>) {
    let (position, item) = &batch.items[item];
    (*position, item.batch())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CLI-1: adding many identifiers takes linear time, and duplicates do not accumulate.
    #[test]
    fn a_copy_can_have_many_subscription_identifiers() {
        const ID_COUNT: u32 = 100_000;
        let mut ids = SubscriptionIds::None;
        (0..2 * ID_COUNT).for_each(|id| ids.add(id % ID_COUNT));
        let SubscriptionIds::Many(mut list) = ids else { panic!("expected SubscriptionIds::Many") };
        list.sort_unstable();
        list.dedup();
        assert!(list.into_iter().eq(0..ID_COUNT));
        let mut ids = SubscriptionIds::None;
        (0..ID_COUNT).for_each(|id| ids.add(id.min(2 * FEW_IDS as u32)));
        let SubscriptionIds::Many(list) = ids else { panic!("expected SubscriptionIds::Many") };
        assert!(list.len() <= 8 * FEW_IDS, "{}", list.len());
    }
}
