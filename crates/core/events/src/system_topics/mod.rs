//! Topics under `$SYS`: the state of the broker, and clients that connect or disconnect.
//!
//! Messages on these topics bypass the log. They go directly to the subscribers that are connected
//! to this node, at QoS 0. The newest state of the broker is kept in memory for new subscribers.

mod client_events;
mod order;

use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, QoS, matches};
use sluice_routing::{Subscriptions, UnloggedSender};
use sluice_storage::{
    Batch, BatchBuilder, Epoch, Incarnation, MessageKind, MessageRef, MessageView, Publisher,
};
use sluice_telemetry::clock;

use self::client_events::OrderedEvent;
use self::order::EventOrder;
use crate::history::{ClientEvent, ClientEventKind};

const PUBLISHED_KINDS: [ClientEventKind; 2] =
    [ClientEventKind::Connected, ClientEventKind::Disconnected];
const EVENTS_PER_BATCH: usize = 500;

pub struct SystemTopics {
    subscriptions: Arc<Subscriptions>,
    sender: Arc<UnloggedSender>,
    publisher: Arc<Publisher>,
    /// When this node started.
    started_ms: u64,
    /// The newest messages under `$SYS/broker`.
    state: RwLock<Option<Arc<Batch>>>,
}

/// A topic and its payload.
pub type SystemMessage = (String, String);

impl SystemTopics {
    pub fn new(subscriptions: Arc<Subscriptions>, sender: Arc<UnloggedSender>) -> Self {
        // No client has an empty ID, so none is mistaken for the publisher of these messages.
        let publisher = Publisher {
            client_id: ClientId::new(""),
            incarnation: Incarnation::NONE,
            epoch: Epoch::NONE,
        };
        Self {
            subscriptions,
            sender,
            publisher: Arc::new(publisher),
            started_ms: clock::wall_ms(),
            state: RwLock::default(),
        }
    }

    /// Returns the messages about the state of the broker that match a filter.
    pub fn state(&self, filter: &str) -> Vec<MessageRef> {
        // A wildcard at the start of a filter does not match `$SYS`.
        if !filter.starts_with('$') {
            return Vec::new();
        }
        let Some(state) = self.state.read().clone() else { return Vec::new() };
        let messages = (0..state.len()).map(|index| MessageRef::new(Arc::clone(&state), index));
        messages.filter(|message| matches(filter, message.view().topic)).collect()
    }

    /// Publishes the state of the broker, and keeps it for new subscribers.
    pub fn publish_state(&self, messages: &[SystemMessage]) {
        let batch = self.batch(messages, true);
        // Store the state before sending it, so that a new subscriber gets either the stored
        // messages or the live ones.
        *self.state.write() = Some(Arc::clone(&batch));
        self.sender.send(batch);
    }

    /// Returns the callback for [`crate::history::run`] that publishes the connects and disconnects
    /// of all nodes. It skips events from before this node started.
    pub fn event_publisher(self: Arc<Self>, is_cluster: bool) -> impl Fn(&[(u64, ClientEvent)]) {
        let order = Mutex::new(EventOrder::new(is_cluster));
        move |events| {
            let mut order = order.lock();
            for (position, event) in events {
                let is_subscribed = |&kind| !self.subscribed_topics(event, kind).is_empty();
                if event.time >= self.started_ms
                    && PUBLISHED_KINDS.contains(&event.kind)
                    && (order.follows(&event.client_id)
                        || PUBLISHED_KINDS.iter().any(is_subscribed))
                {
                    order.add(*position, event.clone());
                }
            }
            if events.is_empty() || order.is_full() {
                order.take_ready().chunks(EVENTS_PER_BATCH).for_each(|ready| self.publish(ready));
            }
        }
    }

    fn subscribed_topics(
        &self,
        event: &ClientEvent,
        kind: ClientEventKind,
    ) -> Vec<(String, Mount)> {
        let subscribed = |mount: Mount| {
            let topic = client_events::topic(event, kind, &mount)?;
            let (_, subscription_count) = self.subscriptions.matching(&topic, 0);
            (subscription_count > 0).then_some((topic, mount))
        };
        client_events::audiences(event).filter_map(subscribed).collect()
    }

    fn publish(&self, events: &[OrderedEvent]) {
        let mut messages = Vec::new();
        for ordered in events {
            for (topic, mount) in self.subscribed_topics(&ordered.event, ordered.event.kind) {
                messages.push((topic, client_events::payload(ordered, &mount)));
            }
        }
        if !messages.is_empty() {
            self.sender.send(self.batch(&messages, false));
        }
    }

    fn batch(&self, messages: &[SystemMessage], retain: bool) -> Arc<Batch> {
        let mut batch = BatchBuilder::new(Arc::clone(&self.publisher), clock::wall_ms());
        for (topic, payload) in messages {
            batch.push(&MessageView {
                kind: MessageKind::Publish,
                qos: QoS::AtMostOnce,
                retain,
                packet_id: None,
                expiry_s: None,
                topic,
                properties: &[],
                payload: payload.as_bytes(),
            });
        }
        batch.finish()
    }
}
