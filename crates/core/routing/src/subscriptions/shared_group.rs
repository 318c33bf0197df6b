//! Shared subscriptions (MQTT 5 section 4.8.2): each message goes to one member of a group.
//!
//! A group is identified by its whole filter, `$share/<name>/<filter>`. It is independent of the
//! non-shared subscriptions of its members (SHR-12).
//!
//! [`Group::pick`] selects the member for a message (SHR-1, SHR-2):
//!
//! * If any member is *available* (connected, and not known to be slow), the group's [`Selection`]
//!   picks among the [`Eligible`] members. These may include members that are not writable: then
//!   the message waits in the picked member's queue or outbox, or is dropped and counted.
//! * If no member is available, a member whose queue can store the message is picked, preferably a
//!   connected one. The dispatcher then stores the message in the group's backlog, not in that
//!   member's queue.
//! * If there is no such member either, nobody is picked. The caller then stores the message in the
//!   backlog (if members have joined since it was published), gives it to a member that is not
//!   writable, or drops it.
//!
//! This module uses neither Tokio nor a clock, and takes no locks.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::atomic::{AtomicUsize, Ordering};

use ahash::RandomState;
use sluice_mqtt::TopicFilter;
pub use sluice_storage::Policy;
use sluice_storage::{GroupId, LogOffset};
use sluice_topic_index::{IdTable, Slab, Subscriber};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Identifies a group until its last member leaves. Then the ID is reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct GroupSlot(u32);

/// The state of a member with regard to one message. `can_queue` is set if the member's own queue
/// would store the message, because it has a persistent session and would get the message at QoS 1
/// or 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MemberState {
    /// Connected, and not known to be slow.
    Available,
    /// Connected and out of buffer space.
    Congested { can_queue: bool },
    /// Not connected, or treated as such: the member is [`Self::EXCLUDED`], or it is a slow
    /// APPLICATION client and `mqtt.shared-subscriptions.app-leave-when-non-writable` is `true`
    /// (SHR-4).
    Offline { can_queue: bool },
}

impl MemberState {
    /// The member must not get the message, for example because it joined too late.
    pub(crate) const EXCLUDED: Self = Self::Offline { can_queue: false };
}

/// Which members can be picked while at least one is available
/// (`mqtt.shared-subscriptions.skip-non-writable`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Eligible {
    /// All connected members. [`Policy::Sticky`] still picks only available ones.
    #[default]
    Connected,
    /// Available members only.
    Available,
}

/// How [`Group::pick`] compares members: a [`Policy`], with its score or load function if it has
/// one.
pub(crate) enum Selection<'a, K, E> {
    RoundRobin,
    Sticky,
    /// The member with the highest score. If the score is a hash of the member and a key such as
    /// the topic (see [`rendezvous`]), then a member that joins or leaves affects only the keys for
    /// which it has the highest score.
    HighestScore(&'a dyn Fn(&Subscriber<K, E>) -> u64),
    /// The member with the lowest load. If the load of a member is unknown, the lowest load of the
    /// others is assumed, so that it takes turns with the least loaded members.
    LeastLoad(&'a dyn Fn(&Subscriber<K, E>) -> Option<u64>),
}

/// The score of a member for a key, for rendezvous hashing.
pub(crate) fn rendezvous(member: &str, key: &str) -> u64 {
    xxh3_64_with_seed(member.as_bytes(), xxh3_64(key.as_bytes()))
}

/// The score, index and data of the best member so far. In a tie, the first member wins.
struct BestMember<'a, K, E>(Option<(u64, usize, &'a Subscriber<K, E>)>);

impl<'a, K, E> BestMember<'a, K, E> {
    fn consider(&mut self, score: u64, index: usize, member: &'a Subscriber<K, E>) {
        if self.0.is_none_or(|(best, ..)| score > best) {
            self.0 = Some((score, index, member));
        }
    }
}

