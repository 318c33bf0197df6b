//! Reads a rule in EMQX's format, whether it is a row or a JSON object.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use serde_json::Value;
use sluice_mqtt::QoS;

use super::rule_list::{Placeholders, RuleList, ShownRow};
use crate::credentials::database_login::{Login, folded};
use crate::rules::expression::ExpressionList;
use crate::rules::permissions::{Action, Operation, RULE_BYTES};
use crate::rules::requests::Requests;

const BASICS: [&str; 6] = ["permission", "action", "topic", "topics", "qos", "retain"];
/// The fields that limit a rule to some clients.
const CONDITIONS: [&str; 7] =
    ["ipaddr", "username_re", "clientid_re", "zone", "zone_re", "listener", "listener_re"];
/// These do the same in EMQX 4 and in the configuration. EMQX 5 ignores such columns.
pub(super) const NAMES: [&str; 2] = ["username", "clientid"];

/// Whether EMQX 5 reads this field.
pub(super) fn is_field(name: &str) -> bool {
    BASICS.contains(&name) || CONDITIONS.contains(&name)
}

/// Checks a rule of the configuration, where a fault can be refused.
pub(super) fn check(rule: &ShownRow) -> Result<(), String> {
    if let Some(name) = rule.keys().find(|name| !is_field(name) && !NAMES.contains(&name.as_str()))
    {
        return Err(format!("unknown field {name:?}"));
    }
    let login = Login::unverified("x", Some("x"), Some("x"), None);
    let fault = conditions(rule, &login).find(|(_, holds)| holds.is_none()).map(|(name, _)| name);
    let mut list = RuleList::new(&login, false);
    add_selected(rule, fault, Placeholders::Named, &mut list);
    list.finish().warnings.pop().map_or(Ok(()), Err)
}

/// Adds a rule, unless it is for other clients.
pub(super) fn add(rule: &ShownRow, placeholders: Placeholders, list: &mut RuleList<'_>) {
    let mut fault = None;
    for (name, holds) in conditions(rule, list.login) {
        match holds {
            Some(true) => {}
            Some(false) if name == "username" && denies_other_spelling(rule, list) => {}
            Some(false) => return,
            None => fault = Some(name),
        }
    }
    add_selected(rule, fault, placeholders, list);
}

fn denies_other_spelling(rule: &ShownRow, list: &RuleList<'_>) -> bool {
    let names = text(rule, "username").zip(list.login.username.as_deref());
    list.folds_usernames
        && text(rule, "permission").as_deref() == Some("deny")
        && names.is_some_and(|(denied, own)| folded(&denied) == folded(own))
}

/// `fault` is the name of a condition that could not be evaluated.
fn add_selected(
    rule: &ShownRow,
    fault: Option<&str>,
    placeholders: Placeholders,
    list: &mut RuleList<'_>,
) {
    let action = match text(rule, "permission").as_deref() {
        Some("allow") => Some(Action::Allow),
        Some("deny") => Some(Action::Deny),
        _ => None,
    };
    let operation = match text(rule, "action").as_deref() {
        Some("publish" | "pub") => Some(Operation::Publish),
        Some("subscribe" | "sub") => Some(Operation::Subscribe),
        Some("all") => Some(Operation::All),
        _ => None,
    };
    let requests = requests(rule, operation);
    let fault = fault
        .or(action.is_none().then_some("permission"))
        .or(operation.is_none().then_some("action"))
        .or(requests.is_none().then_some("qos or retain"));
    let action = action.unwrap_or(Action::Deny);
    if let Some(name) = fault {
        list.warn(action, &format!("{name} is invalid or not supported"), rule);
        if action == Action::Allow {
            return;
        }
    }
    let (operation, requests) =
        (operation.unwrap_or(Operation::All), requests.unwrap_or(Requests::ALL));
    let row = Arc::new(rule.clone());
    for topic in &topics(rule) {
        let narrowed = operation.limited_to(requests, action);
        match topic.strip_prefix("eq ") {
            None => list.add(action, narrowed, topic, placeholders, &row),
            Some(exact) if !exact.contains(['+', '#']) => {
                list.add(action, narrowed, exact, Placeholders::None, &row);
            }
            // No message has a wildcard in its topic.
            Some(_) if operation == Operation::Publish => {}
            Some(exact) => {
                let literal = Operation::SubscribeLiteral.limited_to(requests, action);
                list.add(action, literal, exact, Placeholders::None, &row);
                if action == Action::Allow {
                    list.add(action, Operation::Receive, exact, Placeholders::None, &row);
                }
            }
        }
    }
}

