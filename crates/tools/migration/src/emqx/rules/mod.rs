//! Translates the topic rules of EMQX: those in its built-in database, and the file `acl.conf`.
//!
//! In both brokers, the first matching rule wins. EMQX has rules for client IDs, user names and
//! everybody, while each Sluice credential has its own list.
//!
//! EMQX checks a list of *sources* in order: the built-in database, the file, or external systems
//! such as MySQL. If no source has a matching rule, the setting `no_match` decides.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use sluice_security::{Action, ImportedCredential, Operation, Rule};

use super::archive::Archive;
use super::built_in::are_client_ids;
use super::condition::Condition;
use super::database;
use super::denial::{covering_denial, covering_filter};
use super::names::NameOverrides;
use super::rule_fields::{fields, filter, operation};
use super::term::{self, Term};
use super::topic_service;
use super::values::{Settings, entries, is_enabled, text};
use crate::Import;

/// The first EMQX release that, by default, denies access if no rule matches.
const DENIES_BY_DEFAULT_SINCE: (u32, u32) = (6, 0);

/// The clients that a rule applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Principal {
    Everybody,
    Username(String),
    ClientId(String),
    /// Those that meet the condition with this index in [`Rules::conditions`]. A denial also
    /// applies to those that may meet it.
    Matching(usize),
}

/// The rules of all clients.
#[derive(Debug)]
pub(super) struct Rules {
    /// Each rule is paired with its position in the order in which EMQX checks all rules.
    rules: BTreeMap<Principal, Vec<(usize, Rule)>>,
    conditions: Vec<Condition>,
    /// Whether access is allowed if no rule matches.
    default_allow: bool,
    /// Whether a rule that Sluice does not support may have denied access to anonymous clients.
    has_skipped_restriction: bool,
    /// Whether a rule allows the topic `all` for everybody. Unlike `#`, it includes `$` topics.
    has_allow_all: bool,
    /// See [`NameOverrides::replaced`].
    replaced_names: Vec<&'static str>,
    /// A query for more rules, and the rules that follow. Only the users of the database get them.
    database: Option<(String, Box<Rules>)>,
}

impl Rules {
    /// Translates the rules in `archive`, and reports those that are not imported.
    pub(super) fn read(
        archive: &Archive,
        database_source: Option<usize>,
        may_allow_all: bool,
        import: &mut Import,
    ) -> Result<Self, String> {
        let config = &archive.config["authorization"];
        check_types(config)?;
        let default_allow = allows_by_default(archive, may_allow_all, import);
        if config["sources"].is_null() {
            // If the database has rules, assume that `emqx.conf` enables it as a source.
            let sources = [json!({ "type": "built_in_database" })];
            return Ok(Self::of_sources(archive, &sources, default_allow, import));
        }
        let sources = entries(&config["sources"]);
        if let Some(index) = sources.iter().position(is_external)
            && sources[index]["type"] == "http"
        {
            match topic_service::settings(&sources[index], &archive.config, import) {
                Ok(settings) => {
                    let before = Self::of_sources(archive, &sources[..index], false, import);
                    let after =
                        Self::of_sources(archive, &sources[index + 1..], default_allow, import);
                    let all = settings.into_iter().chain(after.http_settings());
                    let key = |name| format!("{}.{name}", topic_service::SECTION);
                    import.settings.extend(all.map(|(name, value)| (key(name), value)));
                    return Ok(before);
                }
                Err(reason) => import.stops.push(format!("authorization with http: {reason}")),
            }
        }
        let can_skip_to = |index: &usize| !sources[..*index].iter().any(is_external);
        let Some(index) = database_source.filter(can_skip_to) else {
            return Ok(Self::of_sources(archive, sources, default_allow, import));
        };
        let before = Self::of_sources(archive, &sources[..index], false, import);
        let after = Self::of_sources(archive, &sources[index + 1..], default_allow, import);
        let query = database::query(&sources[index]).to_owned();
        Ok(Self { database: Some((query, Box::new(after))), ..before })
    }

