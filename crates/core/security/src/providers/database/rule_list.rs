//! Collects the topic rules of one client, and remembers the row of each.
//!
//! A faulty rule never widens access. If it allows, it is left out. Otherwise, it denies everything
//! that it could have meant.

use std::sync::Arc;

use serde_json::{Map, Value};

use crate::credentials::database_login::Login;
use crate::rules::permissions::{Action, AuthRules, MAX_RULES, Operation, RULE_BYTES, Rule};

/// Further faults in the rules of one client are not described.
const WARNINGS: usize = 20;

/// The columns of a row, without secrets.
pub(crate) type ShownRow = Map<String, Value>;

/// The placeholders that a topic can contain.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Placeholders {
    None,
    /// `${username}`, `${clientid}` and `${cert_common_name}`.
    Named,
    /// `%u` and `%c`.
    Percent,
    /// `%u` and `%c`, but only as whole levels.
    PercentLevels,
}

pub(super) struct RuleList<'a> {
    pub(super) login: &'a Login,
    rules: Vec<Rule>,
    rows: Vec<Arc<ShownRow>>,
    warnings: Vec<String>,
    /// Whether publishing is allowed if no rule matches.
    pub(super) opens_publish: bool,
    pub(super) opens_subscribe: bool,
    /// Whether a denial for one user name also applies to its other spellings.
    pub(super) folds_usernames: bool,
    /// Nothing more is allowed. A denial of `#` alone would not cover topics that start with `$`.
    is_closed: bool,
}

#[derive(Default)]
pub(super) struct ClientRules {
    pub(super) rules: AuthRules,
    /// The row of each ordered rule.
    pub(super) rows: Vec<Arc<ShownRow>>,
    pub(super) warnings: Vec<String>,
}

impl<'a> RuleList<'a> {
    pub(super) fn new(login: &'a Login, allows_unmatched: bool) -> Self {
        Self {
            login,
            rules: Vec::new(),
            rows: Vec::new(),
            warnings: Vec::new(),
            opens_publish: allows_unmatched,
            opens_subscribe: allows_unmatched,
            folds_usernames: false,
            is_closed: false,
        }
    }

    pub(super) fn of_superuser(login: &'a Login) -> Self {
        let mut list = Self::new(login, true);
        let row = Arc::new(ShownRow::from_iter([("is_superuser".into(), "true".into())]));
        // Client events need a rule that names `$SYS`.
        for filter in ["#", "$SYS/#"] {
            list.push(Action::Allow, Operation::All, filter.into(), &row);
        }
        list
    }

    pub(super) fn add(
        &mut self,
        action: Action,
        operation: Operation,
        topic: &str,
        placeholders: Placeholders,
        row: &Arc<ShownRow>,
    ) {
        let mut filter = String::new();
        match self.translate(topic, placeholders, &mut filter) {
            Ok(true) => self.push(action, operation, filter, row),
            Ok(false) => {}
            Err(fault) => {
                self.warn(action, fault, row);
                if action == Action::Deny {
                    self.push(action, operation, format!("{filter}#"), row);
                    if filter.is_empty() {
                        self.close(row);
                    }
                }
            }
        }
    }

    pub(super) fn warn(&mut self, action: Action, fault: &str, row: &ShownRow) {
        let effect = match action {
            Action::Allow => "allows nothing",
            Action::Deny => "denies all that it may mean",
        };
        if self.warnings.len() < WARNINGS {
            let row = Value::Object(row.clone()).to_string();
            self.warnings.push(format!("the rule {row:.300} {effect}: {fault}"));
        }
    }

    pub(super) fn finish(self) -> ClientRules {
        let [publish, subscribe] = [self.opens_publish, self.opens_subscribe]
            .map(|is_open| (is_open && !self.is_closed).then(|| vec![".*".to_owned()]));
        let rules = if self.rules.is_empty() && publish.is_some() && subscribe.is_some() {
            AuthRules::default()
        } else {
            AuthRules { publish, subscribe, rules: Some(self.rules) }
        };
        ClientRules { rules, rows: self.rows, warnings: self.warnings }
    }

    fn push(&mut self, action: Action, operation: Operation, filter: String, row: &Arc<ShownRow>) {
        if !self.is_closed && self.rules.len() == MAX_RULES {
            self.warnings.push(format!("only the first {MAX_RULES} rules can allow a topic"));
            self.close(row);
        }
        if !self.is_closed {
            self.rules.push(Rule { action, operation, filter });
            self.rows.push(Arc::clone(row));
        }
    }

