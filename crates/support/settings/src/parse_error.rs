//! Keeps secrets out of parse errors. After a typing mistake, a password can be anywhere in a
//! document: `password:s3cret`, without a space, is a single key or value in YAML.

use std::fmt::Display;

/// Formats an error of a Serde deserializer without the value that it quotes.
pub fn without_values(error: &dyn Display) -> String {
    let text = error.to_string();
    let problems = ["invalid type: ", "invalid value: ", "unknown field `", "unknown variant `"];
    let found = problems.iter().filter_map(|problem| Some((text.find(problem)?, *problem))).min();
    let Some((start, problem)) = found else { return text };
    let (path, rest) = (&text[..start], &text[start + problem.len()..]);
    let (quoted, expected) = rest.rsplit_once(", expected ").unwrap_or((rest, "another value"));
    match problem.ends_with('`') {
        true => {
            let name = leading_name(quoted.trim_end_matches('`'));
            format!("{path}{problem}{name}`, expected {expected}")
        }
        false => format!("{path}expected {expected}"),
    }
}

/// Shortens an unknown key to the name at its start, because the rest may be a value.
pub fn leading_name(key: &str) -> String {
    match key.split_once(|c: char| !c.is_alphanumeric() && !"._-?[]/*".contains(c)) {
        Some((name, _)) => format!("{name}…"),
        None => key.to_owned(),
    }
}
