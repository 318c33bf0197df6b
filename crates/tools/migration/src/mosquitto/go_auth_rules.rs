//! Translates go-auth's ACL file. It looks like Mosquitto's, but has another meaning:
//!
//! * The topics before the first `user` line apply to all users, like patterns.
//! * Any denial wins, even that of a pattern over a user's own rule.
//! * A subscription needs a rule that covers its filter.
//! * `#` also matches topics that start with `$`.

use sluice_security::{Action, AuthRules, Operation, Rule};

use super::acl_entry::{AclEntry, Permission};

const DOLLAR_TOPICS: &str = r"\$.*";

/// `username` replaces `%u`, and can be a placeholder.
pub(super) fn rules_of(own: &[AclEntry], patterns: &[AclEntry], username: &str) -> AuthRules {
    let shared = patterns.iter().map(|entry| entry.filled(username));
    let entries: Vec<AclEntry> = own.iter().cloned().chain(shared).collect();
    let filters = |permission| {
        let matching = entries.iter().filter(move |entry| entry.permission == permission);
        matching.map(|entry| entry.filter.as_str())
    };
    let has_all = |permission| filters(permission).any(|filter| filter == "#");
    let [read, write, both] =
        [Operation::Subscribe, Operation::Publish, Operation::All].map(Permission::Allow);
    let mut rules = Vec::new();
    let mut add = |action, operation, filter: &str| {
        rules.push(Rule { action, operation, filter: filter.into() });
    };
    filters(Permission::Deny).for_each(|filter| add(Action::Deny, Operation::All, filter));
    // `read` permits every subscription that it covers, except this one.
    if has_all(read) && !has_all(both) && !has_all(Permission::OnlySubscribe) {
        add(Action::Deny, Operation::SubscribeLiteral, "#");
    }
    for operation in [Operation::All, Operation::Publish, Operation::Subscribe] {
        filters(Permission::Allow(operation))
            .for_each(|filter| add(Action::Allow, operation, filter));
    }
    for filter in filters(Permission::OnlySubscribe) {
        add(Action::Deny, Operation::Receive, filter);
        add(Action::Allow, Operation::Subscribe, filter);
    }
    // For the plugin, `+` also covers the `#` of a subscription.
    let subscribable = [read, both, Permission::OnlySubscribe].into_iter().flat_map(filters);
    for parent in subscribable.filter_map(|filter| filter.strip_suffix("/+")) {
        add(Action::Allow, Operation::SubscribeLiteral, &format!("{parent}/#"));
    }
    // In Sluice, such a denial would not cover the topics that start with `$`.
    let has_wide_denial = filters(Permission::Deny).any(|filter| filter.starts_with(['+', '#']));
    let dollar_topics = |permission| {
        let are_allowed = !has_wide_denial && (has_all(permission) || has_all(both));
        are_allowed.then(|| vec![DOLLAR_TOPICS.to_owned()])
    };
    AuthRules { publish: dollar_topics(write), subscribe: dollar_topics(read), rules: Some(rules) }
}
