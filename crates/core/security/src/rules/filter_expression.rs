//! Converts the topic filters in a CSV file to regular expressions. One column can contain both.

use sluice_mqtt::TopicFilter;

use super::permissions::{as_filter, expression_error, fill_with_dummy};

/// These characters are common in regular expressions, and rare in topics.
const OPERATORS: [char; 6] = ['*', '?', '|', '[', '{', '^'];

/// Returns the regular expressions for an entry that is a topic filter or a regular expression. An
/// entry that can be meant as either, such as `hall (north)/door`, gets both meanings.
pub fn expressions_for(entry: &str) -> Vec<String> {
    let is_filter = |plain: &String| TopicFilter::new(plain).is_ok() && !plain.contains('\\');
    let Some(plain) = fill_with_dummy(entry).ok().filter(is_filter) else {
        return vec![entry.to_owned()];
    };
    let has_operator = plain.contains(OPERATORS);
    if !plain.contains(['+', '#']) {
        let needs_escapes = !has_operator && plain.trim_end_matches('$').contains(['(', '$']);
        return [entry.to_owned()]
            .into_iter()
            .chain(needs_escapes.then(|| escape(entry)))
            .collect();
    }
    let is_expression = expression_error(entry).is_none();
    if is_expression && as_filter(entry).is_some() {
        return vec![entry.to_owned()];
    }
    let as_written = (is_expression && has_operator).then(|| entry.to_owned());
    as_written.into_iter().chain([translate(entry)]).collect()
}

/// Returns an expression that allows the same topics and subscriptions as a filter with wildcards.
fn translate(filter: &str) -> String {
    let escaped = escape(filter);
    if as_filter(&escaped).is_some() {
        return escaped;
    }
    let level = |(index, level)| match (index, level) {
        // A wildcard in the first level does not match a topic that starts with `$`.
        (0, "+") => "(?:[^$/#][^/]*)?".to_owned(),
        (0, text) => escape(text),
        (_, "+") => "/[^/#]*".to_owned(),
        (_, "#") => "(?s:/.*)?".to_owned(),
        (_, text) => format!("/{}", escape(text)),
    };
    filter.split('/').enumerate().map(level).collect()
}

/// Escapes all special characters, except in placeholders.
fn escape(text: &str) -> String {
    let mut escaped = String::new();
    let mut is_in_placeholder = false;
    for (position, character) in text.char_indices() {
        is_in_placeholder |= text[position..].starts_with("${");
        if !is_in_placeholder && "^$.|?*+()[]{}".contains(character) {
            escaped.push('\\');
        }
        escaped.push(character);
        is_in_placeholder &= character != '}';
    }
    escaped
}
