//! Turns a record, in the form that [`crate::Feed`] describes, into an MQTT message.

use sluice_mqtt::codec::{ForwardedProperty, put_forwarded_property};

use crate::ReceivedMessage;
use crate::config_reader::ConfigReader;
use crate::expression::{Expression, ExpressionContext};
use crate::feed::{INCOMPLETE, MAX_RECORD_BYTES};
use crate::format::{Format, SELECTION};
use crate::reshape::{KEYS, Reshape, fill_topic, read_topic};
use crate::template::{Escape, Template};

/// A source adds this user property, with its ID. A Kafka target passes it on as a header, so the
/// source recognizes a message that comes back.
pub(super) const SOURCE_MARK: &str = "sluice-source";

/// The variables that a record lacks. Its dead letter would have another `id`.
const NOT_IN_RECORDS: &[&str] = &["clientId", "ownClientId", "tenant", "username", "id"];

pub(super) struct Mapping {
    topic: Template,
    reshape: Reshape,
}

fn parse(text: &str) -> Result<Expression, String> {
    Expression::parse_header(text)
        .map_or_else(|| Expression::parse_without(text, NOT_IN_RECORDS), Ok)
}

impl Mapping {
    pub(super) fn read(settings: &mut ConfigReader<'_>) -> Self {
        let topic = read_topic(settings, "devices/${key}/commands", parse);
        let format = Format::read_selection(settings, SELECTION, NOT_IN_RECORDS);
        Self { topic, reshape: Reshape::read(settings, &KEYS, format, parse) }
    }

    /// The topic with `value` for each expression.
    pub(super) fn topic_with(&self, value: &str) -> String {
        self.topic.with_each_value(value)
    }

    /// Returns `None` if the record is skipped, and an error if it is rejected.
    pub(super) fn apply(
        &self,
        context: &ExpressionContext<'_>,
        id: &str,
    ) -> Result<Option<ReceivedMessage>, String> {
        self.apply_with(context, id, |topic| fill_topic(topic, context, Escape::Required))
    }

    /// An example has neither a key nor headers, so its topic may need stand-ins.
    pub(super) fn apply_to_example(
        &self,
        context: &ExpressionContext<'_>,
    ) -> Result<Option<ReceivedMessage>, String> {
        self.apply_with(context, "", |topic| {
            fill_topic(topic, context, Escape::Required).or_else(|_| Ok(self.topic_with("example")))
        })
    }

    fn apply_with(
        &self,
        context: &ExpressionContext<'_>,
        id: &str,
        fill: impl FnOnce(&Template) -> Result<String, String>,
    ) -> Result<Option<ReceivedMessage>, String> {
        let record = context.message;
        if record.content_type.as_deref() == Some(INCOMPLETE) {
            return Err("the record was too large to keep, so only Kafka has it".into());
        }
        if !self.reshape.includes(context)? {
            return Ok(None);
        }
        let topic = fill(&self.topic)?;
        self.reshape.check_allowed(&topic)?;
        let headers = record.user_properties.iter().map(|(name, value)| (&**name, &**value));
        if headers.clone().any(|header| header == (SOURCE_MARK, id)) {
            return Err("the record would loop: this source has already published it".into());
        }
        let Some(content) = self.reshape.content(context, None)? else { return Ok(None) };
        let mut properties = Vec::with_capacity(64);
        for (name, value) in headers.chain(content.added_properties()).chain([(SOURCE_MARK, id)]) {
            put_forwarded_property(&mut properties, ForwardedProperty::User(name, value))
                .map_err(|_| format!("the header {name:?} is too large"))?;
        }
        let message = content.into_message(topic, None, properties)?;
        if message.properties.len() + message.payload.len() > MAX_RECORD_BYTES {
            return Err("the message is too large".into());
        }
        Ok(Some(message))
    }
}
