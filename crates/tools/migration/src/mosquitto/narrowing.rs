//! Replaces topic rules that Sluice cannot apply with rules that allow no more than they did.

use sluice_security::{Action, AuthRules, Operation, Rule};

use crate::widening::covering_filter;

/// Mosquitto reads `${…}` literally, but Sluice would read it as a placeholder.
fn problem(filter: &str) -> Option<String> {
    if filter.contains("${") {
        return Some("Sluice would read `${` as a placeholder".into());
    }
    Rule { action: Action::Allow, operation: Operation::All, filter: filter.into() }
        .invalid_reason()
}

/// Returns a filter of Mosquitto if Sluice can use it. Otherwise, it calls `report`, and returns
/// nothing for a rule that allows, and a wider filter for a rule that denies any topic.
pub(super) fn usable_filter(
    filter: &str,
    denies: bool,
    report: impl FnOnce(String),
) -> Option<String> {
    let Some(reason) = problem(filter) else { return Some(filter.into()) };
    if !denies {
        report(format!("the clients of this rule cannot use its topics: {reason}"));
        return None;
    }
    let wider = covering_filter(filter, |wider| problem(wider).is_none().then(|| wider.into()));
    report(format!("the clients of this rule are denied all of {wider}: {reason}"));
    Some(wider)
}

/// Sluice's rules do not tell a shared subscription from a plain one.
pub(super) fn shared_denial(location: &str, filter: &str) -> String {
    format!(
        "{location}: the rule denies only the shared subscriptions {filter}; in a copy of the file, \
         deny the filter without $share/GROUP/, or delete the rule"
    )
}

/// Keeps as many rules as a credential can hold. The first match decides, and no match denies, so
/// removing rules from the end allows nothing new.
pub(super) fn fit(rules: &mut AuthRules, name: &str, stops: &mut Vec<String>) {
    let Some(reason) = rules.unstorable_reason() else { return };
    let all = rules.rules.take().unwrap_or_default();
    // The regular expressions come last, so they could allow what a removed rule has denied.
    let first =
        |count: usize| AuthRules { rules: Some(all[..count].into()), ..AuthRules::default() };
    let counts: Vec<usize> = (1..=all.len()).collect();
    let kept = counts.partition_point(|count| first(*count).unstorable_reason().is_none());
    *rules = first(kept);
    stops.push(format!(
        "user {name:?} can use only the topics and filters of the first {kept} of its {} rules: \
         {reason}",
        all.len()
    ));
}