/// The recipient of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pick<'a, K, E> {
    /// A connected member.
    Deliver(&'a Subscriber<K, E>),
    /// No member is available, but at least one has a queue, so the message can wait in the group's
    /// backlog. The dispatcher ignores which member was picked.
    Backlog(&'a Subscriber<K, E>),
    Nobody,
}

/// The members of one shared subscription, in the order in which they joined.
#[derive(Debug)]
pub struct Group<K, E> {
    filter: TopicFilter,
    filter_hash: GroupId,
    /// A member that leaves is replaced with `None`, so that the others keep their indexes.
    members: Vec<Option<Subscriber<K, E>>>,
    /// The index of each member in `members`.
    indexes: HashMap<K, u32, RandomState>,
    /// Among the members whose sessions have ended, the earliest log offset at which one joined, or
    /// `MAX` if there is no such member. These members are removed at once, even if the
    /// dispatcher has yet to route earlier messages. This offset tells the dispatcher whether the
    /// group had members when those messages were stored.
    former_member_joined_at: LogOffset,
    /// Where the next pick starts. Atomic, because matching holds only a read lock. If two tasks
    /// pick the same member at the same time, the distribution is slightly uneven, but no message
    /// is lost.
    next: AtomicUsize,
}

impl<K: Copy + Eq + Hash, E> Group<K, E> {
    fn new(filter: TopicFilter) -> Self {
        Self {
            filter_hash: GroupId::of(filter.as_str()),
            filter,
            former_member_joined_at: LogOffset::MAX,
            members: Vec::new(),
            indexes: HashMap::default(),
            next: AtomicUsize::new(0),
        }
    }

    /// The whole filter, including `$share/…`.
    pub(crate) fn filter(&self) -> &TopicFilter {
        &self.filter
    }

    /// The hash of the filter. It identifies the group in the log, even after a restart.
    pub(crate) fn filter_hash(&self) -> GroupId {
        self.filter_hash
    }

    pub(crate) fn len(&self) -> usize {
        self.indexes.len()
    }

    pub fn members(&self) -> impl Iterator<Item = &Subscriber<K, E>> {
        self.members.iter().flatten()
    }

    pub(crate) fn has(&self, key: K) -> bool {
        self.indexes.contains_key(&key)
    }

    /// Records that the session of a member has ended. The member had joined at `joined_at`.
    pub(super) fn add_former_member(&mut self, joined_at: LogOffset) {
        self.former_member_joined_at = self.former_member_joined_at.min(joined_at);
    }

    /// Whether a member whose session has ended had joined before `offset`.
    pub(crate) fn had_former_member_before(&self, offset: LogOffset) -> bool {
        self.former_member_joined_at < offset
    }

    /// Picks the member that gets a message.
    pub(crate) fn pick(
        &self,
        eligible: Eligible,
        selection: &Selection<'_, K, E>,
        state: impl Fn(&Subscriber<K, E>) -> MemberState,
    ) -> Pick<'_, K, E> {
        let lowest_load = match selection {
            Selection::LeastLoad(load) => self.members().filter_map(load).min().unwrap_or(0),
            Selection::RoundRobin | Selection::Sticky | Selection::HighestScore(_) => 0,
        };
        let score = |member: &Subscriber<K, E>| match selection {
            Selection::RoundRobin | Selection::Sticky => 0,
            Selection::HighestScore(score) => score(member),
            Selection::LeastLoad(load) => u64::MAX - load(member).unwrap_or(lowest_load),
        };
        let is_sticky = matches!(selection, Selection::Sticky);
        let first_available_wins = is_sticky || matches!(selection, Selection::RoundRobin);
        let mut available = BestMember(None);
        let mut connected = BestMember(None);
        let mut congested_with_queue = BestMember(None);
        let mut offline_with_queue = BestMember(None);
        let start = self.next.load(Ordering::Relaxed).min(self.members.len());
        for index in (start..self.members.len()).chain(0..start) {
            let Some(member) = &self.members[index] else { continue };
            let state = state(member);
            let score = score(member);
            match state {
                MemberState::Available => {
                    available.consider(score, index, member);
                    connected.consider(score, index, member);
                    if first_available_wins {
                        break;
                    }
                }
                MemberState::Congested { can_queue } => {
                    connected.consider(score, index, member);
                    if can_queue {
                        congested_with_queue.consider(score, index, member);
                    }
                }
                MemberState::Offline { can_queue: true } => {
                    offline_with_queue.consider(score, index, member);
                }
                MemberState::Offline { can_queue: false } => {}
            }
        }
        let is_any_available = available.0.is_some();
        let picked = match (is_any_available, eligible) {
            (true, Eligible::Connected) if !is_sticky => connected.0,
            (true, Eligible::Connected | Eligible::Available) => available.0,
            (false, _) => congested_with_queue.0.or(offline_with_queue.0),
        };
        let Some((_, index, member)) = picked else { return Pick::Nobody };
        self.next.store(if is_sticky { index } else { index + 1 }, Ordering::Relaxed);
        if is_any_available { Pick::Deliver(member) } else { Pick::Backlog(member) }
    }

    fn member(&self, key: &K) -> Option<&Subscriber<K, E>> {
        self.members[*self.indexes.get(key)? as usize].as_ref()
    }

    /// A member that joins again keeps its index. Returns its old entry (MQTT-3.8.4-3).
    fn join(&mut self, key: K, entry: E) -> Option<E> {
        let end = self.members.len() as u32;
        let index = *self.indexes.entry(key).or_insert(end);
        if index == end {
            self.members.push(None);
        }
        let old = self.members[index as usize].replace(Subscriber { key, entry });
        old.map(|member| member.entry)
    }

    fn leave(&mut self, key: &K) -> Option<E> {
        let index = self.indexes.remove(key)?;
        let member = self.members[index as usize].take()?;
        // Compact the list once it has more gaps than members, which keeps the amortized cost
        // constant.
        if self.members.len() > self.len() * 2 {
            let next = *self.next.get_mut();
            *self.next.get_mut() = self.members.iter().take(next).flatten().count();
            self.members.retain(Option::is_some);
            self.members.shrink_to(self.len() * 2);
            self.indexes = self.members().map(|member| member.key).zip(0..).collect();
        }
        Some(member.entry)
    }
}

