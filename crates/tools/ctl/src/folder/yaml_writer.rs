//! Writes YAML that every parser reads in the same way. The writer of `serde_yaml_ng` leaves `no`
//! unquoted, and does not escape U+0085, which a parser of YAML 1.1 then reads as a space.

use serde_json::Value;

use super::secrets::Reference;
use super::shape::Shape;

/// YAML 1.1 reads these as booleans or null.
const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
/// A longer key needs the form `? key`.
const SIMPLE_KEY_BYTES: usize = 1000;

/// Writes a key with its value. The keys in the value, or in its items, have the order of `shape`.
pub(super) fn entry(key: &str, value: &Value, shape: &Shape) -> Vec<String> {
    let key = quoted(key);
    let is_long = key.len() > SIMPLE_KEY_BYTES;
    let mut lines = Vec::from_iter(is_long.then(|| format!("? {key}")));
    let key = if is_long { "" } else { &key };
    let (head, body) = node(value, shape);
    lines.push(format!("{key}: {head}").trim_end().to_owned());
    lines.extend(body.into_iter().map(indent));
    lines
}

fn indent(line: String) -> String {
    if line.is_empty() { line } else { format!("  {line}") }
}

/// Returns the text behind the key or dash, and the lines below it.
fn node(value: &Value, shape: &Shape) -> (String, Vec<String>) {
    if let Some(Reference::Variable(name)) = Reference::of(value) {
        return (format!("{{fromEnv: {}}}", quoted(name)), Vec::new());
    }
    match value {
        Value::Object(entries) if !entries.is_empty() => {
            let mut entries = Vec::from_iter(entries);
            entries.sort_by_key(|(key, _)| shape.position(key));
            let lines = entries.iter().flat_map(|(key, value)| entry(key, value, shape.child(key)));
            (String::new(), lines.collect())
        }
        Value::Array(items) if !items.is_empty() => {
            let item = |value| {
                let (head, body) =
                    node(value, if let Shape::List(item) = shape { item } else { shape });
                let mut lines = Some(head).filter(|head| !head.is_empty()).into_iter().chain(body);
                let first = format!("- {}", lines.next().unwrap_or_default());
                [first].into_iter().chain(lines.map(indent))
            };
            (String::new(), items.iter().flat_map(item).collect())
        }
        Value::String(text) if fits_a_block(text) => {
            let head = if text.ends_with('\n') { "|" } else { "|-" };
            (head.to_owned(), text.lines().map(str::to_owned).collect())
        }
        Value::String(text) => (quoted(text), Vec::new()),
        other => (other.to_string(), Vec::new()),
    }
}

/// Editors remove the spaces at the end of a line, so a block must have none.
fn fits_a_block(text: &str) -> bool {
    text.contains('\n')
        && !text.starts_with(char::is_whitespace)
        && !text.ends_with("\n\n")
        && text.lines().all(|line| !line.ends_with([' ', '\t']))
        && text.chars().all(|char| matches!(char, '\n' | '\t') || is_printable(char))
}

fn is_printable(char: char) -> bool {
    !char.is_control()
        && !matches!(char, '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn quoted(text: &str) -> String {
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.chars().all(|char| char.is_ascii_alphanumeric() || "-_./".contains(char))
        && !KEYWORDS.contains(&text.to_ascii_lowercase().as_str());
    if is_plain {
        return text.to_owned();
    }
    if text.chars().all(is_printable) {
        return format!("'{}'", text.replace('\'', "''"));
    }
    let escape = |char: char| match is_printable(char) {
        true => char.to_string(),
        false => format!("\\u{:04x}", u32::from(char)),
    };
    Value::from(text).to_string().chars().map(escape).collect()
}
