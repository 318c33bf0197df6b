//! Decides which topics a client may publish and subscribe to. A credential's rules are compiled
//! for each client, but clients with the same long list share it.
//!
//! A credential can have two kinds of rules: *ordered rules*, which allow or deny an MQTT filter,
//! and regular expressions. The ordered rules are checked first, and the first match wins. Then the
//! regular expressions are checked, and any match allows the topic. All other topics are denied,
//! even if the lists are empty (ACL-7). An operation (publish or subscribe) is unrestricted only if
//! the credential has no list of regular expressions for it, and no list of ordered rules at all.
//!
//! The topics of client events (connects and disconnects) under `$SYS` contain the IDs of other
//! clients. Only rules whose text contains `$SYS` apply to them, so that a rule like `.*` does not
//! reveal them.

use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use regex::RegexBuilder;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{QoS, TopicFilter, covers, has_reserved_prefix, is_client_event, sparkplug};

use super::expression::{EXPRESSION_NESTING, ExpressionList, unsupported_expression};
use super::filter_index::FilterIndex;
use super::requests::Requests;
use super::shared_cache::SharedCache;
use crate::template::PlaceholderTemplate;

/// Ordered rules of one client. A longer list is refused.
pub const MAX_RULES: usize = 10_000;
/// A client tries up to this many ordered rules one by one. A longer list gets an index.
const UNINDEXED_RULES: usize = 32;
/// Indexes that no client uses are kept up to this size, for clients that reconnect.
const INDEX_CACHE_BYTES: usize = 4 << 20;
/// Entries in one list of regular expressions. A credential with more is refused.
pub(crate) const RULES_PER_LIST: usize = 128;
/// Length of one rule, and of a credential's pattern for a certificate's common name. Longer ones
/// are refused.
pub(crate) const RULE_BYTES: usize = 1024;

/// The rules of a credential, as they are stored and as the REST API shows them. `publish` and
/// `subscribe` use the format of TBMQ, another MQTT broker: a list of regular expressions, one of
/// which has to match the whole topic or filter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuthRules {
    #[serde(rename = "pubAuthRulePatterns", default)]
    pub publish: Option<Vec<String>>,
    #[serde(rename = "subAuthRulePatterns", default)]
    pub subscribe: Option<Vec<String>>,
    /// A Sluice extension to TBMQ's format: ordered rules with MQTT filters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rules: Option<Vec<Rule>>,
}

/// An ordered rule.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    pub action: Action,
    #[serde(default)]
    pub operation: Operation,
    /// An MQTT filter, which may contain `${clientId}`, `${username}` and `${cn}`.
    pub filter: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Allow,
    Deny,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Operation {
    Publish,
    /// Subscribing, and receiving messages.
    Subscribe,
    #[default]
    All,
    /// Only receiving messages, through a subscription that another rule allows.
    Receive,
    /// Only subscribing to exactly the rule's filter.
    SubscribeLiteral,
    /// Only some requests, such as those with one QoS. Providers create it; it is never stored.
    #[serde(skip)]
    Only(Requests),
}

/// The values that replace the placeholders when rules are compiled for a client.
#[derive(Clone, Copy, Debug)]
pub struct PlaceholderValues<'a> {
    pub client_id: &'a str,
    pub username: Option<&'a str>,
    /// The common name of the client's certificate.
    pub cn: Option<&'a str>,
}

const PLACEHOLDERS: [&str; 3] = ["clientId", "username", "cn"];

/// The permissions of one client.
#[derive(Debug, Default)]
pub struct Permissions {
    publish: OperationRules,
    subscribe: OperationRules,
    /// The rules for client events. `None`: they are denied.
    client_events: Option<Box<RuleList>>,
}

/// The rules for either publishing or subscribing. `None`: everything is allowed.
#[derive(Debug, Default)]
struct OperationRules(Option<RuleList>);

#[derive(Debug)]
struct RuleList {
    indexed: Option<Box<IndexedRules>>,
    /// The ordered rules, unless they are `indexed`, followed by the regular expressions that are
    /// written like filters, as TBMQ users often do.
    filters: Box<[(Action, Operation, Box<str>)]>,
    expressions: ExpressionList,
}

/// A long list of ordered rules, as it applies to one client.
#[derive(Debug)]
struct IndexedRules {
    shared: Arc<SharedRules>,
    /// The client's value for each of [`PLACEHOLDERS`] that the rules use.
    values: [Box<str>; 3],
}

