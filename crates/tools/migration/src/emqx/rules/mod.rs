//! Translates the topic rules of EMQX: those in its built-in database, and the file `acl.conf`.
//!
//! In both brokers, the first matching rule wins. EMQX has rules for client IDs, user names and
//! everybody, while each Sluice credential has its own list.
//!
//! EMQX checks a list of *sources* in order: the built-in database, the file, or external systems
//! such as MySQL. If no source has a matching rule, the setting `no_match` decides.

mod translation;

use std::collections::{BTreeMap, HashSet};

use serde_json::{Value, json};
use sluice_security::{Action, ImportedCredential, Operation, Rule};

use super::archive::Archive;
use super::built_in::are_client_ids;
use super::condition::Condition;
use super::database;
use super::denial::without_placeholders;
use super::names::NameOverrides;
use super::topic_service;
use super::values::{Settings, entries, is_enabled, text};
use crate::Import;
use translation::{Principal, Translation};

/// The first EMQX release that, by default, denies access if no rule matches.
const DENIES_BY_DEFAULT_SINCE: (u32, u32) = (6, 0);

/// What a credential knows about the user name or the client ID of its clients.
#[derive(Clone, Copy, PartialEq)]
enum Name<'a> {
    Fixed(&'a str),
    Any,
    Missing,
}

impl<'a> Name<'a> {
    fn fixed(self) -> Option<&'a str> {
        if let Self::Fixed(name) = self { Some(name) } else { None }
    }
}

