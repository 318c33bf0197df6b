//! The versions of each subscription, by filter.

use sluice_mqtt::{SubscriptionOptions, TopicFilter};
use sluice_storage::Incarnation;
use sluice_topic_index::{Subscribers, Trie};

use super::clients::Slot;
use super::versions::Versions;

/// A subscription counts only while its client's session has this incarnation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Subscription {
    pub(super) incarnation: Incarnation,
    pub(super) options: SubscriptionOptions,
}

pub(super) type Entry = Versions<Subscription>;

#[derive(Debug)]
pub(super) struct Subscriptions {
    plain: Trie<Slot, Entry>,
    /// The members of each shared group.
    groups: Trie<TopicFilter, Subscribers<Slot, Entry>>,
}

impl Subscriptions {
    pub(super) fn new() -> Self {
        Self { plain: Trie::new(), groups: Trie::new() }
    }

    pub(super) fn plain(&self) -> &Trie<Slot, Entry> {
        &self.plain
    }

    pub(super) fn groups(&self) -> &Trie<TopicFilter, Subscribers<Slot, Entry>> {
        &self.groups
    }

    pub(super) fn take(&mut self, filter: &TopicFilter, slot: Slot) -> Option<Entry> {
        if !filter.is_shared() {
            return self.plain.remove(filter.as_str(), &slot);
        }
        let mut members = self.groups.remove(filter.plain(), filter)?;
        let entry = members.remove(&slot);
        if !members.is_empty() {
            self.groups.insert(filter.plain(), filter.clone(), members);
        }
        entry
    }

    pub(super) fn put(&mut self, filter: &TopicFilter, slot: Slot, entry: Entry) {
        if !filter.is_shared() {
            self.plain.insert(filter.to_arc_str(), slot, entry);
            return;
        }
        let mut members = self.groups.remove(filter.plain(), filter).unwrap_or(Subscribers::None);
        members.insert(slot, entry);
        self.groups.insert(filter.plain(), filter.clone(), members);
    }
}
