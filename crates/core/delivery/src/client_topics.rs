//! Delivers messages under the topics that the client has asked for, despite rewrites and its mount.

use std::collections::HashMap;

use sluice_mqtt::mount::Mount;
use sluice_mqtt::{RequestedFilter, TopicFilter, is_client_event};
use sluice_topic_index::Trie;

use super::{Permission, ReceivePermissions};

/// The rewritten subscriptions of one client. Allocates no memory while there are none.
#[derive(Default)]
pub(super) struct ClientTopics(Option<Box<Rewritten>>);

struct Rewritten {
    by_rewritten: Trie<TopicFilter, RequestedFilter>,
    /// A subscription has several filters while it is moved.
    by_requested: HashMap<TopicFilter, Vec<TopicFilter>>,
    former: Option<Box<FormerFilters>>,
}

/// See `Outbox::set_former_filters`. The key is the position in its list.
type FormerFilters = Trie<usize, Option<RequestedFilter>>;

impl ClientTopics {
    /// The global topic under which a rewritten subscription receives a message.
    pub(super) fn restore(&self, topic: &str) -> Option<String> {
        self.0.as_ref()?.restore(topic)
    }

    pub(super) fn set_requested(
        &mut self,
        filter: &TopicFilter,
        requested: Option<RequestedFilter>,
    ) {
        self.0.take_if(|topics| {
            topics.remove(filter);
            topics.is_empty()
        });
        if let Some(requested) = requested {
            let topics = self.0.get_or_insert_with(Rewritten::new);
            topics.by_requested.entry(requested.filter().clone()).or_default().push(filter.clone());
            topics.by_rewritten.insert(filter.plain(), filter.clone(), requested);
        }
    }

    pub(super) fn set_former(&mut self, former: Option<Box<FormerFilters>>) {
        if former.is_some() || self.0.is_some() {
            self.0.get_or_insert_with(Rewritten::new).former = former;
            self.0.take_if(|topics| topics.is_empty());
        }
    }

    pub(super) fn rewritten(&self, requested: &TopicFilter) -> Vec<TopicFilter> {
        self.0
            .as_ref()
            .and_then(|topics| topics.by_requested.get(requested))
            .cloned()
            .unwrap_or_default()
    }
}

impl Rewritten {
    fn new() -> Box<Self> {
        Box::new(Self { by_rewritten: Trie::new(), by_requested: HashMap::new(), former: None })
    }

    fn is_empty(&self) -> bool {
        self.by_rewritten.len() == 0 && self.former.is_none()
    }

    fn remove(&mut self, filter: &TopicFilter) {
        if let Some(old) = self.by_rewritten.remove(filter.plain(), filter)
            && let Some(filters) = self.by_requested.get_mut(old.filter())
        {
            filters.retain(|other| other != filter);
            if filters.is_empty() {
                self.by_requested.remove(old.filter());
            }
        }
    }

    fn restore_former(&self, topic: &str) -> Option<String> {
        let mut chosen: Option<(usize, Option<String>)> = None;
        self.former.as_ref()?.matches(topic, &mut |it| {
            if chosen.as_ref().is_none_or(|(position, _)| *position < it.key) {
                chosen = Some((it.key, it.entry.as_ref().and_then(|own| own.restore(topic))));
            }
        });
        chosen?.1
    }

    /// Among overlapping subscriptions, the one whose filter sorts last decides. That is the same
    /// on every connection, and prefers letters and digits to wildcards.
    fn restore(&self, topic: &str) -> Option<String> {
        let mut chosen: Option<(TopicFilter, Option<String>)> = None;
        self.by_rewritten.matches(topic, &mut |subscription| {
            if chosen.as_ref().is_none_or(|(filter, _)| *filter < subscription.key) {
                chosen = Some((subscription.key.clone(), subscription.entry.restore(topic)));
            }
        });
        chosen.map_or_else(|| self.restore_former(topic), |(_, restored)| restored)
    }
}

/// Returns the topic for the client's PUBLISH, and whether it may receive the message.
#[inline]
pub(super) fn visible_topic<'a>(
    mount: &Mount,
    permissions: Option<&ReceivePermissions>,
    topic: &'a str,
    client_topic: Option<&'a str>,
) -> (&'a str, Permission) {
    let Some(topic) = mount.own_topic(topic) else { return (topic, Permission::Denied) };
    let client_topic = client_topic.and_then(|global| mount.own_topic(global));
    let permission = permissions.map_or(Permission::Allowed, |check| check(topic, client_topic));
    (client_topic.unwrap_or(topic), permission)
}

/// See `Outbox::may_receive`.
pub(super) fn may_receive(
    mount: &Mount,
    permissions: Option<&ReceivePermissions>,
    topic: &str,
    client_topic: Option<&str>,
) -> bool {
    // Receiving the connect and disconnect events under `$SYS` requires an authorization rule, and
    // anonymous clients have no rules.
    (permissions.is_some() || !is_client_event(topic))
        && !matches!(visible_topic(mount, permissions, topic, client_topic).1, Permission::Denied)
}