#[derive(Debug)]
struct SharedRules {
    rules: Box<[Rule]>,
    index: FilterIndex,
    uses_placeholder: [bool; 3],
}

impl AuthRules {
    /// Denies an operation for which there are no rules, instead of allowing all its topics.
    pub(crate) fn deny_by_default(&mut self) {
        self.rules.get_or_insert_default();
    }

    /// Whether an operation has no rules, or has `#` or `.*` without a denial before it.
    pub(crate) fn allows_all(&self, operation: Operation) -> bool {
        for rule in self.rules.iter().flatten().filter(|rule| rule.applies_to(operation)) {
            match (rule.action, rule.operation) {
                (Action::Allow, Operation::Receive)
                | (Action::Deny, Operation::SubscribeLiteral) => {}
                (Action::Allow, _) if rule.filter == "#" => return true,
                (Action::Allow, _) => {}
                (Action::Deny, _) => return false,
            }
        }
        match if operation == Operation::Publish { &self.publish } else { &self.subscribe } {
            Some(expressions) => expressions.iter().any(|text| text == ".*" || text == "#"),
            None => self.rules.is_none(),
        }
    }

    /// All filters and regular expressions.
    pub(crate) fn texts(&self) -> impl Iterator<Item = &String> {
        let filters = self.rules.iter().flatten().map(|rule| &rule.filter);
        self.publish.iter().chain(&self.subscribe).flatten().chain(filters)
    }

    /// Whether checking the rules may compile a regular expression, which can be slow.
    pub(crate) fn has_expressions(&self) -> bool {
        let is_topic = |text: &str| {
            fill_with_dummy(text).is_ok_and(|plain| !plain.contains(|c| c == '+' || is_special(c)))
        };
        let mut texts = self.publish.iter().chain(&self.subscribe).flatten();
        texts.any(|text| !is_topic(text) && as_filter(text).is_none())
    }

    /// Returns why the rules are invalid, or `None` if they are valid. Compiling valid rules can
    /// still fail for a particular client (see [`Permissions::compile`]).
    pub fn invalid_reason(&self) -> Option<String> {
        let lists =
            [("pubAuthRulePatterns", &self.publish), ("subAuthRulePatterns", &self.subscribe)];
        for (name, list) in lists {
            let list = list.as_deref().unwrap_or_default();
            if list.len() > RULES_PER_LIST {
                return Some(format!("{name} has more than {RULES_PER_LIST} entries"));
            }
            for text in list {
                if let Some(error) = expression_error(text) {
                    return Some(format!("{name}: {error}"));
                }
            }
        }
        let rules = self.rules.as_deref().unwrap_or_default();
        if rules.len() > MAX_RULES {
            return Some(format!("rules has more than {MAX_RULES} entries"));
        }
        rules.iter().find_map(Rule::invalid_reason).or_else(|| {
            // Compile with long sample values, to check that the rules stay within the size limit.
            let long = "x".repeat(64);
            let values =
                PlaceholderValues { client_id: &long, username: Some(&long), cn: Some(&long) };
            let (publish, subscribe) = (self.publish.clone(), self.subscribe.clone());
            Permissions::compile(&Self { publish, subscribe, rules: None }, &values).err()
        })
    }
}

impl Operation {
    fn requests(self) -> Requests {
        match self {
            Self::Publish => Requests::PUBLISH,
            Self::Subscribe => Requests::READ,
            Self::All => Requests::ALL,
            Self::Receive => Requests::RECEIVE,
            Self::SubscribeLiteral => Requests::SUBSCRIBE_LITERAL,
            Self::Only(requests) => requests,
        }
    }

    pub(crate) fn limited_to(self, limits: Requests, action: Action) -> Self {
        let requests = self.requests().limited_to(limits);
        let requests = if action == Action::Deny { requests.for_denial() } else { requests };
        if requests == self.requests() { self } else { Self::Only(requests) }
    }

    /// Whether a rule with this operation decides a check, if its filter matches. A check of
    /// several requests asks whether any of them may be allowed.
    fn decides(self, action: Action, checked: Requests) -> bool {
        match action {
            Action::Allow => self.requests().has_any(checked),
            Action::Deny => self.requests().has_all(checked),
        }
    }

    /// Whether the rule's filter matches only itself.
    fn is_literal(self) -> bool {
        self.requests().is_literal
    }
}

impl Rule {
    pub fn invalid_reason(&self) -> Option<String> {
        filter_error(&self.filter)
    }

    /// Whether the rule belongs to the list for publishing, or to that for subscribing.
    fn applies_to(&self, operation: Operation) -> bool {
        self.operation.requests().overlaps(operation.requests())
    }
}

