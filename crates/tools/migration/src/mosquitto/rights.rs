//! Combines the two sources of topic rules. Mosquitto asks the dynamic security plugin first, and
//! the ACL file if the plugin has no decision. go-auth is asked only if there is no ACL file.

use std::collections::{BTreeSet, HashSet};

use sluice_security::{Action, AuthRules, Operation, Rule};

use super::access::Access;
use super::acl::{Acl, Dialect};
use super::dynamic_security::{Client, DynamicSecurity, all_topics};
use crate::widening::DollarRoots;
use crate::{Import, ImportError};

pub(super) struct Rights {
    plugin: Option<DynamicSecurity>,
    acl: Option<Acl>,
}

impl Rights {
    pub(super) fn read(access: &Access, import: &mut Import) -> Result<Self, ImportError> {
        let plugin_file = access.dynamic_security_file.as_deref();
        Ok(Self {
            plugin: plugin_file.map(|path| DynamicSecurity::read(path, import)).transpose()?,
            acl: match (&access.acl_file, &access.go_auth) {
                (Some(file), _) => Some(Acl::read(file, Dialect::Mosquitto, import)?),
                (None, Some(plugin)) => plugin.acl(import)?,
                (None, None) => None,
            },
        })
    }

    pub(super) fn acl(&self) -> Option<&Acl> {
        self.acl.as_ref()
    }

    pub(super) fn are_restricted(&self) -> bool {
        self.plugin.is_some() || self.acl.is_some()
    }

    pub(super) fn plugin_clients(&self) -> impl Iterator<Item = &Client> {
        self.plugin.iter().flat_map(DynamicSecurity::clients)
    }

    /// The users who have rules of their own.
    pub(super) fn users(&self) -> BTreeSet<&str> {
        let in_plugin = self.plugin_clients().map(|client| client.username.as_str());
        in_plugin.chain(self.acl.iter().flat_map(Acl::users)).collect()
    }

    pub(super) fn of_user(&self, name: &str) -> AuthRules {
        self.combine(Some(name), self.acl.as_ref().map(|acl| acl.rules_of(name)))
    }

    pub(super) fn of_anonymous_clients(&self) -> AuthRules {
        self.combine(None, self.acl.as_ref().map(Acl::anonymous_rules))
    }

    /// The rules of users who have none of their own. `name` is usually a placeholder.
    pub(super) fn of_other_users(&self, name: &str) -> AuthRules {
        self.acl.as_ref().map_or_else(|| self.without_rules(), |acl| acl.patterns_for(name))
    }

    fn without_rules(&self) -> AuthRules {
        AuthRules { rules: self.are_restricted().then(Vec::new), ..AuthRules::default() }
    }

    fn combine(&self, username: Option<&str>, from_acl: Option<AuthRules>) -> AuthRules {
        if self.plugin.as_ref().is_some_and(|plugin| plugin.is_ambiguous(username)) {
            return self.without_rules();
        }
        let Some(mut rules) = self.plugin.as_ref().and_then(|plugin| plugin.rules_of(username))
        else {
            return from_acl.unwrap_or_else(|| self.without_rules());
        };
        if let Some(from_acl) = from_acl {
            // An ACL file allows every subscription, and checks each message.
            rules.extend(from_acl.rules.into_iter().flatten().flat_map(for_messages));
            let topics = all_topics(&rules);
            rules.extend(
                topics.iter().map(|filter| rule(Action::Allow, Operation::Subscribe, filter)),
            );
        }
        // In the plugin's patterns for subscriptions, a wildcard also matches a level with `$`.
        let rules = rules.into_iter().map(|rule| ((), rule)).collect();
        let is_pattern = |(): &(), rule: &Rule| rule.operation == Operation::Subscribe;
        let rules = DollarRoots::default().extend_denials(rules, is_pattern);
        let rules = rules.into_iter().map(|((), rule)| rule).collect();
        AuthRules { rules: Some(with_receive_rules_first(rules)), ..AuthRules::default() }
    }
}

fn rule(action: Action, operation: Operation, filter: &str) -> Rule {
    Rule { action, operation, filter: filter.into() }
}

/// Limits a rule of the ACL file to publishing and receiving.
fn for_messages(Rule { action, operation, filter }: Rule) -> impl Iterator<Item = Rule> {
    let publish = (operation != Operation::Subscribe).then_some(Operation::Publish);
    let receive = (operation != Operation::Publish).then_some(Operation::Receive);
    publish.into_iter().chain(receive).map(move |operation| rule(action, operation, &filter))
}

/// In Sluice, a rule for subscribing also applies to each message. In Mosquitto it does not, so the
/// rules for receiving must decide on every topic before it.
fn with_receive_rules_first(rules: Vec<Rule>) -> Vec<Rule> {
    let (mut receive, others): (Vec<_>, Vec<_>) =
        rules.into_iter().partition(|rule| rule.operation == Operation::Receive);
    for filter in all_topics(&others).iter().map(String::as_str).chain(["$SYS/#"]) {
        if !receive.iter().any(|rule| rule.filter == filter) {
            receive.push(rule(Action::Deny, Operation::Receive, filter));
        }
    }
    // Several roles often have the same rule, and the number of rules is limited.
    let mut seen = HashSet::new();
    receive.into_iter().chain(others).filter(|rule| seen.insert(rule.clone())).collect()
}
