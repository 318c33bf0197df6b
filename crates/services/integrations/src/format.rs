//! Formats a message for a target: as a JSON envelope, as selected fields, or as the raw payload.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::config_reader::ConfigReader;
use crate::expression::{Expression, ExpressionContext, NOT_IN_MESSAGES};
use crate::output::Fields;
use crate::{Message, MessageId};

pub(crate) const SELECTION: [&str; 2] = ["condition", "fields"];
/// A special name in `fields`: its expression yields an object, and all fields of that object are
/// added to the result.
const ALL_FIELDS: &str = "*";
/// The size of a typical [`Envelope`] without its payload.
const ENVELOPE_BYTES: usize = 256;

pub(crate) struct Format {
    /// Messages that do not satisfy this condition are skipped.
    condition: Option<Expression>,
    /// The fields of the JSON object. If none are configured, the [`Envelope`] is sent, or just the
    /// payload if `only_payload` is set.
    fields: Vec<(String, Expression)>,
    /// Fixed values that are added to every [`Envelope`].
    metadata: Map<String, Value>,
    only_payload: bool,
    payload_type: PayloadType,
    /// A payload that is not of `payload_type` is treated as binary instead of being rejected.
    binary_on_error: bool,
}

/// How a payload is written in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PayloadType {
    /// As JSON if it is valid JSON, else as text if it is valid UTF-8, else in base64.
    Auto,
    Json,
    Text,
    /// In base64.
    Binary,
}

/// The default format: the payload together with its MQTT attributes. The fields have the same
/// names as in the MQTT broker TBMQ.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Envelope<'a> {
    id: MessageId,
    payload: Payload<'a>,
    /// Tells base64 from text that only looks like it. TBMQ lacks this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_encoding: Option<&'static str>,
    topic_name: &'a str,
    client_id: &'a str,
    event_type: &'static str,
    qos: u8,
    retain: bool,
    ts: u64,
    /// If a name is repeated, the last value wins.
    props: BTreeMap<&'a str, &'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    response_topic: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    correlation_data: Option<String>,
    #[serde(skip_serializing_if = "Map::is_empty")]
    metadata: &'a Map<String, Value>,
}

