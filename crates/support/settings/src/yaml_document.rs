//! Parses a YAML file that an operator has written, with errors that are safe to log.

use serde::de::DeserializeOwned;
use serde_yaml_ng::Value;

use super::parse_error::without_values;

/// The nesting limit of `serde_yaml_ng`.
const MAX_DEPTH: usize = 128;
/// More than [`MAX_DEPTH`] plus the 1024 characters that the parser reads ahead.
const SUSPICIOUS_BRACKETS: usize = 2048;

/// Parses a document. The error contains none of its values.
pub fn parse_yaml<T: DeserializeOwned>(yaml: &str) -> Result<T, String> {
    check_brackets(yaml)?;
    serde_yaml_ng::from_str(yaml).or_else(|error| {
        check_depth(yaml)?;
        Err(describe(&error, yaml))
    })
}

/// The parser applies its limit only after it has scanned the whole document, and the time for that
/// grows with the square of the number of open brackets. So it first gets only the text up to a
/// place where many are open. Counting alone cannot decide, because brackets can be quoted.
fn check_brackets(yaml: &str) -> Result<(), String> {
    let mut open = 0_usize;
    let mut next_check = SUSPICIOUS_BRACKETS;
    for (position, byte) in yaml.bytes().enumerate() {
        match byte {
            b'[' | b'{' => open += 1,
            b']' | b'}' => open = open.saturating_sub(1),
            _ => {}
        }
        if open == next_check {
            check_depth(&yaml[..position])?;
            next_check *= 2;
        }
    }
    Ok(())
}

fn check_depth(yaml: &str) -> Result<(), String> {
    match serde_yaml_ng::from_str::<Value>(yaml) {
        Err(error) if error.to_string().starts_with("recursion limit exceeded") => {
            let line = error.location().map_or(1, |location| location.line());
            Err(format!("line {line} is nested more than {MAX_DEPTH} levels deep"))
        }
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Whether `name` occurs with the colon of a key. Other keys must not be shown: between braces,
/// YAML reads the end of `password: ab,cd` as the key `cd`.
pub(super) fn is_written_as_key(name: &str, yaml: &str) -> bool {
    yaml.match_indices(name).any(|(start, _)| {
        let mut rest = yaml[start + name.len()..].trim_start_matches(' ').chars();
        match rest.next() {
            Some(':') => rest.next().is_none_or(char::is_whitespace),
            Some('"' | '\'') => rest.as_str().trim_start().starts_with(':'),
            Some(_) | None => false,
        }
    })
}

fn describe(error: &serde_yaml_ng::Error, yaml: &str) -> String {
    let text = without_values(error);
    if let Some((path, rest)) = text.split_once("unknown field `")
        && let Some((name, expected)) = rest.split_once('`')
        && !is_written_as_key(name.trim_end_matches('…'), yaml)
    {
        return format!(
            "{path}unknown field{expected}; put a space after each colon, and quote a value that \
             contains a comma"
        );
    }
    if text.contains("character that cannot start any token") || text.contains("a tab character") {
        let line = error.location().map_or(1, |location| location.line());
        return format!(
            "line {line} has a character that YAML does not allow there; indent with spaces \
             instead of tabs, remove Markdown's ```, and quote a value that starts with @ or %"
        );
    }
    // `Value` accepts everything except integers of more than 64 bits.
    match text.split_once(": expected any YAML value") {
        Some((key, _)) => format!("{key}: the number is too large; quote it if it is text"),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_in_the_error_is_that_of_the_parser() {
        let nested = |depth| parse_yaml::<Value>(&("[".repeat(depth) + &"]".repeat(depth)));
        assert!(nested(MAX_DEPTH).is_ok());
        assert_eq!(
            nested(MAX_DEPTH + 1).unwrap_err(),
            "line 1 is nested more than 128 levels deep"
        );
    }

    #[test]
    fn a_tab_or_a_code_fence_is_explained() {
        for (yaml, line) in [("a:\n\tb: 1", "line 2 "), ("```yaml\na: 1", "line 1 ")] {
            let error = parse_yaml::<Value>(yaml).unwrap_err();
            assert!(error.starts_with(line) && error.contains("instead of tabs"), "{error}");
        }
    }

    #[test]
    fn only_brackets_that_nest_are_refused_early() {
        let brackets = "[".repeat(3 * SUSPICIOUS_BRACKETS);
        assert!(check_brackets(&format!("a: {brackets}")).is_err());
        assert!(check_brackets(&format!("a: '{brackets}' # {brackets}")).is_ok());
    }
}
