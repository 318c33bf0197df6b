//! Translates the rules of `acl.conf` and of the built-in database, one by one.

use std::collections::BTreeSet;

use sluice_security::{Action, Operation, Rule};

use crate::Import;
use crate::emqx::archive::Archive;
use crate::emqx::built_in::are_client_ids;
use crate::emqx::condition::Condition;
use crate::emqx::denial::{covering_denial, without_placeholders};
use crate::emqx::names::NameOverrides;
use crate::emqx::rule_fields::{fields, filter, literal_filter, operation};
use crate::emqx::term::{self, Term};
use crate::widening::DollarRoots;

/// The clients that a rule applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Principal {
    Everybody,
    Username(String),
    ClientId(String),
    /// Those that meet the condition with this index in [`Translation::conditions`]. A denial also
    /// applies to those that may meet it.
    Matching(usize),
}

/// The clients of a rule, and whether its `#` also stands for the topics that start with `$`.
type Scope = (Principal, bool);

#[derive(Default)]
pub(super) struct Translation<'a> {
    /// `None`: it is unknown.
    security_profile: Option<&'a str>,
    rules: Vec<(Scope, Rule)>,
    pub(super) conditions: Vec<Condition>,
    /// Rules that are skipped, in `acl.conf` syntax.
    unsupported: Vec<String>,
    /// Rules that are replaced with a [`covering_denial`].
    widened: Vec<String>,
    /// Rules that allow topics under the condition with this index.
    conditional: Vec<(usize, String)>,
    /// Rules and rows that cannot be read.
    malformed: Vec<String>,
    /// Whether a rule allows the topic `all` for everybody. Unlike `#`, it includes `$` topics.
    pub(super) has_allow_all: bool,
}

impl<'a> Translation<'a> {
    pub(super) fn new(security_profile: Option<&'a str>) -> Self {
        Self { security_profile, ..Self::default() }
    }

    /// Takes the rules, in order. `is_followed`: an external source decides about the other topics.
    pub(super) fn take_rules(&mut self, is_followed: bool) -> Vec<(Principal, Rule)> {
        let mut roots = DollarRoots::default();
        if is_followed {
            roots.add("$SYS");
        }
        let rules = roots.extend_denials(std::mem::take(&mut self.rules), |scope, _| scope.1);
        rules.into_iter().map(|((principal, _), rule)| (principal, rule)).collect()
    }

    pub(super) fn report(&self, users_are_client_ids: bool, import: &mut Import) {
        let needs_other_name = |condition: &Condition| match condition {
            Condition::ClientId(_) => !users_are_client_ids,
            _ => users_are_client_ids,
        };
        let text = |(_, text): (usize, String)| text;
        let (partial, complete): (Vec<_>, Vec<_>) = (self.conditional.iter().cloned())
            .partition(|(index, _)| self.conditions[*index].has_part(&needs_other_name));
        let [partial, complete] =
            [partial, complete].map(|it| Vec::from_iter(it.into_iter().map(text)));
        if !complete.is_empty() {
            import.notes.push(format!(
                "topic rules that apply to the imported users whose ASCII name matches, but not to \
                 anonymous clients or new credentials: {}",
                complete.join("; ")
            ));
        }
        let denials = self.rules.iter().filter(|(_, rule)| rule.action == Action::Deny);
        let filters = denials.map(|(_, rule)| &rule.filter);
        let with_cn = filters.filter(|filter| filter.contains("${cn}")).cloned().collect();
        for (rules, outcome) in [
            (&self.unsupported, "Sluice does not support, and that no longer apply to any client"),
            (&self.widened, "Sluice cannot apply exactly, and that may now deny more clients"),
            (&partial, "allow nothing where they need a name that a credential does not check"),
            (&self.malformed, "cannot be read, and now deny all topics"),
            (&with_cn, "deny more topics to built-in users without a certificate"),
        ] {
            if !rules.is_empty() {
                import.stops.push(format!("topic rules that {outcome}: {}", rules.join("; ")));
            }
        }
    }

    pub(super) fn add_file(&mut self, text: &str) {
        for rule in term::parse_each(text) {
            match rule {
                Ok(rule) => self.add(&Principal::Everybody, &rule),
                Err(rule) if rule.may_deny() => self.add_malformed(&Principal::Everybody, &rule),
                Err(rule) => self.unsupported.push(rule.to_string()),
            }
        }
    }

