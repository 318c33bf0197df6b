//! One payload as JSON.

use prost_reflect::MessageDescriptor;
use serde::Serialize;
use serde_json::Value;

use crate::fields::FieldNames;
use crate::protobuf::{DecodeError, Integers, MAX_BYTES, has_only_unknown, to_json, write_json};
use crate::schemas::Schema;
use crate::sparkplug::{Completion, Definitions, expand, payload_type};

#[derive(Clone, Debug)]
pub struct Decoded {
    /// `Sparkplug B`, or the full name of a Protobuf message.
    pub message_type: String,
    /// The JSON text, or why there is none.
    pub json: Result<String, String>,
    /// For integrations, `json` with [`Integers::Numbers`].
    pub numeric_json: Option<String>,
    /// The type of `json`.
    pub fields: Option<FieldNames>,
    /// For Sparkplug, the field `values` of `json`, unless it is empty.
    pub values: Option<String>,
    /// What `json` leaves out.
    pub note: Option<String>,
    /// The payload has only fields that its type lacks, so `json` has nothing but defaults.
    pub is_other_type: bool,
}

impl Decoded {
    pub(crate) const SPARKPLUG: &str = "Sparkplug B";

    pub(crate) fn failed(message_type: &str, reason: impl ToString) -> Self {
        let json = Err(reason.to_string());
        Self {
            message_type: message_type.to_owned(),
            json,
            numeric_json: None,
            fields: None,
            values: None,
            note: None,
            is_other_type: false,
        }
    }

    fn new(
        message_type: &str,
        descriptor: MessageDescriptor,
        json: String,
        unknown_fields: usize,
    ) -> Self {
        let note = (unknown_fields > 0)
            .then(|| format!("fields that are not in the schema: {unknown_fields}"));
        Self {
            message_type: message_type.to_owned(),
            json: Ok(json),
            numeric_json: None,
            fields: Some(FieldNames(descriptor)),
            values: None,
            note,
            is_other_type: false,
        }
    }

    pub(crate) fn in_both_forms(decode: impl Fn(Integers) -> Self) -> Self {
        Self { numeric_json: decode(Integers::Numbers).json.ok(), ..decode(Integers::Strings) }
    }

    /// Blocks.
    pub fn protobuf(
        payload: &[u8],
        schema: &Schema,
        message_type: &str,
        integers: Integers,
    ) -> Self {
        // Proto3 does not encode a reading of 0, but charts and conditions need it.
        let options = integers.options().skip_default_fields(false);
        let descriptor = schema.message_type(message_type).map_err(DecodeError::Other);
        let decoded = descriptor.and_then(|descriptor| {
            let (json, unknown_fields) = to_json(&descriptor, payload, &options)?;
            let is_other_type = has_only_unknown(&descriptor, payload);
            Ok(Self { is_other_type, ..Self::new(message_type, descriptor, json, unknown_fields) })
        });
        decoded.unwrap_or_else(|error| Self::failed(message_type, error))
    }

    /// Blocks.
    pub fn sparkplug(payload: &[u8], birth: Option<&Definitions>, integers: Integers) -> Self {
        Self::try_sparkplug(payload, birth, integers)
            .unwrap_or_else(|error| Self::failed(Self::SPARKPLUG, error))
    }

    fn try_sparkplug(
        payload: &[u8],
        birth: Option<&Definitions>,
        integers: Integers,
    ) -> Result<Self, DecodeError> {
        let descriptor = payload_type().map_err(DecodeError::Other)?;
        let payload = &*expand(payload, MAX_BYTES)?;
        // By way of text, a float of 0.1 does not become a double of 0.10000000149011612.
        let (json, unknown_fields) = to_json(&descriptor, payload, &integers.options())?;
        let mut message: Value = serde_json::from_str(&json).map_err(DecodeError::other)?;
        let mut completion = Completion::new(integers);
        message["values"] = completion.complete(&mut message, birth)?;
        let json = write_json(|json| message.serialize(json))?;
        let mut decoded = Self::new(Self::SPARKPLUG, descriptor, json, unknown_fields);
        decoded.values = Some(message["values"].to_string()).filter(|values| values != "{}");
        if completion.unresolved > 0 {
            let which =
                birth.map_or("whose birth is not known", |_| "that the birth does not define");
            decoded.note = Some(format!("metrics {which}: {}", completion.unresolved));
        }
        Ok(decoded)
    }

    pub fn is_sparkplug(&self) -> bool {
        self.message_type == Self::SPARKPLUG
    }

    pub fn bytes(&self) -> usize {
        self.json.as_ref().map_or_else(String::len, String::len)
            + self.numeric_json.as_ref().map_or(0, String::len)
    }
}
