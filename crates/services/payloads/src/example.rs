//! Encodes an example that is written in JSON, and decodes it like a real payload.

use prost_reflect::prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use serde_json::Value;

use crate::decoded::Decoded;
use crate::protobuf::{DecodeError, Integers, MAX_DEPTH};
use crate::schemas::{Binding, Schemas};
use crate::sparkplug::payload_type;

pub(crate) fn protobuf(
    example: Value,
    schemas: &Schemas,
    binding: &Binding,
    integers: Integers,
) -> Result<Decoded, DecodeError> {
    let schema = schemas.get(&binding.schema).map_err(DecodeError::other)?;
    let descriptor = schema.message_type(&binding.message_type).map_err(DecodeError::Other)?;
    let payload = encode(descriptor, example)?;
    Ok(Decoded::protobuf(&payload, &schema, &binding.message_type, integers))
}

/// An example has no birth, so it can state its `values`.
pub(crate) fn sparkplug(mut example: Value, integers: Integers) -> Result<Decoded, DecodeError> {
    let values = example.as_object_mut().and_then(|fields| fields.remove("values"));
    let payload = encode(payload_type().map_err(DecodeError::Other)?, example)?;
    let mut decoded = Decoded::sparkplug(&payload, None, integers);
    if let (Ok(json), Some(values)) = (&mut decoded.json, values) {
        let mut message: Value = serde_json::from_str(json).map_err(DecodeError::other)?;
        message["values"] = values;
        *json = message.to_string();
    }
    Ok(decoded)
}

fn encode(descriptor: MessageDescriptor, json: Value) -> Result<Vec<u8>, DecodeError> {
    if depth(&json) > MAX_DEPTH {
        return Err(DecodeError::TooDeep);
    }
    Ok(DynamicMessage::deserialize(descriptor, json).map_err(DecodeError::other)?.encode_to_vec())
}

fn depth(json: &Value) -> usize {
    let fields = json.as_object().into_iter().flat_map(serde_json::Map::values);
    let parts = fields.chain(json.as_array().into_iter().flatten());
    parts.map(|part| depth(part) + 1).max().unwrap_or(0)
}