/// The rules of all clients.
#[derive(Debug)]
pub(super) struct Rules {
    /// Each rule is paired with its position in the order in which EMQX checks all rules.
    rules: BTreeMap<Principal, Vec<(usize, Rule)>>,
    conditions: Vec<Condition>,
    /// The denials for any single user name, and for any single client ID, without repetitions. They
    /// apply to the credentials that let their clients choose this name.
    for_any_username: Vec<(usize, Rule)>,
    for_any_client_id: Vec<(usize, Rule)>,
    /// Whether access is allowed if no rule matches.
    default_allow: bool,
    /// See [`Translation::has_allow_all`].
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
        let profile = archive.security_profile.as_deref().or(may_allow_all.then_some("legacy"));
        if profile.is_none() && config["sources"].to_string().contains("security_profile") {
            import.stops.push(
                "topic rules for a security profile: the export does not name the profile, so they \
                 only deny; if it is legacy, import with --allow-all-topics"
                    .into(),
            );
        }
        let of_sources = |sources: &[Value], default_allow, import: &mut Import| {
            Self::of_sources(archive, profile, sources, default_allow, import)
        };
        if config["sources"].is_null() {
            // If the database has rules, assume that `emqx.conf` enables it as a source.
            let sources = [json!({ "type": "built_in_database" })];
            return Ok(of_sources(&sources, Some(default_allow), import));
        }
        let sources = entries(&config["sources"]);
        if let Some(index) = sources.iter().position(is_external)
            && sources[index]["type"] == "http"
        {
            match topic_service::settings(&sources[index], &archive.config, import) {
                Ok(settings) => {
                    let before = of_sources(&sources[..index], None, import);
                    let after = of_sources(&sources[index + 1..], Some(default_allow), import);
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
            return Ok(of_sources(sources, Some(default_allow), import));
        };
        let before = of_sources(&sources[..index], None, import);
        let after = of_sources(&sources[index + 1..], Some(default_allow), import);
        let query = database::query(&sources[index]).to_owned();
        Ok(Self { database: Some((query, Box::new(after))), ..before })
    }

    /// `default_allow` is `None` if an external source follows.
    fn of_sources(
        archive: &Archive,
        security_profile: Option<&str>,
        sources: &[Value],
        mut default_allow: Option<bool>,
        import: &mut Import,
    ) -> Self {
        let mut translation = Translation::new(security_profile);
        for source in sources.iter().filter(|source| is_enabled(source)) {
            // Such a source may deny any topic, so later ones and `no_match` must not allow any.
            if is_external(source) {
                import.stops.push(format!(
                    "topic rules of type {}, and those of all later sources: not imported, so \
                     clients may use only the topics that an earlier source allows; see \
                     \"Topic rules\" in docs/migration-emqx.md",
                    text(&source["type"])
                ));
                default_allow = Some(false);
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
        let (mut for_any_username, mut for_any_client_id) = (Vec::new(), Vec::new());
        let mut seen = HashSet::new();
        let translated = translation.take_rules(default_allow.is_none());
        for (position, (principal, rule)) in translated.into_iter().enumerate() {
            let for_any = match principal {
                Principal::Username(_) => Some(&mut for_any_username),
                Principal::ClientId(_) => Some(&mut for_any_client_id),
                Principal::Everybody | Principal::Matching(_) => None,
            };
            if let Some(denials) = for_any.filter(|_| rule.action == Action::Deny)
                && seen.insert((std::mem::discriminant(&principal), rule.clone()))
            {
                denials.push((position, rule.clone()));
            }
            rules.entry(principal).or_default().push((position, rule));
        }
        Self {
            rules,
            conditions: translation.conditions,
            for_any_username,
            for_any_client_id,
            default_allow: default_allow.unwrap_or_default(),
            has_allow_all: translation.has_allow_all,
            replaced_names: NameOverrides::read(&archive.config).replaced(),
            database: None,
        }
    }

    /// A credential that has only the rules of its clients. They can choose a name that is `None`.
    pub(super) fn credential(
        &self,
        username: Option<&str>,
        client_id: Option<&str>,
    ) -> ImportedCredential {
        let [username, client_id] =
            [username, client_id].map(|it| it.map_or(Name::Any, Name::Fixed));
        self.credential_with(self.for_client(username, client_id))
    }

    fn credential_with(&self, rules: Option<Vec<Rule>>) -> ImportedCredential {
        let is_open =
            rules.as_ref().is_some_and(|rules| self.allows_rest() && !rules.iter().any(denies_all));
        // Only a regular expression matches all topics that start with `$`.
        let rest = is_open.then(|| vec![".*".to_owned()]);
        ImportedCredential { rules, publish: rest.clone(), subscribe: rest, ..Default::default() }
    }

    /// The credential for the clients that are not authenticated.
    pub(super) fn anonymous_credential(&self, has_username: bool) -> ImportedCredential {
        let (username, missing) = match has_username {
            true => (Name::Any, &["${cn}"][..]),
            false => (Name::Missing, &["${cn}", "${username}"][..]),
        };
        let mut credential = self.credential_with(self.for_client(username, Name::Any));
        if let Some(rules) = &mut credential.rules {
            rules.retain_mut(|rule| {
                let is_usable = !missing.iter().any(|name| rule.filter.contains(name));
                rule.filter = without_placeholders(&rule.filter, missing);
                is_usable || rule.action == Action::Deny
            });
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
            Principal::Username(_) if self.replaced_names.contains(&"${username}") => return None,
            Principal::ClientId(_) if self.replaced_names.contains(&"${clientId}") => return None,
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
            let alternatives = self.alternatives(principal);
            for (position, Rule { action, operation, filter }) in rules {
                let is_used = |name: &&str| filter.contains(name);
                let is_unsafe = alternatives.is_none() || self.replaced_names.iter().any(is_used);
                if *action == Action::Allow && is_unsafe {
                    continue;
                }
                let (operation, filter) = match operation {
                    Operation::SubscribeLiteral => (&Operation::Subscribe, format!("eq {filter}")),
                    _ => (operation, without_placeholders(filter, &self.replaced_names)),
                };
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
    fn for_client(&self, username: Name<'_>, client_id: Name<'_>) -> Option<Vec<Rule>> {
        let chosen = [(username, &self.for_any_username), (client_id, &self.for_any_client_id)];
        let chosen = chosen.into_iter().filter(|(name, _)| *name == Name::Any).flat_map(|it| it.1);
        let (username, client_id) = (username.fixed(), client_id.fixed());
        let matching = self.conditions.iter().enumerate().flat_map(|(index, condition)| {
            let holds = condition.holds(username, client_id);
            let rules = self.rules.get(&Principal::Matching(index)).into_iter().flatten();
            rules.filter(move |(_, rule)| holds.unwrap_or(rule.action == Action::Deny))
        });
        let username = username.map(|name| Principal::Username(name.into()));
        let client_id = client_id.map(|id| Principal::ClientId(id.into()));
        let keys = [Some(Principal::Everybody), username, client_id].into_iter().flatten();
        let named = keys.filter_map(|principal| self.rules.get(&principal)).flatten();
        let mut rules: Vec<_> = named.chain(matching).chain(chosen).collect();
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

    /// Whether clients without a credential may use only some topics.
    pub(super) fn restricts_anonymous_clients(&self) -> bool {
        let rules = self.for_client(Name::Any, Name::Any).unwrap_or_default();
        !self.allows_rest() || rules.iter().any(|rule| rule.action == Action::Deny)
    }

    /// Describes the denials for single user names, for single client IDs, or both.
    pub(super) fn describe_named_denials(&self, usernames: bool, client_ids: bool) -> Vec<String> {
        let describe = |(principal, rules): (&Principal, &Vec<(usize, Rule)>)| {
            let subject = match principal {
                Principal::Username(name) if usernames => format!("the user name {name}"),
                Principal::ClientId(id) if client_ids => format!("the client ID {id}"),
                Principal::Username(_)
                | Principal::ClientId(_)
                | Principal::Everybody
                | Principal::Matching(_) => return None,
            };
            let denials = rules.iter().filter(|(_, rule)| rule.action == Action::Deny);
            let filters = Vec::from_iter(denials.map(|(_, rule)| rule.filter.as_str()));
            (!filters.is_empty()).then(|| format!("{} for {subject}", filters.join(", ")))
        };
        self.rules.iter().filter_map(describe).collect()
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
    rule.action == Action::Deny
        && rule.filter == "#"
        && rule.operation != Operation::SubscribeLiteral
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

#[cfg(test)]
mod tests;
