//! Translates the sections `rewrite`, `auto_subscribe` and `delayed`.

use serde_json::Value;
use sluice_rules::{Kind, RuleError, checked_row};

use super::archive::Archive;
use super::built_in::are_client_ids;
use super::names::NameOverrides;
use super::values::{entries, is_enabled};
use crate::Import;

pub(super) fn translate(archive: &Archive, has_anonymous: bool, import: &mut Import) {
    let config = &archive.config;
    let rewrites = entries(&config["rewrite"]);
    if !rewrites.is_empty() {
        import.settings.push(("security.mqtt.check-rewritten-topics".into(), "false".into()));
        import.notes.push(
            "rewrite: clients receive messages under the topic that they subscribed to; the list \
             is reversed, because Sluice tries the first rule first (docs/message-rules.md)"
                .into(),
        );
    }
    // `emqx_rewrite:compile/1` reverses the list, so the last matching rule decides.
    add(Kind::Rewrite, rewrites.iter().rev().cloned().collect(), archive, import);
    let subscriptions =
        entries(&config["auto_subscribe"]["topics"]).iter().cloned().map(with_numbers);
    add(Kind::AutoSubscribe, subscriptions.collect(), archive, import);
    let mut rules = import.rules.iter().flat_map(|(_, rules)| rules);
    if (has_anonymous || are_client_ids(archive))
        && rules.any(|rule| rule.to_string().contains("${username}"))
    {
        import.stops.push(
            "rewrite and auto_subscribe rules with ${username} need a verified name: anonymous \
             clients, and those that log in by client ID, cannot use these topics"
                .into(),
        );
    }

    if !is_enabled(&config["delayed"]) {
        import.settings.push(("mqtt.delayed-publish.max-bytes".into(), "0".into()));
    } else if config["delayed"].is_object() {
        import.notes.push(
            "delayed: EMQX does not export the waiting messages; instead of max_delayed_messages, \
             Sluice has the limit mqtt.delayed-publish.max-bytes"
                .into(),
        );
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
            Err(reason) => import.stops.push(format!(
                "{name} rule {rule}: not imported: {reason}; clients miss its messages"
            )),
        }
    }
    match checked_row(kind, valid.clone()) {
        Ok(_) if valid.is_empty() => {}
        Ok(_) => import.rules.push((kind, valid)),
        Err(error) => import.stops.push(format!("{name} rules: none imported: {error}")),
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
    let forgeable = names.forgeable_placeholder(are_client_ids(archive));
    if let Some(name) = forgeable.map(str::to_lowercase).filter(|name| topic.contains(name)) {
        return Err(format!("clients can choose {name} in Sluice, but could not in EMQX"));
    }
    rule[field] = topic.into();
    Ok(rule)
}
