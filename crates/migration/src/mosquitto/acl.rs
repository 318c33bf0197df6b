//! Reads the ACL file, and translates it to the topic rules of Sluice.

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

#[derive(Debug)]
struct AclEntry {
    permission: Permission,
    filter: String,
}

#[derive(Debug, Default)]
pub(super) struct Acl {
    /// For clients without a user name.
    anonymous: Vec<AclEntry>,
    /// Each user name with its entries, in order of first appearance.
    users: Vec<(String, Vec<AclEntry>)>,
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

    /// Adds one line. `user` is the index in `users` of the user named by the last `user` line.
    fn add(&mut self, line: &str, user: &mut Option<usize>) -> Result<(), String> {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            return Ok(());
        }
        let (key, value) = line.split_once(' ').unwrap_or((line, ""));
        match (key, value.trim()) {
            ("user" | "topic" | "pattern", "") => Err(format!("{key} has no value")),
            ("user", name) => {
                *user = Some(self.find_or_add_user(name));
                Ok(())
            }
            ("topic", value) => {
                let entry = AclEntry::parse(value)?;
                match user {
                    Some(index) => self.users[*index].1.push(entry),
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

    fn find_or_add_user(&mut self, name: &str) -> usize {
        let known = self.users.iter().position(|(known, _)| known == name);
        known.unwrap_or_else(|| {
            self.users.push((name.to_owned(), Vec::new()));
            self.users.len() - 1
        })
    }

    pub(super) fn users(&self) -> impl Iterator<Item = &str> {
        self.users.iter().map(|(name, _)| name.as_str())
    }

    /// Whether the `topic` lines restrict the topics that clients without a user name may use.
    pub(super) fn restricts_anonymous_clients(&self) -> bool {
        let allows_all = |entry: &AclEntry| {
            entry.filter == "#" && entry.permission == Permission::Allow(Operation::All)
        };
        let is_denial = |entry: &AclEntry| entry.permission == Permission::Deny;
        self.anonymous.iter().any(is_denial) || !self.anonymous.iter().any(allows_all)
    }

    /// Whether a rule contains the client ID placeholder, `%c`.
    pub(super) fn has_client_id_rules(&self) -> bool {
        self.patterns.iter().any(|entry| entry.filter.contains("%c"))
    }

    /// The rules of one user. In both brokers, the first matching rule wins, and everything else is
    /// denied. Mosquitto checks the user's entries before the patterns, and within each of these
    /// groups, it checks `deny` first.
    pub(super) fn rules_of(&self, username: &str) -> AuthRules {
        let user_entries = self.users.iter().find(|(name, _)| name == username);
        let user_entries = user_entries.map(|(_, entries)| &entries[..]).unwrap_or_default();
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
        AuthRules {
            publish: None,
            subscribe: Some(vec![FILTERS_WITH_WILDCARDS.to_owned()]),
            rules: Some(user_entries.chain(patterns).collect()),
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
            Ok(_) => Ok(Self { permission, filter }),
            Err(error) => Err(format!("{filter:?} {error}")),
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
        assert!(acl.restricts_anonymous_clients() && acl.has_client_id_rules());
        let open = parse("topic readwrite #").expect("the file is valid");
        assert!(!open.restricts_anonymous_clients() && !open.has_client_id_rules());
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
    fn a_denial_restricts_anonymous_clients() {
        let acl = parse("topic readwrite #\ntopic deny secret/#").expect("the file is valid");
        assert!(acl.restricts_anonymous_clients());
    }

    #[test]
    fn a_denial_without_a_topic_is_an_error() {
        for line in ["topic deny", "pattern deny ", "topic deny\tsecret/#"] {
            assert!(Acl::default().add(line, &mut None).is_err(), "{line}");
        }
    }
}
