//! Reads settings from JSON, and collects all errors with the name of their field.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use serde_json::{Map, Value};
use sluice_mqtt::TopicFilter;

use crate::FieldError;

/// Reads the fields of an integration's configuration. Keys are paths, such as
/// `clientConfiguration.credentials.username`. A missing key, `null` and an empty string mean the
/// default.
pub(crate) struct ConfigReader<'a> {
    configuration: &'a Value,
    /// The keys that this reader or other code has read. [`Self::finish`] reports all others as
    /// unknown.
    known: Vec<&'static str>,
    errors: Vec<FieldError>,
    /// Whether the settings come from storage, as opposed to an administrator's request.
    pub(crate) is_stored: bool,
}

impl<'a> ConfigReader<'a> {
    /// The keys in `read_elsewhere` are not reported as unknown.
    pub(crate) fn new(configuration: &'a Value, read_elsewhere: &[&'static str]) -> Self {
        Self { configuration, known: read_elsewhere.to_vec(), errors: Vec::new(), is_stored: false }
    }

    pub(crate) fn error(&mut self, key: &str, reason: impl Into<String>) {
        self.errors.push(FieldError { field: key.into(), reason: reason.into() });
    }

    /// Reports an error unless the settings come from storage. Use this for checks that earlier
    /// builds did not have, so that stored integrations still start after an upgrade.
    pub(crate) fn error_unless_stored(&mut self, key: &str, reason: impl Into<String>) {
        if !self.is_stored {
            self.error(key, reason);
        }
    }

    /// Returns the value, or reports the error and returns the default.
    pub(crate) fn value_or_report<T: Default>(&mut self, key: &str, value: Result<T, String>) -> T {
        value.unwrap_or_else(|reason| {
            self.error(key, reason);
            T::default()
        })
    }

    /// Marks `key` as known, and returns its value unless that is missing, `null` or `""`.
    pub(crate) fn value(&mut self, key: &'static str) -> Option<&'a Value> {
        self.known.push(key);
        let value = key.split('.').try_fold(self.configuration, |value, part| value.get(part))?;
        let is_empty = value.is_null() || value.as_str().is_some_and(str::is_empty);
        (!is_empty).then_some(value)
    }

    /// Returns the first key that has a value other than an empty list or object.
    pub(crate) fn first_set(
        &mut self,
        keys: impl IntoIterator<Item = &'static str>,
    ) -> Option<&'static str> {
        let empty = [Value::Array(Vec::new()), Value::Object(Map::new())];
        keys.into_iter().find(|key| self.value(key).is_some_and(|value| !empty.contains(value)))
    }

    pub(crate) fn text(&mut self, key: &'static str) -> Option<&'a str> {
        let value = self.value(key)?;
        if value.as_str().is_none() {
            self.error(key, "expected a string");
        }
        value.as_str()
    }

    /// Reads a required string. If it is missing, the error message includes `example`.
    pub(crate) fn required_text(&mut self, key: &'static str, example: &str) -> &'a str {
        let errors_before = self.errors.len();
        let text = self.text(key);
        if text.is_none() && self.errors.len() == errors_before {
            self.error(key, format!("required, for example {example}"));
        }
        text.unwrap_or_default()
    }

    pub(crate) fn flag(&mut self, key: &'static str, default: bool) -> bool {
        let Some(value) = self.value(key) else { return default };
        if value.as_bool().is_none() {
            self.error(key, "expected true or false");
        }
        value.as_bool().unwrap_or(default)
    }

    pub(crate) fn number(
        &mut self,
        key: &'static str,
        default: u64,
        range: RangeInclusive<u64>,
    ) -> u64 {
        let Some(value) = self.value(key) else { return default };
        match value.as_u64().filter(|number| range.contains(number)) {
            Some(number) => number,
            None => {
                let (from, to) = range.into_inner();
                self.error(key, format!("expected a number from {from} to {to}"));
                default
            }
        }
    }

    /// Reads one of the names in `choices`, and returns its value. The first choice is the default.
    pub(crate) fn choice<T: Clone>(&mut self, key: &'static str, choices: &[(&str, T)]) -> T {
        let default = &choices[0].1;
        let Some(value) = self.value(key) else { return default.clone() };
        let found = choices.iter().find(|(name, _)| value.as_str() == Some(name));
        if found.is_none() {
            let names: Vec<_> = choices.iter().map(|(name, _)| *name).collect();
            self.error(key, format!("expected one of: {}", names.join(", ")));
        }
        found.map_or(default, |(_, choice)| choice).clone()
    }

    /// Reads an object whose values are strings, such as headers.
    pub(crate) fn pairs(&mut self, key: &'static str) -> Vec<(&'a str, &'a str)> {
        let Some(value) = self.value(key) else { return Vec::new() };
        let pairs = value.as_object().and_then(|object| {
            object.iter().map(|(name, value)| Some((name.as_str(), value.as_str()?))).collect()
        });
        if pairs.is_none() {
            self.error(key, "expected an object with string values, such as {\"name\": \"value\"}");
        }
        pairs.unwrap_or_default()
    }

    #[cfg(feature = "postgresql")]
    pub(crate) fn texts(&mut self, key: &'static str) -> Vec<&'a str> {
        let Some(value) = self.value(key) else { return Vec::new() };
        let texts: Option<Vec<_>> =
            value.as_array().and_then(|list| list.iter().map(Value::as_str).collect());
        if texts.is_none() {
            self.error(key, "expected a list of strings");
        }
        texts.unwrap_or_default()
    }

    /// Reads a list of topic filters, without reporting an error.
    pub(crate) fn filters(&mut self, key: &'static str) -> Result<Vec<TopicFilter>, String> {
        let Some(list) = self.value(key) else { return Ok(Vec::new()) };
        let filter = |value: &Value| {
            let filter = value.as_str().and_then(|text| TopicFilter::new(text).ok());
            filter.ok_or_else(|| format!("{value} is not a valid topic filter"))
        };
        list.as_array().ok_or("expected a list of topic filters")?.iter().map(filter).collect()
    }

    /// Returns all errors, including one for each unknown key.
    pub(crate) fn finish(mut self) -> Result<(), Vec<FieldError>> {
        match self.configuration {
            Value::Object(values) => self.check_names(values, ""),
            _ => self.error("configuration", "expected an object"),
        }
        if self.errors.is_empty() { Ok(()) } else { Err(self.errors) }
    }

    /// Reports the unknown keys in an object. `parent` is its path: empty, or ending with a dot.
    fn check_names(&mut self, values: &Map<String, Value>, parent: &str) {
        for (name, value) in values {
            let path = format!("{parent}{name}");
            if name.contains('.') {
                self.error(&path, "a name cannot contain dots: use nested objects");
                continue;
            }
            if self.known.contains(&path.as_str()) {
                continue;
            }
            let child_prefix = format!("{path}.");
            let has_children = self.known.iter().any(|known| known.starts_with(&child_prefix));
            match value {
                Value::Object(object) if has_children => self.check_names(object, &child_prefix),
                Value::Null if has_children => {}
                _ if has_children => self.error(&path, "expected an object"),
                _ => {
                    let siblings = self.known_names_in(parent).join(", ");
                    self.error(&path, format!("unknown setting, expected one of: {siblings}"));
                }
            }
        }
    }

    fn known_names_in(&self, parent: &str) -> Vec<&'static str> {
        let name = |known: &&'static str| known.strip_prefix(parent)?.split('.').next();
        let mut seen = HashSet::new();
        self.known.iter().filter_map(name).filter(|name| seen.insert(*name)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn all_errors_are_reported_with_their_field() {
        let configuration = json!({"topicFilters": [], "client": {
            "number": 11, "flag": "yes", "choice": "c", "pairs": {"a": 1}, "text": 5,
            "nested": {"text": "", "typo": 1}, "other": {},
        }});
        let mut reader = ConfigReader::new(&configuration, &["topicFilters"]);
        assert_eq!(reader.number("client.number", 5, 1..=10), 5);
        assert!(reader.flag("client.flag", true));
        assert_eq!(reader.choice("client.choice", &[("a", 1), ("b", 2)]), 1);
        assert_eq!(reader.pairs("client.pairs"), []);
        assert_eq!(reader.required_text("client.text", "x"), "");
        assert_eq!(reader.required_text("client.nested.text", "x"), "");
        let errors = reader.finish().expect_err("the settings are invalid");
        let errors: Vec<_> =
            errors.iter().map(|error| (error.field.as_str(), error.reason.as_str())).collect();
        let expected = [
            ("client.number", "expected a number from 1 to 10"),
            ("client.flag", "expected true or false"),
            ("client.choice", "expected one of: a, b"),
            (
                "client.pairs",
                "expected an object with string values, such as {\"name\": \"value\"}",
            ),
            ("client.text", "expected a string"),
            ("client.nested.text", "required, for example x"),
            ("client.nested.typo", "unknown setting, expected one of: text"),
            (
                "client.other",
                "unknown setting, expected one of: number, flag, choice, pairs, text, nested",
            ),
        ];
        assert_eq!(errors, expected);
    }

    #[test]
    fn each_known_name_is_suggested_once() {
        let configuration = json!({ "typo": 1 });
        let reader = ConfigReader::new(&configuration, &["client.a", "fields", "client.b"]);
        let errors = reader.finish().expect_err("the setting is unknown");
        assert_eq!(errors[0].reason, "unknown setting, expected one of: client, fields");
    }

    #[test]
    fn a_dotted_name_is_reported() {
        let configuration = json!({ "client.number": 7 });
        let mut reader = ConfigReader::new(&configuration, &[]);
        reader.number("client.number", 5, 1..=10);
        let errors = reader.finish().expect_err("the setting would have no effect");
        assert_eq!(errors[0].field, "client.number");
    }

    #[test]
    fn missing_settings_have_their_defaults() {
        for configuration in [json!({}), json!({"client": null}), json!({"client": {}})] {
            let mut reader = ConfigReader::new(&configuration, &[]);
            assert_eq!(reader.number("client.number", 5, 1..=10), 5);
            assert_eq!(reader.text("client.nested.text"), None);
            assert_eq!(reader.finish(), Ok(()));
        }
    }
}
