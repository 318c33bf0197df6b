//! Tells the gate how many recipients a connection's message will have.

use std::sync::LazyLock;

use ahash::RandomState;
use sluice_routing::{Recipients, Subscriptions};

/// Its keys are random, so that a client cannot pass a costly topic off as a cheap one.
static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// Those of the last topic, because most clients keep to one.
#[derive(Default)]
pub(super) struct FanOut {
    topic_hash: u64,
    recipients: Recipients,
}

impl FanOut {
    #[inline]
    pub(super) fn of(
        &mut self,
        topic: &str,
        subscriptions: &Subscriptions,
        is_stale: bool,
    ) -> Recipients {
        let topic_hash = HASHER.hash_one(topic);
        if is_stale || topic_hash != self.topic_hash {
            *self = Self { topic_hash, recipients: subscriptions.recipients(topic) };
        }
        self.recipients
    }
}