    fn of_sources(
        archive: &Archive,
        sources: &[Value],
        mut default_allow: bool,
        import: &mut Import,
    ) -> Self {
        let mut translation = Translation::default();
        for source in sources.iter().filter(|source| is_enabled(source)) {
            // Such a source may deny any topic, so later ones and `no_match` must not allow any.
            if is_external(source) {
                import.stops.push(format!(
                    "topic rules of type {}, and those of all later sources: not imported, so \
                     clients may use only the topics that an earlier source allows; see \
                     \"Topic rules\" in docs/migration-emqx.md",
                    text(&source["type"])
                ));
                default_allow = false;
                break;
            }
            if source["type"] == "file" {
                translation.add_file(text(&source["rules"]));
            } else {
                translation.add_table(archive.rows("emqx_acl"));
            }
        }
        translation.report(are_client_ids(archive), import);
        translation.adapt_to_name_overrides(archive, &mut import.stops);
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for (position, (principal, rule)) in translation.rules.into_iter().enumerate() {
            rules.entry(principal).or_default().push((position, rule));
        }
        Self {
            rules,
            conditions: translation.conditions,
            default_allow,
            has_skipped_restriction: translation.has_skipped_restriction,
            has_allow_all: translation.has_allow_all,
            replaced_names: NameOverrides::read(&archive.config).replaced(),
            database: None,
        }
    }

    /// A credential that has only the rules of this client.
    pub(super) fn credential(
        &self,
        username: Option<&str>,
        client_id: Option<&str>,
    ) -> ImportedCredential {
        let rules = self.for_client(username, client_id);
        let is_open =
            rules.as_ref().is_some_and(|rules| self.allows_rest() && !rules.iter().any(denies_all));
        // Only a regular expression matches all topics that start with `$`.
        let rest = is_open.then(|| vec![".*".to_owned()]);
        ImportedCredential { rules, publish: rest.clone(), subscribe: rest, ..Default::default() }
    }

    /// Sluice would refuse a client that has no value for one of the `missing` placeholders.
    pub(super) fn anonymous_credential(&self, missing: &[&str]) -> ImportedCredential {
        let mut credential = self.credential(None, None);
        let is_usable = |filter: &String| !missing.iter().any(|name| filter.contains(name));
        if let Some(rules) = &mut credential.rules {
            rules.retain(|rule| rule.action == Action::Deny || is_usable(&rule.filter));
            rules
                .iter_mut()
                .for_each(|rule| rule.filter = covering_filter(&rule.filter, is_usable));
        }
        credential
    }

    pub(super) fn count(&self) -> usize {
        let later = self.database.as_ref().map_or(0, |(_, after)| after.count());
        let copies = |principal: &Principal| self.alternatives(principal).map_or(1, |it| it.len());
        self.rules.iter().map(|(principal, it)| it.len() * copies(principal)).sum::<usize>() + later
    }

    fn allows_rest(&self) -> bool {
        self.default_allow || self.has_allow_all
    }

    pub(super) fn http_settings(&self) -> Settings {
        vec![("rules-after", self.to_json()), ("no-match", no_match(&[self]))]
    }

    pub(super) fn database_settings(&self) -> Settings {
        let Some((query, after)) = &self.database else { return self.http_settings() };
        vec![
            ("rules-before", self.to_json()),
            ("rules-query", query.clone()),
            ("rules-after", after.to_json()),
            ("no-match", no_match(&[self, after])),
        ]
    }

