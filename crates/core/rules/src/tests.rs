//! Tests of rewrites. `tests/broker/message_rules` covers invalid rules, and the other kinds.

use std::assert_matches;

use serde_json::{Value, json};
use sluice_mqtt::{TopicError, TopicFilter};

use crate::{Client, FillError, Kind, Rewrites, checked_row, stored_rewrite};

const CLIENT: Client<'static> = Client { id: "c", username: None, address: None };

fn rewrites(action: &str, rules: &[[&str; 3]]) -> Rewrites {
    let mut list = Vec::new();
    for [from, re, to] in rules {
        list.push(json!({ "action": action, "source_topic": from, "re": re, "dest_topic": to }));
    }
    Rewrites::read(&list).expect("the rules are valid")
}

#[test]
fn the_first_matching_source_decides_once() {
    let rules = [["a/+", r"/(\d+)$", "b/${1}0"], ["a/x", ".", "never"], ["#", ".+", "a/$0"]];
    let rules = rewrites("publish", &rules);
    for (old, new) in [("a/1", Some("b/10")), ("a/x", None), ("2", Some("a/2")), ("$a", None)] {
        assert_eq!(rules.topic(old, Some(&CLIENT)), Ok(new.map(String::from)), "{old}");
    }
    assert_eq!(rules.topic(&"x".repeat(65_535), None), Err(TopicError::TooLong.into()));
    assert_eq!(rules.filter(&TopicFilter::new("a/1").expect("valid"), &CLIENT), Ok(None));
}

#[test]
fn a_placeholder_needs_a_value_of_one_level() {
    let rules = rewrites("all", &[["a", "(.)", "${username}/$1"]]);
    let topic = |username| rules.topic("a", Some(&Client { username, ..CLIENT }));
    assert_eq!(topic(Some("u$1")), Ok(Some("u$1/a".into())));
    assert_matches!(topic(None), Err(FillError::Missing(_)));
    for name in ["a/b", "+", "#", "$SYS"] {
        assert_matches!(topic(Some(name)), Err(FillError::NotOneLevel(_)), "{name}");
    }
    assert_eq!(rules.topic("a", None), Ok(None));
}

#[test]
fn a_delivered_topic_matches_the_requested_filter() {
    for (re, to, filter, rewritten, topic, restored) in [
        ("a/(.+)", "b/c/$1", "a/+/#", "b/c/+/#", "b/c/1/2/3", Some("a/1/2/3")),
        ("a/(.+)", "b/$1", "a/#", "b/#", "b", Some("a")),
        ("a/(.+)", "b/$1", "a/#", "b/#", "b/", Some("a/")),
        ("(.)/ä/(.)", "ö/$2/$1", "+/ä/+", "ö/+/+", "ö/1/2", Some("2/ä/1")),
        ("a/(.+)", "$1", "$share/g/a/+", "$share/g/+", "1", Some("a/1")),
        ("a/(.+)", "+/$1", "a/+", "+/+", "1/2", Some("a/2")),
        (".", "b", "a/+/#", "b", "b", Some("a/")),
        (".+", "b/$0", "#", "b/#", "b", None),
    ] {
        let filter = TopicFilter::new(filter).expect("valid");
        let result = rewrites("subscribe", &[["#", re, to]]).filter(&filter, &CLIENT);
        let (new, requested) = result.ok().flatten().expect("it is rewritten");
        assert_eq!((new.as_str(), requested.restore(topic).as_deref()), (rewritten, restored));
    }
}

#[test]
fn a_filter_stays_if_its_wildcard_would_be_misplaced() {
    let rules = rewrites("all", &[["a/+", "a/(.+)", "$1/b"]]);
    assert_eq!(rules.filter(&TopicFilter::new("a/#").expect("valid"), &CLIENT), Ok(None));
}

#[test]
fn a_disguised_rule_of_an_earlier_release_is_read_but_not_written() {
    let rule =
        |re, to| json!({ "action": "subscribe", "source_topic": "#", "re": re, "dest_topic": to });
    let plain = rule("\n|(a)", "$s/earliest/$1");
    let disguised = rule(r#"(?x)a^#needs a later release: ["\n|(a)","$s/earliest/$1"]"#, "$0");
    assert_eq!(stored_rewrite::decode(disguised.clone()), plain);
    let error = checked_row(Kind::Rewrite, vec![disguised]).expect_err("the rule is refused");
    assert_eq!(error.to_string(), "rule 1: re: this expression is reserved");

    let row = checked_row(Kind::Rewrite, vec![plain.clone()]).expect("the rule is valid");
    let stored: Vec<Value> = serde_json::from_slice(&row.value.expect("a list")).expect("JSON");
    assert_eq!(Vec::from_iter(stored.iter().cloned().map(stored_rewrite::decode)), stored);
    assert_eq!(stored, [plain]);
}
