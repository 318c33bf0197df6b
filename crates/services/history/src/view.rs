//! The part of the broker that somebody may look at, and the names under which they see it.

use std::sync::Arc;

use sluice_events::history::ClientEvent;
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, TopicFilter};
use sluice_storage::{Batch, BatchBuilder, MessageRef, MessageView, Publisher};

/// Stands for any name outside the view, such as that of a backend that publishes into a tenant.
const OUTSIDE: &str = "(outside)";

/// The names in one mount, from some time on. The default is the whole broker.
///
/// The methods named `own_…` decide whether a global name is visible. Those named `shown_…`
/// translate the parts of something visible, and replace a name from outside.
#[derive(Clone, Debug, Default)]
pub struct View {
    mount: Mount,
    since_ms: u64,
}

impl View {
    /// The publisher of all messages that come from outside.
    pub const OUTSIDE: &str = OUTSIDE;

    pub fn new(mount: Mount, since_ms: u64) -> Self {
        Self { mount, since_ms }
    }

    pub fn mount(&self) -> &Mount {
        &self.mount
    }

    pub fn since_ms(&self) -> u64 {
        self.since_ms
    }

    pub fn is_whole(&self) -> bool {
        self.mount.is_root()
    }

    /// The global client ID.
    pub fn client_id(&self, own: &str) -> String {
        self.mount.client_id(own).as_str().to_owned()
    }

    /// The global topic or plain filter. If there is none, it is empty, and so finds nothing.
    pub fn topic(&self, own: &str) -> String {
        self.mount.topic(own).unwrap_or_default().into_owned()
    }

    pub fn own_client_id<'a>(&self, global: &'a str) -> Option<&'a str> {
        self.mount.own_client_id(global)
    }

    pub fn own_topic<'a>(&self, global: &'a str) -> Option<&'a str> {
        self.mount.own_topic(global)
    }

    /// For a record of this time, which may be about an earlier tenant of the same name.
    pub fn own_client_at<'a>(&self, global: &'a str, time_ms: u64) -> Option<&'a str> {
        self.own_client_id(global).filter(|_| time_ms >= self.since_ms)
    }

    pub fn has_event(&self, event: &ClientEvent) -> bool {
        self.own_client_at(&event.client_id, event.time).is_some()
    }

    /// The publisher and the topic of a past message.
    pub fn own_names<'a>(&self, batch: &'a Batch, topic: &'a str) -> Option<(&'a str, &'a str)> {
        let topic = self.own_topic(topic).filter(|_| batch.received_at_ms() >= self.since_ms)?;
        Some((self.shown_client_id(batch.publisher().client_id.as_str()), topic))
    }

    pub fn shown_client_id<'a>(&self, global: &'a str) -> &'a str {
        self.own_client_id(global).unwrap_or(OUTSIDE)
    }

    pub fn shown_client(&self, global: &ClientId) -> ClientId {
        match self.is_whole() {
            true => global.clone(),
            false => ClientId::new(self.shown_client_id(global.as_str())),
        }
    }

    pub fn shown_topic<'a>(&self, global: &'a str) -> &'a str {
        self.own_topic(global).unwrap_or(OUTSIDE)
    }

    pub fn shown_filter(&self, global: &TopicFilter) -> TopicFilter {
        let outside = || TopicFilter::new(OUTSIDE).expect("the text is a valid filter");
        self.mount.own_filter(global).unwrap_or_else(outside)
    }

    /// For a filter that a visible client has sent. One that was refused may have no global form.
    pub fn shown_filter_text(&self, text: &str) -> String {
        let own = TopicFilter::new(text).ok().and_then(|filter| self.mount.own_filter(&filter));
        own.as_ref().map_or(text, TopicFilter::as_str).to_owned()
    }

    /// Restores the topic and the publisher of a [shown](Self::shown_message) message.
    pub fn global_message(&self, shown: &MessageRef) -> MessageRef {
        if self.is_whole() {
            return shown.clone();
        }
        let (view, batch) = (shown.view(), shown.batch());
        let mut publisher = Publisher::clone(batch.publisher());
        if publisher.client_id.as_str() != OUTSIDE {
            publisher.client_id = self.mount.client_id(publisher.client_id.as_str());
        }
        let mut global = BatchBuilder::new(Arc::new(publisher), batch.received_at_ms());
        global.push(&MessageView { topic: &self.topic(view.topic), ..view });
        MessageRef::new(global.finish(), 0)
    }

    pub fn shown_message(&self, global: &MessageRef) -> MessageRef {
        if self.is_whole() {
            return global.clone();
        }
        let (view, batch) = (global.view(), global.batch());
        let from = &**batch.publisher();
        let publisher = Publisher { client_id: self.shown_client(&from.client_id), ..from.clone() };
        let properties = &self.mount.own_properties(view.properties, from.client_id.as_str());
        let mut own =
            BatchBuilder::with_capacity(Arc::new(publisher), batch.received_at_ms(), view.bytes());
        own.push(&MessageView { topic: self.shown_topic(view.topic), properties, ..view });
        MessageRef::new(own.finish(), 0)
    }
}