    /// Adds the rules of the built-in database. EMQX checks those for the client ID first, and
    /// those for everybody last.
    pub(super) fn add_table(&mut self, rows: &[Term]) {
        let rank = |principal: &Principal| match principal {
            Principal::ClientId(_) => 0,
            Principal::Username(_) => 1,
            Principal::Everybody | Principal::Matching(_) => 2,
        };
        for row in rows.iter().filter(|row| table_row(row).is_none()) {
            self.add_malformed(&Principal::Everybody, row);
        }
        let mut rows: Vec<(Principal, &[Term])> = rows.iter().filter_map(table_row).collect();
        rows.sort_by_key(|(principal, _)| rank(principal));
        for (principal, rules) in rows {
            rules.iter().for_each(|rule| self.add(&principal, rule));
        }
    }

    /// EMQX can replace the client ID or user name in CONNECT, but Sluice cannot. Adapts or removes
    /// the rules that rely on this, so that a client cannot gain access by choosing these values.
    pub(super) fn adapt_to_name_overrides(&mut self, archive: &Archive, notes: &mut Vec<String>) {
        let names = NameOverrides::read(&archive.config);
        if names.client_id_is_username {
            for ((principal, _), rule) in &mut self.rules {
                if let Principal::ClientId(id) = principal {
                    *principal = Principal::Username(std::mem::take(id));
                }
                rule.filter = rule.filter.replace("${clientId}", "${username}");
            }
        }
        let Some(placeholder) = names.forgeable_placeholder(are_client_ids(archive)) else {
            return;
        };
        let mut skipped = BTreeSet::new();
        self.rules.retain_mut(|(_, rule)| {
            if !rule.filter.contains(placeholder) {
                return true;
            }
            skipped.insert(rule.filter.clone());
            rule.filter = without_placeholders(&rule.filter, &[placeholder]);
            rule.action == Action::Deny
        });
        if !skipped.is_empty() {
            notes.push(format!(
                "topic rules with {placeholder}: {}; they allow nothing, or deny the topics of all \
                 names, because clients can choose this name in Sluice, but could not in EMQX \
                 (docs/migration-emqx.md)",
                skipped.into_iter().collect::<Vec<_>>().join(", ")
            ));
        }
    }

    /// Denies all topics in place of a term that may have been meant to deny any of them.
    fn add_malformed(&mut self, principal: &Principal, term: &impl ToString) {
        let denial = Rule { action: Action::Deny, operation: Operation::All, filter: "#".into() };
        self.rules.push(((principal.clone(), true), denial));
        self.malformed.push(term.to_string());
    }

    fn add(&mut self, principal: &Principal, rule: &Term) {
        let Some(rule) = self.in_profile(rule) else { return };
        for rule in split_by_topic(&rule) {
            match translate(principal, &rule) {
                Some((principal, new)) => {
                    self.has_allow_all |= principal == Principal::Everybody
                        && (new.action, new.operation) == (Action::Allow, Operation::All)
                        && fields(&rule).is_some_and(|[.., topic]| topic.is_atom("all"));
                    self.push(principal, new, &rule);
                }
                None if is_malformed_restriction(&rule) => self.add_malformed(principal, &rule),
                None => self.add_unsupported(principal, &rule),
            }
        }
    }

    /// Resolves the condition `{security_profile, Name}`. `None`: the rule is for another profile.
    fn in_profile(&self, rule: &Term) -> Option<Term> {
        let mut fields = rule.as_tuple().to_vec();
        if let [_, condition, ..] = &mut fields[..]
            && let ([kind, name], Some(profile)) = (condition.as_tuple(), self.security_profile)
            && kind.is_atom("security_profile")
            && ["legacy", "hardened"].iter().any(|known| name.is_atom(known))
        {
            *condition = name.is_atom(profile).then(|| Term::Atom("all".into()))?;
            return Some(Term::Tuple(fields));
        }
        Some(rule.clone())
    }

    /// Adds the translation of a rule with a single topic.
    fn push(&mut self, principal: Principal, new: Rule, original: &Term) {
        let is_hash = |topic: &Term| topic.as_text().is_some_and(|text| text == "#");
        let is_for_all_topics = new.filter == "#"
            && new.operation != Operation::SubscribeLiteral
            && !fields(original).is_some_and(|[.., topic]| is_hash(topic));
        self.rules.push(((principal, is_for_all_topics), new));
    }

