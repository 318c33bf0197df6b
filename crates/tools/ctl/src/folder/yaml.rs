//! Reads YAML as JSON values without guessing types, and finds the line of a value.

use std::fmt;

use serde::Deserialize;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny, MapAccess, SeqAccess, Visitor,
};
use serde_json::{Map, Value};
use sluice_settings::{leading_name, parse_yaml};

/// A value is a number or a boolean only if JSON writes it in the same way. So `010`, `1e3`, `1.10`
/// and `no` are text, and the text of `10` and `true` can be restored. An error has its line.
pub(super) fn parse(yaml: &str) -> Result<Value, (usize, String)> {
    let Guessed(mut root) = parse_yaml(yaml).map_err(|error| locate(error, yaml))?;
    if root.is_object() {
        let parser = serde_yaml_ng::Deserializer::from_str(yaml);
        AsWritten(&mut root)
            .deserialize(parser)
            .map_err(|error| locate(error.to_string(), yaml))?;
    }
    Ok(root)
}

fn locate(error: String, yaml: &str) -> (usize, String) {
    if error.contains("more than one document") {
        let lines = yaml.lines().zip(1..).filter(|(line, _)| !line.starts_with(['#', '%']));
        let mut lines = lines.filter(|(line, _)| !line.trim().is_empty()).skip(1);
        let line = lines.find(|(line, _)| line.starts_with("---")).map_or(1, |(_, number)| number);
        return (line, "a file can have only one document: remove this line, or split it".into());
    }
    let number = |rest: &str| rest.split(' ').next()?.parse().ok();
    let line: usize = error.split("line ").skip(1).find_map(number).unwrap_or(1);
    // The parser notices a key without its space only in the next line.
    match yaml
        .lines()
        .take(line)
        .position(|line| line.contains(":\u{a0}") || line.starts_with('\u{a0}'))
    {
        Some(index) if index + 2 >= line => {
            (index + 1, "replace the no-break space with a plain one".into())
        }
        _ => (line, error),
    }
}

/// A document with the types that the parser has guessed.
struct Guessed(Value);

impl<'de> Deserialize<'de> for Guessed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Guess).map(Self)
    }
}

struct Guess;

/// Stands for a number that JSON lacks, until [`AsWritten`] replaces it with its text.
const UNUSUAL_NUMBER: Value = Value::Bool(false);

impl<'de> Visitor<'de> for Guess {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_none<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u128<E>(self, _: u128) -> Result<Value, E> {
        Ok(UNUSUAL_NUMBER)
    }

    fn visit_i128<E>(self, _: i128) -> Result<Value, E> {
        Ok(UNUSUAL_NUMBER)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(if value.is_finite() { value.into() } else { UNUSUAL_NUMBER })
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_enum<A: EnumAccess<'de>>(self, _: A) -> Result<Value, A::Error> {
        Err(Error::custom("tags are not supported: quote a value that starts with !"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Guessed(item)) = list.next_element()? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut entries = Map::new();
        while let Some(key) = map.next_key_seed(KeyExcept(|key: &str| entries.contains_key(key)))? {
            entries.insert(key, map.next_value::<Guessed>()?.0);
        }
        Ok(entries.into())
    }
}

/// Reads a key as it is written, and fails if the function returns true. The parser adds the key's
/// position to the error.
struct KeyExcept<F>(F);

impl<'de, F: Fn(&str) -> bool> DeserializeSeed<'de> for KeyExcept<F> {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<String, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<F: Fn(&str) -> bool> Visitor<'_> for KeyExcept<F> {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E: Error>(self, key: &str) -> Result<String, E> {
        match self.0(key) {
            true => Err(E::custom(format!("the key `{}` occurs twice", leading_name(key)))),
            false => Ok(key.to_owned()),
        }
    }
}

/// Reads a document again, to correct the guesses. The parser returns the text of a number only if it
/// is asked for a string, so the structure must already be known.
struct AsWritten<'a>(&'a mut Value);

impl<'de> DeserializeSeed<'de> for AsWritten<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.0 {
            Value::Bool(_) | Value::Number(_) => {
                let (written, as_json) = (String::deserialize(deserializer)?, self.0.to_string());
                if written != as_json {
                    *self.0 = written.into();
                }
                Ok(())
            }
            Value::Object(_) | Value::Array(_) => deserializer.deserialize_any(self),
            Value::Null | Value::String(_) => IgnoredAny::deserialize(deserializer).map(drop),
        }
    }
}

impl<'de> Visitor<'de> for AsWritten<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            map.next_value_seed(AsWritten(&mut self.0[key]))?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        for item in self.0.as_array_mut().into_iter().flatten() {
            list.next_element_seed(AsWritten(item))?;
        }
        Ok(())
    }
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

/// The parser tells positions only in errors, so this reads the document again and fails there.
pub(super) fn line_of(yaml: &str, pointer: &str) -> usize {
    let failed = FailAt(&keys_of(pointer)).deserialize(serde_yaml_ng::Deserializer::from_str(yaml));
    failed.err().and_then(|error| error.location()).map_or(1, |location| location.line())
}

struct FailAt<'a>(&'a [String]);

impl<'de> DeserializeSeed<'de> for FailAt<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FailAt<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a mapping or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        if let Some((wanted, rest)) = self.0.split_first() {
            let is_target = |key: &str| key == wanted && rest.is_empty();
            while let Some(key) = map.next_key_seed(KeyExcept(is_target))? {
                if key == *wanted {
                    return map.next_value_seed(FailAt(rest));
                }
                map.next_value::<IgnoredAny>()?;
            }
        }
        Err(Error::custom("here"))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if let Some((index, rest)) = self.0.split_first() {
            for _ in 0..index.parse().unwrap_or(0_usize) {
                list.next_element::<IgnoredAny>()?;
            }
            list.next_element_seed(FailAt(rest))?;
        }
        Err(Error::custom("here"))
    }
}
