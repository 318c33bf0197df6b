//! Watches the *replay*: the retained messages that the other broker sends after a SUBSCRIBE.
//!
//! MQTT marks neither these messages nor their end. The replay counts as finished when no new
//! retained topic has arrived for a while, and the broker has nothing queued for the bridge.
//!
//! Silence does not justify a deletion, because the broker may only be slow. So the bridge first
//! asks again for one message that it has seen, the *witness*, which follows all late ones.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::codec::Publish;
use sluice_mqtt::{PacketId, QoS, ReasonCode, TopicFilter};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::connection::Connection;
use super::error::BridgeError;
use super::identifiers::is_marked_live;
use super::requests::Requests;

const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// A busy connection may never become quiet.
const MAX_PERIODS: usize = 60;
/// A broker silently drops what exceeds its queue for the bridge. This many messages always fit.
const SMALLEST_QUEUE: usize = 10;
/// Further topics are not remembered.
const MAX_TOPICS: usize = 100_000;
/// With this many messages, the other broker's queue may have been full. It is the default limit of
/// Mosquitto 1.6, and a tenth of that of Mosquitto 2.
const FULL_QUEUE: usize = 100;
/// The longest wait for a pause between messages.
const MAX_WAIT_FOR_PAUSE: Duration = Duration::from_secs(10);
/// Further topics are not deleted again.
const MAX_REVIVED: usize = 1000;

/// Why the other broker has sent a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// A client has published it.
    Live,
    /// It has come directly after a SUBACK, and is the first on its topic on this connection.
    PromptReplay,
    Replay,
    /// It is replayed, and this connection has brought it before.
    Repeat,
}

#[derive(Default)]
pub(super) struct Replay {
    hasher: RandomState,
    received: Mutex<Received>,
}

#[derive(Default)]
struct Received {
    /// The hashes of the retained messages' topics on the other broker, and of their last payloads.
    topics: HashMap<u64, u64>,
    /// Those of `topics` for which Sluice is known to have a newer message.
    outdated: HashSet<u64>,
    /// Sluice's topics whose deleted message the other broker has brought back.
    revived: Vec<String>,
    /// The messages that may have waited in the other broker's queue.
    messages: usize,
    /// The messages with QoS 1 or 2.
    acknowledged: usize,
    is_drained: bool,
    requests: Requests,
    witness: Option<Witness>,
}

struct Witness {
    topic: String,
    payload_hash: u64,
    repeated: Option<oneshot::Sender<()>>,
}

impl Received {
    /// Returns whether this retained message is the requested repeat of the witness.
    fn record_witness(&mut self, publish: &Publish<'_>, payload_hash: u64) -> bool {
        if self.witness.as_ref().is_some_and(|witness| witness.topic != publish.topic) {
            return false;
        }
        if publish.payload.is_empty() {
            self.witness = None;
            return false;
        }
        let new = || Witness { topic: publish.topic.to_owned(), payload_hash, repeated: None };
        let witness = self.witness.get_or_insert_with(new);
        std::mem::replace(&mut witness.payload_hash, payload_hash) == payload_hash
            && witness.repeated.take().is_some_and(|repeated| repeated.send(()).is_ok())
    }
}

impl Replay {
    /// Call this for each message in order.
    pub(super) fn record(&self, publish: &Publish<'_>) -> Origin {
        let mut received = self.received.lock();
        let is_acknowledged = publish.qos != QoS::AtMostOnce;
        received.acknowledged = received.acknowledged.saturating_add(is_acknowledged.into());
        if !publish.retain {
            received.messages = received.messages.saturating_add(is_acknowledged.into());
            return Origin::Live;
        }
        let key = self.hasher.hash_one(publish.topic);
        let payload_hash = self.hasher.hash_one(publish.payload);
        let has_room = received.topics.len() < MAX_TOPICS || received.topics.contains_key(&key);
        let previous = if has_room { received.topics.insert(key, payload_hash) } else { None };
        let is_new = has_room && previous.is_none();
        received.messages = received.messages.saturating_add((is_new || is_acknowledged).into());
        let may_be_answer = !is_marked_live(publish);
        // No broker retains an empty message.
        let is_answer = may_be_answer
            && received.requests.is_answer(publish.topic, key)
            && !publish.payload.is_empty();
        let is_witness = received.record_witness(publish, payload_hash) && may_be_answer;
        if is_witness || (is_answer && previous == Some(payload_hash)) {
            return Origin::Repeat;
        }
        received.outdated.remove(&key);
        match (is_answer, is_new && received.requests.is_prompt()) {
            (true, true) => Origin::PromptReplay,
            (true, false) => Origin::Replay,
            (false, _) => Origin::Live,
        }
    }

