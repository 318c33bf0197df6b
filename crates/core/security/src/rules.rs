//! Decides which topics a client may publish and subscribe to. A credential's rules are compiled
//! separately for each client.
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

use regex::RegexBuilder;
use serde::{Deserialize, Serialize};
use sluice_mqtt::{TopicFilter, covers, is_client_event, sparkplug};

use super::expression::{EXPRESSION_NESTING, ExpressionList, unsupported_expression};
use super::template::PlaceholderTemplate;

/// Entries in one list of authorization rules. A credential with more is refused.
pub(crate) const RULES_PER_LIST: usize = 128;
/// Length of one rule, and of a credential's pattern for a certificate's common name. Longer ones
/// are refused.
pub(crate) const RULE_BYTES: usize = 1024;

/// The rules of a credential, as they are stored and as the REST API shows them. `publish` and
/// `subscribe` use the format of TBMQ, another MQTT broker: a list of regular expressions, one of
/// which has to match the whole topic or filter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    pub action: Action,
    #[serde(default)]
    pub operation: Operation,
    /// An MQTT filter, which may contain `${clientId}`, `${username}` and `${cn}`.
    pub filter: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    Allow,
    Deny,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// The ordered rules, followed by the regular expressions that are written like filters, as
    /// TBMQ users often do.
    filters: Box<[(Action, Operation, Box<str>)]>,
    expressions: ExpressionList,
}

impl AuthRules {
    /// Denies an operation for which there are no rules, instead of allowing all its topics.
    pub(super) fn deny_by_default(&mut self) {
        self.rules.get_or_insert_default();
    }

    /// Whether an operation has no rules, or has `#` or `.*` without a denial before it.
    pub(super) fn allows_all(&self, operation: Operation) -> bool {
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
    pub(super) fn texts(&self) -> impl Iterator<Item = &String> {
        let filters = self.rules.iter().flatten().map(|rule| &rule.filter);
        self.publish.iter().chain(&self.subscribe).flatten().chain(filters)
    }

    /// Whether checking the rules may compile a regular expression, which can be slow.
    pub(super) fn has_expressions(&self) -> bool {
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
        if rules.len() > RULES_PER_LIST {
            return Some(format!("rules has more than {RULES_PER_LIST} entries"));
        }
        rules.iter().find_map(|rule| filter_error(&rule.filter)).or_else(|| {
            // Compile with long sample values, to check that the rules stay within the size limit.
            let long = "x".repeat(64);
            let values =
                PlaceholderValues { client_id: &long, username: Some(&long), cn: Some(&long) };
            Permissions::compile(self, &values).err()
        })
    }
}

impl Rule {
    /// Whether the rule belongs to the list for publishing, or to that for subscribing.
    fn applies_to(&self, operation: Operation) -> bool {
        match self.operation {
            Operation::All => true,
            Operation::Publish => operation == Operation::Publish,
            Operation::Subscribe | Operation::Receive | Operation::SubscribeLiteral => {
                operation == Operation::Subscribe
            }
        }
    }
}

/// Fills in the same value for all placeholders, to check the syntax.
pub(super) fn fill_with_dummy(text: &str) -> Result<String, String> {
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

pub(super) fn expression_error(text: &str) -> Option<String> {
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
        self.publish.allows(Operation::Publish, topic)
    }

    /// Whether a message with this topic may be delivered.
    pub fn may_receive(&self, topic: &str) -> bool {
        if is_client_event(topic) {
            return self
                .client_events
                .as_ref()
                .is_some_and(|rules| rules.allows(Operation::Receive, topic));
        }
        self.subscribe.allows(Operation::Receive, topic)
    }

    /// Whether the client may subscribe to a filter (without `$share`). The first ordered rule that
    /// covers all topics of the filter decides. Without such a rule, a regular expression must
    /// match the filter's text, or be written like a filter that covers it (see [`as_filter`]).
    /// [`Self::may_receive`] still checks the topic of each message.
    pub fn may_subscribe(&self, filter: &str) -> bool {
        if is_client_event(filter) {
            return self
                .client_events
                .as_ref()
                .is_some_and(|rules| rules.allows(Operation::Subscribe, filter));
        }
        self.subscribe.allows(Operation::Subscribe, filter)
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
        for rule in rules.unwrap_or_default().iter().filter(|rule| rule.applies_to(operation)) {
            filters.push((rule.action, rule.operation, fill(&rule.filter)?));
        }
        let mut texts = Vec::new();
        for text in expressions.unwrap_or_default() {
            match as_filter(text) {
                Some(filter) => filters.push((Action::Allow, operation, fill(&filter)?)),
                None => texts.push(values.fill(text, regex::escape)?),
            }
        }
        let expressions = ExpressionList::compile(&texts)?;
        Ok(Self(Some(RuleList { filters: filters.into(), expressions })))
    }

    fn allows(&self, checked: Operation, topic_or_filter: &str) -> bool {
        self.0.as_ref().is_none_or(|rules| rules.allows(checked, topic_or_filter))
    }
}

impl RuleList {
    fn allows(&self, checked: Operation, topic_or_filter: &str) -> bool {
        // A rule that denies a Sparkplug birth also denies its retained copy.
        let birth = sparkplug::birth_topic(topic_or_filter);
        let applies = |action: &Action, filter: &str| {
            covers(filter, topic_or_filter)
                || (*action == Action::Deny && birth.is_some_and(|birth| covers(filter, birth)))
        };
        let first = self.filters.iter().find(|(action, operation, filter)| match operation {
            Operation::Publish | Operation::Subscribe | Operation::All => applies(action, filter),
            Operation::Receive => checked == Operation::Receive && applies(action, filter),
            Operation::SubscribeLiteral => {
                checked == Operation::Subscribe && **filter == *topic_or_filter
            }
        });
        match first {
            Some((action, ..)) => *action == Action::Allow,
            None => self.expressions.matches(topic_or_filter),
        }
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
fn is_special(character: char) -> bool {
    "\\^$.|?*()[]{}".contains(character)
}
