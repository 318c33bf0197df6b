//! Reads the ACL file, and translates it to the topic rules of Sluice.

use std::collections::BTreeMap;
use std::path::Path;

use sluice_security::{Action, AuthRules, Operation, Rule};

use super::acl_entry::{AclEntry, Permission};
use super::go_auth_rules;
use super::narrowing::{shared_denial, usable_filter};
use crate::widening::DollarRoots;
use crate::{Import, ImportError, read_text};

/// A regular expression that allows every subscription with a wildcard. It allows no messages,
/// because topic names cannot contain wildcards.
///
/// Mosquitto accepts a subscription to `#` from a client that may read only some topics, and checks
/// each message against the ACL. With this expression, Sluice does the same.
const FILTERS_WITH_WILDCARDS: &str = ".*[+#].*";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Dialect {
    Mosquitto,
    GoAuth,
    AuthPlug,
}

#[derive(Debug)]
pub(super) struct Acl {
    dialect: Dialect,
    /// For clients without a user name.
    anonymous: Vec<AclEntry>,
    pub(super) users: BTreeMap<String, Vec<AclEntry>>,
    /// The `pattern` lines, which apply to all clients. They can contain the placeholders `%u` and
    /// `%c`.
    pub(super) patterns: Vec<AclEntry>,
}

impl Acl {
    pub(super) fn new(dialect: Dialect) -> Self {
        Self { dialect, anonymous: Vec::new(), users: BTreeMap::new(), patterns: Vec::new() }
    }

    /// An unusable filter costs only its line. A wrong keyword is an error, as in Mosquitto: the
    /// line may have been meant to start the section of another user.
    pub(super) fn read(
        path: &Path,
        dialect: Dialect,
        import: &mut Import,
    ) -> Result<Self, ImportError> {
        let mut acl = Self::new(dialect);
        let mut user = None;
        for (line, text) in (1..).zip(read_text(path)?.lines()) {
            let location = || format!("{}:{line}", path.display());
            let report = |effect| import.stops.push(format!("{}: {effect}", location()));
            let added = acl.add(text, &mut user, report);
            let shared =
                added.map_err(|problem| ImportError::Line { path: path.into(), line, problem })?;
            import.lifted_denials.extend(shared.map(|filter| shared_denial(&location(), filter)));
        }
        if dialect == Dialect::GoAuth {
            acl.extend_denials();
        }
        Ok(acl)
    }

    /// In go-auth, a wildcard also denies the topics that start with `$`.
    fn extend_denials(&mut self) {
        let is_denial = |entry: &&AclEntry| entry.permission == Permission::Deny;
        let mut roots = DollarRoots::default();
        let entries = self.users.values().flatten().chain(&self.patterns);
        entries.filter(|entry| !is_denial(entry)).for_each(|entry| roots.add(&entry.filter));
        for list in self.users.values_mut().chain([&mut self.patterns]) {
            let denials = list.iter().filter(is_denial);
            let copies = Vec::from_iter(denials.flat_map(|entry| roots.copies_of(&entry.filter)));
            let permission = Permission::Deny;
            list.extend(copies.into_iter().map(|filter| AclEntry { permission, filter }));
        }
    }

