//! Publishes messages to another MQTT broker, and receives messages from it.
//!
//! | modules | job |
//! |---|---|
//! | `remote`, `service`, `topics`, `conversion`, `inbound` | the settings, and their effect on one message |
//! | `connection`, `reader` | one connection |
//! | `sender`, `session`, `pacer`, `outage`, `denials` | sending |
//! | `receiver`, `subscriber`, `overlaps`, `identifiers`, `crossings` | receiving, on the sender's connection or on a second one |
//! | `upkeep`, `state`, `retained`, `lookup`, `questions` | the work after each connect |
//! | `replay`, `requests`, `echoes`, `marker`, `replacements` | the retained messages that the other broker sends then |

mod check;
mod connection;
mod conversion;
mod crossings;
mod denials;
mod echoes;
mod error;
mod identifiers;
mod inbound;
mod lookup;
mod marker;
mod notices;
mod outage;
mod overlaps;
mod pacer;
mod questions;
mod reader;
mod receiver;
mod remote;
mod replacements;
mod replay;
mod requests;
mod retained;
mod sender;
mod service;
mod session;
mod state;
mod subscriber;
mod topics;
mod upkeep;

use std::convert::Infallible;
use std::sync::Arc;

use serde_json::{Value, json};
use sluice_mqtt::QoS;

use self::conversion::{Converter, Publication};
use self::error::BridgeError;
use self::inbound::Inbound;
use self::notices::Notices;
use self::outage::OutagePolicy;
use self::receiver::Receiver;
use self::remote::RemoteBroker;
pub(crate) use self::remote::remote_sessions;
use self::retained::RetainedSync;
use self::sender::Sender;
use self::state::StateTopic;
use self::topics::Topics;
pub use self::topics::{bridged_filters, receive_filters};
use self::upkeep::Upkeep;
use crate::config_reader::ConfigReader;
use crate::expression::ExpressionContext;
use crate::{
    BoxFuture, FieldError, Inbox, IsStopped, LocalPublisher, Message, Outcome, ReceivedMessage,
    Target, TargetRestrictions, TemporaryError,
};

const RETAINED_QUOTA_ADVICE: &str = "or set retained to false: brokers limit retained messages \
    separately, AWS IoT Core to one per second and topic (see service)";

#[derive(Clone, Copy, PartialEq)]
enum Source {
    Queue,
    /// Examples and dead letters are never outdated or deferred.
    Administrator,
}

pub(crate) struct MqttTarget {
    broker: Arc<RemoteBroker>,
    topics: Arc<Topics>,
    converter: Arc<Converter>,
    sender: Arc<Sender>,
    outage: OutagePolicy,
    receiver: Option<Receiver>,
    upkeep: Upkeep,
    notices: Arc<Notices>,
}

impl MqttTarget {
    pub(crate) fn open(
        settings: &mut ConfigReader<'_>,
        restrictions: &TargetRestrictions,
    ) -> Option<Self> {
        let topics = Arc::new(Topics::read(settings));
        let (sends, receives) = (!topics.sent_filters().is_empty(), !topics.received().is_empty());
        let broker = Arc::new(RemoteBroker::read(settings, restrictions, receives)?);
        let converter = Arc::new(Converter::read(settings, &broker, &topics));
        let state = StateTopic::read(settings, &broker, topics.state());
        let will = state.as_ref().and_then(StateTopic::will);
        let sender = Arc::new(Sender::read(settings, &broker, will));
        // Cloud services charge for each message, and Azure IoT Hub retains none.
        let syncs =
            settings.flag("clientConfiguration.syncRetained", !broker.service().is_strict());
        // A message that the other broker has lost looks like one that was deleted there.
        let may_delete = settings.flag("clientConfiguration.syncDeletions", false);
        let sync = syncs.then(|| {
            Arc::new(RetainedSync::new(&broker, &topics, &converter, &sender, may_delete))
        });
        let notices = Arc::default();
        let outage = OutagePolicy::read(settings);
        let inbound = Inbound::read(settings, &topics, outage.local());
        let receiver = receives
            .then(|| Receiver::new(&broker, &topics, &converter, inbound, sync.clone(), &notices));
        let upkeep = Upkeep::new(&sender, state, sync.filter(|_| sends), &outage, &notices);
        Some(Self { broker, topics, converter, sender, outage, receiver, upkeep, notices })
    }

    /// Returns the outcomes that need no connection, and the other messages with their indexes.
    fn convert(&self, messages: &[Message]) -> (Vec<Option<Outcome>>, Vec<(usize, Publication)>) {
        let (mut outcomes, mut publications) = (vec![None; messages.len()], Vec::new());
        for (index, message) in messages.iter().enumerate() {
            match self.converter.outgoing(&ExpressionContext::new(message)) {
                Ok(Some(publication)) => publications.push((index, publication)),
                Ok(None) => outcomes[index] = Some(Outcome::Skipped),
                Err(reason) => outcomes[index] = Some(Outcome::Rejected(reason)),
            }
        }
        (outcomes, publications)
    }

