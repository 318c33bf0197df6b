//! Reads credentials and topic rules as people and other programs write them.
//!
//! An omitted password, client ID or list of rules means "no restriction". Serde's defaults would
//! give `null`, and `[]` in place of an object, the same meaning, so that a mistake would grant
//! access. The types in this module tell these cases apart.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{DeserializeOwned, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use sluice_settings::{leading_name, without_values};

use super::permissions::{Action, AuthRules, Operation, Rule};

/// An optional field. It needs `#[serde(default)]`.
#[derive(Default)]
pub enum Field<T> {
    #[default]
    Omitted,
    Null,
    Given(T),
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Field<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Option::deserialize(deserializer)?.map_or(Self::Null, Self::Given))
    }
}

impl<T> Field<T> {
    pub fn is_present(&self) -> bool {
        !matches!(self, Self::Omitted)
    }

    fn is_given(&self) -> bool {
        matches!(self, Self::Given(_))
    }

    fn replace_null(&mut self, replacement: Self) {
        if matches!(self, Self::Null) {
            *self = replacement;
        }
    }

    /// Returns the value, or `None` if the field is omitted or null.
    pub fn nullable(self) -> Option<T> {
        if let Self::Given(value) = self { Some(value) } else { None }
    }

    /// Returns the value, or `None` if the field is omitted.
    pub fn not_null(self, name: &str) -> Result<Option<T>, String> {
        if matches!(self, Self::Null) { Err(no_value(name)) } else { Ok(self.nullable()) }
    }
}

impl Field<String> {
    /// Like [`Self::not_null`], but also refuses an empty string.
    pub fn not_empty(self, name: &str) -> Result<Option<String>, String> {
        match self.not_null(name)? {
            Some(text) if text.is_empty() => Err(no_value(name)),
            text => Ok(text),
        }
    }
}

/// The error for a field that is null or empty.
pub fn no_value(name: &str) -> String {
    format!("{name} has no value")
}

/// A struct that must be written as an object. Serde would also accept a list of its fields.
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(ObjectVisitor(PhantomData)).map(Self)
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object with named fields")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<T, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map))
    }
}

/// Parses a JSON object. The error names the field, and contains no value.
pub fn parse_json<T: DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    let mut parser = serde_json::Deserializer::from_slice(json);
    let Object(value) = serde_path_to_error::deserialize(&mut parser).map_err(|error| {
        let problem = without_values(error.inner());
        match error.path().iter().next() {
            Some(_) => format!("{}: {problem}", leading_name(&error.path().to_string())),
            None => problem,
        }
    })?;
    parser.end().map_err(|error| error.to_string())?;
    Ok(value)
}

/// [`AuthRules`], as they were written.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct RulesDefinition(Object<RuleLists>);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RuleLists {
    #[serde(rename = "pubAuthRulePatterns", alias = "pub")]
    publish: Patterns,
    #[serde(rename = "subAuthRulePatterns", alias = "sub")]
    subscribe: Patterns,
    rules: Field<Vec<Object<RuleDefinition>>>,
}

// Here and for `filter`, the `Option` lets `into_rules` report an item without a value.
type Patterns = Field<Vec<Option<String>>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleDefinition {
    action: Action,
    #[serde(default)]
    operation: Operation,
    filter: Option<String>,
}

impl RulesDefinition {
    /// Fails if a field is null, or if there is none. `name` is the name of the whole object.
    pub fn into_rules(self, name: &str) -> Result<AuthRules, String> {
        let rules = self.0.0.into_rules().map_err(|error| format!("{name}.{error}"))?;
        if rules == AuthRules::default() { Err(no_value(name)) } else { Ok(rules) }
    }

    /// Like [`Self::into_rules`], but also accepts rules as the REST API returns them: with both
    /// lists of regular expressions, and null for a list that does not exist.
    /// `rules` can be null only if those lists restrict both operations.
    pub fn into_api_rules(mut self, name: &str) -> Result<AuthRules, String> {
        let RuleLists { publish, subscribe, rules } = &mut self.0.0;
        if !publish.is_present() || !subscribe.is_present() {
            return self.into_rules(name);
        }
        if publish.is_given() && subscribe.is_given() {
            rules.replace_null(Field::Omitted);
        }
        publish.replace_null(Field::Omitted);
        subscribe.replace_null(Field::Omitted);
        self.0.0.into_rules().map_err(|error| format!("{name}.{error}"))
    }

    /// Like [`Self::into_rules`], but a null list beside a real one is empty: it allows nothing.
    pub(crate) fn into_service_rules(mut self, name: &str) -> Result<AuthRules, String> {
        let RuleLists { publish, subscribe, rules } = &mut self.0.0;
        if publish.is_given() || subscribe.is_given() || rules.is_given() {
            publish.replace_null(Field::Given(Vec::new()));
            subscribe.replace_null(Field::Given(Vec::new()));
            rules.replace_null(Field::Given(Vec::new()));
        }
        self.into_rules(name)
    }
}

impl RuleLists {
    fn into_rules(self) -> Result<AuthRules, String> {
        let rule = |Object(RuleDefinition { action, operation, filter })| {
            Some(Rule { action, operation, filter: filter.filter(|filter| !filter.is_empty())? })
        };
        let patterns = |patterns, name| list(patterns, name, "", |pattern| pattern);
        Ok(AuthRules {
            publish: patterns(self.publish, "pubAuthRulePatterns")?,
            subscribe: patterns(self.subscribe, "subAuthRulePatterns")?,
            rules: list(self.rules, "rules", ".filter", rule)?,
        })
    }
}

/// Converts each item of a list. `convert` returns `None` if the item has no value at `item_path`.
fn list<T, U>(
    field: Field<Vec<T>>,
    name: &str,
    item_path: &str,
    convert: impl Fn(T) -> Option<U>,
) -> Result<Option<Vec<U>>, String> {
    let item = |(index, item)| {
        convert(item).ok_or_else(|| no_value(&format!("{name}[{index}]{item_path}")))
    };
    field.not_null(name)?.map(|items| items.into_iter().enumerate().map(item).collect()).transpose()
}
