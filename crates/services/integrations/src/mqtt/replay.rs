//! Watches the *replay*: the retained messages that the other broker sends after a SUBSCRIBE.
//!
//! MQTT marks neither these messages nor their end. The replay counts as finished when no new
//! retained topic has arrived for a while, and the broker has nothing queued for the bridge.
//!
//! Silence does not justify a deletion, because the broker may only be slow. So the bridge first
//! asks again for one message that it has seen, the *witness*, which follows all late ones.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use parking_lot::Mutex;
use sluice_mqtt::QoS;
use sluice_mqtt::codec::Publish;
use tokio::sync::oneshot;

use super::connection::Connection;
use super::error::BridgeError;

const QUIET_PERIOD: Duration = Duration::from_secs(1);
/// A busy connection may never become quiet.
const MAX_PERIODS: usize = 60;
/// A broker silently drops what exceeds its queue for the bridge. This many messages always fit.
const SMALLEST_QUEUE: usize = 10;
/// Further topics are not remembered.
const MAX_TOPICS: usize = 100_000;

#[derive(Default)]
pub(super) struct Replay {
    hasher: RandomState,
    received: Mutex<Received>,
}

#[derive(Default)]
struct Received {
    /// The hashes of the retained messages' topics on the other broker.
    topics: HashSet<u64>,
    /// Those of `topics` for which Sluice is known to have a newer message.
    outdated: HashSet<u64>,
    /// The messages that may have waited in the other broker's queue.
    messages: usize,
    witness: Option<Witness>,
}

struct Witness {
    topic: String,
    payload_hash: u64,
    repeated: Option<oneshot::Sender<()>>,
}

impl Replay {
    /// Returns whether this is the requested repeat of the witness, which must not be published.
    pub(super) fn record(
        &self,
        &Publish { topic, qos, retain, payload, .. }: &Publish<'_>,
    ) -> bool {
        let mut received = self.received.lock();
        let is_new = retain
            && received.topics.len() < MAX_TOPICS
            && received.topics.insert(self.hasher.hash_one(topic));
        if retain && !received.outdated.is_empty() {
            received.outdated.remove(&self.hasher.hash_one(topic));
        }
        let may_have_waited = is_new || qos != QoS::AtMostOnce;
        received.messages = received.messages.saturating_add(may_have_waited.into());
        if !retain || received.witness.as_ref().is_some_and(|witness| witness.topic != topic) {
            return false;
        }
        if payload.is_empty() {
            received.witness = None;
            return false;
        }
        let payload_hash = self.hasher.hash_one(payload);
        let new = || Witness { topic: topic.to_owned(), payload_hash, repeated: None };
        let witness = received.witness.get_or_insert_with(new);
        std::mem::replace(&mut witness.payload_hash, payload_hash) == payload_hash
            && witness.repeated.take().is_some_and(|repeated| repeated.send(()).is_ok())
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

    pub(super) fn is_outdated(&self, topic: &str) -> bool {
        self.received.lock().outdated.contains(&self.hasher.hash_one(topic))
    }

    pub(super) fn contains(&self, topic: &str) -> bool {
        self.received.lock().topics.contains(&self.hasher.hash_one(topic))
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

/// The acknowledgements of all received messages precede the second PINGREQ. A broker with queued
/// messages sends some of them before it answers the third.
pub(super) async fn exchange_queued(connection: &Connection) -> Result<(), BridgeError> {
    for _ in 0..3 {
        connection.ping().await?;
    }
    Ok(())
}
