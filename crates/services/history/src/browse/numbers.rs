//! Finds the numbers in a payload.
//!
//! JSON is visited without building a `serde_json::Value`, which would take many times the memory
//! of the payload, and whose depth limit a publisher can circumvent with nested raw values.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};

/// Calls `visit` with the name and the value of each number, for example `motor.phases.0`. The name
/// of a bare number is empty. Numbers in strings count, and so do `true` and `false`.
///
/// Returns false if the payload is neither a number nor JSON. Visited numbers are then meaningless.
pub(super) fn each_number(payload: &[u8], visit: &mut dyn FnMut(&str, f64)) -> bool {
    let Ok(text) = str::from_utf8(payload) else { return false };
    // Firmware in C often sends the terminator of its string.
    let text = text.trim_end_matches('\0');
    if let Some(number) = parse(text) {
        visit("", number);
        return true;
    }
    let mut json = serde_json::Deserializer::from_str(text);
    json.deserialize_any(&mut Walk { path: String::new(), visit }).is_ok() && json.end().is_ok()
}

fn parse(text: &str) -> Option<f64> {
    text.trim().parse::<f64>().ok().filter(|number| number.is_finite())
}

struct Walk<'a> {
    /// A dot precedes each part.
    path: String,
    visit: &'a mut dyn FnMut(&str, f64),
}

impl Walk<'_> {
    fn within<T>(&mut self, part: &str, read: impl FnOnce(&mut Self) -> T) -> T {
        let length = self.path.len();
        self.path.extend([".", part]);
        let result = read(self);
        self.path.truncate(length);
        result
    }

    fn found<E>(&mut self, number: f64) -> Result<(), E> {
        (self.visit)(self.path.get(1..).unwrap_or_default(), number);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for &mut Walk<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<(), D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Walk<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.found(f64::from(value))
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.found(value as f64)
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.found(value as f64)
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        self.found(value)
    }

    fn visit_str<E>(self, text: &str) -> Result<(), E> {
        parse(text).map_or(Ok(()), |number| self.found(number))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let mut index = 0_usize;
        while self.within(&index.to_string(), |walk| items.next_element_seed(walk))?.is_some() {
            index += 1;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        while let Some(key) = fields.next_key::<String>()? {
            self.within(&key, |walk| fields.next_value_seed(walk))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(payload: &str) -> Option<String> {
        let mut found = Vec::new();
        each_number(payload.as_bytes(), &mut |name, value| found.push(format!("{name}={value}")))
            .then(|| found.join(" "))
    }

    #[test]
    fn numbers_are_found_as_devices_write_them() {
        for bare in ["21.5", " +021.50\r\n", "21.5\0", "\"21.5\""] {
            assert_eq!(numbers(bare).unwrap(), "=21.5");
        }
        let json = r#"{"pm2.5":-3,"a":{"b":[null,"7",{"on":true}]},"unit":"inf"}"#;
        assert_eq!(numbers(json).unwrap(), "pm2.5=-3 a.b.1=7 a.b.2.on=1");
    }

    #[test]
    fn other_payloads_are_not_misread() {
        for text in ["", "NaN", "1e999", "21,5", "2026-12-20", r#"{"a":12"#, &"[".repeat(100_000)] {
            assert_eq!(numbers(text), None);
        }
    }
}
