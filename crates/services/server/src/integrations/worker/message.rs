//! The messages that a worker has read from its queue.

use std::sync::Arc;

use sluice_integrations::{JsonNames, Message, MessageId};
use sluice_payloads::{Decoded, Payloads};
use sluice_rules::{RuleStore, sender};
use sluice_storage::{Incarnation, MessageRef, QueuedMessage};

use crate::integrations::decoder::decoder;

#[derive(Clone)]
pub(super) struct WaitingMessage {
    pub(super) seq: u64,
    /// The hash that identifies the message's stream.
    pub(super) stream: u64,
    pub(super) stored: MessageRef,
    pub(super) message: Message,
}

impl WaitingMessage {
    /// Copies the message, so that it does not keep its publisher's batch in memory.
    pub(super) fn detach(&mut self) {
        self.stored = self.stored.detached();
        self.message.payload = self.stored.batch().payload(self.stored.index());
    }
}

/// The size of a message, including its topic, client ID and properties.
pub(in crate::integrations) fn size(message: &Message) -> usize {
    // Count the pair itself, because even an empty user property uses memory.
    let user_property = |pair: &(String, String)| size_of_val(pair) + pair.0.len() + pair.1.len();
    message.topic.len()
        + message.payload.len()
        + message.decoded.iter().flatten().map(bytes::Bytes::len).sum::<usize>()
        + message.numeric_json.as_ref().map_or(0, bytes::Bytes::len)
        + message.client_id.len()
        + message.username.as_ref().map_or(0, String::len)
        + message.content_type.as_ref().map_or(0, String::len)
        + message.response_topic.as_ref().map_or(0, String::len)
        + message.correlation_data.as_ref().map_or(0, bytes::Bytes::len)
        + message.user_properties.iter().map(user_property).sum::<usize>()
}

pub(super) fn sizes<'a>(
    messages: impl IntoIterator<Item = &'a WaitingMessage>,
) -> impl Iterator<Item = usize> {
    messages.into_iter().map(|waiting| size(&waiting.message))
}

/// Copies messages that are only a small part of their publisher's batch, as with a narrow topic
/// filter. They would otherwise keep the whole batch in memory until the target accepts them.
pub(super) fn detach_from_large_batches(messages: &mut [QueuedMessage]) {
    for run in messages.chunk_by_mut(|a, b| Arc::ptr_eq(a.message.batch(), b.message.batch())) {
        let batch = run[0].message.batch();
        if run.len() == batch.len() {
            continue;
        }
        let used: usize =
            run.iter().map(|queued| batch.message_bytes(queued.message.index())).sum();
        if batch.is_much_larger_than(used) {
            for queued in run {
                queued.message = queued.message.detached();
            }
        }
    }
}

pub(in crate::integrations) fn set_decoded(
    message: &mut Message,
    payloads: Option<&Arc<Payloads>>,
    decoded: Option<Decoded>,
) {
    message.decoder = payloads.map(decoder);
    let Some(decoded) = decoded else { return };
    message.decoded = Some(decoded.json.map(Into::into));
    message.numeric_json = decoded.numeric_json.map(Into::into);
    message.json_names = decoded
        .fields
        .map(|fields| JsonNames(Arc::new(move |path| fields.json_name(path).ok()?)));
}

/// Converts a stored message for a target.
pub(in crate::integrations) fn to_target_message(
    incarnation: Incarnation,
    seq: u64,
    stored: &MessageRef,
    rules: &RuleStore,
) -> Message {
    let batch = stored.batch();
    let view = stored.view();
    let mut message = Message {
        id: MessageId { incarnation: incarnation.get(), seq, received_ms: batch.received_at_ms() },
        topic: view.topic.to_owned(),
        payload: batch.payload(stored.index()),
        decoded: None,
        numeric_json: None,
        json_names: None,
        decoder: None,
        qos: view.qos.bits(),
        retain: view.retain,
        client_id: Arc::from(batch.publisher().client_id.as_str()),
        username: None,
        received_ms: batch.received_at_ms(),
        expires_at_ms: stored.expires_at_ms(),
        payload_is_text: false,
        content_type: None,
        response_topic: None,
        correlation_data: None,
        user_properties: Vec::new(),
    };
    message.add_properties(view.properties);
    let name = sender::username(view.properties, &message.client_id);
    let name = name.filter(|_| rules.guarded_senders_at(message.received_ms));
    message.username = name.map(Into::into);
    if message.event_type().is_some() {
        message.qos = 1;
        message.content_type = Some("application/json".into());
    }
    message
}