    /// Adds one line. `user` is the name in the last `user` line. Returns the filter if the line
    /// denies shared subscriptions, and is left out.
    fn add<'a>(
        &mut self,
        line: &'a str,
        user: &mut Option<String>,
        mut report: impl FnMut(String),
    ) -> Result<Option<&'a str>, String> {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            return Ok(None);
        }
        let (key, value) = line.split_once([' ', '\t']).unwrap_or((line, ""));
        let entries = match (key, user.as_ref()) {
            ("user" | "topic" | "pattern", _) if value.is_empty() => {
                return Err(format!("{key} has no value"));
            }
            ("user", _) => {
                self.users.entry(user.insert(value.trim().into()).clone()).or_default();
                return Ok(None);
            }
            ("topic", Some(name)) => self.users.entry(name.clone()).or_default(),
            ("topic", None) if self.dialect == Dialect::Mosquitto => &mut self.anonymous,
            ("topic" | "pattern", _) => &mut self.patterns,
            _ => return Err(format!("expected user, topic or pattern, but found {key:?}")),
        };
        let words: Vec<&str> = value.split_whitespace().collect();
        let (permission, filter) = match (self.dialect, &words[..]) {
            (Dialect::AuthPlug, ["read", filter, ..]) => {
                (Permission::Allow(Operation::Subscribe), *filter)
            }
            (Dialect::AuthPlug, ["write", filter, ..]) => {
                (Permission::Allow(Operation::Publish), *filter)
            }
            (Dialect::AuthPlug, [word, _, ..]) => {
                report(format!("auth-plug takes {word} for the topic, and ignores the rest"));
                (Permission::Allow(Operation::All), *word)
            }
            _ => parse_entry(value.trim(), self.dialect, &mut report)?,
        };
        let denies = permission == Permission::Deny;
        if filter.starts_with("$share/") {
            // The topics of messages never have this prefix, and only go-auth checks subscriptions.
            return Ok((denies && self.dialect == Dialect::GoAuth).then_some(filter));
        }
        let filter = usable_filter(filter, denies, report);
        entries.extend(filter.map(|filter| AclEntry { permission, filter }));
        Ok(None)
    }

    pub(super) fn users(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    /// The rules of clients without a user name. Patterns with `%u` do not apply to them.
    pub(super) fn anonymous_rules(&self) -> AuthRules {
        let patterns = self.patterns.iter().filter(|entry| !entry.filter.contains("%u"));
        mosquitto_rules(&self.anonymous, &patterns.cloned().collect::<Vec<_>>(), "")
    }

    pub(super) fn rules_of(&self, username: &str) -> AuthRules {
        let own = self.users.get(username).map(Vec::as_slice).unwrap_or_default();
        self.rules(own, Some(username).filter(|name| !name.contains("${")))
    }

    /// The rules of a user who has no section in the file. `username` can be a placeholder such
    /// as `${cn}`.
    pub(super) fn patterns_for(&self, username: &str) -> AuthRules {
        self.rules(&[], Some(username))
    }

    /// `username` is `None` if Sluice would mistake it for a placeholder. Such a name gets what
    /// Mosquitto gives a name with wildcards: no patterns, and nothing at all from a plugin.
    fn rules(&self, own: &[AclEntry], username: Option<&str>) -> AuthRules {
        match (self.dialect, username.filter(|name| !name.contains(['+', '#']))) {
            (Dialect::Mosquitto, Some(name)) => mosquitto_rules(own, &self.patterns, name),
            (Dialect::Mosquitto, None) => mosquitto_rules(own, &[], ""),
            (Dialect::GoAuth, Some(name)) => go_auth_rules::rules_of(own, &self.patterns, name),
            // The plugin fills in all placeholders, and denies everything to a name with a slash.
            (Dialect::AuthPlug, Some(name)) if !name.contains('/') => {
                mosquitto_rules(&[], &[own, &self.patterns].concat(), name)
            }
            (Dialect::GoAuth | Dialect::AuthPlug, _) => {
                AuthRules { rules: Some(Vec::new()), ..AuthRules::default() }
            }
        }
    }
}

/// In both brokers, the first matching rule wins, and everything else is denied. Mosquitto checks
/// the user's entries before the patterns, and within each of these groups, it checks `deny` first.
fn mosquitto_rules(own: &[AclEntry], patterns: &[AclEntry], username: &str) -> AuthRules {
    let patterns = denials_first(patterns).map(|entry| entry.filled(username));
    let rule = |AclEntry { permission, filter }| match permission {
        Permission::Deny => Some(Rule { action: Action::Deny, operation: Operation::All, filter }),
        Permission::Allow(operation) => Some(Rule { action: Action::Allow, operation, filter }),
        Permission::OnlySubscribe => None,
    };
    AuthRules {
        publish: None,
        subscribe: Some(vec![FILTERS_WITH_WILDCARDS.to_owned()]),
        rules: Some(denials_first(own).cloned().chain(patterns).filter_map(rule).collect()),
    }
}

fn denials_first(entries: &[AclEntry]) -> impl Iterator<Item = &AclEntry> {
    let denials = entries.iter().filter(|entry| entry.permission == Permission::Deny);
    denials.chain(entries.iter().filter(|entry| entry.permission != Permission::Deny))
}

