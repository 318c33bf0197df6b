//! Protobuf's JSON mapping, within limits.
//!
//! The library needs hundreds of bytes for a message of four, and restarts its own depth limit in
//! each `Any`. So every payload is measured before the library sees it.

use std::io;

use prost_reflect::prost::encoding::WireType;
use prost_reflect::prost_types::Any;
use prost_reflect::{
    DynamicMessage, Kind, MessageDescriptor, ReflectMessage, SerializeOptions, Value,
};

use crate::wire::{Field, take_field};

pub(crate) const MAX_DEPTH: usize = 32;
pub(crate) const MAX_JSON_BYTES: usize = 4 << 20;
pub(crate) const MAX_BYTES: usize = 1 << 20;
const MAX_MESSAGES: usize = 20_000;
const MAX_VALUES: usize = 200_000;

#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("the payload is larger than {MAX_BYTES} bytes")]
    TooLarge,
    #[error("the payload is nested more than {MAX_DEPTH} levels deep")]
    TooDeep,
    #[error("the payload has more than {MAX_MESSAGES} messages or {MAX_VALUES} values")]
    TooMany,
    #[error("the JSON would be larger than {MAX_JSON_BYTES} bytes")]
    TooMuchJson,
    #[error("the payload is incomplete, of another type, or not Protobuf")]
    Malformed,
    /// The text can quote the payload.
    #[error("{0:.200}")]
    Other(String),
}

impl DecodeError {
    pub(crate) fn other(error: impl ToString) -> Self {
        Self::Other(error.to_string())
    }
}

/// How 64-bit integers are written.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Integers {
    /// As the mapping requires, because many readers of JSON would round them.
    #[default]
    Strings,
    Numbers,
}

impl Integers {
    pub(crate) fn options(self) -> SerializeOptions {
        SerializeOptions::new().stringify_64_bit_integers(self == Self::Strings)
    }
}

/// Also returns how many fields the schema lacks.
pub(crate) fn to_json(
    descriptor: &MessageDescriptor,
    payload: &[u8],
    options: &SerializeOptions,
) -> Result<(String, usize), DecodeError> {
    let mut size = Size::default();
    let message = size.decode(descriptor, payload, 1)?;
    let json = write_json(|json| message.serialize_with_options(json, options))?;
    Ok((json, size.unknown_fields))
}

pub(crate) fn write_json(
    write: impl FnOnce(&mut serde_json::Serializer<Limited>) -> serde_json::Result<()>,
) -> Result<String, DecodeError> {
    let mut json = serde_json::Serializer::new(Limited(Vec::new()));
    write(&mut json).map_err(|error| match error.is_io() {
        true => DecodeError::TooMuchJson,
        false => DecodeError::other(error),
    })?;
    let json = String::from_utf8(json.into_inner().0).map_err(DecodeError::other)?;
    // Under this key, a reader such as `sluice ctl` would parse a string as JSON, to any depth.
    if json.contains("\"$serde_json::private::") {
        return Err(DecodeError::other("the payload contains a reserved name"));
    }
    Ok(json)
}

pub(crate) struct Limited(Vec<u8>);

impl io::Write for Limited {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > MAX_JSON_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[derive(Default)]
struct Size {
    /// The content of an `Any` is copied, so it counts again.
    bytes: usize,
    messages: usize,
    values: usize,
    unknown_fields: usize,
}

impl Size {
    fn decode(
        &mut self,
        descriptor: &MessageDescriptor,
        bytes: &[u8],
        depth: usize,
    ) -> Result<DynamicMessage, DecodeError> {
        self.bytes += bytes.len();
        if self.bytes > MAX_BYTES {
            return Err(DecodeError::TooLarge);
        }
        self.add_message(Some(descriptor), &mut &*bytes, depth)?;
        let message = DynamicMessage::decode(descriptor.clone(), bytes);
        let message = message.map_err(DecodeError::other)?;
        self.add_each_any(&message, depth)?;
        Ok(message)
    }

