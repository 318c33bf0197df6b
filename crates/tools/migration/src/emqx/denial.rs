//! Replaces a deny rule that Sluice cannot apply exactly with one that denies at least as much.
//! Skipping the rule would give clients more access than they had.

use sluice_security::{Action, Operation, Rule};

use super::rule_fields::{exact_text, fields, filter, literal_filter, operation, translate_filter};
use super::term::Term;
use crate::widening::covering_filter;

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
    let Some(exact) = exact_text(topic) else {
        return Some((operation, without_placeholders(&text, &[])));
    };
    // With `eq`, a placeholder is plain text, and only a subscription can equal a wildcard.
    let filter = without_placeholders(&exact, &["${"]);
    match literal_filter(topic) {
        _ if !exact.contains(['+', '#']) => Some((operation, filter)),
        _ if operation == Operation::Publish => None,
        Some(literal) => Some((Operation::SubscribeLiteral, literal)),
        None => Some((Operation::Subscribe, filter)),
    }
}

/// A filter that covers `text`, without these placeholders and those that Sluice lacks.
pub(super) fn without_placeholders(text: &str, placeholders: &[&str]) -> String {
    covering_filter(text, |candidate| {
        translate_filter(candidate).filter(|it| !placeholders.iter().any(|name| it.contains(name)))
    })
}
