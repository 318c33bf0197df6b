//! A use of a topic that the client's own rules leave to the topic service.

use sluice_mqtt::QoS;

use super::permissions::{Operation, Permissions};
use super::requests::Requests;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// The client's own topic, or its filter without `$share`.
    pub(crate) topic: Box<str>,
    pub(crate) usage: Usage,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Publish,
    Subscribe,
    /// Getting the messages of the topic or the filter. A denial deletes them.
    Receive,
}

impl Question {
    /// A question about a request without the retain flag.
    pub(crate) fn new(usage: Usage, topic: &str, qos: QoS) -> Self {
        Self { topic: topic.into(), usage, qos, retain: false }
    }

    /// The question for an administrator who tests an operation.
    pub(crate) fn of_test(operation: Operation, topic: &str) -> Self {
        let usage = match operation {
            Operation::Publish => Usage::Publish,
            Operation::Receive => Usage::Receive,
            Operation::Subscribe
            | Operation::SubscribeLiteral
            | Operation::All
            | Operation::Only(_) => Usage::Subscribe,
        };
        Self::new(usage, topic, QoS::AtLeastOnce)
    }

    pub(crate) fn is_allowed_by(&self, rules: &Permissions) -> bool {
        match self.usage {
            Usage::Publish => {
                rules.may_publish_with(&self.topic, Requests::publish(self.qos, self.retain, 0))
            }
            Usage::Subscribe | Usage::Receive => {
                rules.may_subscribe_with(&self.topic, Some(self.qos))
            }
        }
    }
}
