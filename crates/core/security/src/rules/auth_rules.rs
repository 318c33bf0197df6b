//! Topic rules as they are stored. `permissions.rs` says what they mean.

use serde::{Deserialize, Serialize};

use super::requests::Requests;

/// Ordered rules of one client. A longer list is refused.
pub const MAX_RULES: usize = 10_000;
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

impl AuthRules {
    /// Whether there is any list, even an empty one.
    pub(crate) fn exist(&self) -> bool {
        *self != Self::default()
    }

    /// Gives this list of regular expressions to each operation that would be unrestricted.
    pub(crate) fn fill_gaps(&mut self, list: &[String]) {
        if self.rules.is_none() {
            self.publish.get_or_insert_with(|| list.to_vec());
            self.subscribe.get_or_insert_with(|| list.to_vec());
        }
    }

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
    pub(super) fn decides(self, action: Action, checked: Requests) -> bool {
        match action {
            Action::Allow => self.requests().has_any(checked),
            Action::Deny => self.requests().has_all(checked),
        }
    }

    /// Whether the rule's filter matches only itself.
    pub(super) fn is_literal(self) -> bool {
        self.requests().is_literal
    }
}

impl Rule {
    /// Whether the rule belongs to the list for publishing, or to that for subscribing.
    pub(super) fn applies_to(&self, operation: Operation) -> bool {
        self.operation.requests().overlaps(operation.requests())
    }
}
