//! The messages whose births are wanted, and their order.

use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::LazyLock;

use sluice_storage::{Epoch, MessageRef, PastMessage, SourceId};

use crate::sparkplug::{Topic, needs_birth};

/// A message to decode, with its global topic.
#[derive(Clone)]
pub struct Subject {
    pub(crate) id: Option<SourceId>,
    pub(crate) message: MessageRef,
}

impl From<&MessageRef> for Subject {
    fn from(message: &MessageRef) -> Self {
        Self { id: None, message: message.clone() }
    }
}

impl From<&PastMessage> for Subject {
    fn from(past: &PastMessage) -> Self {
        Self { id: Some(past.id), message: past.message.clone() }
    }
}

/// A message that needs its birth.
pub(crate) struct Question {
    /// Its place among the subjects.
    pub(crate) index: usize,
    pub(crate) birth: Option<MessageRef>,
    pub(super) message: MessageRef,
    pub(super) moment: Moment,
    /// See [`Topic::births`].
    pub(super) topics: [String; 2],
}

impl Question {
    pub(crate) fn new((index, subject): (usize, &Subject)) -> Option<Self> {
        let view = subject.message.view();
        let topic = Topic::parse(view.topic).filter(Topic::follows_birth)?;
        needs_birth(view.payload).then(|| Self {
            index,
            birth: None,
            message: subject.message.clone(),
            moment: Moment::of(&subject.message, subject.id),
            topics: topic.births(),
        })
    }
}

/// When a message was published.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Moment {
    pub(super) id: Option<SourceId>,
    pub(super) time_ms: u64,
    client: u64,
    epoch: Epoch,
}

impl Moment {
    pub(super) fn of(message: &MessageRef, id: Option<SourceId>) -> Self {
        let (time_ms, publisher) = (message.batch().received_at_ms(), message.batch().publisher());
        Self { id, time_ms, client: hash(publisher.client_id.as_str()), epoch: publisher.epoch }
    }

    pub(super) fn with_id(self, id: SourceId) -> Self {
        Self { id: Some(id), ..self }
    }

    /// Neither of two moments precedes the other if their order is unknown. Times come last,
    /// because the clocks of nodes differ.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        let has_reconnected = self.client == other.client
            && (self.epoch.is_before(other.epoch) || other.epoch.is_before(self.epoch));
        match self.id.zip(other.id) {
            Some((own, other)) if own.position.partition == other.position.partition => own < other,
            Some(_) | None if has_reconnected => self.epoch < other.epoch,
            Some(_) | None => self.time_ms < other.time_ms,
        }
    }
}

/// Whose part of a limit a birth uses. The first level of its topic is the name of its tenant, if it
/// has one.
pub(super) fn holder(topic: &str) -> u64 {
    hash(topic.split('/').next())
}

/// The key is secret, so publishers cannot provoke a collision.
pub(super) fn hash(value: impl Hash) -> u64 {
    static STATE: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    STATE.hash_one(value)
}
