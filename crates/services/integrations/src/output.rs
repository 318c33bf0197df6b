//! The result of an expression.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::json;

/// The fields of a JSON object.
pub(crate) type Fields = BTreeMap<String, Output>;

#[derive(Clone, Debug)]
pub(crate) enum Output {
    Value(Value),
    /// A number, array or object as the publisher wrote it. Parsing would change its numbers.
    Raw(Box<RawValue>),
    /// JSON and text represent bytes in base64.
    Bytes(Bytes),
}

impl Output {
    pub(crate) const NULL: Self = Self::Value(Value::Null);

    pub(crate) fn from_raw(raw: &RawValue) -> Self {
        let has_no_numbers = raw.get().starts_with(['"', 't', 'f', 'n']);
        let parsed = has_no_numbers.then(|| json::parse(raw.get().as_bytes()).ok()).flatten();
        parsed.map_or_else(|| Self::Raw(raw.to_owned()), Self::Value)
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self, Self::Value(Value::Null))
    }

    /// Returns the field of an object, or the item of an array.
    pub(crate) fn get(&self, step: &str) -> Option<Self> {
        let index = step.parse::<usize>().ok();
        match self {
            Self::Value(Value::Array(items)) => items.get(index?).cloned().map(Self::Value),
            Self::Value(value) => value.get(step).cloned().map(Self::Value),
            Self::Raw(raw) if raw.get().starts_with('[') => {
                let items: Vec<&RawValue> = serde_json::from_str(raw.get()).ok()?;
                items.get(index?).copied().map(Self::from_raw)
            }
            Self::Raw(_) | Self::Bytes(_) => self.fields()?.remove(step),
        }
    }

    /// Returns `None` unless this is an object.
    pub(crate) fn fields(&self) -> Option<Fields> {
        match self {
            Self::Value(value) => {
                let fields = value.as_object()?.clone().into_iter();
                Some(fields.map(|(name, value)| (name, Self::Value(value))).collect())
            }
            Self::Raw(raw) => {
                let fields: BTreeMap<String, &RawValue> = serde_json::from_str(raw.get()).ok()?;
                Some(fields.into_iter().map(|(name, raw)| (name, Self::from_raw(raw))).collect())
            }
            Self::Bytes(_) => None,
        }
    }

    /// Like [`Output::json`], but a string is neither quoted nor escaped.
    pub(crate) fn text(&self) -> Cow<'_, str> {
        match self {
            Self::Value(Value::String(text)) => text.into(),
            Self::Bytes(bytes) => STANDARD.encode(bytes).into(),
            Self::Value(_) | Self::Raw(_) => self.json().into(),
        }
    }

    /// Returns JSON without whitespace, which fits into a header or into one line of JSON Lines.
    pub(crate) fn json(&self) -> String {
        match self {
            Self::Value(value) => value.to_string(),
            Self::Raw(raw) => without_whitespace(raw),
            Self::Bytes(bytes) => format!("\"{}\"", STANDARD.encode(bytes)),
        }
    }

    pub(crate) fn into_value(self) -> Result<Value, String> {
        match self {
            Self::Value(value) => Ok(value),
            Self::Raw(raw) => json::parse(raw.get().as_bytes()).map_err(|error| error.to_string()),
            Self::Bytes(bytes) => Ok(STANDARD.encode(bytes).into()),
        }
    }
}

impl Serialize for Output {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Value(value) => value.serialize(serializer),
            Self::Raw(raw) => raw.serialize(serializer),
            Self::Bytes(_) => serializer.serialize_str(&self.text()),
        }
    }
}

fn without_whitespace(json: &RawValue) -> String {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let mut text = json.get().to_owned();
    text.retain(|character| {
        is_quoted ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        is_quoted || !character.is_ascii_whitespace()
    });
    text
}
