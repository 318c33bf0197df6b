//! All subscriptions. One trie maps the filters of non-shared ("plain") subscriptions to sessions,
//! and a second trie maps the filters of shared subscriptions to groups. With two tries, the two
//! kinds cannot be confused (SHR-12), and shared subscriptions cost nothing if there are none.

use std::hash::Hash;

use sluice_mqtt::TopicFilter;
use sluice_topic_index::{Subscriber, Trie};

use super::shared_group::{Group, GroupSlot, Groups};

/// The most that a backlog adds to a commit, in addition to its filter.
const BACKLOG_OVERHEAD_BYTES: usize = 16;

/// How much a group with this filter counts towards the limit in `groups::quota`.
pub(crate) fn group_bytes(filter: &str) -> usize {
    filter.len() + BACKLOG_OVERHEAD_BYTES
}

/// The subscriptions that match a topic.
#[derive(Clone, Copy, Debug, Default)]
pub struct Recipients {
    /// A shared group counts as one.
    pub count: u64,
    /// The size of the groups' filters. The copies for a group are stored under its filter.
    pub name_bytes: u64,
}

/// `K` identifies a session, and `E` is the data of a subscription.
#[derive(Debug)]
pub struct SubscriptionIndex<K, E> {
    plain: Trie<K, E>,
    shared: Trie<GroupSlot, ()>,
    groups: Groups<K, E>,
    /// The number of members of all groups.
    member_count: usize,
    /// The sum of [`group_bytes`] over all groups.
    group_bytes: usize,
}

impl<K: Copy + Eq + Hash, E> Default for SubscriptionIndex<K, E> {
    fn default() -> Self {
        Self {
            plain: Trie::new(),
            shared: Trie::new(),
            groups: Groups::new(),
            member_count: 0,
            group_bytes: 0,
        }
    }
}

impl<K: Copy + Eq + Hash, E> SubscriptionIndex<K, E> {
    /// The number of subscriptions. A shared one counts once for each member.
    pub fn len(&self) -> usize {
        self.plain.len() + self.member_count
    }

    /// The number of shared subscriptions: one for each member of each group.
    pub fn shared_len(&self) -> usize {
        self.member_count
    }

    /// The number of trie nodes, filters without wildcards, and groups, as a measure of memory use.
    /// 0 if there are no subscriptions.
    pub fn nodes(&self) -> usize {
        self.plain.nodes() + self.shared.nodes() + self.groups.len()
    }

    pub(crate) fn group_bytes(&self) -> usize {
        self.group_bytes
    }

    pub(crate) fn groups(&self) -> &Groups<K, E> {
        &self.groups
    }

    /// Adds or replaces a subscription. Returns the old entry (MQTT-3.8.4-3).
    pub fn subscribe(&mut self, filter: &TopicFilter, key: K, entry: E) -> Option<E> {
        if !filter.is_shared() {
            return self.plain.insert(filter.to_arc_str(), key, entry);
        }
        let joined = self.groups.join(filter, key, entry);
        if joined.created {
            self.shared.insert(filter.plain(), joined.group, ());
            self.group_bytes += group_bytes(filter.as_str());
        }
        self.member_count += usize::from(joined.replaced.is_none());
        joined.replaced
    }

    /// Removes the subscription with exactly this filter (MQTT-3.10.4-1).
    pub fn unsubscribe(&mut self, filter: &TopicFilter, key: &K) -> Option<E> {
        if !filter.is_shared() {
            return self.plain.remove(filter.as_str(), key);
        }
        let left = self.groups.leave(filter.as_str(), key)?;
        if left.removed {
            self.shared.remove(filter.plain(), &left.group);
            self.group_bytes -= group_bytes(filter.as_str());
        }
        self.member_count -= 1;
        Some(left.entry)
    }

    pub(super) fn group_mut(&mut self, filter: &TopicFilter) -> Option<&mut Group<K, E>> {
        filter.is_shared().then(|| self.groups.by_filter_mut(filter.as_str()))?
    }

    pub fn get(&self, filter: &TopicFilter, key: &K) -> Option<&E> {
        if filter.is_shared() {
            return self.groups.member(filter.as_str(), key);
        }
        self.plain.get(filter.as_str(), key)
    }

    pub(crate) fn recipients(&self, topic: &str) -> Recipients {
        let mut all = Recipients { count: self.plain.count_matches(topic) as u64, name_bytes: 0 };
        self.matches_groups(topic, &mut |group| {
            all.count += 1;
            all.name_bytes += group.filter().as_str().len() as u64;
        });
        all
    }

    /// Visits each matching group once.
    pub fn matches_groups(&self, topic: &str, shared: &mut impl FnMut(&Group<K, E>)) {
        if self.member_count > 0 {
            self.shared.matches(topic, &mut |subscriber| {
                let group = self.groups.get(subscriber.key);
                shared(group.expect("the trie contains only existing groups"));
            });
        }
    }

    /// Visits each matching plain subscription once, then each matching group once.
    pub fn matches(
        &self,
        topic: &str,
        plain: &mut impl FnMut(&Subscriber<K, E>),
        shared: &mut impl FnMut(&Group<K, E>),
    ) {
        self.plain.matches(topic, plain);
        self.matches_groups(topic, shared);
    }
}
