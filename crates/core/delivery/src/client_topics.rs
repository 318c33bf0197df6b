//! Delivers the messages of rewritten subscriptions under the topics that the client has asked for.

use std::collections::HashMap;

use sluice_mqtt::{RequestedFilter, TopicFilter, is_client_event};
use sluice_topic_index::Trie;

use super::outbox::Outbox;
use super::write_state::WriteState;

/// The rewritten subscriptions of one client.
pub(super) struct ClientTopics {
    by_rewritten: Trie<TopicFilter, RequestedFilter>,
    by_requested: HashMap<TopicFilter, TopicFilter>,
}

impl ClientTopics {
    fn new() -> Box<Self> {
        Box::new(Self { by_rewritten: Trie::new(), by_requested: HashMap::new() })
    }

    fn remove(&mut self, filter: &TopicFilter) {
        if let Some(old) = self.by_rewritten.remove(filter.plain(), filter)
            && self.by_requested.get(old.filter()) == Some(filter)
        {
            self.by_requested.remove(old.filter());
        }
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
        chosen?.1
    }
}

impl WriteState {
    /// The topic under which the client receives a message, if that is not its own.
    pub(super) fn client_topic(&self, topic: &str) -> Option<String> {
        self.client_topics.as_ref()?.restore(topic)
    }

    /// See [`Outbox::may_receive`].
    pub(super) fn may_receive(&self, topic: &str) -> bool {
        let Some(permits) = &self.settings().permissions else { return !is_client_event(topic) };
        permits(topic) && self.client_topic(topic).is_none_or(|topic| permits(&topic))
    }
}

impl Outbox {
    /// Records which filter the client has requested instead of `filter`. `None` means that there
    /// is no such subscription, or that it is not rewritten.
    pub fn set_requested_filter(&self, filter: &TopicFilter, requested: Option<RequestedFilter>) {
        let mut state = self.state.lock();
        state.client_topics.take_if(|topics| {
            topics.remove(filter);
            topics.by_rewritten.len() == 0
        });
        if let Some(requested) = requested {
            let topics = state.client_topics.get_or_insert_with(ClientTopics::new);
            topics.by_requested.insert(requested.filter().clone(), filter.clone());
            topics.by_rewritten.insert(filter.plain(), filter.clone(), requested);
        }
    }

    /// The filter of the subscription that the client knows as `requested`, if it is rewritten.
    pub fn rewritten_filter(&self, requested: &TopicFilter) -> Option<TopicFilter> {
        self.state.lock().client_topics.as_ref()?.by_requested.get(requested).cloned()
    }
}