    /// The fields that limit a provider's rule to these clients, once for each alternative. `None`:
    /// providers cannot check the condition, or clients could now choose a name in it.
    fn alternatives(&self, principal: &Principal) -> Option<Vec<Value>> {
        Some(match principal {
            // Providers would take an empty name for no condition.
            Principal::Username(name) | Principal::ClientId(name) if name.is_empty() => Vec::new(),
            Principal::Username(name) => vec![json!({ "username": name })],
            Principal::ClientId(id) => vec![json!({ "clientid": id })],
            Principal::Everybody => vec![json!({})],
            Principal::Matching(_) if !self.replaced_names.is_empty() => return None,
            Principal::Matching(index) => {
                self.conditions[*index].alternatives()?.into_iter().map(Value::from).collect()
            }
        })
    }

    /// The rules in the form that providers apply to each client.
    fn to_json(&self) -> String {
        let mut list = BTreeMap::new();
        for (principal, rules) in &self.rules {
            let placeholder = match principal {
                Principal::Username(_) => "${username}",
                Principal::ClientId(_) => "${clientId}",
                Principal::Everybody | Principal::Matching(_) => "",
            };
            let alternatives = self.alternatives(principal);
            for (position, Rule { action, operation, filter }) in rules {
                let is_used = |name: &&str| *name == placeholder || filter.contains(name);
                let is_unsafe = alternatives.is_none() || self.replaced_names.iter().any(is_used);
                if *action == Action::Allow && is_unsafe {
                    continue;
                }
                let topic = filter.replace("${clientId}", "${clientid}");
                let conditions = alternatives.clone().unwrap_or_else(|| vec![json!({})]);
                for (number, mut rule) in conditions.into_iter().enumerate() {
                    rule["permission"] = json!(action);
                    rule["action"] = json!(operation);
                    rule["topic"] = json!(topic.replace("${cn}", "${cert_common_name}"));
                    list.insert((position, number), rule);
                }
            }
        }
        let rest = json!({ "permission": "allow", "action": "all", "topic": "#" });
        Value::from_iter(list.into_values().chain(self.default_allow.then_some(rest))).to_string()
    }

    /// The rules of one client, in the order in which they are checked. `None`: it may use all
    /// topics.
    fn for_client(&self, username: Option<&str>, client_id: Option<&str>) -> Option<Vec<Rule>> {
        let matching = self.conditions.iter().enumerate().flat_map(|(index, condition)| {
            let holds = condition.holds(username, client_id);
            let rules = self.rules.get(&Principal::Matching(index)).into_iter().flatten();
            rules.filter(move |(_, rule)| holds.unwrap_or(rule.action == Action::Deny))
        });
        let username = username.map(|name| Principal::Username(name.into()));
        let client_id = client_id.map(|id| Principal::ClientId(id.into()));
        let keys = [Some(Principal::Everybody), username, client_id].into_iter().flatten();
        let named = keys.filter_map(|principal| self.rules.get(&principal)).flatten();
        let mut rules: Vec<_> = named.chain(matching).collect();
        rules.sort_by_key(|(position, _)| *position);
        let mut rules: Vec<Rule> = rules.into_iter().map(|(_, rule)| rule.clone()).collect();
        if self.default_allow {
            let allow_all =
                Rule { action: Action::Allow, operation: Operation::All, filter: "#".into() };
            rules.push(allow_all);
        }
        let is_restricted =
            !self.default_allow || rules.iter().any(|rule| rule.action == Action::Deny);
        is_restricted.then_some(rules)
    }

    /// Whether clients without a credential may use only some topics. `$SYS` does not count,
    /// because EMQX denies it by default.
    pub(super) fn restricts_anonymous_clients(&self) -> bool {
        if self.has_skipped_restriction {
            return true;
        }
        let Some(rules) = self.for_client(None, None) else { return false };
        // The clients are unrestricted if a rule allows everything before any rule denies a topic.
        !rules
            .iter()
            .take_while(|rule| rule.action == Action::Allow || rule.filter.starts_with("$SYS/"))
            .any(|rule| rule.operation == Operation::All && rule.filter == "#")
    }