    /// Reads to the end of the message or group. The library refuses an unmatched end.
    fn add_message(
        &mut self,
        descriptor: Option<&MessageDescriptor>,
        rest: &mut &[u8],
        depth: usize,
    ) -> Result<(), DecodeError> {
        if depth > MAX_DEPTH {
            return Err(DecodeError::TooDeep);
        }
        self.messages += 1;
        while !rest.is_empty() {
            let (number, field) = take_field(rest).ok_or(DecodeError::Malformed)?;
            let kind = descriptor.and_then(|descriptor| kind_of(descriptor, number));
            let nested = kind.as_ref().and_then(Kind::as_message);
            match field {
                Field::EndGroup => break,
                Field::StartGroup => self.add_message(nested, rest, depth + 1)?,
                Field::Bytes(mut bytes) if nested.is_some() => {
                    self.add_message(nested, &mut bytes, depth + 1)?;
                }
                Field::Bytes(bytes) => self.values += values_in(bytes, kind.as_ref()),
                Field::Varint(_) | Field::Fixed => self.values += 1,
            }
            self.unknown_fields += usize::from(kind.is_none());
            // The library keeps each unknown field in a list of its own.
            if self.messages + self.unknown_fields > MAX_MESSAGES || self.values > MAX_VALUES {
                return Err(DecodeError::TooMany);
            }
        }
        Ok(())
    }

    /// Needs the decoded message, because the type and the content of an `Any` can be encoded apart.
    fn add_each_any(&mut self, message: &DynamicMessage, depth: usize) -> Result<(), DecodeError> {
        let descriptor = message.descriptor();
        if descriptor.full_name() == "google.protobuf.Any" {
            let any: Any = message.transcode_to().map_err(DecodeError::other)?;
            let name = any.type_url.rsplit('/').next().unwrap_or_default();
            let missing = || DecodeError::Other(format!("the schema has no type {name:?}"));
            let content = descriptor.parent_pool().get_message_by_name(name).ok_or_else(missing)?;
            return self.decode(&content, &any.value, depth + 1).map(drop);
        }
        let mut add = |value: &Value| {
            value.as_message().map_or(Ok(()), |nested| self.add_each_any(nested, depth + 1))
        };
        let extensions = message.extensions().map(|(_, value)| value);
        for value in message.fields().map(|(_, value)| value).chain(extensions) {
            match value {
                Value::List(items) => items.iter().try_for_each(&mut add)?,
                Value::Map(entries) => entries.values().try_for_each(&mut add)?,
                single => add(single)?,
            }
        }
        Ok(())
    }
}

/// Whether the payload has fields, and the type has none of them.
pub(crate) fn has_only_unknown(descriptor: &MessageDescriptor, mut payload: &[u8]) -> bool {
    let (is_empty, mut depth) = (payload.is_empty(), 0_usize);
    while let Some((number, field)) = take_field(&mut payload) {
        if depth == 0 && kind_of(descriptor, number).is_some() {
            return false;
        }
        depth += usize::from(matches!(field, Field::StartGroup));
        depth = depth.saturating_sub(usize::from(matches!(field, Field::EndGroup)));
    }
    !is_empty
}

fn kind_of(message: &MessageDescriptor, number: u32) -> Option<Kind> {
    let extension = || Some(message.get_extension(number)?.kind());
    message.get_field(number).map(|field| field.kind()).or_else(extension)
}

/// The bytes are one string, or a packed list.
fn values_in(bytes: &[u8], kind: Option<&Kind>) -> usize {
    match kind.map(Kind::wire_type) {
        Some(WireType::Varint) => bytes.iter().filter(|byte| **byte < 0x80).count(),
        Some(WireType::ThirtyTwoBit) => bytes.len() / 4,
        Some(WireType::SixtyFourBit) => bytes.len() / 8,
        Some(_) | None => 1,
    }
}
