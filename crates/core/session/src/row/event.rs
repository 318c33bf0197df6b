//! Client events for integrations, as messages with the JSON fields of TBMQ.

use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sluice_mqtt::codec::connack_v3_code;
use sluice_mqtt::{
    ClientId, EventType, ProtocolVersion, QoS, ReasonCode, RetainHandling, SubscriptionOptions,
    TopicFilter,
};
use sluice_storage::{
    Batch, BatchBuilder, Epoch, Incarnation, MessageKind, MessageView, Publisher,
};

/// Events keep this much of a text that a stranger can choose, such as a user name.
const MAX_TEXT_BYTES: usize = 512;

pub(crate) fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(MAX_TEXT_BYTES)]
}

/// The connection that an event is about. A text is empty if it is unknown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Subject {
    /// A refused connection has no epoch, and uses a random number instead.
    pub(crate) epoch: Epoch,
    pub(crate) connected_ms: u64,
    pub(crate) node: String,
    pub(crate) address: Option<IpAddr>,
    pub(crate) username: String,
    pub(crate) common_name: String,
}

impl Subject {
    /// A UUID of version 8. It includes the time, because a restore can make epochs repeat.
    fn session_id(&self) -> String {
        let (time, epoch) = (self.connected_ms, self.epoch.get());
        format!(
            "{:08x}-{:04x}-8{:03x}-8{:03x}-{:012x}",
            time >> 16,
            time & 0xFFFF,
            epoch >> 60,
            epoch >> 48 & 0xFFF,
            epoch & 0xFFFF_FFFF_FFFF
        )
    }
}

/// Events of one client, which are stored and routed together.
pub(crate) struct EventBatch {
    client_id: ClientId,
    qos: QoS,
    builder: BatchBuilder,
}

impl EventBatch {
    pub(crate) fn new(client_id: &ClientId, now_ms: u64) -> Self {
        let (incarnation, epoch) = (Incarnation::NONE, Epoch::NONE);
        let publisher = Publisher { client_id: client_id.clone(), incarnation, epoch };
        Self { qos: QoS::AtLeastOnce, ..Self::while_connected(publisher, now_ms) }
    }

    /// These events cannot follow the end of the connection, because a cluster ignores a QoS 2
    /// message that reaches the log so late (docs/decisions/015).
    pub(crate) fn while_connected(publisher: Publisher, now_ms: u64) -> Self {
        Self {
            client_id: publisher.client_id.clone(),
            qos: QoS::ExactlyOnce,
            builder: BatchBuilder::new(Arc::new(publisher), now_ms),
        }
    }

    /// `fields` is an object with the fields that only this type of event has.
    pub(crate) fn push(
        &mut self,
        event_type: EventType,
        subject: &Subject,
        at_ms: u64,
        mut fields: Value,
    ) {
        let session_id = subject.session_id();
        let address = subject.address.map(|address| address.to_canonical().to_string());
        let texts: [(&str, &str); 7] = [
            ("eventType", event_type.name()),
            ("clientId", self.client_id.as_str()),
            ("sessionId", &session_id),
            ("ipAddress", address.as_deref().unwrap_or_default()),
            ("tbmqNode", &subject.node),
            ("username", &subject.username),
            ("clientCertCn", &subject.common_name),
        ];
        for (name, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
            fields[name] = text.into();
        }
        fields["ts"] = at_ms.into();
        self.builder.push(&MessageView {
            kind: MessageKind::Publish,
            qos: self.qos,
            retain: false,
            packet_id: None,
            expiry_s: None,
            topic: event_type.topic(),
            properties: &[],
            payload: fields.to_string().as_bytes(),
        });
    }

    pub(crate) fn finish(self) -> Arc<Batch> {
        self.builder.finish()
    }
}

/// The name of a reason code in TBMQ, such as `SESSION_TAKEN_OVER`.
pub(crate) fn reason_name(code: ReasonCode) -> String {
    if code == ReasonCode::Success {
        return "NORMAL_DISCONNECT".to_owned();
    }
    code.text().to_ascii_uppercase().replace(' ', "_")
}

/// The name in TBMQ of the code in a CONNACK. The suffix `_5` sets a code apart from that of 3.x.
pub(crate) fn refusal_name(code: ReasonCode, version: ProtocolVersion) -> String {
    let name = match (version.is_v5(), connack_v3_code(code)) {
        (true, _) if matches!(code, ReasonCode::NotAuthorized | ReasonCode::ServerUnavailable) => {
            reason_name(code) + "_5"
        }
        (true, _) => reason_name(code),
        (false, 2) => "IDENTIFIER_REJECTED".into(),
        (false, 5) => "NOT_AUTHORIZED".into(),
        (false, _) => "SERVER_UNAVAILABLE".into(),
    };
    format!("CONNECTION_REFUSED_{name}")
}

/// An entry of the field `subscriptions`. A deleted subscription has no `options`.
pub(crate) fn subscription(filter: &TopicFilter, options: Option<SubscriptionOptions>) -> Value {
    let mut entry = json!({ "topicFilter": filter.plain() });
    if let Some(name) = filter.share_name() {
        entry["shareName"] = name.into();
    }
    let Some(options) = options else { return entry };
    if let Some(id) = options.subscription_id {
        entry["subscriptionId"] = id.into();
    }
    let retain_handling = match options.retain_handling {
        RetainHandling::SendAtSubscribe => "SEND",
        RetainHandling::SendIfNew => "SEND_IF_NOT_EXISTS",
        RetainHandling::DoNotSend => "DONT_SEND",
    };
    entry["qos"] = options.qos.bits().into();
    entry["options"] = json!({
        "noLocal": options.no_local,
        "retainAsPublish": options.retain_as_published,
        "retainHandling": retain_handling,
    });
    entry
}
