//! A use of a topic that the client's own rules leave to the topic service.

use sluice_mqtt::QoS;

use super::permissions::Permissions;
use super::requests::Requests;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    /// The client's own topic, or its filter without `$share`.
    pub(crate) topic: Box<str>,
    pub(crate) is_publish: bool,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
}

impl Question {
    pub(crate) fn is_allowed_by(&self, rules: &Permissions) -> bool {
        match self.is_publish {
            true => {
                rules.may_publish_with(&self.topic, Requests::publish(self.qos, self.retain, 0))
            }
            false => rules.may_subscribe_with(&self.topic, Some(self.qos)),
        }
    }
}