    async fn send(
        &self,
        messages: &[Message],
        source: Source,
        is_stopped: IsStopped<'_>,
    ) -> Result<Vec<Outcome>, TemporaryError> {
        let (mut outcomes, mut publications) = self.convert(messages);
        let mut sender = self.sender.lock().await;
        if source == Source::Queue {
            self.outage.mark(messages, &mut publications, sender.connected_since_ms()).await;
        }
        sender.pacer().retain_only_newest(&mut publications);
        let mut due = Vec::from_iter(&publications);
        if source == Source::Queue {
            sender.pacer().defer_early(&mut due);
        }
        if !due.is_empty() && !is_stopped() {
            let contents = Vec::from_iter(due.iter().map(|(_, publication)| publication));
            let (results, error) = sender.send(&contents, is_stopped).await;
            let unconfirmed = results.iter().position(Option::is_none);
            due.iter().zip(results).for_each(|((index, _), result)| outcomes[*index] = result);
            if let Some((error, first)) = error.zip(unconfirmed) {
                let index = due[first].0;
                return Err(TemporaryError {
                    message: self.explain(&error, &messages[index], &contents[first..]),
                    suspect: error.may_concern_message().then_some(index),
                    outcomes,
                    ..TemporaryError::default()
                });
            }
        }
        if outcomes.contains(&None) {
            return Err(TemporaryError { outcomes, is_deferral: true, ..Default::default() });
        }
        Ok(outcomes.into_iter().flatten().collect())
    }

    /// `rest` begins with the publication of `first`, the first unconfirmed message.
    fn explain(&self, error: &BridgeError, first: &Message, rest: &[&Publication]) -> String {
        let qos = rest.iter().map(|publication| publication.qos).max();
        let text = match matches!(error, BridgeError::OverQuota) && rest[0].retain {
            true => format!("{error}, {RETAINED_QUOTA_ADVICE}"),
            false => self.broker.explain(error, qos.unwrap_or(QoS::AtMostOnce)),
        };
        // Name the topic that the message has in Sluice, not on the other broker, so that the
        // operator can exclude it with the setting `condition`.
        format!("{text}; the first unconfirmed message has the topic {:?}", first.topic)
    }
}

impl Target for MqttTarget {
    fn deliver<'a>(
        &'a self,
        messages: &'a [Message],
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(self.send(messages, Source::Administrator, &|| false))
    }

    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(self.send(messages, Source::Queue, is_stopped))
    }

    fn set_local_publisher(&self, publisher: LocalPublisher) {
        self.outage.set_local(publisher);
    }

    fn recover(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.sender.set_running(true) })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async {
            check::check(&self.broker, &self.topics).await.map_err(|error| vec![error])
        })
    }

    fn receive<'a>(
        &'a self,
        inbox: &'a dyn Inbox,
        removed_filters: &'a [String],
    ) -> Option<BoxFuture<'a, String>> {
        let Some(receiver) = &self.receiver else {
            if removed_filters.is_empty() {
                return None;
            }
            return Some(Box::pin(async {
                self.broker.end_receiving_session().await;
                std::future::pending().await
            }));
        };
        self.sender.set_running(true);
        self.sender.record_values_in(inbox.crossed_values(), &self.topics);
        Some(Box::pin(async move {
            let reader = if self.broker.shares_connection() {
                self.sender.shared_reader().await
            } else {
                self.broker.connect(&self.broker.receiving_connect()).await
            };
            match reader {
                Ok(reader) => receiver.run(reader, inbox, removed_filters).await,
                Err(error) => error.to_string(),
            }
        }))
    }

    fn receive_again(&self, message: ReceivedMessage) -> BoxFuture<'_, Result<Outcome, String>> {
        Box::pin(async move {
            let Some((receiver, local)) = self.receiver.as_ref().zip(self.outage.local().get())
            else {
                return Ok(Outcome::Rejected("the bridge no longer receives messages".into()));
            };
            let converted = match receiver.convert_again(&message) {
                Ok(Some(converted)) => converted,
                Ok(None) => return Ok(Outcome::Skipped),
                Err(reason) => return Ok(Outcome::Rejected(reason)),
            };
            let mut published = (local.publish)(vec![converted]).await;
            published.outcomes.pop().ok_or_else(|| published.error.unwrap_or_default())
        })
    }

    fn maintain<'a>(&'a self, inbox: &'a dyn Inbox) -> BoxFuture<'a, Infallible> {
        Box::pin(self.upkeep.run(inbox))
    }

    fn notices(&self) -> Vec<String> {
        self.notices.all()
    }

    fn preview(&self, message: &Message) -> Value {
        match self.converter.outgoing(&ExpressionContext::new(message)) {
            Ok(Some(publication)) => json!({
                "topic": publication.topic,
                "qos": publication.qos.bits(),
                "retain": publication.retain,
                "payload": String::from_utf8_lossy(&publication.payload),
            }),
            Ok(None) => json!({ "skipped": true }),
            Err(reason) => json!({ "rejected": reason }),
        }
    }
}

#[cfg(test)]
mod session_tests;
#[cfg(test)]
mod tests;
