//! The *marker*: a counter in the bridge's session on the other broker (docs/decisions/056).
//!
//! It consists of subscriptions, one for each bit that is set. If that broker returns to a snapshot,
//! the counter goes back together with the retained messages.

use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use sluice_mqtt::codec::{Packet, Subscribe, SubscribeFilter, Unsubscribe};
use sluice_mqtt::{PacketId, QoS, ReasonCode, SubscriptionOptions, TopicError, TopicFilter};

use super::connection::Connection;
use super::error::BridgeError;
use crate::CrossedValues;

/// The shortest time between two steps of the counter.
const INTERVAL: Duration = Duration::from_secs(1);
/// A broker may refuse a subscription by closing the connection.
const MAX_FAILURES: u8 = 2;
/// These bits expose a session without a marker, and a broker that always gives the same answer.
const ALWAYS_SET: u32 = 1;
const NEVER_SET: u32 = 1 << 31;

pub(super) struct Marker {
    is_enabled: bool,
    /// The requests without an answer since the marker was last accepted.
    failures: AtomicU8,
}

impl Marker {
    pub(super) fn new(is_enabled: bool) -> Self {
        Self { is_enabled, failures: AtomicU8::new(0) }
    }

    /// Only the UNSUBACK of MQTT 5 says whether a subscription existed.
    fn is_usable(&self, connection: &Connection) -> bool {
        let terms = connection.terms();
        self.is_enabled
            && terms.version.is_v5()
            && terms.is_persistent
            && self.failures.load(Ordering::Relaxed) < MAX_FAILURES
    }

    /// Removes the marker from a resumed session, and returns its number.
    pub(super) async fn take(&self, connection: &Connection) -> Result<Option<u32>, BridgeError> {
        if !self.is_usable(connection) || !connection.terms().session_present {
            return Ok(None);
        }
        Ok(self.clear(connection, u32::MAX).await?.and_then(decode))
    }

    /// Sets the marker after [`Self::take`], and advances it whenever a value has been replaced.
    /// Returns `Ok` only if the other broker cannot keep a marker.
    pub(super) async fn keep(
        &self,
        connection: &Connection,
        values: &CrossedValues,
    ) -> Result<(), BridgeError> {
        if !self.is_usable(connection) {
            return Ok(());
        }
        let mut bits = 0;
        loop {
            let number = values.next_marker();
            let previous = std::mem::replace(&mut bits, encode(number));
            let (added, removed) = (bits & !previous, previous & !bits);
            if !self.set(connection, added).await?
                || self.clear(connection, removed).await? != Some(removed)
            {
                self.failures.store(MAX_FAILURES, Ordering::Relaxed);
                return self.clear(connection, bits | previous).await.map(drop);
            }
            self.failures.store(0, Ordering::Relaxed);
            values.confirm_marker(number);
            if previous != 0 {
                tokio::time::sleep(INTERVAL).await;
            }
            values.wait_for_replacement().await;
        }
    }

    /// Returns whether the other broker has accepted all these bits.
    async fn set(&self, connection: &Connection, bits: u32) -> Result<bool, BridgeError> {
        if bits == 0 {
            return Ok(true);
        }
        let options = SubscriptionOptions::v3(QoS::AtMostOnce);
        let filters: Vec<_> =
            indexes(bits).map(|index| SubscribeFilter { filter: filter(index), options }).collect();
        let packet = |packet_id| {
            Packet::Subscribe(Subscribe { packet_id, user_properties: Vec::new(), filters })
        };
        Ok(self.request(connection, packet).await?.iter().all(|code| !code.is_error()))
    }

    /// Returns those of the bits that were set, or `None` if the other broker does not say.
    async fn clear(&self, connection: &Connection, bits: u32) -> Result<Option<u32>, BridgeError> {
        if bits == 0 {
            return Ok(Some(0));
        }
        let filters: Vec<_> = indexes(bits).map(filter).collect();
        let packet = |packet_id| {
            Packet::Unsubscribe(Unsubscribe { packet_id, user_properties: Vec::new(), filters })
        };
        Ok(existing(bits, &self.request(connection, packet).await?))
    }

    async fn request(
        &self,
        connection: &Connection,
        packet: impl FnOnce(PacketId) -> Packet<'static>,
    ) -> Result<Vec<ReasonCode>, BridgeError> {
        // Count the failure in advance, because the end of the connection cancels this future.
        self.failures.fetch_add(1, Ordering::Relaxed);
        let codes = connection.change_subscriptions(packet).await?;
        self.failures.fetch_sub(1, Ordering::Relaxed);
        Ok(codes)
    }
}

/// It has no `$`, because Mosquitto reports success for any filter below an unused `$` topic.
fn filter(index: u32) -> Result<TopicFilter, TopicError> {
    TopicFilter::new(&format!("sluice-marker/{index}"))
}

fn indexes(bits: u32) -> impl Iterator<Item = u32> {
    (0..u32::BITS).filter(move |index| (bits >> index) & 1 == 1)
}

/// Reads the UNSUBACK for these bits.
fn existing(bits: u32, codes: &[ReasonCode]) -> Option<u32> {
    let mut found = 0;
    for (position, index) in indexes(bits).enumerate() {
        match codes.get(position)? {
            ReasonCode::Success => found |= 1 << index,
            ReasonCode::NoSubscriptionExisted => {}
            _ => return None,
        }
    }
    Some(found)
}

/// In a Gray code, each step changes one bit, so no snapshot contains half a step.
fn encode(number: u32) -> u32 {
    ((number ^ (number >> 1)) << 1) | ALWAYS_SET
}

fn decode(bits: u32) -> Option<u32> {
    let number = (1..u32::BITS).fold(0, |number, shift| number ^ (bits >> shift));
    ((bits & (ALWAYS_SET | NEVER_SET)) == ALWAYS_SET).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_changes_one_subscription() {
        for number in (0..1000).chain([(1 << 30) - 2]) {
            assert_eq!(decode(encode(number)), Some(number));
            assert_eq!((encode(number) ^ encode(number + 1)).count_ones(), 1);
        }
    }

    #[test]
    fn only_exact_answers_give_a_number() {
        let read = |codes: &[ReasonCode]| existing(u32::MAX, codes).and_then(decode);
        let mut codes = [ReasonCode::NoSubscriptionExisted; 32];
        assert_eq!(read(&codes), None);
        codes[..3].fill(ReasonCode::Success);
        assert_eq!(read(&codes), Some(2));
        assert_eq!(read(&codes[..31]), None);
        codes[5] = ReasonCode::NotAuthorized;
        assert_eq!(read(&codes), None);
        assert_eq!(read(&[ReasonCode::Success; 32]), None);
    }
}