    /// User names and client IDs that have rules, as `(username, client_id)` with one of them set.
    pub(super) fn names(&self) -> impl Iterator<Item = (Option<&str>, Option<&str>)> {
        self.rules.keys().filter_map(|principal| match principal {
            Principal::Everybody | Principal::Matching(_) => None,
            Principal::Username(name) => Some((Some(name.as_str()), None)),
            Principal::ClientId(id) => Some((None, Some(id.as_str()))),
        })
    }
}

/// Whether a topic without a rule is allowed. EMQX exports only what was set in its dashboard or
/// with its API, so a missing setting need not have its default.
fn allows_by_default(archive: &Archive, may_allow_all: bool, import: &mut Import) -> bool {
    let config = &archive.config["authorization"];
    let (has_sources, no_match) = (config["sources"].is_array(), config["no_match"].as_str());
    // The last rule of the default `acl.conf` allows everything, in all releases.
    let usual = !has_sources || major_and_minor(&archive.version) < DENIES_BY_DEFAULT_SINCE;
    let allows = no_match.map_or(usual, |action| action == "allow");
    if (has_sources && (no_match.is_some() || !allows)) || (allows && may_allow_all) {
        return allows;
    }
    let missing = if has_sources { "no_match" } else { "acl.conf and the other sources of rules" };
    let choice = if allows { "; if they deny nothing, import with --allow-all-topics" } else { "" };
    import.stops.push(format!(
        "authorization settings: the export lacks {missing}, so clients may use only the topics \
         that an exported rule allows; save the settings in the dashboard, and export again{choice}"
    ));
    false
}

/// Whether a source is in use, and the export does not say what it decides.
fn is_external(source: &Value) -> bool {
    let is_exported = source["type"] == "built_in_database"
        || (source["type"] == "file" && source["rules"].is_string());
    is_enabled(source) && !(is_exported && text(&source["precondition"]).is_empty())
}

/// Such a rule may stand for the topic `all`, so nothing after it may allow `$` topics.
fn denies_all(rule: &Rule) -> bool {
    rule.action == Action::Deny && rule.filter == "#"
}

fn no_match(lists: &[&Rules]) -> String {
    let mut rules = lists.iter().flat_map(|list| list.rules.values()).flatten();
    let is_open =
        lists.iter().any(|list| list.allows_rest()) && !rules.any(|(_, rule)| denies_all(rule));
    if is_open { "allow" } else { "deny" }.into()
}

/// A setting of the wrong type must not count as missing, because the defaults allow all topics.
fn check_types(authorization: &Value) -> Result<(), String> {
    let problem = if !authorization.is_null() && !authorization.is_object() {
        "authorization must be an object"
    } else if authorization.get("sources").is_some_and(|sources| !sources.is_array()) {
        "authorization.sources must be a list"
    } else if authorization.get("no_match").is_some_and(|action| !action.is_string()) {
        "authorization.no_match must be allow or deny"
    } else {
        return Ok(());
    };
    Err(format!("cluster.hocon: {problem}"))
}

fn major_and_minor(text: &str) -> (u32, u32) {
    let mut numbers = text.split('.').map(|number| number.parse().unwrap_or_default());
    (numbers.next().unwrap_or_default(), numbers.next().unwrap_or_default())
}

#[derive(Default)]
struct Translation {
    rules: Vec<(Principal, Rule)>,
    conditions: Vec<Condition>,
    /// Rules that are skipped, in `acl.conf` syntax.
    unsupported: Vec<String>,
    /// Rules that are replaced with a [`covering_denial`].
    widened: Vec<String>,
    /// Rules that allow topics under the condition with this index.
    conditional: Vec<(usize, String)>,
    /// Rules and rows that cannot be read.
    malformed: Vec<String>,
    /// See [`Rules::has_skipped_restriction`].
    has_skipped_restriction: bool,
    has_allow_all: bool,
}

