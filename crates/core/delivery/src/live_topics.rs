//! Prevents an old retained message from being sent after a newer *live* message, that is, one
//! delivered by normal routing (OUT-2). While a subscription's retained messages are replayed, the
//! outbox remembers the topics on which it has delivered a newly published retained message. The
//! replay skips these topics.

use std::collections::HashMap;

use super::Outgoing;

/// When this many topics are remembered, the replay skips all further messages: losing an old
/// retained message is better than sending it after a newer one.
const MAX_TOPICS: usize = 100_000;

/// Allocates memory only while a replay runs.
#[derive(Debug, Default)]
pub(super) struct LiveTopics(Option<Box<Replays>>);

#[derive(Debug, Default)]
struct Replays {
    running_replays: usize,
    /// The number of the replay that began last. Numbers start at 1.
    newest_replay: u64,
    /// Maps a topic's hash to the value of `newest_replay` when its last live message was sent.
    topics: HashMap<u64, u64>,
    hasher: ahash::RandomState,
}

impl LiveTopics {
    /// Returns the number of the new replay.
    pub(super) fn begin_replay(&mut self) -> u64 {
        let live = self.0.get_or_insert_default();
        live.running_replays += 1;
        live.newest_replay += 1;
        live.newest_replay
    }

    pub(super) fn end_replay(&mut self) {
        let Some(live) = &mut self.0 else { return };
        live.running_replays -= 1;
        if live.running_replays == 0 {
            self.0 = None;
        }
    }

    /// During a replay, remembers the topic of a live message that was published with RETAIN.
    /// Do not call this for a copy that is dropped for lack of space or by a rate limit: the replay
    /// would skip the topic, and the client would get no value for it.
    pub(super) fn remember(&mut self, copy: &Outgoing<'_>) {
        let Some(live) = &mut self.0 else { return };
        let view = copy.batch.view(copy.index);
        if view.retain && live.topics.len() < MAX_TOPICS {
            live.topics.insert(live.hasher.hash_one(view.topic), live.newest_replay);
        }
    }

    /// Whether a newly published retained message was sent on `topic` since the replay with the
    /// number `replay` began. Always `true` once [`MAX_TOPICS`] is reached.
    pub(super) fn was_sent_live(&self, topic: &str, replay: u64) -> bool {
        let Some(live) = &self.0 else { return false };
        let sent_during = live.topics.get(&live.hasher.hash_one(topic));
        live.topics.len() >= MAX_TOPICS || sent_during.is_some_and(|newest| *newest >= replay)
    }
}
