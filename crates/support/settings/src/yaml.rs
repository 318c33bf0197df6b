//! Reads a YAML document as a list of dotted keys and strings. The YAML parser of the `config`
//! crate is not used, because it would read `password: 0123456` as the number 123456.

use std::rc::Rc;

use super::yaml_document::{UNSUPPORTED_TAG, YamlNode, YamlValue, is_written_as_key, parse_yaml};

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
    let root = parse_yaml(yaml).map_err(|error| error.to_string())?;
    let mut entries = Vec::new();
    if let YamlValue::Mapping(section) = &root.value {
        flatten(yaml, "", section, &mut entries)?;
    } else if !root.is_null() {
        return Err("expected keys with values, like `server: ...`".into());
    }
    Ok(entries)
}

fn flatten(
    yaml: &str,
    prefix: &str,
    section: &[(Rc<str>, YamlNode)],
    entries: &mut Vec<YamlEntry>,
) -> Result<(), String> {
    for (name, node) in section {
        // A name that may be part of a secret becomes `?`, which is later reported as an unknown key.
        let name = if node.is_null() && !is_written_as_key(name, yaml) { "?" } else { &**name };
        let key = format!("{prefix}{name}");
        let content = match &node.value {
            YamlValue::Mapping(section) if section.is_empty() => Content::EmptyMapping,
            YamlValue::Mapping(section) => {
                flatten(yaml, &format!("{key}."), section, entries)?;
                continue;
            }
            YamlValue::List(items) => {
                let texts: Option<Vec<String>> =
                    items.iter().map(|item| list_item(&key, item)).collect();
                texts.map_or(Content::InvalidList, |texts| Content::Text(texts.join(",")))
            }
            YamlValue::Plain(text) | YamlValue::Quoted(text) => Content::Text(text.to_string()),
            YamlValue::Omitted | YamlValue::Null => Content::Nothing,
            YamlValue::Tagged => return Err(format!("{key}: {UNSUPPORTED_TAG}")),
        };
        entries.push((key, content));
    }
    Ok(())
}

/// Only the names of roles can contain commas. They are then quoted as in CSV.
fn list_item(key: &str, item: &YamlNode) -> Option<String> {
    let text = item.text()?;
    let needs_quotes = key.ends_with("-roles") && text.contains(',') && !text.contains("${");
    Some(if needs_quotes { format!("\"{}\"", text.replace('"', "\"\"")) } else { text.to_owned() })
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
        for text in ["1.10", "1e3", "0x1F", "0o17", "+5", ".5", ".NaN", "True", &"9".repeat(50)] {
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
