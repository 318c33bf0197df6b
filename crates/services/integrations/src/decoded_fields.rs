//! Finds out what the expressions of an integration read of decoded payloads.

use serde_json::Value;

use crate::config_reader::ConfigReader;
use crate::expression::{DECODED_VARIABLES, Expression, FieldPath};
use crate::format::SELECTION;
use crate::reshape::RECEIVE_SELECTION;
use crate::template::Template;

/// Whether any expression needs [`Message::decoded`](crate::Message::decoded), or a decoder.
pub fn reads_decoded(configuration: &Value) -> bool {
    expressions(configuration).any(|expression| {
        !expression.decoded_paths().is_empty()
            || DECODED_VARIABLES.iter().any(|name| expression.uses_variable(name))
    })
}

/// What the expressions read of a decoded payload.
pub fn field_paths(configuration: &Value) -> Vec<FieldPath> {
    expressions(configuration).flat_map(|it| it.field_paths()).collect()
}

/// What the expressions read of the results of `decode`. Each path begins with the message type.
pub fn decoded_paths(configuration: &Value) -> Vec<FieldPath> {
    expressions(configuration).flat_map(|it| it.decoded_paths().to_vec()).collect()
}

fn expressions(configuration: &Value) -> impl Iterator<Item = Expression> {
    let parse = |text: &str| Expression::parse_without(text, &[]);
    let in_template =
        move |text: &str| Expression::parse_header(text).map_or_else(|| parse(text), Ok);
    let mut settings = ConfigReader::new(configuration, &[]);
    let plain =
        SELECTION.into_iter().chain(RECEIVE_SELECTION).filter_map(move |it| settings.value(it));
    let templates = texts(configuration).into_iter();
    let templates = templates.flat_map(move |text| Template::parse_with(text, in_template));
    plain.flat_map(texts).flat_map(parse).chain(templates.flat_map(Template::into_expressions))
}

fn texts(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(items) => items.iter().flat_map(texts).collect(),
        Value::Object(items) => items.values().flat_map(texts).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
    }
}
