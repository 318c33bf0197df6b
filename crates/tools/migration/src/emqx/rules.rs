//! Translates the topic rules of EMQX: those in its built-in database, and the file `acl.conf`.
//!
//! In both brokers, the first matching rule wins. EMQX has rules for client IDs, user names and
//! everybody, while each Sluice credential has its own list.
//!
//! EMQX checks a list of *sources* in order: the built-in database, the file, or external systems
//! such as MySQL. If no source has a matching rule, the setting `no_match` decides.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use sluice_security::{Action, Operation, Rule};

use super::archive::Archive;
use super::denial::{Condition, covering_denial};
use super::names::NameOverrides;
use super::rule_fields::{fields, filter, operation};
use super::term::{self, Term};
use super::users;

/// The first EMQX release that, by default, denies access if no rule matches.
const DENIES_BY_DEFAULT_SINCE: (u32, u32) = (6, 0);

/// The clients that a rule applies to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Principal {
    Everybody,
    Username(String),
    ClientId(String),
    /// Those that may meet the condition with this index in [`Rules::conditions`].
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
}

impl Rules {
    /// Translates the rules in `archive`, and adds notes for those that are not imported.
    pub(super) fn read(archive: &Archive, notes: &mut Vec<String>) -> Result<Self, String> {
        let config = &archive.config["authorization"];
        check_types(config)?;
        let sources = config["sources"].as_array();
        let mut default_allow = match config["no_match"].as_str() {
            Some(action) => action == "allow",
            // The database has rules, but EMQX uses them only if the database is listed in
            // `sources`. So `sources` is probably set in `emqx.conf`, which is not exported. Deny
            // by default, to be safe.
            None if sources.is_none() && !archive.rows("emqx_acl").is_empty() => {
                notes.push(
                    "authorization settings: the export does not contain them, so users may use \
                     only the topics that a rule allows; save the settings in the dashboard, and \
                     repeat the export"
                        .into(),
                );
                false
            }
            // Without `sources`, EMQX uses its default `acl.conf`, whose last rule allows
            // everything. With `sources`, the default of `no_match` depends on the release.
            None => {
                sources.is_none() || major_and_minor(&archive.version) < DENIES_BY_DEFAULT_SINCE
            }
        };
        let mut translation = Translation::default();
        for source in sources.into_iter().flatten().filter(|source| is_enabled(source)) {
            match (source["type"].as_str().unwrap_or_default(), source["rules"].as_str()) {
                ("built_in_database", _) => translation.add_table(archive.rows("emqx_acl")),
                ("file", Some(rules)) => {
                    let rules = term::parse(rules).map_err(|error| {
                        format!("cluster.hocon: the rules of acl.conf: {error}")
                    })?;
                    rules.iter().for_each(|rule| translation.add(&Principal::Everybody, rule));
                }
                // This source cannot be imported, and may deny any topic. So later sources and
                // `no_match` must not allow anything.
                (other, _) => {
                    notes.push(format!(
                        "topic rules of type {other}, and those of all later sources: not \
                         imported, so users may use only the topics that an earlier source \
                         allows; add the missing rules to their credentials (docs/migration.md)"
                    ));
                    default_allow = false;
                    break;
                }
            }
        }
        if sources.is_none() {
            // EMQX exports only what was configured in its dashboard or with its API.
            notes.push(
                "topic rules in the file acl.conf: the export does not contain them, because they \
                 were never changed in the dashboard"
                    .into(),
            );
            // If the database has rules, assume that `emqx.conf` enables it as a source.
            translation.add_table(archive.rows("emqx_acl"));
        }
        translation.add_notes(notes);
        translation.adapt_to_name_overrides(archive, notes);
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        for (position, (principal, rule)) in translation.rules.into_iter().enumerate() {
            rules.entry(principal).or_default().push((position, rule));
        }
        Ok(Self {
            rules,
            conditions: translation.conditions,
            default_allow,
            has_skipped_restriction: translation.has_skipped_restriction,
        })
    }

