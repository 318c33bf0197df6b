//! Reads a YAML document as a list of dotted keys and strings. The YAML parser of the `config`
//! crate is not used, because it would read `password: 0123456` as the number 123456.

use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_yaml_ng::{Mapping, Value};

use super::parse_error::without_values;
use super::yaml_document::{is_written_as_key, parse_yaml};

/// A dotted key and its content.
pub(super) type YamlEntry = (String, Content);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// A value, or the values of a list joined with commas.
    Text(String),
    /// The key has no value.
    Nothing,
    EmptyMapping,
    /// A list with an item that is not a plain value.
    InvalidList,
}

impl Content {
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Text(text) => text,
            Self::Nothing | Self::EmptyMapping | Self::InvalidList => "",
        }
    }
}

pub(super) fn entries(yaml: &str) -> Result<Vec<YamlEntry>, String> {
    let root = parse(yaml)?;
    let mut entries = Vec::new();
    match root {
        Value::Null => {}
        Value::Mapping(section) => flatten(yaml, "", section, &mut entries)?,
        _ => return Err("expected keys with values, like `server: ...`".into()),
    }
    Ok(entries)
}

/// Parses a document, and keeps numbers and booleans as they are written.
fn parse(yaml: &str) -> Result<Value, String> {
    let mut root: Value = parse_yaml(yaml)?;
    if root.is_mapping() {
        let parser = serde_yaml_ng::Deserializer::from_str(yaml);
        AsWritten(&mut root).deserialize(parser).map_err(|error| without_values(&error))?;
    }
    Ok(root)
}

/// Reads a document a second time, and replaces the numbers and booleans in its parsed value with
/// their text. Otherwise, the password `1.10` would become `1.1`. The parser returns the text only
/// if it is asked for a string, so the structure of the document must already be known.
struct AsWritten<'a>(&'a mut Value);

impl<'de> DeserializeSeed<'de> for AsWritten<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match *self.0 {
            Value::Bool(_) | Value::Number(_) => {
                *self.0 = Value::String(String::deserialize(deserializer)?);
                Ok(())
            }
            Value::Mapping(_) => deserializer.deserialize_map(self),
            Value::Sequence(_) => deserializer.deserialize_seq(self),
            Value::Null | Value::String(_) | Value::Tagged(_) => {
                IgnoredAny::deserialize(deserializer).map(|_| ())
            }
        }
    }
}

impl<'de> Visitor<'de> for AsWritten<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        if let Value::Mapping(section) = self.0 {
            for value in section.values_mut() {
                map.next_key::<IgnoredAny>()?;
                map.next_value_seed(AsWritten(value))?;
            }
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if let Value::Sequence(items) = self.0 {
            for item in items {
                list.next_element_seed(AsWritten(item))?;
            }
        }
        Ok(())
    }
}

fn flatten(
    yaml: &str,
    prefix: &str,
    section: Mapping,
    entries: &mut Vec<YamlEntry>,
) -> Result<(), String> {
    for (name, value) in section {
        // A name that is not a plain value, or may be part of a secret, becomes `?`, which is later
        // reported as an unknown key.
        let name = scalar(name).filter(|name| !value.is_null() || is_written_as_key(name, yaml));
        let key = format!("{prefix}{}", name.as_deref().unwrap_or("?"));
        let content = match value {
            Value::Mapping(section) if section.is_empty() => Content::EmptyMapping,
            Value::Mapping(section) => {
                flatten(yaml, &format!("{key}."), section, entries)?;
                continue;
            }
            Value::Sequence(items) => {
                let texts: Option<Vec<String>> =
                    items.into_iter().map(|item| list_item(&key, item)).collect();
                texts.map_or(Content::InvalidList, |texts| Content::Text(texts.join(",")))
            }
            // Do not show the tag: it may be a password that starts with `!`.
            Value::Tagged(_) => {
                return Err(format!(
                    "{key}: YAML tags are not supported; remove the tag, or quote a value that \
                     starts with `!`"
                ));
            }
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                scalar(value).map_or(Content::Nothing, Content::Text)
            }
        };
        entries.push((key, content));
    }
    Ok(())
}

/// Only the names of roles can contain commas. They are then quoted as in CSV.
fn list_item(key: &str, item: Value) -> Option<String> {
    let text = scalar(item)?;
    let needs_quotes = key.ends_with("-roles") && text.contains(',') && !text.contains("${");
    Some(if needs_quotes { format!("\"{}\"", text.replace('"', "\"\"")) } else { text })
}

fn scalar(value: Value) -> Option<String> {
    match value {
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => Some(number.to_string()),
        Value::String(text) => Some(text),
        Value::Null | Value::Sequence(_) | Value::Mapping(_) | Value::Tagged(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_joined_with_dots() {
        let yaml = "a:\n  b: 5\n  c.d: true\n  e:\n  f: [x, 1]\n'7': \"${X:y}\"\n";
        let entries = entries(yaml).unwrap();
        let texts = [("a.b", "5"), ("a.c.d", "true"), ("a.f", "x,1"), ("7", "${X:y}")];
        for (key, text) in texts {
            assert!(
                entries.contains(&(key.into(), Content::Text(text.into()))),
                "{key}: {entries:?}"
            );
        }
        assert!(entries.contains(&("a.e".into(), Content::Nothing)));
    }

    #[test]
    fn leading_zeros_are_kept() {
        assert_eq!(entries("a: 0123456"), Ok(vec![("a".into(), Content::Text("0123456".into()))]));
    }

    #[test]
    fn numbers_and_booleans_are_kept_as_written() {
        for text in ["1.10", "1e3", "0x1F", "0o17", "+5", ".5", ".NaN", "True"] {
            let yaml = format!("a:\n  b: &x {text}\n  c: [y, {text}]\nd: *x\n");
            let expected: Vec<YamlEntry> = vec![
                ("a.b".into(), Content::Text(text.into())),
                ("a.c".into(), Content::Text(format!("y,{text}"))),
                ("d".into(), Content::Text(text.into())),
            ];
            assert_eq!(entries(&yaml), Ok(expected));
        }
    }

    #[test]
    fn a_number_with_more_than_64_bits_must_be_quoted() {
        let error = entries("a:\n  password: 99999999999999999999999\n").unwrap_err();
        assert_eq!(error, "a.password: the number is too large; quote it if it is text");
    }

    #[test]
    fn a_byte_order_mark_is_ignored() {
        assert_eq!(
            entries(&sluice_user_files::normalize_text("\u{feff}a: 1\nb: 2\n")).unwrap().len(),
            2
        );
    }

    #[test]
    fn an_empty_file_has_no_entries() {
        assert_eq!(entries(""), Ok(vec![]));
        assert_eq!(entries("# nothing\n"), Ok(vec![]));
    }

    #[test]
    fn a_document_that_is_not_a_valid_mapping_is_rejected() {
        assert!(entries("a: [1").is_err());
        assert!(entries("a: 1\na: 2").is_err(), "duplicate key");
        assert!(entries("just words").is_err());
        assert!(entries("- 1").is_err());
    }
}