/// `None`: the field is missing, null or empty.
fn text<'a>(rule: &'a ShownRow, name: &str) -> Option<Cow<'a, str>> {
    match rule.get(name)? {
        Value::Null => None,
        Value::String(text) => (!text.is_empty()).then(|| text.into()),
        other => Some(other.to_string().into()),
    }
}

/// A missing topic is returned as an empty one, which is invalid.
fn topics(rule: &ShownRow) -> Vec<String> {
    if let Some(Value::String(topic)) = rule.get("topic") {
        return vec![topic.clone()];
    }
    let topics = text(rule, "topics").and_then(|json| serde_json::from_str(&json).ok());
    topics.unwrap_or_else(|| vec![String::new()])
}

/// `qos` is a number, numbers with commas, or an array.
fn requests(rule: &ShownRow, operation: Option<Operation>) -> Option<Requests> {
    let mut requests = Requests::ALL;
    if let Some(levels) = text(rule, "qos") {
        let level =
            |text: &str| QoS::from_bits(text.trim_matches(['[', ']', '"', ' ']).parse().ok()?);
        let levels: Vec<QoS> = levels.split(',').map(level).collect::<Option<_>>()?;
        requests = requests.with_qos(|qos| levels.contains(&qos));
    }
    match text(rule, "retain").as_deref().filter(|_| operation != Some(Operation::Subscribe)) {
        None | Some("all") => Some(requests),
        Some("1" | "true") => Some(requests.with_retain(true)),
        Some("0" | "false") => Some(requests.with_retain(false)),
        Some(_) => None,
    }
}

/// Returns each condition of the rule, and whether it holds. `None`: that cannot be decided.
fn conditions(
    rule: &ShownRow,
    login: &Login,
) -> impl Iterator<Item = (&'static str, Option<bool>)> {
    NAMES.into_iter().chain(CONDITIONS).filter_map(|name| {
        let value = text(rule, name)?;
        let holds = match name {
            "username" => Some(login.username.as_deref() == Some(&*value)),
            "clientid" => Some(*login.client_id == *value),
            "username_re" => contains_match(login.username.as_deref(), &value),
            "clientid_re" => contains_match(Some(&login.client_id), &value),
            "ipaddr" => is_in_network(login.address, &value),
            _ => None,
        };
        Some((name, holds))
    })
}

fn contains_match(value: Option<&str>, expression: &str) -> Option<bool> {
    if expression.len() > RULE_BYTES
        || regex_syntax::ast::parse::Parser::new().parse(expression).is_err()
    {
        return None;
    }
    // As one group, the expression is compiled once for all clients.
    let list = ExpressionList::compile(&[format!("(?:(?s:.*)(?:{expression})(?s:.*))")]).ok()?;
    Some(value.is_some_and(|value| list.matches(value)))
}

/// Like EMQX, ignores the bits of `network` that follow its prefix.
fn is_in_network(address: Option<IpAddr>, network: &str) -> Option<bool> {
    let (first, prefix) = network.split_once('/').unzip();
    let first: IpAddr = first.unwrap_or(network).parse().ok()?;
    let width = if first.is_ipv4() { 32 } else { 128 };
    let prefix: u32 = prefix.map_or(Ok(width), str::parse).ok().filter(|bits| *bits <= width)?;
    let equal_bits = match (first, address) {
        (IpAddr::V4(a), Some(IpAddr::V4(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), Some(IpAddr::V6(b))) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return Some(false),
    };
    Some(equal_bits >= prefix)
}
