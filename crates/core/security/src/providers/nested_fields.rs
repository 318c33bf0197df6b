//! Searches a token or a response for topic rules that are in the wrong place.

use serde_json::{Map, Value};

/// The fields of an object, and of all objects in it at any depth, including those in lists.
pub(super) fn nested_fields(object: &Map<String, Value>) -> Vec<(&String, &Value)> {
    let mut fields: Vec<_> = object.iter().collect();
    let mut unvisited: Vec<_> = object.values().collect();
    while let Some(value) = unvisited.pop() {
        match value {
            Value::Array(items) => unvisited.extend(items),
            Value::Object(inner) => {
                fields.extend(inner);
                unvisited.extend(inner.values());
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }
    fields
}