/// Parses `[read|write|readwrite|deny] FILTER`.
fn parse_entry(
    text: &str,
    dialect: Dialect,
    report: impl FnOnce(String),
) -> Result<(Permission, &str), String> {
    // Mosquitto takes these for topics that it allows, but their author meant to deny something.
    if let Some(filter) = text.strip_prefix("deny\t").or((text == "deny").then_some("#")) {
        let filter = filter.trim();
        report(format!(
            "the clients of this rule are denied {filter}, although Mosquitto needs a space and a \
             topic after deny; to deny nothing, delete the line"
        ));
        return Ok((Permission::Deny, filter));
    }
    let (permission, filter) = match text.split_once(' ') {
        None => (Permission::Allow(Operation::All), text),
        Some(("read", filter)) => (Permission::Allow(Operation::Subscribe), filter),
        Some(("write", filter)) => (Permission::Allow(Operation::Publish), filter),
        Some(("readwrite", filter)) => (Permission::Allow(Operation::All), filter),
        Some(("deny", filter)) => (Permission::Deny, filter),
        Some(("subscribe", filter)) if dialect == Dialect::GoAuth => {
            (Permission::OnlySubscribe, filter)
        }
        Some((other, _)) => {
            return Err(format!("expected read, write, readwrite or deny, but found {other:?}"));
        }
    };
    Ok((permission, filter.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Acl, String> {
        let (mut acl, mut user) = (Acl::new(Dialect::Mosquitto), None);
        text.lines().try_for_each(|line| acl.add(line, &mut user, drop).map(drop)).map(|()| acl)
    }

    fn rules(acl: &Acl, username: &str) -> Vec<(Action, Operation, String)> {
        let rules = acl.rules_of(username).rules.expect("there are rules");
        rules.into_iter().map(|rule| (rule.action, rule.operation, rule.filter)).collect()
    }

    #[test]
    fn lines_may_be_indented() {
        let acl = parse("user a\n  topic a/#\n").expect("the file is valid");
        assert_eq!(rules(&acl, "a"), [(Action::Allow, Operation::All, "a/#".to_owned())]);
    }

    #[test]
    fn rules_are_translated_in_the_order_that_mosquitto_checks_them() {
        let acl = parse(
            "topic read public/#\n# comment\n\nuser a\ntopic a/#\ntopic deny a/b\n\
             pattern write %u/%c\npattern deny x\nuser b c\ntopic write  b d\n",
        );
        let acl = acl.expect("the file is valid");
        use Action::{Allow, Deny};
        use Operation::{All, Publish};
        let expected = [
            (Deny, All, "a/b"),
            (Allow, All, "a/#"),
            (Deny, All, "x"),
            (Allow, Publish, "a/${clientId}"),
        ];
        assert_eq!(rules(&acl, "a"), expected.map(|(a, o, f)| (a, o, f.to_owned())));
        assert_eq!(rules(&acl, "b c")[0], (Allow, Publish, "b d".to_owned()));
        // Other users get only the patterns, and none at all if their name contains a wildcard.
        assert_eq!(rules(&acl, "z")[1].2, "z/${clientId}");
        assert_eq!(rules(&acl, "+"), []);
        assert_eq!(acl.rules_of("a").invalid_reason(), None);
    }

    #[test]
    fn invalid_lines_are_refused() {
        for (line, expected) in [
            ("topic", "topic has no value"),
            ("user", "user has no value"),
            ("topics a", "expected user, topic or pattern"),
            ("topic reed a", "expected read, write, readwrite or deny"),
        ] {
            let error = parse(line).expect_err("the line is invalid");
            assert!(error.contains(expected), "{line}: {error}");
        }
    }

    /// Mosquitto reads `${…}` literally, but Sluice would expand it, for example to the client ID.
    #[test]
    fn literal_text_does_not_become_a_placeholder() {
        let acl = parse("pattern u/%u/#").expect("the file is valid");
        assert_eq!(rules(&acl, "${clientId}"), []);
        let acl = parse("pattern a/${clientId}").expect("only the line is skipped");
        assert_eq!(rules(&acl, "a"), []);
    }

    #[test]
    fn anonymous_clients_get_their_topics_and_the_patterns_without_a_user_name() {
        let acl = parse("topic #\ntopic deny secret/#\npattern %u\npattern %c\nuser a\ntopic a");
        let rules = acl.expect("the file is valid").anonymous_rules().rules.into_iter().flatten();
        assert_eq!(
            rules.map(|rule| rule.filter).collect::<Vec<_>>(),
            ["secret/#", "#", "${clientId}"]
        );
    }

    #[test]
    fn a_damaged_denial_still_denies() {
        for (line, filter) in
            [("topic deny", "#"), ("pattern deny ", "#"), ("topic deny\t a b/#", "a b/#")]
        {
            let acl = parse(&format!("user a\n{line}")).expect(line);
            assert_eq!(rules(&acl, "a"), [(Action::Deny, Operation::All, filter.to_owned())]);
        }
    }
}
