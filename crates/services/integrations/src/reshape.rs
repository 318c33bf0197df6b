//! What republishing and sources do with a message before they publish it in Sluice.

use serde_json::{Value, json};
use sluice_mqtt::disallowed::check_message;
use sluice_mqtt::{QoS, TopicFilter, check_topic_name, has_reserved_prefix, matches};

use crate::ReceivedMessage;
use crate::config_reader::ConfigReader;
use crate::expression::{Expression, ExpressionContext};
use crate::format::Format;
use crate::template::{Escape, Template};

const TOPIC: &str = "clientConfiguration.topicName";

/// The names of the settings.
pub(crate) struct Keys {
    pub(crate) body: &'static str,
    pub(crate) qos: &'static str,
    pub(crate) retained: &'static str,
    pub(crate) user_properties: &'static str,
    pub(crate) allowed_topics: &'static str,
}

pub(crate) const KEYS: Keys = Keys {
    body: "clientConfiguration.body",
    qos: "clientConfiguration.qos",
    retained: "clientConfiguration.retained",
    user_properties: "clientConfiguration.userProperties",
    allowed_topics: "clientConfiguration.allowedTopics",
};

/// A bridge uses the plain names for the messages that it sends.
pub(crate) const RECEIVE_KEYS: Keys = Keys {
    body: "clientConfiguration.receiveBody",
    qos: "clientConfiguration.receiveQos",
    retained: "clientConfiguration.receiveRetained",
    user_properties: "clientConfiguration.receiveUserProperties",
    allowed_topics: "clientConfiguration.receiveAllowedTopics",
};
pub(crate) const RECEIVE_SELECTION: [&str; 2] =
    ["clientConfiguration.receiveCondition", "clientConfiguration.receiveFields"];

/// Returns the first setting with which a bridge filters or changes the messages that it receives.
pub(crate) fn receive_setting(settings: &mut ConfigReader<'_>) -> Option<&'static str> {
    let Keys { body, qos, retained, user_properties, allowed_topics } = RECEIVE_KEYS;
    let others = [body, qos, retained, user_properties, allowed_topics];
    settings.first_set(RECEIVE_SELECTION.into_iter().chain(others))
}

pub(crate) struct Reshape {
    format: Format,
    body: Option<(Template, Escape)>,
    /// If `None`, each message keeps its QoS. The same applies to `retain`.
    qos: Option<QoS>,
    retain: Option<bool>,
    user_properties: Vec<(String, Template)>,
    /// If it is empty, all topics are allowed.
    allowed_topics: Vec<TopicFilter>,
}

/// A new message, without its topic and the properties of the original.
pub(crate) struct Content<'a> {
    payload: Vec<u8>,
    qos: QoS,
    retain: bool,
    user_properties: Vec<(&'a str, String)>,
    pub(crate) is_same_payload: bool,
}

impl Content<'_> {
    pub(crate) fn added_properties(&self) -> impl Iterator<Item = (&str, &str)> {
        self.user_properties.iter().map(|(name, value)| (*name, value.as_str()))
    }

    pub(crate) fn into_message(
        self,
        topic: String,
        expiry_s: Option<u32>,
        properties: Vec<u8>,
    ) -> Result<ReceivedMessage, String> {
        check_text(&topic, &properties)?;
        let Self { payload, qos, retain, .. } = self;
        Ok(ReceivedMessage { topic, payload, qos, retain, expiry_s, properties })
    }
}

impl Reshape {
    /// `parse` reads the expressions in templates.
    pub(crate) fn read(
        settings: &mut ConfigReader<'_>,
        keys: &Keys,
        format: Format,
        parse: fn(&str) -> Result<Expression, String>,
    ) -> Self {
        let template = |text| Template::parse_with(text, parse);
        let body = settings.text(keys.body).map(template).transpose();
        let body = settings.value_or_report(keys.body, body).map(|body| {
            let escape = if body.has_text() && body.is_json() { Escape::Json } else { Escape::No };
            (body, escape)
        });
        let mut user_properties = Vec::new();
        for (name, text) in settings.pairs(keys.user_properties) {
            let field = format!("{}.{name}", keys.user_properties);
            user_properties
                .push((name.to_owned(), settings.value_or_report(&field, template(text))));
        }
        let allowed_topics = settings.filters(keys.allowed_topics);
        let qos = QoS::from_bits(settings.number(keys.qos, 1, 0..=2) as u8);
        Self {
            format,
            body,
            qos: settings.value(keys.qos).and(qos),
            retain: settings.value(keys.retained).map(|_| settings.flag(keys.retained, false)),
            user_properties,
            allowed_topics: settings.value_or_report(keys.allowed_topics, allowed_topics),
        }
    }

