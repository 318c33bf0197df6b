//! Chooses the member that gets a message (SHR-1, SHR-2).
//!
//! Only a member's own node knows its topic rules. The member *declines* a lease that it may not
//! read, and the group then tries the others.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sluice_storage::{Pace, Policy};

use super::entry::GroupEntry;
use super::member::{MAX_LEASED_BYTES, Member};
use crate::effects::Size;

/// The bounds of a [`share`].
const MIN_SHARE: u64 = 128;
const MAX_SHARE: u64 = 1024;
/// The limit for messages that should not go to another member, because of the policy or of topic
/// rules.
pub(super) const LARGE_SHARE: Size = Size { messages: 100_000, bytes: 256 << 20 };
/// The limit for QoS 0 messages on their way to a member's node.
const QOS0_SHARE: Size = Size { messages: 65_536, bytes: MAX_LEASED_BYTES };
/// How many pairs of a member and a declined topic a group remembers.
const MAX_AVOIDED: usize = 4096;

/// Numbers the members of a group in the order in which they joined.
pub(super) type Slot = u64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Picker {
    policy: Policy,
    /// The members that are connected and subscribed.
    active: BTreeSet<Slot>,
    /// The active members, except those that had no room for an ordinary message and have not
    /// changed since. So stalled members cost nothing per message.
    open: BTreeSet<Slot>,
    /// Where the next search begins.
    turn: Slot,
    /// Who has declined a message, by its sequence number.
    declined: BTreeMap<u64, BTreeSet<Slot>>,
    /// The hashes of declined topics. These members are asked last, so that the topic's later
    /// messages stay in order. No message is dropped on the strength of this set.
    avoided: BTreeSet<(u32, Slot)>,
}

impl Picker {
    pub(super) fn policy(&self) -> Policy {
        self.policy
    }

    pub(super) fn set_policy(&mut self, policy: Policy) {
        if std::mem::replace(&mut self.policy, policy) != policy {
            self.reopen_all();
        }
    }

    /// Call this whenever an active member changes. Returns `true` if it was not active before.
    pub(super) fn activate(&mut self, slot: Slot) -> bool {
        self.open.insert(slot);
        self.active.insert(slot)
    }

    pub(super) fn deactivate(&mut self, slot: Slot) {
        self.open.remove(&slot);
        self.active.remove(&slot);
    }

    /// Any member may have room again. Returns the active ones.
    pub(super) fn reopen_all(&mut self) -> &BTreeSet<Slot> {
        self.open.clone_from(&self.active);
        &self.active
    }

    pub(super) fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// The key that a hash policy maps to a member.
    pub(super) fn key(&self, entry: &GroupEntry) -> Option<u32> {
        match self.policy {
            Policy::HashClient => Some(entry.publisher_hash),
            Policy::HashTopic => Some(entry.topic_hash),
            Policy::RoundRobin | Policy::Sticky | Policy::LeastInflight => None,
        }
    }

    pub(super) fn pick(
        &mut self,
        seq: u64,
        entry: &GroupEntry,
        members: &BTreeMap<Slot, Member>,
        is_part: impl Fn() -> bool,
    ) -> Option<Slot> {
        let (key, topic, declined) = (self.key(entry), entry.topic_hash, self.declined.get(&seq));
        let is_sticky = self.policy == Policy::Sticky;
        let is_restricted = declined.is_some()
            || self.avoided.range((topic, 0)..=(topic, Slot::MAX)).next().is_some();
        let keeps_to_member = key.is_some() || is_sticky || is_restricted;
        let is_ordinary = entry.may_wait() && !is_restricted;
        let slots = if is_ordinary { &self.open } else { &self.active };
        let (mut best, mut full) = (None, Vec::new());
        for &slot in slots.range(self.turn..).chain(slots.range(..self.turn)) {
            let member = members.get(&slot)?;
            let keeps_up =
                member.pace() == Pace::Ready || (member.pace() == Pace::Slow && !is_sticky);
            let has_room = match entry.may_wait() {
                true if keeps_to_member => member.load().is_below(LARGE_SHARE),
                true => member.load().is_below(share(member)),
                false => member.qos0_load().is_below(QOS0_SHARE),
            };
            if !keeps_up || !has_room || declined.is_some_and(|slots| slots.contains(&slot)) {
                full.extend(is_ordinary.then_some(slot));
                continue;
            }
            let score = match key {
                Some(key) => member.scores()(key),
                None if self.policy == Policy::LeastInflight => u64::MAX - member.load().messages,
                // All parts of a group must agree, so they choose the oldest connection.
                None if is_sticky && is_part() => u64::MAX - member.epoch().get(),
                None => u64::MAX,
            };
            let rank = (!self.avoided.contains(&(topic, slot)), score);
            if best.is_none_or(|(highest, _)| rank > highest) {
                best = Some((rank, slot));
            }
            if rank == (true, u64::MAX) {
                break;
            }
        }
        full.iter().for_each(|slot| _ = self.open.remove(slot));
        let (_, slot) = best?;
        self.turn = if is_sticky { slot } else { slot + 1 };
        Some(slot)
    }

    pub(super) fn decline(&mut self, seq: u64, entry: &GroupEntry, slot: Slot) {
        self.declined.entry(seq).or_default().insert(slot);
        if self.avoided.len() < MAX_AVOIDED {
            self.avoided.insert((entry.topic_hash, slot));
        }
    }

    pub(super) fn is_declined(&self, seq: u64) -> bool {
        self.declined.contains_key(&seq)
    }

    pub(super) fn is_declined_by_all(&self, seq: u64) -> bool {
        self.declined.get(&seq).is_some_and(|slots| self.active.is_subset(slots))
    }

    pub(super) fn has_declines(&self) -> bool {
        !self.avoided.is_empty()
    }

    /// Lets every member be asked for this message again.
    pub(super) fn forget_message(&mut self, seq: u64) {
        self.declined.remove(&seq);
    }

    pub(super) fn forget_topics(&mut self) {
        self.avoided.clear();
    }
}

/// A member with this many unacknowledged messages is skipped, so it cannot hold up its group.
/// Credit follows the Receive Maximum, so a member that takes few messages at a time leaves a
/// backlog to the others.
fn share(member: &Member) -> Size {
    let messages = (2 * u64::from(member.credit())).clamp(MIN_SHARE, MAX_SHARE);
    Size { messages, bytes: MAX_LEASED_BYTES }
}
