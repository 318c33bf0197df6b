//! Turns a record, in the form that [`crate::Feed`] describes, into an MQTT message.

use sluice_mqtt::codec::{ForwardedProperty, put_forwarded_property};
use sluice_mqtt::{QoS, check_topic_name, has_reserved_prefix};

use crate::config_reader::ConfigReader;
use crate::feed::{INCOMPLETE, MAX_RECORD_BYTES};
use crate::message::is_disallowed;
use crate::template::split;
use crate::{Message, ReceivedMessage};

const TOPIC: &str = "clientConfiguration.topicName";

/// A source adds this user property, with its ID. A Kafka target passes it on as a header, so the
/// source recognizes a message that comes back.
pub(super) const SOURCE_MARK: &str = "sluice-source";

pub(super) struct Mapping {
    topic: Vec<Part>,
    qos: QoS,
}

enum Part {
    Text(String),
    Key,
    KafkaTopic,
    Header(String),
}

impl Part {
    fn placeholder(name: &str) -> Result<Self, String> {
        match (name, name.strip_prefix("header.")) {
            ("key", _) => Ok(Self::Key),
            ("topic", _) => Ok(Self::KafkaTopic),
            (_, Some(header)) if !header.is_empty() => Ok(Self::Header(header.to_owned())),
            _ => Err(format!("unknown placeholder {name:?}, expected key, topic or header.NAME")),
        }
    }

    fn value<'a>(&'a self, record: &'a Message) -> Result<&'a str, String> {
        match self {
            Self::Text(text) => Ok(text),
            Self::KafkaTopic => Ok(&record.topic),
            Self::Key => {
                let key = record.correlation_data.as_deref().filter(|key| !key.is_empty());
                str::from_utf8(key.ok_or("the record has no key")?)
                    .map_err(|_| "the key is not UTF-8".into())
            }
            Self::Header(name) => {
                // As in Kafka's `lastHeader`, the last one counts.
                let header = record.user_properties.iter().rfind(|(other, _)| other == name);
                let value = header.map(|(_, value)| value.as_str()).filter(|it| !it.is_empty());
                value.ok_or_else(|| format!("the header {name:?} is missing, empty or not text"))
            }
        }
    }
}

impl Mapping {
    pub(super) fn read(settings: &mut ConfigReader<'_>) -> Self {
        let text = settings.required_text(TOPIC, "devices/${key}/commands");
        let topic = settings.value_or_report(TOPIC, split(text, Part::Text, Part::placeholder));
        let qos = QoS::from_bits(settings.number("clientConfiguration.qos", 1, 0..=2) as u8);
        let mapping = Self { topic, qos: qos.unwrap_or(QoS::AtLeastOnce) };
        let example = mapping.topic_with("x");
        // The example is empty after one of the errors above.
        if !example.is_empty() {
            settings.value_or_report(TOPIC, Self::check(&example));
        }
        mapping
    }

    pub(super) fn qos(&self) -> QoS {
        self.qos
    }

    /// The topic with `value` for each placeholder.
    pub(super) fn topic_with(&self, value: &str) -> String {
        let parts = self.topic.iter();
        parts.map(|part| if let Part::Text(text) = part { text.as_str() } else { value }).collect()
    }

    /// The error says why the record is rejected.
    pub(super) fn apply(&self, record: &Message, id: &str) -> Result<ReceivedMessage, String> {
        if record.content_type.as_deref() == Some(INCOMPLETE) {
            return Err("the record was too large to keep, so only Kafka has it".into());
        }
        let topic: String =
            self.topic.iter().map(|part| part.value(record)).collect::<Result<_, _>>()?;
        Self::check(&topic)?;
        let headers = record.user_properties.iter().map(|(name, value)| (&**name, &**value));
        if headers.clone().any(|header| header == (SOURCE_MARK, id)) {
            return Err("the record would loop: this source has already published it".into());
        }
        let mut properties = Vec::with_capacity(64);
        for (name, value) in headers.chain([(SOURCE_MARK, id)]) {
            if is_disallowed(name) {
                return Err(format!("the header name {name:?} contains a control character"));
            }
            put_forwarded_property(&mut properties, ForwardedProperty::User(name, value))
                .map_err(|_| format!("the header {name:?} is too large"))?;
        }
        if properties.len() + record.payload.len() > MAX_RECORD_BYTES {
            return Err("the message is too large".into());
        }
        let (payload, qos) = (record.payload.to_vec(), self.qos);
        Ok(ReceivedMessage { topic, payload, qos, retain: false, expiry_s: None, properties })
    }

    fn check(topic: &str) -> Result<(), String> {
        check_topic_name(topic).map_err(|error| format!("the topic {topic:?} {error}"))?;
        if has_reserved_prefix(topic) {
            return Err(format!("the topic {topic:?} is reserved for the broker"));
        }
        if is_disallowed(topic) {
            return Err(format!("the topic {topic:?} contains a control character"));
        }
        Ok(())
    }
}
