//! Publishes messages to another MQTT broker, and receives messages from it.
//!
//! | modules | job |
//! |---|---|
//! | `remote`, `service`, `topics`, `conversion` | the settings, and their effect on one message |
//! | `connection`, `reader` | one connection |
//! | `sender`, `session`, `pacer`, `denials`, `malformed` | sending |
//! | `receiver`, `subscriber` | receiving, on the sender's connection or on a second one |
//! | `upkeep`, `state`, `retained`, `replay` | the work after each connect |

mod check;
mod connection;
mod conversion;
mod denials;
mod error;
mod malformed;
mod notices;
mod pacer;
mod reader;
mod receiver;
mod remote;
mod replay;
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

use self::conversion::Converter;
use self::error::BridgeError;
use self::notices::Notices;
use self::receiver::Receiver;
use self::remote::RemoteBroker;
pub(crate) use self::remote::remote_sessions;
use self::retained::RetainedSync;
use self::sender::Sender;
use self::state::StateTopic;
use self::topics::Topics;
pub use self::topics::{bridged_filters, receive_filters};
use self::upkeep::Upkeep;
use crate::batch::TargetBatch;
use crate::config_reader::ConfigReader;
use crate::expression::ExpressionContext;
use crate::{
    BoxFuture, FieldError, Inbox, IsStopped, Message, Outcome, Target, TargetRestrictions,
    TemporaryError,
};

pub(crate) struct MqttTarget {
    broker: Arc<RemoteBroker>,
    topics: Arc<Topics>,
    converter: Arc<Converter>,
    sender: Arc<Sender>,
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
        let syncs = settings.flag("clientConfiguration.syncRetained", !broker.service().is_cloud());
        // A deletion is only inferred, so an upgrade must not enable it for a stored bridge.
        let may_delete =
            settings.flag("clientConfiguration.syncDeletions", topics.receives_entries());
        let sync = syncs.then(|| {
            Arc::new(RetainedSync::new(&broker, &topics, &converter, &sender, may_delete))
        });
        let notices = Arc::default();
        let receiver =
            receives.then(|| Receiver::new(&broker, &topics, &converter, sync.clone(), &notices));
        let upkeep = Upkeep::new(&sender, state, sync.filter(|_| sends), &notices);
        Some(Self { broker, topics, converter, sender, receiver, upkeep, notices })
    }
}

impl Target for MqttTarget {
    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        Box::pin(async move {
            let mut batch = TargetBatch::new(messages, messages.len().max(1), |context| {
                self.converter.outgoing(context)
            });
            while let Some(items) = batch.next_part(is_stopped)? {
                let publications: Vec<_> = items.iter().map(|item| &item.content).collect();
                let (outcomes, error) =
                    self.sender.lock().await.send(&publications, is_stopped).await;
                let unconfirmed = outcomes.iter().position(Option::is_none);
                let is_refused = matches!(
                    error,
                    Some(
                        BridgeError::NotAccepted(_)
                            | BridgeError::ClosedAmbiguously(_)
                            | BridgeError::Io(_)
                    )
                );
                let error = error.zip(unconfirmed).map(|(error, index)| {
                    let qos = publications[index..].iter().map(|publication| publication.qos).max();
                    let error = self.broker.explain(&error, qos.unwrap_or(QoS::AtMostOnce));
                    // Name the topic that the message has in Sluice, not on the other broker, so
                    // that the operator can exclude it with the setting `condition`.
                    let topic = &items[index].message.topic;
                    format!("{error}; the first unconfirmed message has the topic {topic:?}")
                });
                batch.report_each(outcomes, error).map_err(|error| {
                    if is_refused { error.suspecting_first_unsent() } else { error }
                })?;
            }
            Ok(batch.into_outcomes())
        })
    }

    fn recover(&self) -> BoxFuture<'_, ()> {
        Box::pin(async { self.sender.set_running(true) })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async {
            check::check(&self.broker, self.topics.received()).await.map_err(|error| vec![error])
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