/// Fills in the same value for all placeholders, to check the syntax.
pub(crate) fn fill_with_dummy(text: &str) -> Result<String, String> {
    PlaceholderTemplate::parse(text, &PLACEHOLDERS)?.fill(|_| Ok("x".to_owned()))
}

impl PlaceholderValues<'_> {
    /// Replaces the placeholders in `text` with this client's values. Fails if a value is missing,
    /// or contains `/`, `+`, `#` or NUL (ACL-5).
    fn fill(&self, text: &str, escape: impl Fn(&str) -> String) -> Result<String, String> {
        PlaceholderTemplate::parse(text, &PLACEHOLDERS)?
            .fill(|name| Ok(escape(self.value_of(name)?)))
    }

    fn value_of(&self, placeholder: &str) -> Result<&str, String> {
        let (name, value) = match placeholder {
            "username" => ("user name", self.username),
            "cn" => ("common name", self.cn),
            _ => ("client ID", Some(self.client_id)),
        };
        let value = value.filter(|value| !value.is_empty());
        let value =
            value.ok_or_else(|| format!("the rules need a {name}, but the client has none"))?;
        if value.contains(['/', '+', '#', '\0']) {
            return Err(format!("the {name} contains '/', '+', '#' or NUL"));
        }
        Ok(value)
    }
}

pub(crate) fn expression_error(text: &str) -> Option<String> {
    if text.len() > RULE_BYTES {
        return Some(format!("a regular expression is longer than {RULE_BYTES} bytes"));
    }
    let plain = match fill_with_dummy(text) {
        Ok(plain) => plain,
        Err(error) => return Some(format!("{text:?}: {error}")),
    };
    // A size limit of 0 stops the build after the syntax check, which is fast. The whole list is
    // compiled later, with the real limit.
    let parsed = RegexBuilder::new(&plain).size_limit(0).nest_limit(EXPRESSION_NESTING).build();
    match parsed {
        Err(regex::Error::CompiledTooBig(_)) | Ok(_) => None,
        Err(error) => Some(unsupported_expression(text, &error)),
    }
}

fn filter_error(text: &str) -> Option<String> {
    if text.len() > RULE_BYTES {
        return Some(format!("a filter is longer than {RULE_BYTES} bytes"));
    }
    match fill_with_dummy(text).map(|filter| TopicFilter::new(&filter)) {
        Err(error) => Some(format!("{text:?}: {error}")),
        Ok(Err(error)) => Some(format!("{text:?} {error}")),
        Ok(Ok(filter)) if filter.is_shared() => Some(format!(
            "{text:?}: remove the $share prefix; the plain filter also covers shared subscriptions"
        )),
        Ok(Ok(_)) => None,
    }
}

impl Permissions {
    /// Compiles the rules for one client. Fails if they need a value that the client does not have,
    /// or a value that contains `/`, `+`, `#` or NUL, or if the regular expressions become too
    /// large. Such a client must be rejected.
    pub fn compile(rules: &AuthRules, values: &PlaceholderValues<'_>) -> Result<Self, String> {
        let compile = |expressions: &Option<Vec<String>>, operation: Operation| {
            OperationRules::compile(
                expressions.as_deref(),
                rules.rules.as_deref(),
                operation,
                values,
            )
        };
        Ok(Self {
            publish: compile(&rules.publish, Operation::Publish)?,
            subscribe: compile(&rules.subscribe, Operation::Subscribe)?,
            client_events: compile_client_events(rules, values)?,
        })
    }

    pub fn may_publish(&self, topic: &str) -> bool {
        self.may_publish_with(topic, Requests::PUBLISH.with_payload(0))
    }

    pub fn may_publish_with(&self, topic: &str, message: Requests) -> bool {
        self.publish.allows(message, topic)
    }

    /// Whether a message with this topic may be delivered.
    pub fn may_receive(&self, topic: &str) -> bool {
        if is_client_event(topic) {
            return self
                .client_events
                .as_ref()
                .is_some_and(|rules| rules.allows(Requests::RECEIVE, topic));
        }
        self.subscribe.allows(Requests::RECEIVE, topic)
    }

    /// Whether the client may subscribe to a filter (without `$share`). The first ordered rule that
    /// covers all topics of the filter decides. Without such a rule, a regular expression must
    /// match the filter's text, or be written like a filter that covers it (see [`as_filter`]).
    /// [`Self::may_receive`] still checks the topic of each message.
    pub fn may_subscribe(&self, filter: &str) -> bool {
        self.may_subscribe_with(filter, None)
    }

