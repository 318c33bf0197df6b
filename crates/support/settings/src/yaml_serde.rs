//! Converts a YAML document to a struct of texts, flags, enums and lists.

use serde::de::value::{Error, MapDeserializer, SeqDeserializer, StrDeserializer};
use serde::de::{DeserializeOwned, Deserializer, Error as _, IntoDeserializer, Visitor};
use serde::forward_to_deserialize_any;
use serde_path_to_error::Segment;

use super::parse_error::without_values;
use super::yaml_document::{UNSUPPORTED_TAG, YamlNode, YamlValue, is_written_as_key, parse_yaml};

/// The error names the field and the line, and contains no value.
pub fn deserialize_yaml<T: DeserializeOwned>(yaml: &str) -> Result<T, String> {
    let root = parse_yaml(yaml).map_err(|error| error.to_string())?;
    serde_path_to_error::deserialize(&root).map_err(|error| describe(&error, &root, yaml))
}

fn describe(error: &serde_path_to_error::Error<Error>, root: &YamlNode, yaml: &str) -> String {
    let steps = error.path().iter().filter_map(|segment| match segment {
        Segment::Seq { index } => Some((index.to_string(), format!("[{index}]"))),
        Segment::Map { key } => Some((key.clone(), format!(".{key}"))),
        Segment::Enum { .. } | Segment::Unknown => None,
    });
    let (steps, mut shown): (Vec<String>, Vec<String>) = steps.unzip();
    let mut problem = without_values(error.inner());
    if let Some(rest) = problem.strip_prefix("unknown field `") {
        // The path ends with that field, whose name may be part of a secret.
        shown.pop();
        let (name, expected) = rest.split_once('`').unwrap_or((rest, ""));
        if !is_written_as_key(name.trim_end_matches('…'), yaml) {
            problem = format!(
                "unknown field{expected}; put a space after each colon, and quote a value that \
                 contains a comma"
            );
        }
    }
    let (path, line) = (shown.concat(), root.line_at(&steps));
    match path.trim_start_matches('.') {
        "" => format!("{problem} at line {line}"),
        path => format!("{path}: {problem} at line {line}"),
    }
}

impl<'de> IntoDeserializer<'de, Error> for &'de YamlNode {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

impl<'de> Deserializer<'de> for &'de YamlNode {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match &self.value {
            YamlValue::Omitted | YamlValue::Null => visitor.visit_unit(),
            YamlValue::Plain(text) | YamlValue::Quoted(text) => visitor.visit_str(text),
            YamlValue::List(items) => visitor.visit_seq(SeqDeserializer::new(items.iter())),
            YamlValue::Mapping(entries) => {
                let entries = entries.iter().map(|(key, node)| (&**key, node));
                visitor.visit_map(MapDeserializer::new(entries))
            }
            YamlValue::Tagged => Err(Error::custom(UNSUPPORTED_TAG)),
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.text().filter(|_| matches!(self.value, YamlValue::Plain(_))) {
            Some("true" | "True" | "TRUE") => visitor.visit_bool(true),
            Some("false" | "False" | "FALSE") => visitor.visit_bool(false),
            Some(_) | None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    /// A list is empty if all its items are commented out.
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match matches!(self.value, YamlValue::Omitted) {
            true => visitor.visit_seq(SeqDeserializer::new(std::iter::empty::<Self>())),
            false => self.deserialize_any(visitor),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _name: &'static str,
        _variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.text() {
            Some(text) => visitor.visit_enum(StrDeserializer::new(text)),
            None => self.deserialize_any(visitor),
        }
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit
        unit_struct newtype_struct tuple tuple_struct map struct identifier ignored_any
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        users: Vec<User>,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct User {
        password: Option<String>,
        enabled: bool,
    }

    #[test]
    fn text_stays_as_it_is_written() {
        let yaml = "users:\n- {password: 1.10, enabled: True}\n- {password: ~, enabled: false}";
        let users = vec![
            User { password: Some("1.10".into()), enabled: true },
            User { password: None, enabled: false },
        ];
        assert_eq!(deserialize_yaml::<File>(yaml), Ok(File { users }));
        assert_eq!(deserialize_yaml::<File>("users:\n# none"), Ok(File { users: Vec::new() }));
    }

    #[test]
    fn an_error_names_its_place_but_no_value() {
        for (yaml, start, line) in [
            ("users: null", "users: expected a sequence", 1),
            ("users:\n- enabled: s3cret", "users[0].enabled: expected a boolean", 2),
            ("users:\n- password: !s3cret", "users[0].password: YAML tags are not supported", 2),
            ("users:\n- enabled: true\n  pasword: s3cret", "users[0]: unknown field `pasword`", 3),
            ("users:\n- {password: a,s3cret}", "users[0]: unknown field, expected", 2),
        ] {
            let error = deserialize_yaml::<File>(yaml).unwrap_err();
            assert!(error.starts_with(start) && !error.contains("s3cret"), "{error}");
            assert!(error.ends_with(&format!(" at line {line}")), "{error}");
        }
    }
}
