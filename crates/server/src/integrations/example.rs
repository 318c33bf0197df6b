//! The example message with which an administrator tests an integration.

use std::sync::Arc;

use sluice_integrations::{Message, MessageId};
use sluice_mqtt::{TopicFilter, check_topic_name, matches};
use sluice_telemetry::clock;

use super::error::{IntegrationError, invalid};

const DEFAULT_PAYLOAD: &str = r#"{"temperature":21.5}"#;

/// The parts of the example message that the administrator has chosen.
#[derive(Clone, Debug)]
pub struct Example {
    /// By default, a topic that matches the integration's first filter.
    pub topic: Option<String>,
    pub payload: Option<String>,
}

impl Example {
    /// Fails if an integration with these filters would never get a message with the chosen topic.
    pub(super) fn into_message(self, filters: &[TopicFilter]) -> Result<Message, IntegrationError> {
        if let Some(topic) = &self.topic {
            check_topic_name(topic)
                .map_err(|error| invalid("topic", format!("{topic:?} {error}")))?;
            if !filters.iter().any(|filter| matches(filter.plain(), topic)) {
                return Err(invalid(
                    "topic",
                    format!("{topic:?} matches none of the topicFilters"),
                ));
            }
        }
        let first_filter = filters.first().map_or("example", |filter| filter.as_str());
        Ok(Message {
            // No real message has this ID, so the target cannot mistake a real message for a
            // duplicate of the example.
            id: MessageId { incarnation: 0, seq: 0, received_ms: 0 },
            topic: self.topic.unwrap_or_else(|| first_filter.replace(['+', '#'], "example")),
            payload: self.payload.unwrap_or_else(|| DEFAULT_PAYLOAD.to_owned()).into(),
            qos: 1,
            client_id: Arc::from("example"),
            received_ms: clock::wall_ms(),
            payload_is_text: true,
            ..Message::default()
        })
    }
}
