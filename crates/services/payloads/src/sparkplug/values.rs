//! Completes the metrics of a message from its birth, and lists their values by name.
//!
//! The JSON mapping alone would not do for charts and expressions: the position of a metric changes
//! from message to message, and negative integers are encoded as unsigned ones.

use std::sync::LazyLock;

use prost_reflect::MessageDescriptor;
use serde_json::{Map, Value};

use super::definitions::Definitions;
use crate::protobuf::{DecodeError, Integers, MAX_JSON_BYTES};
use crate::schemas::Schema;

const INT8: u64 = 1;
const INT16: u64 = 2;
const INT32: u64 = 3;
const INT64: u64 = 4;
/// Larger integers become strings, because many readers of JSON would round them.
const MAX_EXACT_INTEGER: u128 = 1 << 53;
const OTHER_VALUES: [&str; 5] =
    ["floatValue", "doubleValue", "booleanValue", "stringValue", "bytesValue"];

pub(crate) fn payload_type() -> Result<MessageDescriptor, String> {
    static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
        Schema::new([("payload.proto".into(), include_str!("payload.proto").into())].into())
    });
    SCHEMA.message_type("Payload")
}

#[derive(Default)]
pub(crate) struct Completion {
    /// The metrics whose name or sign remains unknown.
    pub(crate) unresolved: usize,
    /// A short alias can stand for a long name.
    name_bytes: usize,
    integers: Integers,
}

impl Completion {
    pub(crate) fn new(integers: Integers) -> Self {
        Self { integers, ..Self::default() }
    }

    /// `parent` is a payload or a template. Returns the current values of its metrics.
    pub(crate) fn complete(
        &mut self,
        parent: &mut Value,
        birth: Option<&Definitions>,
    ) -> Result<Value, DecodeError> {
        let mut values = Map::new();
        for metric in parent.get_mut("metrics").and_then(Value::as_array_mut).into_iter().flatten()
        {
            let known = birth.and_then(|birth| birth.get(name(metric), unsigned(&metric["alias"])));
            if let Some(known) = known {
                self.name_bytes += known.name.len();
                if self.name_bytes > MAX_JSON_BYTES {
                    return Err(DecodeError::TooMuchJson);
                }
                metric["name"] = known.name.as_str().into();
                if let Some(datatype) = datatype(metric).or(known.datatype) {
                    metric["datatype"] = datatype.into();
                }
            }
            let value = match metric.get_mut("templateValue") {
                Some(template) => Some(self.complete(template, known.map(|it| &it.members))?),
                None => value(metric, self.integers),
            };
            match name(metric).zip(value) {
                Some(_) if metric["isHistorical"] == true => {}
                Some((name, value)) => drop(values.insert(name.to_owned(), value)),
                None => self.unresolved += 1,
            }
        }
        Ok(values.into())
    }
}

fn name(metric: &Value) -> Option<&str> {
    metric["name"].as_str().filter(|name| !name.is_empty())
}

fn datatype(metric: &Value) -> Option<u64> {
    metric["datatype"].as_u64().filter(|datatype| *datatype != 0)
}

fn unsigned(value: &Value) -> Option<u64> {
    value.as_u64().or_else(|| value.as_str()?.parse().ok())
}

/// `None` for an integer that may be negative, if its type is unknown.
fn value(metric: &Value, integers: Integers) -> Option<Value> {
    if metric["isNull"] == true {
        return Some(Value::Null);
    }
    if let Some(table) = metric.get("datasetValue") {
        return Some(with_signs(table.clone(), integers));
    }
    scalar(metric, datatype(metric), integers)
}

/// Applies the types of a DataSet's columns to its negative integers.
fn with_signs(mut table: Value, integers: Integers) -> Value {
    let types = Vec::from_iter(table["types"].as_array().into_iter().flatten().map(Value::as_u64));
    for row in table.get_mut("rows").and_then(Value::as_array_mut).into_iter().flatten() {
        let cells = row.get_mut("elements").and_then(Value::as_array_mut).into_iter().flatten();
        for (cell, datatype) in cells.zip(&types) {
            let Some(signed) = scalar(cell, *datatype, integers) else { continue };
            let Some(number) = signed.as_i64().or_else(|| signed.as_str()?.parse().ok()) else {
                continue;
            };
            for name in ["intValue", "longValue"] {
                if let Some(old) = cell.get_mut(name).filter(|_| number < 0) {
                    *old = if old.is_string() { number.to_string().into() } else { number.into() };
                }
            }
        }
    }
    table
}

/// The value of a metric, or of a DataSet's cell.
fn scalar(metric: &Value, datatype: Option<u64>, integers: Integers) -> Option<Value> {
    let (bits, sign_bit) = match (unsigned(&metric["intValue"]), unsigned(&metric["longValue"])) {
        (Some(bits), _) => (bits, 31),
        (None, Some(bits)) => (bits, 63),
        (None, None) => {
            return Some(OTHER_VALUES.iter().find_map(|it| metric.get(it)).cloned().into());
        }
    };
    let number = match datatype {
        Some(INT8) => i128::from(bits as i8),
        Some(INT16) => i128::from(bits as i16),
        Some(INT32) => i128::from(bits as i32),
        Some(INT64) => i128::from(bits as i64),
        None if bits >> sign_bit != 0 => return None,
        Some(_) | None => i128::from(bits),
    };
    if integers == Integers::Strings && number.unsigned_abs() > MAX_EXACT_INTEGER {
        return Some(number.to_string().into());
    }
    Some(i64::try_from(number).map_or(bits.into(), Value::from))
}

#[test]
fn the_cells_of_a_data_set_have_the_sign_of_their_column() {
    use serde_json::json;
    let table = |cells| json!({ "types": [1, 2, 3, 4, 7, 12], "rows": [{ "elements": cells }] });
    let int = |value: i64| json!({ "intValue": value });
    let (long, text) =
        (|value: &str| json!({ "longValue": value }), json!({ "stringValue": "-1" }));
    let (bits, long_bits) = (4_294_967_291, "18446744073709551611");
    let encoded = json!([int(251), int(65_531), int(bits), long(long_bits), int(bits), text]);
    let expected = json!([int(-5), int(-5), int(-5), long("-5"), int(bits), text]);
    let metric = json!({ "datasetValue": table(encoded) });
    assert_eq!(value(&metric, Integers::Strings), Some(table(expected)));
}
