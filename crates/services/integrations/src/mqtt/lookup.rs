//! Asks the other broker what it retains, so that the bridge sends only the messages that differ.
//!
//! The bridge subscribes briefly to exactly the topics that it is about to send. Whatever it cannot
//! read counts as different.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_mqtt::codec::{Packet, Subscribe, SubscribeFilter, Unsubscribe};
use sluice_mqtt::{QoS, SubscriptionOptions, TopicFilter};
use tokio::time::Instant;

use super::connection::Connection;
use super::conversion::Publication;
use super::error::BridgeError;
use super::remote::RemoteBroker;
use super::service::Service;
use super::topics::Topics;

const MAX_DISCONNECTS: usize = 3;
const DISCONNECT_PERIOD: Duration = Duration::from_hours(1);
/// Nothing says that a topic has no retained message, and some brokers send theirs late.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// After this many timeouts in a row, the bridge expects no late answers.
const MAX_TIMEOUTS: u8 = 2;

/// A broker may close the connection because of a request that each new connection would repeat.
#[derive(Default)]
pub(super) struct Disconnects(Mutex<Vec<Instant>>);

impl Disconnects {
    pub(super) fn record(&self) {
        self.0.lock().push(Instant::now());
    }

    pub(super) fn are_too_many(&self) -> bool {
        let mut times = self.0.lock();
        times.retain(|at| at.elapsed() < DISCONNECT_PERIOD);
        times.len() >= MAX_DISCONNECTS
    }
}

pub(super) struct Lookup {
    broker: Arc<RemoteBroker>,
    topics: Arc<Topics>,
    disconnects: Disconnects,
}

impl Lookup {
    pub(super) fn new(broker: &Arc<RemoteBroker>, topics: &Arc<Topics>) -> Self {
        let (broker, topics) = (Arc::clone(broker), Arc::clone(topics));
        Self { broker, topics, disconnects: Disconnects::default() }
    }

    /// Removes the publications whose payload the other broker retains. Returns `false` if the
    /// connection has ended instead. A series of calls shares `timeouts`, which begins at 0.
    pub(super) async fn remove_equal(
        &self,
        connection: &Connection,
        publications: &mut Vec<Publication>,
        timeouts: &mut u8,
    ) -> bool {
        let (filters, payloads) = self.questions(publications);
        // Cloud services allow only a few subscriptions.
        let may_ask = self.broker.service() == Service::Other && !self.disconnects.are_too_many();
        if filters.is_empty() || !may_ask {
            return true;
        }
        connection.questions().ask(payloads);
        let asked = ask(connection, filters, timeouts).await;
        let equal = connection.questions().finish();
        if let Err(error) = asked {
            connection.fail(error);
            self.disconnects.record();
            return false;
        }
        publications.retain(|publication| !equal.contains(&publication.topic));
        true
    }

    fn questions(&self, publications: &[Publication]) -> (Vec<TopicFilter>, Vec<(String, Bytes)>) {
        let (mut filters, mut payloads) = (Vec::new(), Vec::new());
        for Publication { topic, payload, .. } in publications {
            // A second subscription in the receiver's session would bring its messages twice.
            let is_received =
                self.broker.shares_connection() && self.topics.for_receiving(topic).is_some();
            if let Ok(filter) = TopicFilter::new(topic)
                && !filter.is_shared()
                && !is_received
            {
                filters.push(filter);
                payloads.push((topic.clone(), payload.clone()));
            }
        }
        (filters, payloads)
    }
}

async fn ask(
    connection: &Connection,
    filters: Vec<TopicFilter>,
    timeouts: &mut u8,
) -> Result<(), BridgeError> {
    let questions = connection.questions();
    let options = SubscriptionOptions::v3(QoS::AtMostOnce);
    let requested: Vec<_> =
        filters.iter().map(|it| SubscribeFilter { filter: Ok(it.clone()), options }).collect();
    let subscribe = |packet_id| {
        Packet::Subscribe(Subscribe { packet_id, user_properties: Vec::new(), filters: requested })
    };
    let codes = connection.change_subscriptions(subscribe).await?;
    let mut accepted = Vec::new();
    for (filter, code) in filters.into_iter().zip(codes) {
        if code.is_error() {
            questions.withdraw(filter.as_str());
        } else {
            accepted.push(Ok(filter));
        }
    }
    if accepted.is_empty() {
        return Ok(());
    }
    connection.ping().await?;
    while *timeouts < MAX_TIMEOUTS
        && let open @ 1.. = questions.open()
    {
        if !questions.wait_for_fewer(open, ANSWER_TIMEOUT).await {
            *timeouts += 1;
            break;
        }
        *timeouts = 0;
    }
    let unsubscribe = |packet_id| {
        Packet::Unsubscribe(Unsubscribe {
            packet_id,
            user_properties: Vec::new(),
            filters: accepted,
        })
    };
    connection.change_subscriptions(unsubscribe).await.map(drop)
}
