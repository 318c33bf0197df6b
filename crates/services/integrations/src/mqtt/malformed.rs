//! Recognizes valid messages that other brokers may treat as malformed.
//!
//! Such a broker closes the connection, often without a reason, just as it would in an outage.
//! After such a disconnect, the bridge rejects a message only if this module recognizes it.
//! Rejecting other messages too would discard the backlog during an outage.

use sluice_mqtt::ProtocolVersion;
use sluice_mqtt::codec::{ForwardedProperty, forwarded_properties};

use super::conversion::Publication;
use crate::message::is_disallowed;

/// Mosquitto closes the connection if a topic has more levels.
const MAX_TOPIC_LEVELS: usize = 201;

/// Returns the reason why a broker may treat the message as malformed, if there is one.
pub(super) fn reason(message: &Publication, version: ProtocolVersion) -> Option<&'static str> {
    let is_disallowed_property = |property: ForwardedProperty<'_>| match property {
        ForwardedProperty::ContentType(text) | ForwardedProperty::ResponseTopic(text) => {
            is_disallowed(text)
        }
        ForwardedProperty::User(name, value) => is_disallowed(name) || is_disallowed(value),
        ForwardedProperty::PayloadIsText(_) | ForwardedProperty::CorrelationData(_) => false,
    };
    if is_disallowed(&message.topic) {
        Some("a topic contains a control character or a non-character")
    } else if message.topic.split('/').count() > MAX_TOPIC_LEVELS {
        Some("a topic has too many levels")
    } else if version.is_v5()
        && forwarded_properties(&message.properties).any(is_disallowed_property)
    {
        Some("a property contains a control character or a non-character")
    } else {
        None
    }
}
