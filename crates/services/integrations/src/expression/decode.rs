//! The function `decode`, which reads a Protobuf message in a field or in a source's payload.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use cel::common::ast::{CallExpr, Expr, LiteralValue};

use crate::Decoder;

pub(super) const DECODE: &str = "decode";

/// Returns `None` unless this is a valid call of `decode`. The type is a constant, so that saving
/// can check it, and a publisher cannot choose it.
pub(super) fn message_type(call: &CallExpr) -> Option<&str> {
    let ([_, name], None, DECODE) = (&call.args[..], &call.target, call.func_name.as_str()) else {
        return None;
    };
    let Expr::Literal(LiteralValue::String(name)) = &name.expr else { return None };
    Some(name.inner())
}

/// Returns JSON. A field of the type `bytes` arrives in base64.
pub(super) fn call(
    decoder: Option<&Arc<dyn Decoder>>,
    value: &cel::Value,
    message_type: &str,
) -> Result<String, String> {
    let decoder = decoder.ok_or("no schemas are available")?;
    let expected = "expected bytes, or text in base64";
    match value {
        cel::Value::Null => Ok("null".into()),
        cel::Value::Bytes(bytes) => decoder.decode(message_type, bytes),
        cel::Value::String(text) => {
            decoder.decode(message_type, &STANDARD.decode(text.as_bytes()).map_err(|_| expected)?)
        }
        _ => Err(expected.into()),
    }
}
