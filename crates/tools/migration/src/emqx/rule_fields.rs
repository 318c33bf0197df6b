//! Reads the fields of a single topic rule of EMQX.

use std::sync::LazyLock;

use sluice_security::{Action, Operation, Rule};

use super::term::Term;

const ALL_QOS: [i128; 3] = [0, 1, 2];

/// Reads `{Permission, Condition, Action, Topic}`, or one of the short forms
/// `{Permission, Condition}` and `{Permission, Action, Topic}`.
pub(super) fn fields(rule: &Term) -> Option<[&Term; 4]> {
    static ALL: LazyLock<Term> = LazyLock::new(|| Term::Atom("all".into()));
    match rule.as_tuple() {
        [permission, condition] => Some([permission, condition, &ALL, &ALL]),
        [permission, action, topic] => Some([permission, &ALL, action, topic]),
        [permission, condition, action, topic] => Some([permission, condition, action, topic]),
        _ => None,
    }
}

/// Reads an action such as `publish` or `{publish, [{qos, [0, 1, 2]}, {retain, all}]}`.
pub(super) fn operation(action: &Term) -> Option<Operation> {
    let (name, options) = match action.as_tuple() {
        [name, options] => (name, options.as_list()),
        _ => (action, &[][..]),
    };
    let matches_every_message = |option: &Term| match option.as_tuple() {
        [name, value] if name.is_atom("qos") => {
            let levels: Vec<i128> = value.as_list().iter().filter_map(Term::as_integer).collect();
            ALL_QOS.iter().all(|qos| levels.contains(qos))
        }
        [_, value] => value.is_atom("all"),
        _ => false,
    };
    if !options.iter().all(matches_every_message) {
        return None;
    }
    let operations = [
        ("publish", Operation::Publish),
        ("subscribe", Operation::Subscribe),
        ("all", Operation::All),
    ];
    operations.into_iter().find(|(known, _)| name.is_atom(known)).map(|(_, operation)| operation)
}

/// Translates the topic of a rule into a topic filter. `None`: Sluice does not support it.
///
/// `{eq, Filter}` applies only to a subscription to exactly this filter, and so does the text
/// `"eq Filter"`. Without wildcards and placeholders, that is equivalent to an ordinary rule.
/// Otherwise, see [`literal_filter`].
pub(super) fn filter(topic: &Term) -> Option<String> {
    if topic.is_atom("all") {
        return Some("#".into());
    }
    let (text, is_exact) = match topic.as_tuple() {
        [eq, topic] if eq.is_atom("eq") => (topic.as_text()?, true),
        _ => (topic.as_text()?, false),
    };
    let (text, is_exact) = text.strip_prefix("eq ").map_or((&*text, is_exact), |rest| (rest, true));
    let is_literal = !text.contains("${") && !text.contains(['+', '#']);
    translate_filter(text).filter(|_| is_literal || !is_exact)
}

/// The filter of `{eq, Filter}` or `"eq Filter"`.
pub(super) fn exact_text(topic: &Term) -> Option<String> {
    let text = topic.as_tuple().last().unwrap_or(topic).as_text()?;
    let has_eq = topic.as_tuple().first().is_some_and(|tag| tag.is_atom("eq"));
    text.strip_prefix("eq ").or(has_eq.then_some(&text)).map(str::to_owned)
}

/// The filter of an exact topic with wildcards, which only a subscription can equal.
pub(super) fn literal_filter(topic: &Term) -> Option<String> {
    let text =
        exact_text(topic).filter(|text| text.contains(['+', '#']) && !text.contains("${"))?;
    translate_filter(&text)
}

/// Renames the placeholders. `None`: one of them is not supported, or the filter is invalid.
pub(super) fn translate_filter(text: &str) -> Option<String> {
    let filter = text.replace("${clientid}", "${clientId}").replace("${cert_common_name}", "${cn}");
    let rule = Rule { action: Action::Allow, operation: Operation::All, filter };
    rule.invalid_reason().is_none().then_some(rule.filter)
}
