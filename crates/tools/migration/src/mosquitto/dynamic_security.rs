//! Reads the file of Mosquitto's dynamic security plugin, and translates roles to topic rules.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;

use serde::Deserialize;
use sluice_mqtt::has_reserved_prefix;
use sluice_security::definition::parse_json;
use sluice_security::{Action, Operation, Rule};

use super::narrowing::{shared_denial, usable_filter};
use crate::{Import, ImportError, read_text};

/// The types of entries, in the order in which the plugin checks them within a role.
const ENTRY_TYPES: [(&str, Operation); 4] = [
    ("publishClientSend", Operation::Publish),
    ("publishClientReceive", Operation::Receive),
    ("subscribeLiteral", Operation::SubscribeLiteral),
    ("subscribePattern", Operation::Subscribe),
];
/// The priority of a role or a group that has none.
const DEFAULT_PRIORITY: i64 = -1;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PluginFile {
    #[serde(rename = "defaultACLAccess")]
    defaults: Defaults,
    clients: Vec<Client>,
    groups: Vec<Group>,
    roles: Vec<Role>,
    anonymous_group: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Defaults {
    publish_client_send: bool,
    publish_client_receive: bool,
    subscribe: bool,
}

#[derive(Deserialize, PartialEq)]
pub(super) struct Client {
    pub(super) username: String,
    pub(super) clientid: Option<String>,
    #[serde(default)]
    disabled: bool,
    /// Mosquitto 2.1 writes this field instead of the next three.
    encoded_password: Option<String>,
    password: Option<String>,
    salt: Option<String>,
    iterations: Option<u32>,
    #[serde(default)]
    roles: Vec<Reference>,
}

#[derive(Deserialize, PartialEq)]
struct Group {
    groupname: String,
    #[serde(default)]
    roles: Vec<Reference>,
    #[serde(default)]
    clients: Vec<Reference>,
}

#[derive(Deserialize, PartialEq)]
struct Reference {
    #[serde(rename = "rolename", alias = "username")]
    name: String,
    priority: Option<i64>,
}

#[derive(Deserialize, PartialEq)]
struct Role {
    rolename: String,
    allowwildcardsubs: Option<bool>,
    #[serde(default)]
    acls: Vec<Entry>,
}

#[derive(Deserialize, PartialEq)]
struct Entry {
    acltype: String,
    topic: String,
    #[serde(default)]
    priority: i64,
    #[serde(default)]
    allow: bool,
}

pub(super) struct DynamicSecurity {
    defaults: Defaults,
    clients: BTreeMap<String, Client>,
    groups: BTreeMap<String, Group>,
    roles: BTreeMap<String, Role>,
    /// The groups of each user name. `None` stands for anonymous clients.
    memberships: HashMap<Option<String>, Vec<Reference>>,
    ambiguous: Ambiguous,
}

/// Each kind and name with several different definitions. The releases of Mosquitto differ in which
/// one they use.
type Ambiguous = BTreeSet<(&'static str, String)>;

impl Client {
    /// The hash as in a password file. `None`: the client cannot log in with a password.
    pub(super) fn password_hash(&self) -> Option<String> {
        let from_parts = || {
            let (salt, hash) = self.salt.as_ref().zip(self.password.as_ref())?;
            Some(format!("$7${}${salt}${hash}", self.iterations?))
        };
        self.encoded_password.clone().or_else(from_parts).filter(|_| !self.disabled)
    }
}

impl DynamicSecurity {
    pub(super) fn read(path: &Path, import: &mut Import) -> Result<Self, ImportError> {
        let parsed = parse_json(read_text(path)?.as_bytes()).map(Self::new);
        let mut security =
            parsed.map_err(|problem| ImportError::File { path: path.into(), problem })?;
        import.stops.extend(security.ambiguous.iter().map(|(kind, name)| {
            format!(
                "{}: {kind} {name:?} is defined twice, so its clients cannot use any topic; remove \
                 one definition, and import again",
                path.display()
            )
        }));
        for (name, role) in &mut security.roles {
            let location = format!("{}: role {name:?}", path.display());
            let locate = |text: &str| format!("{location}: {text}");
            import.notes.extend(role.differences().map(locate));
            let shared = role.acls.iter().filter(|entry| entry.denies_shared_subscriptions());
            import.lifted_denials.extend(shared.map(|it| shared_denial(&location, &it.topic)));
            role.acls.retain(|entry| {
                entry.type_index().is_some()
                    && !entry.topic.is_empty()
                    && !entry.topic.starts_with("$share/")
            });
            role.acls.retain_mut(|entry| {
                let report = |effect: String| import.stops.push(locate(&effect));
                let Some(usable) = usable_filter(&entry.topic, !entry.allow, report) else {
                    return false;
                };
                entry.topic = usable;
                true
            });
        }
        Ok(security)
    }

    fn new(mut file: PluginFile) -> Self {
        for role in &mut file.roles {
            role.acls.sort_by_key(|entry| (entry.type_index(), Reverse(entry.priority)));
        }
        let anonymous = file.anonymous_group.map(|name| Reference { name, priority: None });
        let mut memberships = HashMap::from([(None, Vec::from_iter(anonymous))]);
        for group in &file.groups {
            for Reference { name, priority } in &group.clients {
                let membership = Reference { name: group.groupname.clone(), priority: *priority };
                memberships.entry(Some(name.clone())).or_default().push(membership);
            }
        }
        let mut ambiguous = Ambiguous::new();
        let mut clients = by_name(file.clients, "user", |client| &client.username, &mut ambiguous);
        for (name, client) in &mut clients {
            client.disabled |= ambiguous.contains(&("user", name.clone()));
        }
        let groups = by_name(file.groups, "group", |group| &group.groupname, &mut ambiguous);
        let roles = by_name(file.roles, "role", |role| &role.rolename, &mut ambiguous);
        Self { defaults: file.defaults, clients, groups, roles, memberships, ambiguous }
    }

    /// Whether the rules of a user, or of anonymous clients, depend on an [`Ambiguous`] name.
    pub(super) fn is_ambiguous(&self, username: Option<&str>) -> bool {
        let has = |kind, name: &str| self.ambiguous.contains(&(kind, name.to_owned()));
        let has_role = |roles: &[Reference]| roles.iter().any(|role| has("role", &role.name));
        let client = username.and_then(|name| self.clients.get(name));
        client.is_some_and(|client| has("user", &client.username) || has_role(&client.roles))
            || self.groups_of(username).any(|it| has("group", &it.groupname) || has_role(&it.roles))
    }

    fn groups_of(&self, username: Option<&str>) -> impl Iterator<Item = &Group> {
        let groups = self.memberships.get(&username.map(str::to_owned));
        in_order(groups.map_or(&[], Vec::as_slice), &self.groups)
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = &Client> {
        self.clients.values()
    }

    /// The rules of a user, or of anonymous clients, in the order in which the plugin checks them.
    /// `None`: the plugin does not know the user.
    pub(super) fn rules_of(&self, username: Option<&str>) -> Option<Vec<Rule>> {
        let own_roles = match username {
            Some(name) => &self.clients.get(name)?.roles[..],
            None => &[],
        };
        let groups = self.groups_of(username);
        let roles = in_order(own_roles, &self.roles)
            .chain(groups.flat_map(|group| in_order(&group.roles, &self.roles)));
        let mut rules = Vec::new();
        // A role that forbids wildcards also overrides the later roles and the default.
        let mut allows_wildcards = true;
        for role in roles {
            allows_wildcards &= role.allowwildcardsubs != Some(false);
            let translated = role.acls.iter().filter_map(|entry| entry.rule(username));
            rules.extend(translated.filter(|rule| allows_wildcards || !grants_wildcards(rule)));
        }
        let topics = all_topics(&rules);
        for (operation, is_allowed) in [
            (Operation::Publish, self.defaults.publish_client_send),
            (Operation::Receive, self.defaults.publish_client_receive),
            (Operation::Subscribe, self.defaults.subscribe && allows_wildcards),
        ] {
            let allow =
                |filter: &str| Rule { action: Action::Allow, operation, filter: filter.into() };
            rules.extend(topics.iter().map(String::as_str).filter(|_| is_allowed).map(allow));
        }
        Some(rules)
    }
}

/// Filters for a default, which also applies to the topics that start with `$`. No single filter
/// covers those, so this lists the usual ones, and those that the rules name.
pub(super) fn all_topics(rules: &[Rule]) -> BTreeSet<String> {
    let roots = rules.iter().filter_map(|rule| rule.filter.split('/').next());
    let roots = roots
        .filter(|root| root.starts_with('$') && !root.contains("${") && !has_reserved_prefix(root));
    let roots = roots.chain(["$SYS/broker", "$aws", "$iothub"]);
    roots.map(|root| format!("{root}/#")).chain(["#".into()]).collect()
}

fn grants_wildcards(rule: &Rule) -> bool {
    rule.action == Action::Allow
        && matches!(rule.operation, Operation::Subscribe | Operation::SubscribeLiteral)
        && rule.filter.contains(['+', '#'])
}

fn by_name<T: PartialEq>(
    items: Vec<T>,
    kind: &'static str,
    name: fn(&T) -> &String,
    ambiguous: &mut Ambiguous,
) -> BTreeMap<String, T> {
    let mut map = BTreeMap::<String, T>::new();
    for item in items {
        if map.get(name(&item)).is_some_and(|earlier| *earlier != item) {
            ambiguous.insert((kind, name(&item).clone()));
        }
        map.insert(name(&item).clone(), item);
    }
    map
}

/// Looks up roles or groups, by descending priority and then by name.
fn in_order<'a, T>(
    references: &'a [Reference],
    items: &'a BTreeMap<String, T>,
) -> impl Iterator<Item = &'a T> {
    let rank = |one: &'a Reference| (Reverse(one.priority.unwrap_or(DEFAULT_PRIORITY)), &one.name);
    let mut ranks: Vec<_> = references.iter().map(rank).collect();
    ranks.sort();
    ranks.into_iter().filter_map(|(_, name)| items.get(name))
}

impl Role {
    fn differences(&self) -> impl Iterator<Item = &'static str> {
        let has = |test: fn(&Entry) -> bool| self.acls.iter().any(test);
        let differences = [
            (
                self.allowwildcardsubs == Some(false),
                "Sluice has no allowwildcardsubs, so its clients keep only the subscribe rules \
                 without wildcards; add rules for the other topics that they need",
            ),
            (
                has(|entry| entry.topic.split('/').any(|level| matches!(level, "%u" | "%c"))),
                "%u and %c stand for the user name and the client ID, as in Mosquitto 2.1",
            ),
            (
                has(|entry| entry.topic.starts_with("$share/")),
                "rules for $share/ are not imported; in Sluice, the rule for the plain filter \
                 decides on shared subscriptions",
            ),
            (
                has(|entry| entry.is_for_unsubscribe() && !entry.allow),
                "in Sluice, a client may always unsubscribe",
            ),
            (
                has(|entry| entry.type_index().is_none() && !entry.is_for_unsubscribe()),
                "rules with an unknown acltype are ignored, as in Mosquitto",
            ),
        ];
        differences.into_iter().filter_map(|(applies, note)| applies.then_some(note))
    }
}