    pub(crate) fn includes(&self, context: &ExpressionContext<'_>) -> Result<bool, String> {
        self.format.includes(context)
    }

    /// Returns `None` if the message is skipped. `topic` is the template of the new topic.
    pub(crate) fn content(
        &self,
        context: &ExpressionContext<'_>,
        topic: Option<&Template>,
    ) -> Result<Option<Content<'_>>, String> {
        let message = context.message;
        let payload = match &self.body {
            Some((body, escape)) => body.fill(context, *escape)?.into_bytes(),
            None => self.format.body(context)?.to_vec(),
        };
        let retain = self.retain.unwrap_or(message.retain);
        if retain && payload.is_empty() && self.is_accidental_deletion(context, topic) {
            return Ok(None);
        }
        let mut user_properties = Vec::new();
        for (name, value) in &self.user_properties {
            user_properties.push((name.as_str(), value.fill(context, Escape::No)?));
        }
        Ok(Some(Content {
            payload,
            qos: self.qos.or(QoS::from_bits(message.qos)).unwrap_or(QoS::AtLeastOnce),
            retain,
            user_properties,
            is_same_payload: self.body.is_none() && self.format.is_raw_payload(),
        }))
    }

    /// An empty retained message deletes the value of its topic. A missing value must neither cause
    /// that, nor direct it to another topic.
    fn is_accidental_deletion(
        &self,
        context: &ExpressionContext<'_>,
        topic: Option<&Template>,
    ) -> bool {
        let is_requested = context.message.retain && context.message.payload.is_empty();
        let lacks_body = self.body.as_ref().is_some_and(|(body, _)| body.lacks_value(context));
        (lacks_body && !is_requested) || topic.is_some_and(|topic| topic.lacks_field(context))
    }

    pub(crate) fn limits_topics(&self) -> bool {
        !self.allowed_topics.is_empty()
    }

    pub(crate) fn check_allowed(&self, topic: &str) -> Result<(), String> {
        let mut allowed = self.allowed_topics.iter();
        if self.limits_topics() && !allowed.any(|filter| matches(filter.as_str(), topic)) {
            return Err(format!("the topic {topic:?} matches none of the allowedTopics"));
        }
        Ok(())
    }
}

pub(crate) fn read_topic(
    settings: &mut ConfigReader<'_>,
    example: &str,
    parse: fn(&str) -> Result<Expression, String>,
) -> Template {
    let text = settings.required_text(TOPIC, example);
    let template = Template::parse_with(text, parse).and_then(|template| {
        let checked =
            if text.is_empty() { Ok(()) } else { check_topic(&template.with_dummy_values()) };
        checked.map(|()| template).map_err(|reason| format!("the topic {reason}"))
    });
    settings.value_or_report(TOPIC, template)
}

pub(crate) fn fill_topic(
    template: &Template,
    context: &ExpressionContext<'_>,
    escape: Escape,
) -> Result<String, String> {
    let topic = template.fill(context, escape)?;
    check_topic(&topic).map_err(|reason| format!("the topic {topic:?} {reason}"))?;
    Ok(topic)
}

pub(crate) fn check_text(topic: &str, properties: &[u8]) -> Result<(), String> {
    check_message(topic, properties)
        .map_err(|error| format!("cannot publish to {topic:?}: {error}"))
}

fn check_topic(topic: &str) -> Result<(), String> {
    check_topic_name(topic).map_err(|error| error.to_string())?;
    if has_reserved_prefix(topic) { Err("is reserved for the broker".into()) } else { Ok(()) }
}

/// See [`crate::Target::preview`].
pub(crate) fn preview(converted: Result<Option<ReceivedMessage>, String>) -> Value {
    match converted {
        Ok(Some(message)) => json!({
            "topic": message.topic,
            "qos": message.qos.bits(),
            "retain": message.retain,
            "payload": String::from_utf8_lossy(&message.payload),
        }),
        Ok(None) => json!({ "skipped": true }),
        Err(reason) => json!({ "rejected": reason }),
    }
}
