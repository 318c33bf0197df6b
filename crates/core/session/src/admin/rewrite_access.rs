//! Checks stored topic rules against a change of the rewrite rules, whether or not a client that
//! uses them has a session.

use std::cell::LazyCell;

use sluice_mqtt::{covers, overlap};
use sluice_rules::{Client, Renaming, RewriteChange};
use sluice_security::{Action, AuthRules, Permissions, PlaceholderValues, as_filter};

/// Fills in a name that is not known. Most expressions accept it as a level.
const NAME: &str = "1";
pub(super) const STAND_IN: Client<'static> =
    Client { id: NAME, username: Some(NAME), address: None };

type Check = fn(&Permissions, &str) -> bool;
const PUBLISH: (&str, Check) = ("publish to", Permissions::may_publish);
const SUBSCRIBE: (&str, Check) = ("subscribe to", Permissions::may_subscribe);
const RECEIVE: (&str, Check) = ("read", Permissions::may_receive);

pub(super) struct StoredRules<'a> {
    rules: &'a AuthRules,
    client: Client<'a>,
    /// For each rule: its action, its text, and a filter for topics that it matches.
    filters: Vec<(Action, &'a str, String)>,
}

impl<'a> StoredRules<'a> {
    pub(super) fn new(
        rules: &'a AuthRules,
        id: Option<&'a str>,
        username: Option<&'a str>,
    ) -> Self {
        let (id, username) = (id.unwrap_or(NAME), username.unwrap_or(NAME));
        let fill = |text: &str| {
            text.replace("${clientId}", id).replace("${username}", username).replace("${cn}", NAME)
        };
        let ordered = rules.rules.iter().flatten();
        let ordered = ordered.map(|it| (it.action, it.filter.as_str(), fill(&it.filter)));
        let patterns = rules.publish.iter().chain(&rules.subscribe).flatten();
        let patterns = patterns.map(|it| (Action::Allow, it.as_str(), fill(&example(it))));
        let client = Client { id, username: Some(username), address: None };
        Self { rules, client, filters: ordered.chain(patterns).collect() }
    }

    /// Returns the first rule that will allow too little or too much, and why. `needs_new`: clients
    /// need permission for the new topics too. `forms` splits a filter into a mount and the rest.
    pub(super) fn obstacle<'b>(
        &'b self,
        change: &RewriteChange,
        needs_new: bool,
        forms: impl Fn(&'b str) -> Vec<(&'b str, &'b str)>,
    ) -> Option<(String, String)> {
        let Client { id: client_id, username, .. } = self.client;
        // This is slow, and most credentials have no affected topic.
        let permissions = LazyCell::new(|| {
            let values = PlaceholderValues { client_id, username, cn: Some(NAME) };
            Permissions::compile(self.rules, &values).ok()
        });
        self.filters.iter().find_map(|(action, text, filter)| {
            let reason = forms(filter).into_iter().find_map(|(prefix, own)| {
                let may = |check: Check, own: &str| {
                    permissions.as_ref().is_some_and(|it| check(it, &format!("{prefix}{own}")))
                };
                match action {
                    Action::Allow if needs_new => self.lost_access(change, prefix, own, may),
                    Action::Allow => None,
                    Action::Deny => self.gained_access(change, prefix, own, may),
                }
            })?;
            Some(((*text).to_owned(), reason))
        })
    }

    fn lost_access(
        &self,
        change: &RewriteChange,
        prefix: &str,
        allowed: &str,
        may: impl Fn(Check, &str) -> bool,
    ) -> Option<String> {
        let mut renamings = change.renamings(allowed, Some(&self.client));
        renamings.retain(|it| !it.to.starts_with('$'));
        let were_denied = LazyCell::new(|| {
            let denials = self.denials(prefix).into_iter();
            Vec::from_iter(denials.flat_map(|it| change.renamings(it, Some(&self.client))))
        });
        renamings.into_iter().find_map(|Renaming { rule, from, to, is_for_topics }| {
            let holes = self.denials(prefix).into_iter();
            let holes = holes.filter(|it| overlap(it, &to) && !covers(it, &to));
            // A denial among the new topics changes nothing if their old ones are denied too.
            let holes = holes.filter(|it| !were_denied.iter().any(|old| covers(&old.to, it)));
            let mut new_topics = [to.as_str()].into_iter().chain(holes);
            let checks = [PUBLISH, SUBSCRIBE];
            new_topics.find_map(|new| {
                let mut checks = checks[usize::from(!is_for_topics)..].iter();
                let (verb, _) = checks.find(|(_, it)| may(*it, &from) && !may(*it, new))?;
                Some(format!(
                    "under {rule}, its clients may need to {verb} {prefix}{new}, which it denies"
                ))
            })
        })
    }

    fn gained_access(
        &self,
        change: &RewriteChange,
        prefix: &str,
        denied: &str,
        may: impl Fn(Check, &str) -> bool,
    ) -> Option<String> {
        // Saves listing all denials for each of them.
        if change.escapes(denied, &[], Some(&self.client)).is_empty() {
            return None;
        }
        let escapes = change.escapes(denied, &self.denials(prefix), Some(&self.client));
        escapes.into_iter().find_map(|(cause, to)| {
            let mut checks = [RECEIVE, PUBLISH].into_iter();
            let (verb, _) = checks.find(|(_, it)| !may(*it, denied) && may(*it, &to))?;
            Some(format!("{cause} to {prefix}{to}, which its clients may {verb}"))
        })
    }

    fn denials(&self, prefix: &str) -> Vec<&str> {
        let denials = self.filters.iter().filter(|(action, ..)| *action == Action::Deny);
        denials.filter_map(|(_, _, filter)| below(filter, prefix)).collect()
    }
}

/// The part of a filter that applies to the topics in a mount.
pub(super) fn below<'a>(filter: &'a str, prefix: &str) -> Option<&'a str> {
    filter.strip_prefix(prefix).or_else(|| {
        prefix.strip_suffix('/')?.split('/').try_fold(filter, |rest, level| {
            let Some((first, rest)) = rest.split_once('/') else {
                return (rest == "#").then_some(rest);
            };
            (first == "+" || first == level).then_some(rest)
        })
    })
}

/// Guesses a filter for typical topics of a regular expression. A wrong guess causes no warning,
/// because the permissions must confirm it.
fn example(pattern: &str) -> String {
    as_filter(pattern).unwrap_or_else(|| {
        let pattern = pattern.trim_start_matches('^').trim_end_matches('$').replace("[^/]", "\\w");
        let mut levels = Vec::from_iter(pattern.split('/').map(|level| {
            let level = level.trim_start_matches('(').trim_end_matches(')');
            let first = level.split('|').next().unwrap_or_default();
            let repeats = [".", "\\d", "\\w", "[0-9]"].into_iter();
            let repeats = repeats.flat_map(|class| [format!("{class}+"), format!("{class}*")]);
            repeats.fold(first.to_owned(), |text, it| text.replace(&it, NAME)).replace('\\', "")
        }));
        if matches!(pattern.rsplit('/').next(), Some(".*" | ".+" | "(.*)" | "(.+)")) {
            levels.pop();
            levels.push("#".to_owned());
        }
        levels.join("/")
    })
}