    /// `None` stands for any QoS.
    pub fn may_subscribe_with(&self, filter: &str, qos: Option<QoS>) -> bool {
        let checked = qos.map_or(Requests::SUBSCRIBE, Requests::subscribe);
        if is_client_event(filter) {
            return self.client_events.as_ref().is_some_and(|rules| rules.allows(checked, filter));
        }
        self.subscribe.allows(checked, filter)
    }

    /// The decision of the rule that matches, if there is one. Client events are always decided.
    pub(crate) fn matching(&self, checked: Requests, topic_or_filter: &str) -> Option<Action> {
        let rules = if checked.overlaps(Requests::PUBLISH) {
            &self.publish
        } else if is_client_event(topic_or_filter) {
            let rules = self.client_events.as_ref();
            return rules.and_then(|it| it.action(checked, topic_or_filter)).or(Some(Action::Deny));
        } else {
            &self.subscribe
        };
        rules.0.as_ref()?.action(checked, topic_or_filter)
    }

    pub fn restricts_publish(&self) -> bool {
        self.publish.0.is_some()
    }

    pub fn restricts_subscribe(&self) -> bool {
        self.subscribe.0.is_some()
    }
}

/// Compiles the rules that contain `$SYS`. The text is checked before placeholders are filled in:
/// otherwise, a client could choose `$SYS` as its client ID.
fn compile_client_events(
    AuthRules { subscribe, rules, .. }: &AuthRules,
    values: &PlaceholderValues<'_>,
) -> Result<Option<Box<RuleList>>, String> {
    let mentions_sys = |text: &str| text.contains("$SYS");
    let expressions = subscribe.iter().flatten().filter(|text| mentions_sys(text));
    let expressions: Vec<String> = expressions.cloned().collect();
    let rules = rules.iter().flatten().filter(|rule| mentions_sys(&rule.filter));
    let rules: Vec<Rule> = rules.cloned().collect();
    if expressions.is_empty() && rules.is_empty() {
        return Ok(None);
    }
    let expressions = Some(&*expressions);
    let rules = Some(&*rules);
    let compiled = OperationRules::compile(expressions, rules, Operation::Subscribe, values)?;
    Ok(compiled.0.map(Box::new))
}

impl OperationRules {
    fn compile(
        expressions: Option<&[String]>,
        rules: Option<&[Rule]>,
        operation: Operation,
        values: &PlaceholderValues<'_>,
    ) -> Result<Self, String> {
        if expressions.is_none() && rules.is_none() {
            return Ok(Self(None));
        }
        let fill = |filter: &str| values.fill(filter, str::to_owned).map(String::into_boxed_str);
        let mut filters = Vec::new();
        let rules = rules.unwrap_or_default().iter().filter(|rule| rule.applies_to(operation));
        let mut indexed = None;
        if rules.clone().nth(UNINDEXED_RULES).is_some() {
            indexed = Some(Box::new(IndexedRules::new(&rules.collect::<Vec<_>>(), values)?));
        } else {
            for rule in rules {
                filters.push((rule.action, rule.operation, fill(&rule.filter)?));
            }
        }
        let mut texts = Vec::new();
        for text in expressions.unwrap_or_default() {
            match as_filter(text) {
                Some(filter) => filters.push((Action::Allow, operation, fill(&filter)?)),
                None => texts.push(values.fill(text, regex::escape)?),
            }
        }
        let expressions = ExpressionList::compile(&texts)?;
        Ok(Self(Some(RuleList { indexed, filters: filters.into(), expressions })))
    }

    fn allows(&self, checked: Requests, topic_or_filter: &str) -> bool {
        self.0.as_ref().is_none_or(|rules| rules.allows(checked, topic_or_filter))
    }
}

impl RuleList {
    fn allows(&self, checked: Requests, topic_or_filter: &str) -> bool {
        self.action(checked, topic_or_filter) == Some(Action::Allow)
    }

    fn action(&self, checked: Requests, topic_or_filter: &str) -> Option<Action> {
        self.first_action(checked, topic_or_filter)
            .or_else(|| self.wildcard_denies(checked, topic_or_filter).then_some(Action::Deny))
            .or_else(|| self.expressions.matches(topic_or_filter).then_some(Action::Allow))
    }