impl Translation {
    fn report(&self, users_are_client_ids: bool, import: &mut Import) {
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
        let filters = self.rules.iter().map(|(_, rule)| &rule.filter);
        let with_cn = filters.filter(|filter| filter.contains("${cn}")).cloned().collect();
        for (rules, outcome) in [
            (&self.unsupported, "Sluice does not support, and that no longer apply to any client"),
            (&self.widened, "Sluice cannot apply exactly, and that may now deny more clients"),
            (&partial, "allow nothing where they need a name that a credential does not check"),
            (&self.malformed, "cannot be read, and now deny all topics"),
            (&with_cn, "lock out built-in users without a certificate"),
        ] {
            if !rules.is_empty() {
                import.stops.push(format!("topic rules that {outcome}: {}", rules.join("; ")));
            }
        }
    }

    fn add_file(&mut self, text: &str) {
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
    fn add_table(&mut self, rows: &[Term]) {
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
    fn adapt_to_name_overrides(&mut self, archive: &Archive, notes: &mut Vec<String>) {
        let names = NameOverrides::read(&archive.config);
        if names.client_id_is_username {
            for (principal, rule) in &mut self.rules {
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
        self.rules.retain(|(_, rule)| {
            let is_unsafe = rule.action == Action::Allow && rule.filter.contains(placeholder);
            if is_unsafe {
                skipped.insert(rule.filter.clone());
            }
            !is_unsafe
        });
        if !skipped.is_empty() {
            notes.push(format!(
                "allow rules with {placeholder}: {}; not imported, because clients can choose this \
                 name in Sluice, but could not in EMQX (docs/migration-emqx.md)",
                skipped.into_iter().collect::<Vec<_>>().join(", ")
            ));
        }
    }

    /// Denies all topics in place of a term that may have been meant to deny any of them.
    fn add_malformed(&mut self, principal: &Principal, term: &impl ToString) {
        let denial = Rule { action: Action::Deny, operation: Operation::All, filter: "#".into() };
        self.rules.push((principal.clone(), denial));
        self.malformed.push(term.to_string());
    }

    fn add(&mut self, principal: &Principal, rule: &Term) {
        for rule in split_by_topic(rule) {
            match translate(principal, &rule) {
                Some((principal, new)) => {
                    self.has_allow_all |= principal == Principal::Everybody
                        && (new.action, new.operation) == (Action::Allow, Operation::All)
                        && fields(&rule).is_some_and(|[.., topic]| topic.is_atom("all"));
                    self.rules.push((principal, new));
                }
                None if is_malformed_restriction(&rule) => self.add_malformed(principal, &rule),
                None => self.add_unsupported(principal, &rule),
            }
        }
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
            self.rules.push((Principal::Matching(index), allowance));
            return self.conditional.push((index, text));
        }
        self.has_skipped_restriction |= is_for_everybody && may_restrict(rule);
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
        self.rules.push((principal, denial));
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

/// Whether a rule with a single topic may deny access. EMQX's default rule against subscriptions to
/// exactly `#` and `+/#` does not count, because other filters match the same topics.
fn may_restrict(rule: &Term) -> bool {
    let is_default_topic = |topic: &Term| match topic.as_tuple() {
        [eq, filter] => {
            eq.is_atom("eq") && matches!(filter.as_text().as_deref(), Some("#" | "+/#"))
        }
        _ => false,
    };
    match rule.as_tuple() {
        [permission, ..] if permission.is_atom("allow") => false,
        [_, principal, action, topic]
            if principal.is_atom("all") && action.is_atom("subscribe") =>
        {
            !is_default_topic(topic)
        }
        _ => true,
    }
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
        // The rule applies only if EMQX runs with this security profile. The export does not say
        // which profile is active, so assume the default, `legacy`.
        [kind, name] if kind.is_atom("security_profile") && name.is_atom("legacy") => {
            principal.clone()
        }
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
fn translate(principal: &Principal, rule: &Term) -> Option<(Principal, Rule)> {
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
    Some((applies_to, Rule { action: effect, operation, filter: filter(topic)? }))
}

#[cfg(test)]
mod tests;
