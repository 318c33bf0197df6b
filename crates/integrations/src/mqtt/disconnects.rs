//! Finds a message that makes the other broker close the connection.
//!
//! An MQTT 3.x broker has no other way to refuse a message. But a broker that is overloaded, or has
//! revoked all permissions, also closes connections. So the bridge compares the *suspect* with a
//! *control* message, and rejects the suspect only if the broker consistently treats them
//! differently.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use sluice_mqtt::QoS;

use super::session::{BridgeError, BridgeSession, Publication, is_rejection};
use super::{Item, MqttTarget};
use crate::expression::View;
use crate::{IsStopped, Outcome};

/// The order in which the suspect (`s`) and the control message (`c`) are sent, each on a new
/// connection. The runs differ in length, so that a periodic failure, such as a rate limit or one
/// broken server behind a load balancer, does not match.
const TRIALS: &str = "sssccsssscccss";

/// The pause before each connection. AWS IoT Core allows one per second for each client ID.
const PAUSE: Duration = Duration::from_millis(if cfg!(test) { 0 } else { 1000 });

impl MqttTarget {
    /// Sends the remaining messages one by one until the broker disconnects, and then tests the
    /// last one. The caller must hold the lock of the session, because all connections have the
    /// same client ID.
    pub(super) async fn reject_cause_of_disconnect(
        &self,
        items: &[Item<'_>],
        outcomes: &mut [Option<Outcome>],
        is_stopped: IsStopped<'_>,
    ) {
        let Some(index) = self.find_suspect(items, outcomes, is_stopped).await else { return };
        self.record_newest_delivered(items, outcomes);
        let control = self.choose_control(items, outcomes, index);
        outcomes[index] = self.run_trials(&items[index].content, control, is_stopped).await;
    }

    pub(super) fn record_newest_delivered(&self, items: &[Item<'_>], outcomes: &[Option<Outcome>]) {
        let last = outcomes.iter().rposition(|outcome| *outcome == Some(Outcome::Delivered));
        let Some(message) = last.map(|index| items[index].message) else { return };
        let mut newest = self.newest_delivered.lock();
        if newest.as_ref().is_none_or(|newest| newest.id.seq < message.id.seq) {
            *newest = Some(message.clone());
        }
    }

    async fn find_suspect(
        &self,
        items: &[Item<'_>],
        outcomes: &mut [Option<Outcome>],
        is_stopped: IsStopped<'_>,
    ) -> Option<usize> {
        let mut session = self.reconnect(is_stopped).await?;
        for (index, (item, outcome)) in items.iter().zip(outcomes).enumerate() {
            if outcome.is_some() || is_stopped() {
                continue;
            }
            match session.publish(&[&item.content], std::slice::from_mut(outcome)).await {
                Ok(()) | Err(BridgeError::NotAccepted(_)) => {}
                Err(error) => return error.may_be_caused_by_message().then_some(index),
            }
        }
        session.close().await;
        None
    }

    /// Only messages that are newer than the suspect qualify, because a restart would also repeat
    /// them. A control message that is still unsent is sent again later, in its proper order.
    fn choose_control(
        &self,
        items: &[Item<'_>],
        outcomes: &[Option<Outcome>],
        index: usize,
    ) -> Option<Publication> {
        let suspect = &items[index];
        let newest = self.newest_delivered.lock().clone();
        let delivered = newest
            .filter(|message| message.id.seq > suspect.message.id.seq)
            .and_then(|message| self.prepare(&View::new(&message)).ok().flatten());
        let mut candidates: Vec<&Publication> = (index + 1..items.len())
            .filter(|later| outcomes[*later].is_none())
            .map(|later| &items[later].content)
            .collect();
        // Brokers most often refuse a message because of its topic or its size.
        candidates.sort_by_key(|other| (other.topic == suspect.content.topic, other.payload.len()));
        if let Some(delivered) = &delivered {
            candidates.insert(0, delivered);
        }
        // The broker may also refuse the best candidate, so choose a random one half of the time.
        let random = RandomState::new().hash_one(index) as usize;
        let chosen = random.checked_rem(2 * candidates.len())?.saturating_sub(candidates.len());
        let control = candidates[chosen];
        // A broker that cannot store messages may still accept them at QoS 0.
        Some(Publication { qos: control.qos.max(QoS::AtLeastOnce), ..control.clone() })
    }

    /// Returns the outcome of the suspect, or `None` if the trials are inconclusive.
    async fn run_trials(
        &self,
        suspect: &Publication,
        control: Option<Publication>,
        is_stopped: IsStopped<'_>,
    ) -> Option<Outcome> {
        for trial in TRIALS.bytes() {
            let is_suspect = trial == b's';
            let message = if is_suspect { suspect } else { control.as_ref()? };
            let mut session = self.reconnect(is_stopped).await?;
            let mut outcomes = [None];
            let result = session.publish(&[message], &mut outcomes).await;
            if result.is_ok() {
                session.close().await;
            }
            let [outcome] = outcomes;
            match result {
                Ok(()) if is_suspect => return outcome,
                Ok(()) if outcome == Some(Outcome::Delivered) => {}
                Err(BridgeError::Disconnected(reason)) if is_suspect && is_rejection(reason) => {
                    return Some(Outcome::Rejected(reason.text().into()));
                }
                Err(error) if is_suspect && error.may_be_caused_by_message() => {}
                _ => return None,
            }
        }
        let reason = "the broker closes the connection when it receives this message";
        Some(Outcome::Rejected(reason.into()))
    }

    async fn reconnect(&self, is_stopped: IsStopped<'_>) -> Option<BridgeSession> {
        tokio::time::sleep(PAUSE).await;
        if is_stopped() { None } else { self.broker.connect().await.ok() }
    }
}
