//! Reads the ACL file, and translates it to the topic rules of Sluice.

use std::collections::BTreeMap;
use std::path::Path;

use sluice_mqtt::TopicFilter;
use sluice_security::{Action, AuthRules, Operation, Rule};

use crate::{ImportError, read_text};

/// A regular expression that allows every subscription with a wildcard. It allows no messages,
/// because topic names cannot contain wildcards.
///
/// Mosquitto accepts a subscription to `#` from a client that may read only some topics, and checks
/// each message against the ACL. With this expression, Sluice does the same.
const FILTERS_WITH_WILDCARDS: &str = ".*[+#].*";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Permission {
    Deny,
    Allow(Operation),
}

#[derive(Clone, Debug)]
struct AclEntry {
    permission: Permission,
    filter: String,
}

#[derive(Debug, Default)]
pub(super) struct Acl {
    /// For clients without a user name.
    anonymous: Vec<AclEntry>,
    users: BTreeMap<String, Vec<AclEntry>>,
    /// The `pattern` lines, which apply to all clients. They can contain the placeholders `%u` and
    /// `%c`.
    patterns: Vec<AclEntry>,
}

impl Acl {
    pub(super) fn read(path: &Path) -> Result<Self, ImportError> {
        let mut acl = Self::default();
        let mut user = None;
        for (index, line) in read_text(path)?.lines().enumerate() {
            acl.add(line, &mut user).map_err(|problem| ImportError::Line {
                path: path.into(),
                line: index + 1,
                problem,
            })?;
        }
        Ok(acl)
    }

    /// Adds one line. `user` is the name in the last `user` line.
    fn add(&mut self, line: &str, user: &mut Option<String>) -> Result<(), String> {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            return Ok(());
        }
        let (key, value) = line.split_once(' ').unwrap_or((line, ""));
        match (key, value.trim()) {
            ("user" | "topic" | "pattern", "") => Err(format!("{key} has no value")),
            ("user", name) => {
                self.users.entry(name.to_owned()).or_default();
                *user = Some(name.to_owned());
                Ok(())
            }
            ("topic", value) => {
                let entry = AclEntry::parse(value)?;
                match user {
                    Some(name) => self.users.entry(name.clone()).or_default().push(entry),
                    None => self.anonymous.push(entry),
                }
                Ok(())
            }
            ("pattern", value) => {
                self.patterns.push(AclEntry::parse(value)?);
                Ok(())
            }
            _ => Err(format!("expected user, topic or pattern, but found {key:?}")),
        }
    }

    pub(super) fn users(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    /// The rules of clients without a user name. Patterns with `%u` do not apply to them.
    pub(super) fn anonymous_rules(&self) -> AuthRules {
        let patterns = self.patterns.iter().filter(|entry| !entry.filter.contains("%u"));
        Self::rules(&self.anonymous, &patterns.cloned().collect::<Vec<_>>(), "")
    }

    /// The rules of one user. In both brokers, the first matching rule wins, and everything else is
    /// denied. Mosquitto checks the user's entries before the patterns, and within each of these
    /// groups, it checks `deny` first.
    pub(super) fn rules_of(&self, username: &str) -> AuthRules {
        let user_entries = self.users.get(username).map(Vec::as_slice).unwrap_or_default();
        // Skip the patterns if `%u` would insert `${`, which Sluice would read as a placeholder.
        let patterns = if username.contains("${") { &[] } else { &self.patterns[..] };
        Self::rules(user_entries, patterns, username)
    }

    /// The rules of a user who has no section in the file. `username` can be a placeholder such
    /// as `${cn}`.
    pub(super) fn patterns_for(&self, username: &str) -> AuthRules {
        Self::rules(&[], &self.patterns, username)
    }

    fn rules(user_entries: &[AclEntry], patterns: &[AclEntry], username: &str) -> AuthRules {
        // Mosquitto ignores patterns if the user name contains `+` or `#`, which would act as
        // wildcards.
        let patterns = if username.contains(['+', '#']) { &[] } else { patterns };
        // Replace `%c` before `%u`, so that a `%c` in the user name is left unchanged.
        let fill = |filter: &str| filter.replace("%c", "${clientId}").replace("%u", username);
        let user_entries =
            denials_first(user_entries).map(|entry| entry.rule(entry.filter.clone()));
        let patterns = denials_first(patterns).map(|entry| entry.rule(fill(&entry.filter)));
        // Mosquitto compares the entries with the topics of messages, which never have this prefix.
        let rules = user_entries.chain(patterns).filter(|rule| !rule.filter.starts_with("$share/"));
        AuthRules {
            publish: None,
            subscribe: Some(vec![FILTERS_WITH_WILDCARDS.to_owned()]),
            rules: Some(rules.collect()),
        }
    }
}

fn denials_first(entries: &[AclEntry]) -> impl Iterator<Item = &AclEntry> {
    let denials = entries.iter().filter(|entry| entry.permission == Permission::Deny);
    denials.chain(entries.iter().filter(|entry| entry.permission != Permission::Deny))
}

impl AclEntry {
    /// Parses `[read|write|readwrite|deny] FILTER`.
    fn parse(text: &str) -> Result<Self, String> {
        let (permission, filter) = match text.split_once(' ') {
            // Mosquitto would allow a topic with this name, and deny nothing.
            None if text.split_whitespace().next() == Some("deny") => {
                return Err("expected a space and a topic after deny".into());
            }
            None => (Permission::Allow(Operation::All), text),
            Some(("read", filter)) => (Permission::Allow(Operation::Subscribe), filter),
            Some(("write", filter)) => (Permission::Allow(Operation::Publish), filter),
            Some(("readwrite", filter)) => (Permission::Allow(Operation::All), filter),
            Some(("deny", filter)) => (Permission::Deny, filter),
            Some((other, _)) => {
                return Err(format!(
                    "expected read, write, readwrite or deny, but found {other:?}"
                ));
            }
        };
        let filter = filter.trim().to_owned();
        if filter.contains("${") {
            return Err(format!(
                "Sluice would read the `${{` in {filter:?} as a placeholder; remove this line from \
                 a copy of the file, and import the copy"
            ));
        }
        match TopicFilter::new(&filter) {
            Err(error) if !filter.starts_with("$share/") => Err(format!("{filter:?} {error}")),
            Ok(_) | Err(_) => Ok(Self { permission, filter }),
        }
    }

    fn rule(&self, filter: String) -> Rule {
        match self.permission {
            Permission::Deny => Rule { action: Action::Deny, operation: Operation::All, filter },
            Permission::Allow(operation) => Rule { action: Action::Allow, operation, filter },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Acl, String> {
        let (mut acl, mut user) = (Acl::default(), None);
        text.lines().try_for_each(|line| acl.add(line, &mut user)).map(|()| acl)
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
            ("topic read a/#/b", "a/#/b"),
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
        let error = parse("topic a/${clientId}").expect_err("the line is refused");
        assert!(error.contains("placeholder"), "{error}");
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
    fn a_denial_without_a_topic_is_an_error() {
        for line in ["topic deny", "pattern deny ", "topic deny\tsecret/#"] {
            assert!(Acl::default().add(line, &mut None).is_err(), "{line}");
        }
    }
}
