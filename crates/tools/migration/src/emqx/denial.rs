//! Replaces a deny rule that Sluice cannot apply exactly with one that denies at least as much.
//! Skipping the rule would give clients more access than they had.

use sluice_security::{Action, Operation, Rule};

use super::rule_fields::{fields, filter, operation, translate_filter};
use super::term::Term;

/// EMQX's default rules deny subscriptions to exactly these filters, but allow all their topics.
const CATCH_ALL_FILTERS: [&str; 2] = ["#", "+/#"];

/// Returns the condition of a well-formed rule with a single topic, and a rule that denies the
/// topic for every QoS and retain flag. `None`: the rule keeps no client from any topic.
pub(super) fn covering_denial(rule: &Term) -> Option<(&Term, Rule)> {
    let [permission, condition, action, topic] = fields(rule)?;
    if !permission.is_atom("deny") {
        return None;
    }
    let operation = operation(action.as_tuple().first().unwrap_or(action))?;
    let (operation, filter) = match filter(topic) {
        Some(filter) => (operation, filter),
        None => cover_topic(operation, topic)?,
    };
    Some((condition, Rule { action: Action::Deny, operation, filter }))
}

fn cover_topic(operation: Operation, topic: &Term) -> Option<(Operation, String)> {
    let text = topic.as_tuple().last().unwrap_or(topic).as_text()?;
    // EMQX checks a shared subscription without its prefix, so such a rule never matches.
    if text.starts_with("$share/") || text.starts_with("$queue/") {
        return None;
    }
    let has_eq = topic.as_tuple().first().is_some_and(|tag| tag.is_atom("eq"));
    let Some(exact) = text.strip_prefix("eq ").or(has_eq.then_some(&text)) else {
        return Some((operation, covering_filter(&text, |_| true)));
    };
    // With `eq`, a placeholder is plain text, and only a subscription can equal a wildcard.
    let filter = covering_filter(exact, |filter| !filter.contains("${"));
    if !exact.contains(['+', '#']) {
        return Some((operation, filter));
    }
    let is_needed = operation != Operation::Publish && !CATCH_ALL_FILTERS.contains(&exact);
    is_needed.then_some((Operation::Subscribe, filter))
}

/// Replaces the first unsupported level, and those after it, with `#`. A `+` would not do, because
/// the value of a placeholder may contain slashes.
pub(super) fn covering_filter(text: &str, is_usable: impl Fn(&String) -> bool) -> String {
    let shortened = text.rmatch_indices('/').map(|(slash, _)| format!("{}/#", &text[..slash]));
    let mut candidates = std::iter::once(text.to_owned()).chain(shortened).filter(is_usable);
    candidates.find_map(|text| translate_filter(&text)).unwrap_or_else(|| "#".into())
}
