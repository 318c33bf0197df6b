//! Sluice, as a target that also receives messages sees it.

use std::sync::Arc;
use std::time::Duration;

use crate::{BoxFuture, CrossedValues, Decoder, Message, Outcome, ReceivedMessage};

/// Stores messages from another system.
pub trait Inbox: Send + Sync {
    /// Called when the other system has accepted the subscriptions.
    fn subscribed(&self);

    /// Called when the other system has refused a subscription. The target will try again.
    fn not_subscribed(&self, error: String);

    /// Called when a target that stays connected while it is idle has connected.
    fn connected(&self) {}

    /// Called when such a target cannot connect.
    fn not_connected(&self, _error: String, _retry_delay: Duration) {}

    /// Publishes the messages in order, and counts the rejected ones as dropped. The first message
    /// is appended even if the future is not polled.
    fn publish(&self, messages: Vec<ReceivedMessage>) -> StoreFuture;

    /// Stores messages that cannot be converted as dead letters, each with its reason.
    fn reject(&self, messages: Vec<(ReceivedMessage, String)>)
    -> BoxFuture<'_, Result<(), String>>;

    /// When Sluice received the oldest message that the integration has yet to send, or an earlier
    /// time. `None` if no message waits.
    fn oldest_unsent_ms(&self) -> Option<u64>;

    /// Waits until [`Self::retained`] shows all messages that were stored before this call.
    fn wait_for_retained(&self) -> BoxFuture<'_, ()>;

    fn retained(&self, topic: &str) -> Option<RetainedMessage>;

    /// The topics that match the filter and have a retained message.
    fn retained_topics<'a>(&'a self, filter: &'a str) -> TopicPages<'a>;

    /// They outlast a pause. Only the old ones outlast new settings, a restart or a move.
    fn crossed_values(&self) -> Arc<CrossedValues>;
}

pub type StoreFuture = BoxFuture<'static, Published>;

/// How far Sluice has got with a list of messages.
#[derive(Debug, Default)]
pub struct Published {
    /// One entry for each of the first messages, which are stored or rejected.
    pub outcomes: Vec<Outcome>,
    /// Why the remaining messages must be retried.
    pub error: Option<String>,
}

/// Publishes in Sluice. Unlike an [`Inbox`], it also exists while the integration does not run.
pub struct LocalPublisher {
    pub integration_id: String,
    /// Publishes the messages in order.
    pub publish: Box<dyn Fn(Vec<ReceivedMessage>) -> StoreFuture + Send + Sync>,
    /// Selects the messages that are not the current retained message of their topic.
    pub no_longer_retained: Box<dyn Fn(Vec<Message>) -> Selection + Send + Sync>,
    /// If a message to this topic would reach a tenant, returns when that was created.
    pub tenant_created_ms: Box<TimeOfTopic>,
    /// For the expressions that convert received messages.
    pub decoder: Option<Arc<dyn Decoder>>,
}

type TimeOfTopic = dyn Fn(&str) -> Option<u64> + Send + Sync;
type Selection = BoxFuture<'static, Vec<Message>>;

pub type TopicPages<'a> = Box<dyn Iterator<Item = Vec<String>> + Send + 'a>;

pub struct RetainedMessage {
    pub message: Message,
    /// Whether this integration has published the message.
    pub is_received: bool,
}