    /// The rules that are left out may deny a topic, so the topic service must not decide about it.
    fn close(&mut self, row: &Arc<ShownRow>) {
        if std::mem::replace(&mut self.is_closed, true) {
            return;
        }
        for filter in ["#", "$SYS/#"].map(str::to_owned) {
            self.rules.push(Rule { action: Action::Deny, operation: Operation::All, filter });
            self.rows.push(Arc::clone(row));
        }
    }

    /// Writes `topic` with Sluice's placeholders. Returns `false` if it needs a value that the
    /// client does not have. After an error, `filter` contains the levels before the faulty one.
    fn translate(
        &self,
        topic: &str,
        placeholders: Placeholders,
        filter: &mut String,
    ) -> Result<bool, &'static str> {
        let mut levels = topic.split('/').peekable();
        while let Some(level) = levels.next() {
            let is_last = levels.peek().is_none();
            let is_wildcard = level == "+" || (level == "#" && is_last);
            if topic.is_empty() || (!is_wildcard && level.contains(['+', '#', '\0'])) {
                return Err("the topic is not a valid filter");
            }
            if filter.len() + level.len() > RULE_BYTES {
                return Err("the topic is too long");
            }
            let Some(level) = self.translate_level(level, placeholders)? else { return Ok(false) };
            filter.push_str(&level);
            filter.extend((!is_last).then_some('/'));
        }
        Ok(true)
    }

    /// The values are not inserted here: clients with equal rules share them, and only a rule's own
    /// text may name `$SYS`.
    fn translate_level(
        &self,
        level: &str,
        placeholders: Placeholders,
    ) -> Result<Option<String>, &'static str> {
        let foreign: &[&str] = match placeholders {
            Placeholders::Named => &["${username}", "${clientid}", "${cert_common_name}"],
            Placeholders::Percent => &["%u", "%c"],
            Placeholders::PercentLevels if level.len() == 2 => &["%u", "%c"],
            Placeholders::PercentLevels | Placeholders::None => &[],
        };
        let is_known = |start: usize| foreign.iter().any(|name| level[start..].starts_with(name));
        if !level.match_indices("${").all(|(start, _)| is_known(start)) {
            return Err("the topic has an unknown placeholder");
        }
        let Login { username, client_id, cn, .. } = self.login;
        let own = [
            ("${username}", username.as_deref()),
            ("${clientId}", Some(&**client_id)),
            ("${cn}", cn.as_deref()),
        ];
        let mut translated = level.to_owned();
        for (name, (own, value)) in
            foreign.iter().zip(own).filter(|(name, _)| level.contains(**name))
        {
            match value {
                None | Some("") => return Ok(None),
                Some(value) if value.contains(['/', '+', '#', '\0']) => {
                    return Err("the client's value for a placeholder contains '/', '+' or '#'");
                }
                Some(_) => translated = translated.replace(name, own),
            }
        }
        Ok(Some(translated))
    }
}

/// Removes `$share/GROUP/`. Sluice checks a shared subscription like any other.
pub(super) fn without_group(filter: &str) -> &str {
    let parts = filter.strip_prefix("$share/").and_then(|rest| rest.split_once('/'));
    parts.map_or(filter, |(_, plain)| plain)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::permissions::{Permissions, PlaceholderValues};
    use crate::rules::requests::Requests;

    #[test]
    fn a_list_that_lacks_rules_leaves_no_topic_undecided() {
        let (client_id, row) = ("pump".into(), Arc::default());
        let login =
            Login { client_id, username: None, cn: None, address: None, tenant: None, row: None };
        let allowed = (0..=MAX_RULES).map(|number| (Action::Allow, format!("t/{number}")));
        let faulty = [(Action::Allow, "t/0".to_owned()), (Action::Deny, "${unknown}".to_owned())];
        for rules in [Vec::from_iter(allowed), faulty.into()] {
            let mut list = RuleList::new(&login, true);
            for (action, topic) in &rules {
                list.add(*action, Operation::Publish, topic, Placeholders::Named, &row);
            }
            let values = PlaceholderValues { client_id: "pump", username: None, cn: None };
            let permissions = Permissions::compile(&list.finish().rules, &values).unwrap();
            assert!(permissions.may_publish("t/0"));
            for checked in [Requests::PUBLISH, Requests::SUBSCRIBE, Requests::RECEIVE] {
                for topic in ["other", "$aws/x", "$SYS/broker/uptime"] {
                    assert_eq!(permissions.matching(checked, topic), Some(Action::Deny), "{topic}");
                }
            }
        }
    }
}
