//! What APPLICATION queues need from their topics, and what the readers of topics need in return.
//!
//! The records of a topic are numbered from 1. Except for an integration, a record has one message,
//! and its number is the sequence number.

use std::sync::Arc;

use sluice_mqtt::PacketId;
use sluice_storage::{
    BoxFuture, Epoch, Incarnation, IntegrationQueues, LogIncarnation, QueueEntry, QueueKey,
    QueuedMessage, SessionQueues, SourceId, StorageError,
};

/// The incarnation in the source of every message that a queue owner writes to a topic. Such a
/// source ranks above all that earlier releases have written.
pub const FORWARDED: LogIncarnation = LogIncarnation::new(u64::MAX);

/// What the queue log knows about a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicState {
    pub queue: QueueKey,
    pub incarnation: Incarnation,
    /// How far the topic is delivered. Only [`Topics`] can decode this. Empty for a new topic.
    pub delivery: Vec<u8>,
    /// The record numbers below this one have been used.
    pub end: u64,
}

/// One topic for each APPLICATION session, integration, and group that has overflowed.
///
/// Every reader skips a message whose source is not above all earlier ones in the topic, so an
/// append can be repeated, even by two nodes at once. A topic that fails delays no other.
pub trait Topics: Send + Sync {
    /// Serves the connections and integrations of this node.
    fn readers(&self, states: Arc<dyn DeliveryStates>) -> Arc<dyn TopicReaders>;

    /// Stores at least the first entry, at or above [`TopicState::end`], even if the topic has lost
    /// its tail. Creates a topic that was never used. After an error, a prefix may be stored.
    fn append<'a>(
        &'a self,
        topic: &'a TopicState,
        entries: &'a [QueueEntry],
    ) -> BoxFuture<'a, Result<Stored, StorageError>>;

    /// Reads the first undelivered messages below [`TopicState::end`], and changes nothing. Only
    /// the last record of a page may exceed `max_bytes`.
    fn read<'a>(
        &'a self,
        topic: &'a TopicState,
        max_bytes: usize,
    ) -> BoxFuture<'a, Result<TopicPage, StorageError>>;

    /// The number of undelivered messages below [`TopicState::end`].
    fn count<'a>(&'a self, topic: &'a TopicState) -> BoxFuture<'a, Result<u64, StorageError>>;

    /// Decodes [`TopicState::delivery`].
    fn delivered(&self, topic: &TopicState) -> Result<Delivered, StorageError>;

    /// The first record that retention has left. `None` if there is no topic.
    fn first_record<'a>(
        &'a self,
        queue: &'a QueueKey,
        incarnation: Incarnation,
    ) -> BoxFuture<'a, Result<Option<u64>, StorageError>>;

    /// Deletes the topic, if it exists.
    fn delete<'a>(&'a self, topic: &'a TopicState) -> BoxFuture<'a, Result<(), StorageError>>;
}

/// How far the reader of a topic has come.
#[derive(Clone, Copy, Debug)]
pub struct Delivered {
    /// It has finished or skipped all records below this one.
    pub next_record: u64,
    /// That of the last message that it has finished in order.
    pub last_source: Option<SourceId>,
    /// It has also finished some later messages.
    pub has_later: bool,
}

/// The result of [`Topics::append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stored {
    /// This many entries need not be appended again.
    pub entries: usize,
    /// The topic will never accept these entries, so they are dropped.
    pub are_rejected: bool,
    /// The topic had lost its newest records before this append.
    pub follows_loss: bool,
    /// The new [`TopicState::end`].
    pub end: u64,
}

/// The result of [`Topics::read`].
#[derive(Clone, Debug, Default)]
pub struct TopicPage {
    /// Each with its packet ID, if it may have been sent.
    pub messages: Vec<(QueuedMessage, Option<PacketId>)>,
    /// The [`TopicState::delivery`] in which these messages are delivered.
    pub delivery: Vec<u8>,
    /// That of the last message.
    pub last_source: Option<SourceId>,
    /// The first record that is left to read.
    pub next: u64,
    /// The undelivered messages before this page that the topic's retention has removed.
    pub removed: u64,
}

/// Reads topics for the connections and integrations of one node.
pub trait TopicReaders: SessionQueues + IntegrationQueues {
    /// Notes a new [`TopicState::end`].
    fn extend_to(&self, queue: &QueueKey, incarnation: Incarnation, end: u64);

    /// The number of undelivered messages, as far as this node knows.
    fn depth(&self, queue: &QueueKey) -> u64;

    /// The delivery state of a reader on this node, including changes that are not saved yet.
    fn delivery(&self, reader: &ReaderId) -> Option<Vec<u8>>;
}

/// One connection of a session, or one run of an integration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReaderId {
    pub queue: QueueKey,
    pub incarnation: Incarnation,
    pub epoch: Epoch,
}

/// Stores each [`TopicState::delivery`]. A call starts at once, and never overwrites the result of
/// a later one. Its future only waits, for a limited time. The error is [`StorageError::Fenced`] if
/// the queue has a newer reader.
pub trait DeliveryStates: Send + Sync {
    /// Fences earlier readers, and ends an earlier incarnation.
    fn claim(&self, reader: &ReaderId) -> BoxFuture<'static, Result<TopicState, StorageError>>;

    /// `end` is above every record that the reader has seen.
    fn save(
        &self,
        reader: &ReaderId,
        delivery: Vec<u8>,
        end: u64,
    ) -> BoxFuture<'static, Result<(), StorageError>>;

    /// Ends the queue. Its owner then deletes the topic.
    fn remove(&self, queue: &QueueKey, incarnation: Incarnation);
}
