//! Translates the sections `rewrite`, `auto_subscribe`, `delayed` and `streams`.

use serde_json::Value;
use sluice_rules::{Kind, RuleError, checked_row};

use super::archive::Archive;
use super::names::NameOverrides;
use super::rules::is_enabled;
use super::users;
use crate::Import;

pub(super) fn translate(archive: &Archive, import: &mut Import) {
    let config = &archive.config;
    let rewrites = entries(&config["rewrite"]);
    if !rewrites.is_empty() {
        import.notes.push(
            "rewrite: clients need permission for both the old and the new topic, and receive \
             messages under the topic that they subscribed to; the list is reversed, because \
             Sluice tries the first rule first (docs/message-rules.md)"
                .into(),
        );
    }
    // `emqx_rewrite:compile/1` reverses the list, so the last matching rule decides.
    add(Kind::Rewrite, rewrites.into_iter().rev().collect(), archive, import);
    let subscriptions = entries(&config["auto_subscribe"]["topics"]).into_iter().map(with_numbers);
    add(Kind::AutoSubscribe, subscriptions.collect(), archive, import);

    if !is_enabled(&config["delayed"]) {
        import.settings.push(("mqtt.delayed-publish.max-bytes".into(), "0".into()));
    } else if config["delayed"].is_object() {
        import.notes.push(
            "delayed: EMQX does not export the waiting messages; instead of max_delayed_messages, \
             Sluice has the limit mqtt.delayed-publish.max-bytes"
                .into(),
        );
    }
    if matches!(config["streams"]["enable"].as_str(), Some("true" | "auto")) {
        import.notes.push(
            "streams: EMQX exports neither them nor their messages; create each with `sluice ctl \
             rules add streams NAME FILTER` (docs/replay.md)"
                .into(),
        );
    }
}

/// A value that is not a list becomes one entry, so that it is either imported or named.
fn entries(list: &Value) -> Vec<Value> {
    match list {
        Value::Null => Vec::new(),
        Value::Array(entries) => entries.clone(),
        other => vec![other.clone()],
    }
}

/// The HOCON parser returns numbers as text.
fn with_numbers(mut rule: Value) -> Value {
    for name in ["qos", "rh", "rap", "nl"] {
        if let Some(number) = rule[name].as_str().and_then(|text| text.parse::<u8>().ok()) {
            rule[name] = number.into();
        }
    }
    rule
}

fn add(kind: Kind, rules: Vec<Value>, archive: &Archive, import: &mut Import) {
    let name = kind.name();
    let mut valid = Vec::new();
    for rule in rules {
        match adapt(kind, rule.clone(), archive) {
            Ok(rule) => valid.push(rule),
            Err(reason) => import.notes.push(format!("{name} rule {rule}: not imported: {reason}")),
        }
    }
    match checked_row(kind, valid.clone()) {
        Ok(_) if valid.is_empty() => {}
        Ok(_) => import.rules.push((kind, valid)),
        Err(error) => import.notes.push(format!("{name} rules: none imported: {error}")),
    }
}

/// Treats placeholders like those of topic rules, because they can also keep clients apart.
fn adapt(kind: Kind, mut rule: Value, archive: &Archive) -> Result<Value, String> {
    checked_row(kind, vec![rule.clone()]).map_err(|error| match error {
        RuleError::Invalid { reason, .. } => reason,
        RuleError::TooMany(_) | RuleError::TooLarge(_) => error.to_string(),
    })?;
    let field = if kind == Kind::Rewrite { "dest_topic" } else { "topic" };
    let mut topic = rule[field].as_str().unwrap_or_default().to_owned();
    let names = NameOverrides::read(&archive.config);
    if names.client_id_is_username {
        topic = topic.replace("${clientid}", "${username}");
    }
    let forgeable = names.forgeable_placeholder(users::are_client_ids(archive));
    if let Some(name) = forgeable.map(str::to_lowercase).filter(|name| topic.contains(name)) {
        return Err(format!("clients can choose {name} in Sluice, but could not in EMQX"));
    }
    rule[field] = topic.into();
    Ok(rule)
}