    /// The rules of one client, in the order in which they are checked. `None`: it may use all
    /// topics.
    pub(super) fn for_client(
        &self,
        username: Option<&str>,
        client_id: Option<&str>,
    ) -> Option<Vec<Rule>> {
        let matching = (0..self.conditions.len())
            .filter(|index| self.conditions[*index].may_hold(username, client_id))
            .map(Principal::Matching);
        let username = username.map(|name| Principal::Username(name.into()));
        let client_id = client_id.map(|id| Principal::ClientId(id.into()));
        let keys = [Some(Principal::Everybody), username, client_id].into_iter().flatten();
        let mut rules: Vec<_> = keys
            .chain(matching)
            .filter_map(|principal| self.rules.get(&principal))
            .flatten()
            .collect();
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

/// Whether a listener, authenticator or source of rules is enabled, which is the default.
pub(super) fn is_enabled(config: &Value) -> bool {
    // A default listener that was deleted remains in the configuration as this string.
    config != "marked_for_deletion" && config["enable"] != "false" && config["enabled"] != "false"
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
    /// Rules and rows that cannot be read.
    malformed: Vec<String>,
    /// See [`Rules::has_skipped_restriction`].
    has_skipped_restriction: bool,
}

impl Translation {
    fn add_notes(&self, notes: &mut Vec<String>) {
        for (rules, outcome) in [
            (&self.unsupported, "Sluice does not support, so check who may use their topics"),
            (&self.widened, "Sluice cannot apply exactly, and that may now deny more"),
            (&self.malformed, "cannot be read, and now deny all topics"),
        ] {
            if !rules.is_empty() {
                notes.push(format!("topic rules that {outcome}: {}", rules.join("; ")));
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
        let Some(placeholder) = names.forgeable_placeholder(users::are_client_ids(archive)) else {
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
                 name in Sluice, but could not in EMQX (docs/migration.md)",
                skipped.into_iter().collect::<Vec<_>>().join(", ")
            ));
        }
    }

    /// Denies all topics in place of a term that may have been meant to deny any of them.
    fn add_malformed(&mut self, principal: &Principal, term: &Term) {
        let denial = Rule { action: Action::Deny, operation: Operation::All, filter: "#".into() };
        self.rules.push((principal.clone(), denial));
        self.malformed.push(term.to_string());
    }

    fn add(&mut self, principal: &Principal, rule: &Term) {
        for rule in split_by_topic(rule) {
            match translate(principal, &rule) {
                Some(translated) => self.rules.push(translated),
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
mod tests {
    use serde_json::json;

    use super::*;

    fn read(rules: &str, no_match: &str) -> (Rules, Vec<String>) {
        let sources = json!([{ "type": "file", "enable": "true", "rules": rules },
            { "type": "http", "enable": "false" }]);
        read_sources(&sources, no_match)
    }

    fn read_sources(sources: &Value, no_match: &str) -> (Rules, Vec<String>) {
        let config = json!({ "authorization": { "no_match": no_match, "sources": sources } });
        let archive = Archive { config, version: "5.8.1".into(), ..Archive::default() };
        let mut notes = Vec::new();
        (Rules::read(&archive, &mut notes).expect("the rules are valid"), notes)
    }

    fn shown(rules: Option<Vec<Rule>>) -> Vec<String> {
        let describe =
            |rule: Rule| format!("{:?} {:?} {}", rule.action, rule.operation, rule.filter);
        rules.expect("there are rules").into_iter().map(describe).collect()
    }

    #[test]
    fn rules_keep_their_order() {
        let (rules, notes) = read(
            r##"{allow, {username, "a"}, subscribe, ["$SYS/#", "${clientid}/${username}"]}.
               {deny, {client, "c"}, {publish, [{qos, [2, 1, 0]}, {retain, all}]}, [{eq, "x"}]}.
               {deny, {ipaddr, "10.0.0.0/8"}, all, all}.
               {deny, all, subscribe, [{eq, "#"}]}.
               {deny, all, {publish, [{qos, 1}]}, ["y"]}.
               {allow, all, publish, ["${client_attrs.group}/#"]}.
               {deny, all}."##,
            "allow",
        );
        let others = ["Deny All #", "Deny Publish y", "Deny All #", "Allow All #"];
        assert_eq!(shown(rules.for_client(None, Some("b"))), others);
        let user_rules = ["Allow Subscribe $SYS/#", "Allow Subscribe ${clientId}/${username}"];
        assert_eq!(shown(rules.for_client(Some("a"), None)), [&user_rules[..], &others].concat());
        assert_eq!(shown(rules.for_client(None, Some("c")))[0], "Deny Publish x");
        let [skipped, widened] = &notes[..] else { panic!("{notes:?}") };
        assert!(skipped.contains(r##": {deny, all, subscribe, {eq, "#"}}; {allow"##), "{skipped}");
        assert!(widened.contains(r#"{ipaddr, "10.0.0.0/8"}, all, all}; {deny"#), "{widened}");
        assert_eq!(notes.concat().matches("; ").count(), 2, "{notes:?}");
    }

    #[test]
    fn an_unsupported_deny_rule_still_denies() {
        for (fields, denial, spares_others) in [
            (r#"{ipaddr, "10.0.0.0/8"}, publish, ["a"]"#, "Publish a", false),
            (r#"{user, {re, "^gu"}}, all, ["a"]"#, "All a", true),
            (r#"{user, {re, "^(?!x)"}}, all, ["a"]"#, "All a", false),
            (r#"{client, {re, "^gu"}}, all, ["a"]"#, "All a", false),
            (r#"{'and', [{user, "guest"}, {zone, "z"}]}, all, all"#, "All #", true),
            (r#"{'or', [{user, "guest"}, {user, "b"}]}, all, all"#, "All #", true),
            (r#"{'or', [{user, "guest"}, {zone, "z"}]}, all, all"#, "All #", false),
            (r#"{user, "guest"}, {publish, [{retain, true}]}, ["a/+"]"#, "Publish a/+", true),
            (r#"all, all, ["a/${clientid}/${zone}/b"]"#, "All a/${clientId}/#", false),
            (r#"all, all, ["eq a/+"]"#, "Subscribe a/+", false),
            (r#"all, all, [{eq, "a/${username}"}]"#, "All a/#", false),
        ] {
            let (rules, _) = read(&format!("{{deny, {fields}}}."), "allow");
            let expected = [&format!("Deny {denial}"), "Allow All #"];
            assert_eq!(shown(rules.for_client(Some("guest"), None)), expected, "{fields}");
            assert_eq!(rules.for_client(Some("pump"), None).is_none(), spares_others, "{fields}");
        }
    }

    #[test]
    fn a_condition_does_not_extend_an_allow_rule_to_other_clients() {
        let terms = term::parse(r#"{allow, {clientid, "c"}, all, "t"}."#).expect("a valid rule");
        assert!(translate(&Principal::Username("u".into()), &terms[0]).is_none());
        assert!(translate(&Principal::ClientId("c".into()), &terms[0]).is_some());
    }

    fn rules_of_pump(mut config: Value) -> (Vec<String>, Vec<String>) {
        let rules = r#"{deny, {clientid, "pump"}, all, ["x"]}.
            {allow, all, all, ["c/${clientid}", "u/${username}"]}."#;
        let sources = json!([{ "type": "file", "rules": rules }]);
        config["authorization"] = json!({ "no_match": "deny", "sources": sources });
        let archive = Archive { config, ..Archive::default() };
        let mut notes = Vec::new();
        let rules = Rules::read(&archive, &mut notes).expect("the rules are valid");
        (shown(rules.for_client(Some("pump"), None)), notes)
    }

    #[test]
    fn rules_for_client_ids_use_the_user_name_if_it_replaces_the_client_id() {
        let (rules, _) = rules_of_pump(json!({ "mqtt": { "use_username_as_clientid": "true" } }));
        assert_eq!(rules, ["Deny All x", "Allow All c/${username}", "Allow All u/${username}"]);

        let mqtt =
            json!({ "use_username_as_clientid": "false", "peer_cert_as_clientid": "disabled" });
        let (rules, _) = rules_of_pump(json!({ "mqtt": mqtt }));
        assert_eq!(rules, ["Allow All c/${clientId}", "Allow All u/${username}"]);
    }

    #[test]
    fn allow_rules_with_a_forgeable_placeholder_are_not_imported() {
        for config in [
            json!({ "mqtt": { "peer_cert_as_clientid": "cn" } }),
            json!({ "mqtt": { "clientid_override": "username" } }),
            json!({ "zones": { "a": { "mqtt": { "use_username_as_clientid": "true" } } } }),
        ] {
            let (rules, notes) = rules_of_pump(config);
            assert_eq!(rules, ["Allow All u/${username}"]);
            assert!(notes.concat().contains("c/${clientId}"), "{notes:?}");
        }
        let authenticator = json!({
            "backend": "built_in_database",
            "mechanism": "password_based",
            "user_id_type": "clientid"
        });
        let mqtt = json!({ "peer_cert_as_username": "cn" });
        let (rules, _) = rules_of_pump(json!({ "mqtt": mqtt, "authentication": [authenticator] }));
        assert_eq!(rules, ["Allow All c/${clientId}"]);
    }

    /// The external source may deny any topic before EMQX reaches later rules or `no_match`.
    #[test]
    fn only_rules_before_an_external_source_allow_topics() {
        let sources = json!([
            { "type": "file", "rules": r#"{allow, {user, "a"}, all, ["a"]}."# },
            { "type": "mysql" },
            { "type": "file", "rules": "{allow, all}." },
        ]);
        for no_match in ["allow", "deny"] {
            let (rules, notes) = read_sources(&sources, no_match);
            assert_eq!(shown(rules.for_client(Some("a"), None)), ["Allow All a"]);
            assert!(shown(rules.for_client(Some("b"), None)).is_empty());
            assert!(rules.restricts_anonymous_clients());
            assert_eq!(notes.len(), 1, "{notes:?}");
            assert!(notes[0].contains("mysql"), "{notes:?}");
        }
    }

    #[test]
    fn anonymous_clients_are_restricted_only_if_topics_are_denied_to_them() {
        let rules = "{allow, all}.";
        assert!(!read(rules, "allow").0.restricts_anonymous_clients());
        assert!(read("", "deny").0.restricts_anonymous_clients());
        let open = read(r#"{deny, {user, "a"}, all, ["b"]}."#, "allow").0;
        assert!(!open.restricts_anonymous_clients() && open.for_client(Some("a"), None).is_some());
    }

    #[test]
    fn a_skipped_deny_rule_restricts_anonymous_clients() {
        for rule in [
            r#"{deny, {ipaddr, "10.0.0.0/8"}, all, all}."#,
            r#"{deny, {ipaddr, "10.0.0.0/8"}}."#,
            r#"{deny, {clientid, {re, "^guest"}}, publish, ["a"]}."#,
            r#"{deny, all, {publish, [{retain, true}]}, ["a"]}."#,
            r##"{deny, all, subscribe, [{eq, "a/#"}]}."##,
            r##"{deny, all, all, ["${client_attrs.group}/#"]}."##,
        ] {
            assert!(read(rule, "allow").0.restricts_anonymous_clients(), "{rule}");
            let rules = format!("{rule} {{allow, all}}.");
            assert!(read(&rules, "deny").0.restricts_anonymous_clients(), "{rules}");
        }
    }

    #[test]
    fn a_row_in_an_unknown_format_restricts_anonymous_clients() {
        let rows = term::parse("{emqx_acl, 0, [{deny, all, all}], extra}.").expect("valid terms");
        let sources = json!([{ "type": "built_in_database" }]);
        let config = json!({ "authorization": { "no_match": "allow", "sources": sources } });
        let tables = BTreeMap::from([("emqx_acl".to_owned(), rows)]);
        let archive = Archive { config, tables, ..Archive::default() };
        let mut notes = Vec::new();
        let rules = Rules::read(&archive, &mut notes).expect("the rules are valid");
        assert!(rules.restricts_anonymous_clients());
        assert_eq!(notes.len(), 1, "{notes:?}");
    }

    #[test]
    fn the_default_rules_of_emqx_do_not_restrict_anonymous_clients() {
        let rules = r##"{allow, {username, {re, "^dashboard$"}}, subscribe, ["$SYS/#"]}.
            {allow, {ipaddr, "127.0.0.1"}, all, ["$SYS/#", "#"]}.
            {deny, all, subscribe, ["$SYS/#", {eq, "#"}, {eq, "+/#"}]}.
            {allow, all}."##;
        let (rules, _) = read(rules, "deny");
        assert!(!rules.restricts_anonymous_clients());
        let expected = ["Deny Subscribe $SYS/#", "Allow All #"];
        assert_eq!(shown(rules.for_client(Some("pump"), None)), expected);
    }

    #[test]
    fn a_damaged_deny_rule_denies_all_topics() {
        for field in 0..4 {
            for mistake in ["dny", "null", "5", r#""""#] {
                let mut fields = ["deny", "all", "publish", r#"["a"]"#];
                fields[field] = mistake;
                let (rules, notes) = read(&format!("{{{}}}.", fields.join(", ")), "allow");
                assert_eq!(shown(rules.for_client(Some("u"), None))[0], "Deny All #", "{fields:?}");
                assert!(notes[0].contains("cannot be read"), "{notes:?}");
            }
        }
    }

    #[test]
    fn a_setting_of_the_wrong_type_is_an_error() {
        for settings in [json!("deny"), json!({ "sources": {} }), json!({ "no_match": ["deny"] })] {
            let config = json!({ "authorization": settings });
            let archive = Archive { config, ..Archive::default() };
            assert!(Rules::read(&archive, &mut Vec::new()).is_err(), "{settings}");
        }
    }
}
