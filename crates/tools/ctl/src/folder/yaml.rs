//! Converts YAML to JSON values without guessing types, and addresses the values in them.

use serde_json::{Map, Value};
use sluice_settings::{UNSUPPORTED_TAG, YamlError, YamlNode, YamlValue};

/// A value is a number or a boolean only if JSON writes it in the same way. So `010`, `1e3`, `1.10`
/// and `no` are text, and the text of `10` and `true` can be restored.
pub(super) fn to_json(node: &YamlNode) -> Result<Value, YamlError> {
    Ok(match &node.value {
        YamlValue::Omitted | YamlValue::Null => Value::Null,
        YamlValue::Plain(text) => number_or_boolean(text).unwrap_or_else(|| Value::from(&**text)),
        YamlValue::Quoted(text) => Value::from(&**text),
        YamlValue::List(items) => {
            Value::Array(items.iter().map(to_json).collect::<Result<_, _>>()?)
        }
        YamlValue::Mapping(entries) => {
            let mut object = Map::new();
            for (key, node) in entries.iter() {
                object.insert(key.to_string(), to_json(node)?);
            }
            Value::Object(object)
        }
        YamlValue::Tagged => return Err(YamlError::new(node.line, UNSUPPORTED_TAG)),
    })
}

fn number_or_boolean(text: &str) -> Option<Value> {
    let value: Value = text.parse().ok()?;
    let as_json = value.to_string();
    ((value.is_number() || value.is_boolean()) && as_json == text).then_some(value)
}

/// Appends a key or an index to a JSON pointer.
pub(super) fn below(pointer: &str, key: impl ToString) -> String {
    format!("{pointer}/{}", key.to_string().replace('~', "~0").replace('/', "~1"))
}

pub(super) fn keys_of(pointer: &str) -> Vec<String> {
    pointer.split('/').skip(1).map(|key| key.replace("~1", "/").replace("~0", "~")).collect()
}

/// All values in `value`, including itself, with their JSON pointers.
pub(super) fn descendants(value: &Value) -> Vec<(String, &Value)> {
    let mut found = vec![(String::new(), value)];
    let mut next = 0;
    while let Some((pointer, value)) = found.get(next).cloned() {
        let entries = value.as_object().into_iter().flatten();
        found.extend(entries.map(|(key, child)| (below(&pointer, key), child)));
        let items = value.as_array().into_iter().flatten().enumerate();
        found.extend(items.map(|(index, child)| (below(&pointer, index), child)));
        next += 1;
    }
    found
}
