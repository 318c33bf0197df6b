//! The functions that Sluice adds to CEL.
//!
//! A timestamp is text here. The interpreter's own type needs a database of time zones.

use base16ct::lower::encode_string;
use cel::common::types::DYN_TYPE;
use cel::common::value::CowVal;
use cel::{Env, ExecutionError, Value};
use time::UtcDateTime;
use time::format_description::well_known::Rfc3339;

use crate::time::{format_exactly, from_unix};

type Function = fn(&Value) -> Option<Value>;

const TIME: &str = "expected a Unix time, or text such as 2026-01-01T00:00:00Z";

/// The name of each function, and its error.
const FUNCTIONS: [(&str, Function, &str); 4] = [
    ("hex", |value| Some(encode_string(as_bytes(value)?).into()), "expected bytes or a string"),
    ("timestamp", |value| Some(format_exactly(as_time(value)?)?.into()), TIME),
    ("unixMillis", unix_millis, TIME),
    ("xmlEscape", xml_escape, "expected a string"),
];

pub(crate) fn declare(environment: &mut Env) {
    // The interpreter takes function pointers, which cannot capture an entry of the table.
    let calls: [_; FUNCTIONS.len()] = [call::<0>, call::<1>, call::<2>, call::<3>];
    for ((name, ..), call) in FUNCTIONS.into_iter().zip(calls) {
        environment.add_overload(name, name, vec![DYN_TYPE], call).expect("the name is unused");
    }
}

fn call<'b, 'v, const INDEX: usize>(
    arguments: Vec<CowVal<'b, 'v>>,
) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let (name, function, error) = FUNCTIONS[INDEX];
    let result = match Value::try_from(arguments[0].as_ref())? {
        Value::Null => Value::Null,
        value => function(&value).ok_or_else(|| ExecutionError::function_error(name, error))?,
    };
    Ok(CowVal::Owned(result.try_into()?))
}

fn unix_millis(value: &Value) -> Option<Value> {
    Some(Value::Int(as_time(value)?.unix_timestamp_nanos().div_euclid(1_000_000) as i64))
}

fn xml_escape(value: &Value) -> Option<Value> {
    let Value::String(text) = value else { return None };
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    Some(text.replace('"', "&quot;").replace('\'', "&apos;").into())
}

fn as_bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::Bytes(bytes) => Some(bytes.as_slice()),
        Value::String(text) => Some(text.as_bytes()),
        _ => None,
    }
}

fn as_time(value: &Value) -> Option<UtcDateTime> {
    match value {
        Value::Int(number) => from_unix(&number.to_string()),
        Value::UInt(number) => from_unix(&number.to_string()),
        Value::Float(number) => from_unix(&number.to_string()),
        Value::String(text) => from_unix(text)
            .or_else(|| time::OffsetDateTime::parse(text, &Rfc3339).ok()?.checked_to_utc()),
        _ => None,
    }
}
