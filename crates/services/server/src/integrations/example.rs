//! The example message with which an administrator tests an integration.

use std::sync::Arc;

use serde_json::json;
use sluice_integrations::{Message, MessageId, parse_json};
use sluice_mqtt::{EventType, TopicFilter, check_topic_name, matches};
use sluice_payloads::Payloads;
use sluice_telemetry::clock;

use super::error::{IntegrationError, invalid};
use super::worker::set_decoded;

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
    pub(super) async fn into_message(
        self,
        filters: &[TopicFilter],
        payloads: Option<Arc<Payloads>>,
    ) -> Result<Message, IntegrationError> {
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
        let topic = self.topic.unwrap_or_else(|| first_filter.replace(['+', '#'], "example"));
        let mut decoded = None;
        if let (Some(payloads), Some(text)) = (&payloads, &self.payload) {
            let json = parse_json(text.as_bytes()).unwrap_or_else(|_| text.as_str().into());
            decoded = payloads.decode_example(&topic, json).await;
        }
        let payload = self.payload.or_else(|| EventType::from_topic(&topic).map(example_event));
        let mut message = Message {
            // No real message has this ID, so the target cannot mistake a real message for a
            // duplicate of the example.
            id: MessageId { incarnation: 0, seq: 0, received_ms: 0 },
            topic,
            payload: payload.unwrap_or_else(|| DEFAULT_PAYLOAD.to_owned()).into(),
            qos: 1,
            client_id: Arc::from("example"),
            username: Some("example".into()),
            received_ms: clock::wall_ms(),
            payload_is_text: true,
            ..Message::default()
        };
        set_decoded(&mut message, payloads.as_ref(), decoded);
        Ok(message)
    }
}

fn example_event(event_type: EventType) -> String {
    let mut event = match event_type {
        EventType::Connected => json!({
            "cleanStart": true, "keepAlive": 60, "protocolVersion": 5, "sessionExpiryInterval": 0,
        }),
        EventType::Disconnected => json!({ "disconnectReason": "NORMAL_DISCONNECT" }),
        EventType::Subscribed => {
            json!({ "subscriptions": [{ "topicFilter": "example", "qos": 1 }] })
        }
        EventType::Unsubscribed => json!({ "subscriptions": [{ "topicFilter": "example" }] }),
        EventType::AuthenticationFailed => json!({ "protocolVersion": 5, "reason": "example" }),
        EventType::AuthorizationFailed => json!({ "action": "publish", "topic": "example" }),
        EventType::ConnectionFailed => {
            json!({ "protocolVersion": 5, "reason": "CONNECTION_REFUSED_QUOTA_EXCEEDED" })
        }
    };
    for name in ["clientId", "username", "tbmqNode"] {
        event[name] = "example".into();
    }
    event["eventType"] = event_type.name().into();
    event["sessionId"] = "00000000-0000-0000-0000-000000000000".into();
    event["ipAddress"] = "192.0.2.1".into();
    event["ts"] = clock::wall_ms().into();
    event.to_string()
}
