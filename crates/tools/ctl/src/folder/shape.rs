//! Describes the fields of a kind, checks what a user has written, and removes defaults.

use serde_json::Value;
use sluice_settings::leading_name;

use super::secrets::Reference;
use super::yaml::below;

#[derive(Clone, Copy)]
pub(super) enum Shape {
    Text,
    /// Text that is not empty, and that the broker would trim.
    Name,
    Choice(&'static [&'static str]),
    Number,
    Flag,
    /// Only a [`Reference`].
    Secret,
    List(&'static Shape),
    /// A mapping with any keys.
    Map(&'static Shape),
    Fields(&'static [Field]),
    /// The broker checks it. Any text in it can be a [`Reference`].
    Any,
}

pub(super) struct Field(pub(super) &'static str, pub(super) Shape, pub(super) Presence);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Required,
    Optional,
    /// The value of an omitted field, as JSON.
    Default(&'static str),
    /// A flag that matters only when the object is created, and is not compared.
    Initial,
}

impl Field {
    pub(super) fn default(&self) -> Option<Value> {
        match self.2 {
            Presence::Default(json) => json.parse().ok(),
            Presence::Initial => Some(false.into()),
            Presence::Required | Presence::Optional => None,
        }
    }
}

impl Shape {
    fn fields(&self) -> &'static [Field] {
        if let Self::Fields(fields) = self { fields } else { &[] }
    }

    pub(super) fn position(&self, key: &str) -> Option<usize> {
        self.fields().iter().position(|field| field.0 == key)
    }

    pub(super) fn child(&self, key: &str) -> &'static Self {
        match self {
            Self::List(child) | Self::Map(child) => child,
            _ => self.position(key).map_or(&Self::Any, |index| &self.fields()[index].1),
        }
    }

    /// Removes nulls and defaults, so that values with the same meaning are equal.
    pub(super) fn normalize(&self, value: &mut Value) {
        if let Value::Array(items) = value {
            items.iter_mut().for_each(|item| self.child("").normalize(item));
        }
        if let Value::Object(entries) = value {
            entries.retain(|key, value| {
                self.child(key).normalize(value);
                let default = self.position(key).and_then(|index| self.fields()[index].default());
                !value.is_null() && default.as_ref() != Some(value)
            });
        }
    }

    /// Converts numbers and booleans where text is meant. Reports each mistake with its pointer, and
    /// without its value, which may be a secret.
    pub(super) fn check(&self, value: &mut Value, at: &str, report: &mut dyn FnMut(&str, String)) {
        let is_text = matches!(self, Self::Text | Self::Name | Self::Choice(_));
        if is_text && (value.is_number() || value.is_boolean()) {
            *value = value.to_string().into();
        }
        if let (Self::Flag, Some(text @ ("True" | "TRUE" | "False" | "FALSE"))) =
            (self, value.as_str())
        {
            *value = text.starts_with('T').into();
        }
        let is_reference = Reference::of(value).is_some();
        let expected = match (self, value) {
            (_, Value::Null) if at.ends_with("/authRules") || at.ends_with("/rules") => {
                "a value: `rules: []` denies all topics, and a credential without rules allows all"
            }
            (_, Value::Null) => "a value: remove this key, or quote text such as '#' or 'null'",
            (Self::Secret | Self::Any, _) if is_reference => return,
            (Self::Secret, _) => {
                "{fromEnv: NAME} or {fromFile: PATH}, to keep the secret out of Git"
            }
            (Self::Text, Value::String(_)) | (Self::Flag, Value::Bool(_)) => return,
            (Self::Text, _) => "text: quote a value that starts with { or [",
            (Self::Flag, _) => "true or false",
            (Self::Name, Value::String(name)) if !name.is_empty() && name.trim() == name => return,
            (Self::Name, _) => "a name, without spaces at its ends",
            (Self::Number, value) if value.is_u64() => return,
            (Self::Number, _) => "a whole number, without quotes, separators or leading zeros",
            (Self::Choice(names), value) if names.iter().any(|name| *value == *name) => return,
            (Self::Choice(names), _) => &format!("one of {}", names.join(", ")),
            (Self::List(_) | Self::Any, Value::Array(items)) => {
                let is_checked = |item: &Value| !item.is_null() || !matches!(self, Self::Any);
                for (index, item) in items.iter_mut().enumerate().filter(|it| is_checked(it.1)) {
                    self.child("").check(item, &below(at, index), report);
                }
                return;
            }
            (Self::List(_), _) => "a list, with a dash before each entry",
            (Self::Map(_) | Self::Fields(_) | Self::Any, Value::Object(entries)) => {
                let required = self.fields().iter().filter(|field| field.2 == Presence::Required);
                for Field(name, ..) in required.filter(|field| !entries.contains_key(field.0)) {
                    report(at, format!("`{name}` is missing"));
                }
                for (key, value) in entries {
                    match self.refusal(key) {
                        Some(reason) => report(&below(at, key), reason),
                        None => self.child(key).check(value, &below(at, key), report),
                    }
                }
                return;
            }
            (Self::Map(_) | Self::Fields(_), _) => "keys with values, such as `name: value`",
            (Self::Any, _) => return,
        };
        let key = at.rsplit('/').find(|key| key.parse::<usize>().is_err()).unwrap_or_default();
        report(at, format!("{}: expected {expected}", leading_name(key)));
    }

    fn refusal(&self, key: &str) -> Option<String> {
        match self {
            Self::Any | Self::Fields(_) if key == "<<" => {
                Some("merging with << is not supported: use an alias for a whole value".into())
            }
            Self::Fields(fields) if self.position(key).is_none() => {
                Some(unknown_key(key, fields.iter().map(|field| field.0)))
            }
            _ => None,
        }
    }
}

pub(super) fn unknown_key(key: &str, known: impl Iterator<Item = &'static str>) -> String {
    let known = Vec::from_iter(known).join(", ");
    format!("unknown key `{}`, expected one of {known}", leading_name(key))
}