#[derive(Serialize)]
#[serde(untagged)]
enum Payload<'a> {
    Json(&'a RawValue),
    Text(&'a str),
    Binary(String),
}

impl Format {
    pub(crate) fn read(settings: &mut ConfigReader<'_>) -> Self {
        let only_payload_by_default = false;
        Self::read_with(settings, only_payload_by_default)
    }

    /// Like [`Format::read`], but forwards the payload unchanged by default.
    pub(crate) fn read_for_mqtt(settings: &mut ConfigReader<'_>) -> Self {
        let only_payload_by_default = true;
        Self::read_with(settings, only_payload_by_default)
    }

    /// Only a condition and fields, under these keys, and without the variables in `lacking`.
    pub(crate) fn read_selection(
        settings: &mut ConfigReader<'_>,
        [condition_key, fields_key]: [&'static str; 2],
        lacking: &[&str],
    ) -> Self {
        let parse = |text| Expression::parse_without(text, lacking);
        let condition = settings.text(condition_key).map(parse).transpose();
        let mut fields = Vec::new();
        for (name, text) in settings.pairs(fields_key) {
            match parse(text) {
                Ok(expression) => fields.push((name.to_owned(), expression)),
                Err(reason) => settings.error(&format!("{fields_key}.{name}"), reason),
            }
        }
        // `*` comes first, so that the other fields can override the fields that it expands to.
        fields.sort_by_key(|(name, _)| name != ALL_FIELDS);
        Self {
            condition: settings.value_or_report(condition_key, condition),
            fields,
            metadata: Map::new(),
            only_payload: true,
            payload_type: PayloadType::Auto,
            binary_on_error: true,
        }
    }

    fn read_with(settings: &mut ConfigReader<'_>, only_payload_by_default: bool) -> Self {
        let selection = Self::read_selection(settings, SELECTION, NOT_IN_MESSAGES);
        let metadata = settings.pairs("metadata").into_iter();
        Self {
            metadata: metadata.map(|(name, value)| (name.to_owned(), value.into())).collect(),
            only_payload: settings
                .flag("clientConfiguration.sendOnlyMsgPayload", only_payload_by_default),
            payload_type: settings.choice(
                "clientConfiguration.payloadContentType",
                &[
                    ("AUTO", PayloadType::Auto),
                    ("JSON", PayloadType::Json),
                    ("TEXT", PayloadType::Text),
                    ("BINARY", PayloadType::Binary),
                ],
            ),
            binary_on_error: settings.flag("clientConfiguration.sendBinaryOnParseFailure", true),
            ..selection
        }
    }

    #[cfg(feature = "postgresql")]
    pub(crate) fn field_names(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(name, _)| name.as_str())
    }

    #[cfg(feature = "postgresql")]
    pub(crate) fn fields(&self) -> &[(String, Expression)] {
        &self.fields
    }

    /// Whether the message satisfies the configured condition, if any.
    pub(crate) fn includes(&self, context: &ExpressionContext<'_>) -> Result<bool, String> {
        self.condition.as_ref().map_or(Ok(true), |condition| condition.is_true(context))
    }

    /// Whether [`Format::body`] returns the payload unchanged, rather than in a JSON object.
    pub(crate) fn is_raw_payload(&self) -> bool {
        self.only_payload && self.fields.is_empty()
    }

    /// Returns the raw payload if [`Format::is_raw_payload`], and otherwise the same as
    /// [`Format::json`].
    pub(crate) fn body(&self, context: &ExpressionContext<'_>) -> Result<Bytes, String> {
        if !self.is_raw_payload() || context.message.event_type().is_some() {
            return Ok(self.json(context)?.into());
        }
        // Only checks that the payload is of the configured type.
        if !self.binary_on_error {
            self.payload(context)?;
        }
        Ok(context.message.payload.clone())
    }

    /// Returns one line of JSON.
    pub(crate) fn json(&self, context: &ExpressionContext<'_>) -> Result<Vec<u8>, String> {
        let json = if !self.fields.is_empty() {
            serde_json::to_vec(&self.evaluate_fields(context)?)
        } else if context.message.event_type().is_some() {
            self.event(context.message)
        } else if self.only_payload {
            serde_json::to_vec(&self.payload(context)?)
        } else {
            let mut json = Vec::with_capacity(ENVELOPE_BYTES + context.message.payload.len());
            serde_json::to_writer(&mut json, &self.envelope(context)?).map(|()| json)
        };
        let mut json = json.map_err(|error| error.to_string())?;
        // Line breaks in strings are escaped, so any that remain are whitespace in a JSON payload.
        if context.message.payload.contains(&b'\n') || context.message.payload.contains(&b'\r') {
            json.iter_mut().filter(|byte| matches!(**byte, b'\n' | b'\r')).for_each(|c| *c = b' ');
        }
        Ok(json)
    }

    /// A client event needs no [`Envelope`].
    fn event(&self, message: &Message) -> serde_json::Result<Vec<u8>> {
        let mut event: Map<String, Value> = serde_json::from_slice(&message.payload)?;
        event.insert("id".into(), message.id.to_string().into());
        event.insert("metadata".into(), self.metadata.clone().into());
        serde_json::to_vec(&event)
    }

    /// Returns the object with the configured fields.
    fn evaluate_fields(&self, context: &ExpressionContext<'_>) -> Result<Fields, String> {
        let mut fields = Fields::new();
        for (name, expression) in &self.fields {
            let value =
                expression.output(context).map_err(|reason| format!("fields.{name}: {reason}"))?;
            if name != ALL_FIELDS {
                fields.insert(name.clone(), value);
            } else if !value.is_null() {
                let all = context.run_blocking_if_large(|| value.fields());
                fields.extend(all.ok_or("fields.*: the value is not an object")?);
            }
        }
        Ok(fields)
    }

    fn envelope<'a>(&'a self, context: &ExpressionContext<'a>) -> Result<Envelope<'a>, String> {
        let message = context.message;
        let props = message.user_properties.iter();
        let payload = self.payload(context)?;
        Ok(Envelope {
            id: message.id,
            payload_encoding: matches!(payload, Payload::Binary(_)).then_some("base64"),
            payload,
            topic_name: &message.topic,
            client_id: &message.client_id,
            event_type: message.event_name(),
            qos: message.qos,
            retain: message.retain,
            ts: message.received_ms,
            props: props.map(|(name, value)| (name.as_str(), value.as_str())).collect(),
            content_type: message.content_type.as_deref(),
            response_topic: message.response_topic.as_deref(),
            correlation_data: message.correlation_data.as_ref().map(|data| STANDARD.encode(data)),
            metadata: &self.metadata,
        })
    }

    fn payload<'a>(&self, context: &ExpressionContext<'a>) -> Result<Payload<'a>, String> {
        let payload = &context.message.payload;
        let json = || serde_json::from_slice(payload).map(Payload::Json);
        let text = || str::from_utf8(payload).map(Payload::Text);
        let binary = || Payload::Binary(STANDARD.encode(payload));
        let checked = match self.payload_type {
            PayloadType::Auto => {
                return Ok(json().ok().or_else(|| text().ok()).unwrap_or_else(binary));
            }
            PayloadType::Binary => return Ok(binary()),
            PayloadType::Json => json().map_err(|error| format!("not valid JSON: {error}")),
            PayloadType::Text => text().map_err(|error| format!("not valid UTF-8: {error}")),
        };
        match checked {
            Err(_) if self.binary_on_error => Ok(binary()),
            checked => checked.map_err(|reason| format!("the payload is {reason}")),
        }
    }
}
