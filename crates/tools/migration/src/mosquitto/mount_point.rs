//! Adapts topic rules to a listener's `mount_point`. Mosquitto checks a topic with this prefix, and
//! Sluice without it.

use sluice_security::{Action, AuthRules, Operation, Rule};

/// Keeps the part of each rule that is below `prefix`, which is empty or ends with a slash.
pub(super) fn remove_prefix(rules: &mut AuthRules, prefix: &str, stops: &mut Vec<String>) {
    let Some(rules) = rules.rules.as_mut().filter(|_| !prefix.is_empty()) else { return };
    rules.retain_mut(|rule| {
        let Some((rest, is_conditional)) = below(rule, prefix) else { return false };
        let denies = rule.action == Action::Deny;
        // Without the prefix, the wildcards of earlier denials would not cover such a topic.
        let evades_denials = !denies && rest.starts_with('$') && !rest.starts_with("${");
        let is_exact = !is_conditional && !evades_denials;
        if !is_exact {
            let effect = if denies { "denies its topics to all" } else { "allows nothing to" };
            let filter = &rule.filter;
            stops.push(format!("mount_point {prefix}: the rule for {filter} {effect} its clients"));
        }
        rule.filter = rest;
        (is_exact || denies) && rule.invalid_reason().is_none()
    });
}

/// Returns the rest of the rule's filter, and whether a placeholder has to match the prefix.
fn below(rule: &Rule, prefix: &str) -> Option<(String, bool)> {
    let has_wildcards = rule.operation != Operation::SubscribeLiteral;
    let (mut rest, mut is_conditional) = (rule.filter.as_str(), false);
    for expected in prefix.split_terminator('/') {
        if has_wildcards && rest == "#" {
            break;
        }
        let (level, later) = rest.split_once('/')?;
        if level.split_once("${").is_some_and(|(start, _)| expected.starts_with(start)) {
            is_conditional = true;
        } else if !(level == expected || (has_wildcards && level == "+")) {
            return None;
        }
        rest = later;
    }
    Some((rest.to_owned(), is_conditional))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_keeps_only_its_topics_below_the_prefix() {
        use Action::{Allow, Deny};
        use Operation::{All, SubscribeLiteral};
        for (action, operation, filter, expected, reports) in [
            (Allow, All, "a/b/${clientId}/+", Some("${clientId}/+"), 0),
            (Allow, All, "+/b/c", Some("c"), 0),
            (Deny, All, "a/#", Some("#"), 0),
            (Allow, All, "a/b", None, 0),
            (Allow, All, "a/b/", None, 0),
            (Allow, All, "a/bc/#", None, 0),
            (Allow, SubscribeLiteral, "a/#", None, 0),
            (Allow, SubscribeLiteral, "a/b/#", Some("#"), 0),
            (Allow, All, "a/${clientId}/c", None, 1),
            (Deny, All, "a/${clientId}/c", Some("c"), 1),
            (Allow, All, "a/b/$SYS/#", None, 1),
        ] {
            let rule = Rule { action, operation, filter: filter.into() };
            let mut rules = AuthRules { rules: Some(vec![rule]), ..AuthRules::default() };
            let mut stops = Vec::new();
            remove_prefix(&mut rules, "a/b/", &mut stops);
            let kept = rules.rules.iter().flatten().next().map(|rule| rule.filter.as_str());
            assert_eq!((kept, stops.len()), (expected, reports), "{filter}");
        }
    }
}