impl Entry {
    fn type_index(&self) -> Option<usize> {
        ENTRY_TYPES.iter().position(|(name, _)| name.eq_ignore_ascii_case(&self.acltype))
    }

    fn denies_shared_subscriptions(&self) -> bool {
        let is_for_subscribe = self.type_index().is_some_and(|index| {
            matches!(ENTRY_TYPES[index].1, Operation::Subscribe | Operation::SubscribeLiteral)
        });
        is_for_subscribe && !self.allow && self.topic.starts_with("$share/")
    }

    fn is_for_unsubscribe(&self) -> bool {
        self.acltype.to_ascii_lowercase().starts_with("unsubscribe")
    }

    /// `None`: the entry cannot match for this client.
    fn rule(&self, username: Option<&str>) -> Option<Rule> {
        let (_, operation) = ENTRY_TYPES[self.type_index()?];
        let levels = self.topic.split('/').map(|level| match level {
            _ if operation == Operation::SubscribeLiteral => Some(level),
            "%c" => Some("${clientId}"),
            "%u" => match username? {
                // Such a name must not become a wildcard or a placeholder in a rule that allows.
                name if name.contains(['+', '#']) || name.contains("${") => {
                    (!self.allow).then_some("+")
                }
                name => Some(name),
            },
            _ => Some(level),
        });
        let filter = levels.collect::<Option<Vec<_>>>()?.join("/");
        let action = if self.allow { Action::Allow } else { Action::Deny };
        Some(Rule { action, operation, filter })
    }
}
