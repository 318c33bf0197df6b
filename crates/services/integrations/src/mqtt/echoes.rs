//! Remembers the *echoes*: the bridge's own retained messages that have come back to it.
//!
//! An echo shows the place of a message in the other broker's order. If that broker later replays
//! the message instead of one that followed it, it must have returned to an older state.

use std::collections::HashMap;
use std::hash::BuildHasher;

use parking_lot::Mutex;
use sluice_mqtt::QoS;
use sluice_mqtt::codec::Publish;

use crate::MessageId;

/// Further topics are not remembered.
const MAX_TOPICS: usize = 100_000;

/// The newest echo for the hash of each topic.
#[derive(Default)]
pub(super) struct Echoes(Mutex<HashMap<u64, Echo>>);

struct Echo {
    id: MessageId,
    qos: QoS,
    /// Another client's retained message has followed it.
    is_replaced: bool,
}

impl Echoes {
    /// Returns whether the other broker is known to have replaced this message before.
    pub(super) fn record_own(&self, publish: &Publish<'_>, id: MessageId) -> bool {
        let mut echoes = self.0.lock();
        let key = echoes.hasher().hash_one(publish.topic);
        if let Some(newest) = echoes.get(&key)
            && id.incarnation == newest.id.incarnation
            && id.seq <= newest.id.seq
            && id.received_ms <= newest.id.received_ms
        {
            return newest.is_replaced;
        }
        if echoes.len() < MAX_TOPICS || echoes.contains_key(&key) {
            echoes.insert(key, Echo { id, qos: publish.qos, is_replaced: false });
        }
        false
    }

    pub(super) fn record_other(&self, publish: &Publish<'_>) {
        let mut echoes = self.0.lock();
        let key = echoes.hasher().hash_one(publish.topic);
        if let Some(echo) = echoes.get_mut(&key) {
            // A repeated message, or one with a higher QoS, can arrive after a newer one.
            echo.is_replaced |= !publish.dup && publish.qos <= echo.qos;
        }
    }
}