    /// Announces a SUBSCRIBE to which the other broker answers with its retained messages.
    pub(super) fn expect(&self, id: PacketId, filters: Vec<TopicFilter>) {
        self.received.lock().requests.send(id, filters);
    }

    pub(super) fn record_suback(&self, id: PacketId, codes: &[ReasonCode]) {
        self.received.lock().requests.confirm(id, codes);
    }

    /// Waits for the messages that the other broker has queued, which could otherwise be mistaken for
    /// the replay. Returns whether the bridge has missed no retained message with QoS 1 or 2.
    pub(super) async fn drain(&self, connection: &Connection) -> Result<bool, BridgeError> {
        let terms = connection.terms();
        let count = || self.received.lock().acknowledged;
        let is_empty = terms.may_have_resumed() && wait_for_pause(connection, &count).await?;
        self.received.lock().is_drained = true;
        Ok(is_empty && terms.session_present && terms.supports_bridges && count() < FULL_QUEUE)
    }

    pub(super) fn is_drained(&self) -> bool {
        self.received.lock().is_drained
    }

    /// Waits for the retained messages that the other broker has queued with its SUBACK.
    pub(super) async fn await_prompt(&self, connection: &Connection) -> Result<(), BridgeError> {
        wait_for_pause(connection, &|| self.counts().0).await?;
        self.received.lock().requests.end_prompt_answers();
        Ok(())
    }

    /// Returns the topic of the witness, and a channel that reports its next repeat.
    pub(super) fn expect_witness(&self) -> Option<(String, oneshot::Receiver<()>)> {
        let mut received = self.received.lock();
        let witness = received.witness.as_mut()?;
        let (sender, repeated) = oneshot::channel();
        witness.repeated = Some(sender);
        Some((witness.topic.clone(), repeated))
    }

    /// Makes the bridge send its retained message again.
    pub(super) fn mark_outdated(&self, topic: &str) {
        if self.contains(topic) {
            self.received.lock().outdated.insert(self.hasher.hash_one(topic));
        }
    }

    /// Makes the bridge send a deletion again, unless `topic` gets a new message first.
    pub(super) fn mark_revived(&self, topic: &str, local_topic: String) {
        self.mark_outdated(topic);
        let mut received = self.received.lock();
        if received.revived.len() < MAX_REVIVED {
            received.revived.push(local_topic);
        }
    }

    pub(super) fn take_revived(&self) -> Vec<String> {
        std::mem::take(&mut self.received.lock().revived)
    }

    pub(super) fn is_outdated(&self, topic: &str) -> bool {
        self.received.lock().outdated.contains(&self.hasher.hash_one(topic))
    }

    pub(super) fn contains(&self, topic: &str) -> bool {
        self.received.lock().topics.contains_key(&self.hasher.hash_one(topic))
    }

    pub(super) fn may_have_overflowed(&self) -> bool {
        self.received.lock().messages > SMALLEST_QUEUE
    }

    /// Waits for the end of the replay. Returns whether the other broker has tried to send all its
    /// retained messages.
    pub(super) async fn finished(&self, connection: &Connection) -> Result<bool, BridgeError> {
        for _ in 0..MAX_PERIODS {
            let (topics, _) = self.counts();
            tokio::time::sleep(QUIET_PERIOD).await;
            let (_, messages) = self.counts();
            exchange_queued(connection).await?;
            if self.counts() == (topics, messages) {
                // Brokers that implement only a part of MQTT, such as AWS IoT Core, may replay
                // nothing for a filter with wildcards.
                let terms = connection.terms();
                let replays_all = terms.supports_bridges && terms.max_qos == QoS::ExactlyOnce;
                return Ok(replays_all && topics < MAX_TOPICS);
            }
        }
        Ok(false)
    }

    fn counts(&self) -> (usize, usize) {
        let received = self.received.lock();
        (received.topics.len(), received.messages)
    }
}

/// Returns `false` if `count` keeps growing.
async fn wait_for_pause(
    connection: &Connection,
    count: &(dyn Fn() -> usize + Sync),
) -> Result<bool, BridgeError> {
    let deadline = Instant::now() + MAX_WAIT_FOR_PAUSE;
    while Instant::now() < deadline {
        let before = count();
        // At QoS 2, a broker sends its next messages only after a second round trip.
        exchange_queued(connection).await?;
        exchange_queued(connection).await?;
        if count() == before {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The acknowledgements of all received messages precede the second PINGREQ. A broker with queued
/// messages sends some of them before it answers the third.
async fn exchange_queued(connection: &Connection) -> Result<(), BridgeError> {
    for _ in 0..3 {
        connection.ping().await?;
    }
    Ok(())
}