    /// `#` does not match `$aws/…`, but `.*` must not get around `deny #` for that reason.
    fn wildcard_denies(&self, checked: Requests, topic: &str) -> bool {
        let rest = topic.strip_prefix('$').filter(|_| !has_reserved_prefix(topic));
        // Only a wildcard matches a level with NUL.
        rest.and_then(|rest| self.first_action(checked, &format!("\0{rest}"))) == Some(Action::Deny)
    }

    fn first_action(&self, checked: Requests, topic_or_filter: &str) -> Option<Action> {
        // A rule that denies a Sparkplug birth also denies its retained copy.
        let birth = sparkplug::birth_topic(topic_or_filter);
        let birth = birth.as_deref();
        let decides = |action, operation: Operation| operation.decides(action, checked);
        let applies = |(action, operation, filter): &&(Action, Operation, Box<str>)| {
            let denies_birth =
                || *action == Action::Deny && birth.is_some_and(|birth| covers(filter, birth));
            decides(*action, *operation)
                && if operation.is_literal() {
                    **filter == *topic_or_filter
                } else {
                    covers(filter, topic_or_filter) || denies_birth()
                }
        };
        let first =
            self.indexed.as_ref().and_then(|rules| rules.first(topic_or_filter, birth, decides));
        first.or_else(|| self.filters.iter().find(applies).map(|(action, ..)| *action))
    }
}

impl IndexedRules {
    fn new(rules: &[&Rule], client: &PlaceholderValues<'_>) -> Result<Self, String> {
        let shared = SharedRules::find_or_index(rules)?;
        let mut values: [Box<str>; 3] = Default::default();
        for (number, name) in PLACEHOLDERS.into_iter().enumerate() {
            if shared.uses_placeholder[number] {
                values[number] = client.value_of(name)?.into();
            }
        }
        Ok(Self { shared, values })
    }

    fn first(
        &self,
        topic_or_filter: &str,
        birth: Option<&str>,
        decides: impl Fn(Action, Operation) -> bool,
    ) -> Option<Action> {
        let SharedRules { rules, index, .. } = &*self.shared;
        let counts = |at: usize| decides(rules[at].action, rules[at].operation);
        let denies = |at: usize| {
            rules[at].action == Action::Deny && !rules[at].operation.is_literal() && counts(at)
        };
        let for_birth = birth.and_then(|birth| index.first(birth, &self.values, denies));
        let first = index.first(topic_or_filter, &self.values, counts);
        first.into_iter().chain(for_birth).min().map(|at| rules[at].action)
    }
}

impl SharedRules {
    fn find_or_index(rules: &[&Rule]) -> Result<Arc<Self>, String> {
        static HASHER: LazyLock<ahash::RandomState> = LazyLock::new(ahash::RandomState::new);
        static BY_HASH: LazyLock<Mutex<SharedCache<u64, SharedRules>>> =
            LazyLock::new(|| Mutex::new(SharedCache::new(INDEX_CACHE_BYTES)));
        let hash = HASHER.hash_one(rules);
        let found = BY_HASH.lock().get(&hash);
        if let Some(found) = found.filter(|found| found.rules.iter().eq(rules.iter().copied())) {
            return Ok(found);
        }
        let filters = rules.iter().map(|rule| (&*rule.filter, !rule.operation.is_literal()));
        let index = FilterIndex::new(filters, &PLACEHOLDERS)?;
        let uses_placeholder = PLACEHOLDERS.map(|name| {
            let placeholder = format!("${{{name}}}");
            rules.iter().any(|rule| rule.filter.contains(&placeholder))
        });
        // The rules take about as much memory as their index.
        let bytes = 2 * index.bytes();
        let rules = rules.iter().copied().cloned().collect();
        Ok(BY_HASH.lock().insert(hash, Self { rules, index, uses_placeholder }, bytes))
    }
}

/// Returns the MQTT filter if a regular expression is written like one: `sensors/#`,
/// `sensors/\+/temp`, `spBv1\.0/#`.
pub fn as_filter(expression: &str) -> Option<String> {
    let text = expression.replace("\\+", "+");
    // An escaped dot is plain text. An unescaped dot matches any character, so it is special.
    let plain = fill_with_dummy(&text.replace("\\.", "x")).ok()?;
    let has_wildcard = plain.split('/').any(|level| level == "+" || level == "#");
    (has_wildcard && !plain.contains(is_special) && TopicFilter::new(&plain).is_ok())
        .then(|| text.replace("\\.", "."))
}

/// Whether a character has a meaning in regular expressions, but none in filters.
pub(crate) fn is_special(character: char) -> bool {
    "\\^$.|?*()[]{}".contains(character)
}
