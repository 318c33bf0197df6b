//! Finds and deletes the Kafka topics of ended sessions and groups, and expires the others.

use std::time::Duration;

use crate::ids::{Incarnation, QueueKey};
use crate::operation::{BoxFuture, StorageError};

/// The client or group that owns a Kafka topic, and the incarnation of its queue. An incarnation of
/// `None` matches any incarnation.
pub type TopicOwner = (QueueKey, Option<Incarnation>);

/// The Kafka topics of APPLICATION clients and groups. A topic is left over if Kafka was
/// unavailable when its session ended.
pub trait ApplicationTopics: Send + Sync {
    fn list(&self) -> BoxFuture<'_, Result<Vec<String>, StorageError>>;

    /// Returns the topics that belong to none of these owners.
    fn orphans(&self, topics: Vec<String>, owners: &[TopicOwner]) -> Vec<String>;

    fn remove(&self, topic: String) -> BoxFuture<'_, Result<(), StorageError>>;

    /// Deletes the messages that are older than these limits, except in the topics of the
    /// integrations with these client IDs. A failure does not keep it from the other topics.
    fn expire<'a>(
        &'a self,
        clients: Option<Duration>,
        groups: Option<Duration>,
        integrations: &'a [String],
    ) -> BoxFuture<'a, Result<(), StorageError>>;
}