/// The result of [`Groups::join`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JoinResult<E> {
    pub(crate) group: GroupSlot,
    /// The group is new, and must be added to the subscription index.
    pub(super) created: bool,
    /// The old entry, if the client was already a member.
    pub(crate) replaced: Option<E>,
}

/// The result of [`Groups::leave`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LeaveResult<E> {
    pub(crate) group: GroupSlot,
    /// The last member has left: the group must be removed from the subscription index now, because
    /// its ID is reused.
    pub(crate) removed: bool,
    pub(crate) entry: E,
}

/// All shared groups. `K` identifies a member, and `E` is the data of its subscription.
#[derive(Debug)]
pub(crate) struct Groups<K, E> {
    groups: Slab<Group<K, E>>,
    by_filter: IdTable,
    by_filter_hash: IdTable,
    hasher: RandomState,
}

impl<K: Copy + Eq + Hash, E> Groups<K, E> {
    pub(crate) fn new() -> Self {
        let (by_filter, by_filter_hash) = Default::default();
        Self { groups: Slab::new(), by_filter, by_filter_hash, hasher: RandomState::new() }
    }

    pub(crate) fn len(&self) -> usize {
        self.groups.len()
    }

    pub(crate) fn get(&self, group: GroupSlot) -> Option<&Group<K, E>> {
        self.groups.get(group.0)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Group<K, E>> {
        self.groups.iter()
    }

    /// Finds a group by [`Group::filter_hash`].
    pub(crate) fn by_filter_hash(&self, filter_hash: GroupId) -> Option<&Group<K, E>> {
        let hash = self.hasher.hash_one(filter_hash) as u32;
        let id = self.by_filter_hash.find(hash, |id| self.groups[id].filter_hash == filter_hash)?;
        self.groups.get(id)
    }

    /// Finds a group by its whole filter, including `$share/…`.
    pub(crate) fn by_filter(&self, filter: &str) -> Option<&Group<K, E>> {
        self.get(self.find(filter)?)
    }

    pub(super) fn by_filter_mut(&mut self, filter: &str) -> Option<&mut Group<K, E>> {
        let id = self.find(filter)?;
        Some(&mut self.groups[id.0])
    }

    /// Like [`Self::by_filter`], but returns the ID.
    pub(crate) fn find(&self, filter: &str) -> Option<GroupSlot> {
        let hash = self.hasher.hash_one(filter) as u32;
        self.by_filter.find(hash, |id| self.groups[id].filter.as_str() == filter).map(GroupSlot)
    }

    /// Returns the subscription data of one member.
    pub(crate) fn member(&self, filter: &str, key: &K) -> Option<&E> {
        let group = &self.groups[self.find(filter)?.0];
        group.member(key).map(|member| &member.entry)
    }

    pub(crate) fn join(&mut self, filter: &TopicFilter, key: K, entry: E) -> JoinResult<E> {
        let existing = self.find(filter.as_str());
        let group = existing.unwrap_or_else(|| {
            let id = self.groups.insert(Group::new(filter.clone()));
            let filter_hash = self.groups[id].filter_hash;
            self.by_filter_hash.insert(self.hasher.hash_one(filter_hash) as u32, id);
            self.by_filter.insert(self.hasher.hash_one(filter.as_str()) as u32, id);
            GroupSlot(id)
        });
        let replaced = self.groups[group.0].join(key, entry);
        JoinResult { group, created: existing.is_none(), replaced }
    }

    pub(super) fn leave(&mut self, filter: &str, key: &K) -> Option<LeaveResult<E>> {
        let group = self.find(filter)?;
        let members = &mut self.groups[group.0];
        let entry = members.leave(key)?;
        let removed = members.len() == 0;
        let filter_hash = members.filter_hash;
        if removed {
            self.by_filter_hash.remove(self.hasher.hash_one(filter_hash) as u32, group.0);
            self.by_filter.remove(self.hasher.hash_one(filter) as u32, group.0);
            self.groups.remove(group.0);
        }
        Some(LeaveResult { group, removed, entry })
    }
}
