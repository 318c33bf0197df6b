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
use sluice_mqtt::{QoS, TopicFilter, covers, has_reserved_prefix, is_client_event, sparkplug};

use super::expression::{EXPRESSION_NESTING, ExpressionList, unsupported_expression};
use super::filter_index::FilterIndex;
use super::placeholders::PLACEHOLDERS;
use super::requests::Requests;
use super::shared_cache::SharedCache;

pub use super::auth_rules::{Action, AuthRules, MAX_RULES, Operation, Rule};
pub(crate) use super::auth_rules::{RULE_BYTES, RULES_PER_LIST};
pub use super::placeholders::PlaceholderValues;
pub(crate) use super::placeholders::fill_with_dummy;

/// A client tries up to this many ordered rules one by one. A longer list gets an index.
const UNINDEXED_RULES: usize = 32;
/// Indexes that no client uses are kept up to this size, for clients that reconnect.
const INDEX_CACHE_BYTES: usize = 4 << 20;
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

impl Rule {
    pub fn invalid_reason(&self) -> Option<String> {
        filter_error(&self.filter)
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
    /// Compiles the rules for one client. Fails if its names make them too large. Such a client must
    /// be rejected.
    pub fn compile(rules: &AuthRules, values: &PlaceholderValues<'_>) -> Result<Self, String> {
        let rules = &*values.usable_rules(rules)?;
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
        let value = |at: usize| if shared.uses_placeholder[at] { client.all()[at] } else { "" };
        let values = std::array::from_fn(|at| value(at).into());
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
