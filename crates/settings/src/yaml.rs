//! Reads a YAML document as a list of dotted keys and strings. The YAML format of the `config` crate
//! would read `password: 0123456` as the number 123456.

use serde_yaml_ng::Value;

/// A dotted key and its text: `None` if the key has no value. The items of a YAML list are joined
/// with commas.
pub(super) type Entry = (String, Option<String>);

pub(super) fn entries(yaml: &str) -> Result<Vec<Entry>, String> {
    // The parser counts a byte order mark as indentation of the first key.
    let yaml = yaml.trim_start_matches('\u{feff}');
    let root: Value = serde_yaml_ng::from_str(yaml).map_err(|error| error.to_string())?;
    let mut entries = Vec::new();
    match root {
        Value::Null => {}
        Value::Mapping(_) => flatten("", root, &mut entries),
        _ => return Err("expected keys with values, like `server: ...`".into()),
    }
    Ok(entries)
}

fn flatten(key: &str, value: Value, entries: &mut Vec<Entry>) {
    let Value::Mapping(section) = value else {
        return entries.push((key.to_owned(), text(value)));
    };
    for (name, value) in section {
        let name = text(name).unwrap_or_default();
        let key = if key.is_empty() { name } else { format!("{key}.{name}") };
        flatten(&key, value, entries);
    }
}

fn text(value: Value) -> Option<String> {
    match value {
        Value::Null | Value::Mapping(_) => None,
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => Some(number.to_string()),
        Value::String(text) => Some(text),
        Value::Sequence(items) => {
            let texts = items.into_iter().map(|item| text(item).unwrap_or_default());
            Some(texts.collect::<Vec<String>>().join(","))
        }
        Value::Tagged(tagged) => text(tagged.value),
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
            assert!(entries.contains(&(key.into(), Some(text.into()))), "{key}: {entries:?}");
        }
        assert!(entries.contains(&("a.e".into(), None)));
    }

    #[test]
    fn leading_zeros_are_kept() {
        assert_eq!(entries("a: 0123456"), Ok(vec![("a".into(), Some("0123456".into()))]));
    }

    #[test]
    fn a_byte_order_mark_is_ignored() {
        assert_eq!(entries("\u{feff}a: 1\nb: 2\n").unwrap().len(), 2);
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
