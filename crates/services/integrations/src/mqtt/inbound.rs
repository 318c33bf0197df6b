//! Converts the messages that the bridge receives.

use std::sync::{Arc, OnceLock};

use sluice_mqtt::check_topic_name;
use sluice_mqtt::codec::Publish;
use sluice_telemetry::clock;

use super::topics::{Rename, Topics};
use crate::config_reader::ConfigReader;
use crate::expression::{Expression, ExpressionContext};
use crate::feed::MAX_RECORD_BYTES;
use crate::format::Format;
use crate::reshape::{RECEIVE_KEYS, RECEIVE_SELECTION, Reshape, check_text};
use crate::template::Escape;
use crate::{LocalPublisher, Message, ReceivedMessage};

const NOT_IN_RECEIVED: &[&str] = &["clientId", "ownClientId", "tenant", "username", "id", "key"];

pub(super) struct Inbound {
    topics: Arc<Topics>,
    reshape: Reshape,
    local: Arc<OnceLock<LocalPublisher>>,
}

impl Inbound {
    pub(super) fn read(
        settings: &mut ConfigReader<'_>,
        topics: &Arc<Topics>,
        local: &Arc<OnceLock<LocalPublisher>>,
    ) -> Self {
        let format = Format::read_selection(settings, RECEIVE_SELECTION, NOT_IN_RECEIVED);
        let parse = |text: &str| Expression::parse_without(text, NOT_IN_RECEIVED);
        let reshape = Reshape::read(settings, &RECEIVE_KEYS, format, parse);
        Self { topics: Arc::clone(topics), reshape, local: Arc::clone(local) }
    }

    /// Returns `None` if the message is skipped, and an error if it cannot be converted.
    pub(super) fn convert(
        &self,
        publish: &Publish<'_>,
        rename: &Rename,
    ) -> Result<Option<ReceivedMessage>, String> {
        let renamed = rename.apply(publish.topic);
        let template = renamed.as_ref().err().copied();
        if let Ok(topic) = &renamed
            && !self.topics.reshapes_received()
        {
            check_text(topic, &publish.properties)?;
            return self.check(topic).map(|()| Some(unchanged(publish, topic.clone())));
        }
        let message = to_message(publish);
        let decoder = self.local.get().and_then(|local| local.decoder.as_ref());
        let context = ExpressionContext::of_received(&message, decoder);
        if !self.reshape.includes(&context)? {
            return Ok(None);
        }
        let Some(content) = self.reshape.content(&context, template)? else { return Ok(None) };
        let topic = renamed.or_else(|template| template.fill(&context, Escape::No))?;
        self.check(&topic)?;
        self.reshape.check_allowed(&topic)?;
        let properties =
            message.encode_properties(content.is_same_payload, content.added_properties())?;
        let converted = content.into_message(topic, publish.expiry_s, properties)?;
        if converted.properties.len() + converted.payload.len() > MAX_RECORD_BYTES {
            return Err("the message is too large".into());
        }
        Ok(Some(converted))
    }

    fn check(&self, topic: &str) -> Result<(), String> {
        check_topic_name(topic).map_err(|error| format!("the topic {topic:?} {error}"))?;
        let is_allowed = self.topics.may_arrive_on(topic);
        is_allowed
            .then_some(())
            .ok_or_else(|| format!("the settings do not name the topic {topic:?}"))
    }
}

pub(super) fn unchanged(publish: &Publish<'_>, topic: String) -> ReceivedMessage {
    ReceivedMessage {
        topic,
        payload: publish.payload.to_vec(),
        qos: publish.qos,
        retain: publish.retain,
        expiry_s: publish.expiry_s,
        properties: publish.properties.to_vec(),
    }
}

fn to_message(publish: &Publish<'_>) -> Message {
    let mut message = Message {
        topic: publish.topic.to_owned(),
        payload: publish.payload.to_vec().into(),
        qos: publish.qos.bits(),
        retain: publish.retain,
        received_ms: clock::wall_ms(),
        ..Message::default()
    };
    message.add_properties(&publish.properties);
    message
}

#[cfg(test)]
mod tests {
    use sluice_mqtt::QoS;
    use sluice_mqtt::codec::{ForwardedProperty, put_forwarded_property};

    use super::*;
    use crate::template::Template;

    #[test]
    fn the_topic_template_can_use_the_properties_and_the_time() {
        let template = Template::parse("${props.unit}/${contentType}/${ts > 0.0}/${topic}");
        let rename = Rename::Template(Arc::new(template.expect("it is valid")));
        let mut properties = Vec::new();
        for property in
            [ForwardedProperty::User("unit", "C"), ForwardedProperty::ContentType("text")]
        {
            put_forwarded_property(&mut properties, property).expect("it can be encoded");
        }
        let publish = Publish {
            dup: false,
            qos: QoS::AtMostOnce,
            retain: false,
            topic: "oven",
            packet_id: None,
            topic_alias: None,
            expiry_s: None,
            subscription_ids: Vec::new(),
            properties: properties.into(),
            payload: b"21.5",
        };
        let mut settings = ConfigReader::new(&serde_json::Value::Null, &[]);
        let inbound = Inbound::read(&mut settings, &Arc::default(), &Arc::default());
        let converted = inbound.convert(&publish, &rename).expect("the topic is valid");
        assert_eq!(converted.map(|message| message.topic).as_deref(), Some("C/text/true/oven"));
        let refused = inbound.convert(&Publish { topic: "oven\r", ..publish }, &rename);
        assert!(refused.is_err_and(|reason| reason.contains("control character")));
    }
}