    fn add_unsupported(&mut self, principal: &Principal, rule: &Term) {
        let text = match principal {
            Principal::Everybody | Principal::Matching(_) => rule.to_string(),
            Principal::Username(name) | Principal::ClientId(name) => format!("{rule} for {name}"),
        };
        let is_for_everybody = *principal == Principal::Everybody;
        if is_for_everybody && let Some((condition, allowance)) = conditional_allowance(rule) {
            let index = self.conditions.len();
            self.conditions.push(condition);
            self.push(Principal::Matching(index), allowance, rule);
            return self.conditional.push((index, text));
        }
        let Some((condition, denial)) = covering_denial(rule) else {
            return self.unsupported.push(text);
        };
        let principal = match applies_to(principal, condition) {
            _ if !is_for_everybody => principal.clone(),
            Some(named) => named,
            None => {
                self.conditions.push(Condition::read(condition));
                Principal::Matching(self.conditions.len() - 1)
            }
        };
        self.push(principal, denial, rule);
        self.widened.push(text);
    }
}

/// Translates a rule with a single topic that allows it for a pattern or a combination of names.
fn conditional_allowance(rule: &Term) -> Option<(Condition, Rule)> {
    let [permission, condition, action, topic] = fields(rule)?;
    let condition = Condition::read(condition);
    let rule =
        Rule { action: Action::Allow, operation: operation(action)?, filter: filter(topic)? };
    (permission.is_atom("allow") && condition.alternatives().is_some()).then_some((condition, rule))
}

/// Whether a rule with a single topic is neither an allow rule nor a well-formed deny rule.
fn is_malformed_restriction(rule: &Term) -> bool {
    let is_condition = |term: &Term| term.is_atom("all") || term.as_tuple().len() >= 2;
    let is_action = |term: &Term| operation(term.as_tuple().first().unwrap_or(term)).is_some();
    let is_topic = |term: &Term| {
        let text = term.as_tuple().last().unwrap_or(term).as_text();
        term.is_atom("all") || text.is_some_and(|text| !text.is_empty())
    };
    match rule.as_tuple() {
        [permission, ..] if permission.is_atom("allow") => false,
        [permission, ..] if !permission.is_atom("deny") => true,
        [_, condition] => !is_condition(condition),
        [_, action, topic] => !(is_action(action) && is_topic(topic)),
        [_, who, action, topic] => !(is_condition(who) && is_action(action) && is_topic(topic)),
        _ => true,
    }
}

/// Returns one rule for each topic, so that an unsupported topic does not affect the others.
fn split_by_topic(rule: &Term) -> Vec<Term> {
    let Some((Term::List(topics), fields)) = rule.as_tuple().split_last() else {
        return vec![rule.clone()];
    };
    topics
        .iter()
        .map(|topic| Term::Tuple(fields.iter().chain([topic]).cloned().collect()))
        .collect()
}

/// Reads `{emqx_acl, Who, Rules}`. `Who` is `0` (everybody), `{1, UserName}` or `{2, ClientId}`.
fn table_row(row: &Term) -> Option<(Principal, &[Term])> {
    let [_, principal, Term::List(rules)] = row.as_tuple() else { return None };
    let principal = match principal.as_tuple() {
        [] if principal.as_integer() == Some(0) => Principal::Everybody,
        [Term::Integer(1), name] => Principal::Username(name.as_text()?),
        [Term::Integer(2), id] => Principal::ClientId(id.as_text()?),
        _ => return None,
    };
    Some((principal, rules))
}

/// The clients that a rule of `principal` applies to. `None`: the condition is not supported.
fn applies_to(principal: &Principal, condition: &Term) -> Option<Principal> {
    Some(match condition.as_tuple() {
        [] if condition.is_atom("all") => principal.clone(),
        [kind, name] if kind.is_atom("username") || kind.is_atom("user") => {
            Principal::Username(name.as_text()?)
        }
        [kind, id] if kind.is_atom("clientid") || kind.is_atom("client") => {
            Principal::ClientId(id.as_text()?)
        }
        _ => return None,
    })
}

/// Translates a rule with a single topic. `None`: Sluice does not support this rule.
pub(super) fn translate(principal: &Principal, rule: &Term) -> Option<(Principal, Rule)> {
    let [permission, condition, action, topic] = fields(rule)?;
    let applies_to = applies_to(principal, condition)?;
    let effects = [("allow", Action::Allow), ("deny", Action::Deny)];
    let (_, effect) = effects.into_iter().find(|(name, _)| permission.is_atom(name))?;
    // Sluice cannot combine the rule's principal with a different one in its condition, and using
    // only the condition would give other clients access.
    if effect == Action::Allow && *principal != Principal::Everybody && applies_to != *principal {
        return None;
    }
    let operation = operation(action)?;
    let (operation, filter) = match filter(topic) {
        Some(filter) => (operation, filter),
        None if effect == Action::Allow || operation == Operation::Publish => return None,
        None => (Operation::SubscribeLiteral, literal_filter(topic)?),
    };
    Some((applies_to, Rule { action: effect, operation, filter }))
}
