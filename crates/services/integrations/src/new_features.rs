//! Finds the settings that release bfd615f7 does not support. During an upgrade, any node may have
//! to run an integration.

use serde_json::Value;
use sluice_mqtt::{TopicFilter, has_reserved_prefix};

use crate::expression::{DECODED_VARIABLES, Expression, FieldPath};
use crate::template::Template;

/// That release's limit for the entries of `topics`.
const MAX_TOPICS: usize = 100;
const NEW_VARIABLES: [&str; 5] =
    ["username", "tenant", "ownClientId", "payloadJson", "payloadError"];

/// Whether any expression needs [`Message::decoded`](crate::Message::decoded).
pub fn reads_decoded(configuration: &Value) -> bool {
    let in_expression = |text: &str| expression_uses(text, &DECODED_VARIABLES);
    ["condition", "fields"].iter().any(|name| any_text(&configuration[name], in_expression))
        || any_text(configuration, |text| template_uses(text, &DECODED_VARIABLES))
}

/// What the expressions read of a decoded payload.
pub fn field_paths(configuration: &Value) -> Vec<FieldPath> {
    let expressions = ["condition", "fields"].iter().flat_map(|name| texts(&configuration[name]));
    let expressions = expressions.flat_map(Expression::parse).flat_map(|it| it.field_paths());
    let templates = texts(configuration).into_iter().flat_map(Template::parse);
    expressions.chain(templates.flat_map(|it| it.field_paths())).collect()
}

fn expression_uses(text: &str, variables: &[&str]) -> bool {
    Expression::parse(text).is_ok_and(|it| variables.iter().any(|name| it.uses_variable(name)))
}

fn template_uses(text: &str, variables: &[&str]) -> bool {
    Template::parse(text).is_ok_and(|it| variables.iter().any(|name| it.uses_variable(name)))
}

/// Returns the path of such a setting, if a valid configuration has one.
pub fn new_feature(kind: &str, configuration: &Value) -> Option<String> {
    if crate::is_source(kind) {
        return Some("type".into());
    }
    let common = configuration.as_object()?.iter().find(|(name, value)| match name.as_str() {
        "topicFilters" => any_text(value, is_dollar_topic),
        "condition" | "fields" => any_text(value, |text| expression_uses(text, &NEW_VARIABLES)),
        _ => false,
    });
    if let Some((name, _)) = common {
        return Some(name.clone());
    }
    let client = &configuration["clientConfiguration"];
    let name = client.as_object()?.keys().find(|name| is_new(kind, client, name))?;
    Some(format!("clientConfiguration.{name}"))
}

fn is_new(kind: &str, client: &Value, name: &str) -> bool {
    let (value, text) = (&client[name], |value: &Value| value.as_str().unwrap_or("").to_owned());
    let is_unknown = match (kind, name) {
        ("MQTT", "alpn" | "keepWhileDisconnected" | "sessionExpirySec" | "verifyHostName") => true,
        ("MQTT", "service") => value == "AZURE_EVENT_GRID",
        ("MQTT", "receiveTopicName" | "stateTopic") | ("REPUBLISH", "topicName") => {
            any_text(value, is_dollar_topic)
        }
        ("MQTT", "receiveTopicFilters") => {
            text(&client["receiveTopicName"]).is_empty() && any_text(value, is_dollar_topic)
        }
        ("MQTT", "topics") => value.as_array().is_some_and(|entries| {
            let local = |entry: &Value| text(&entry["localPrefix"]) + &text(&entry["pattern"]);
            entries.len() > MAX_TOPICS || entries.iter().any(|entry| is_dollar_topic(&local(entry)))
        }),
        _ => false,
    };
    is_unknown || any_text(value, |text| template_uses(text, &NEW_VARIABLES))
}

/// Whether a topic, a filter or a template begins with a level such as `$aws`.
fn is_dollar_topic(text: &str) -> bool {
    let filter = TopicFilter::new(text).ok();
    let text = filter.as_ref().map_or(text, TopicFilter::plain);
    text.starts_with('$') && !text.starts_with("${") && !has_reserved_prefix(text)
}

fn any_text(value: &Value, test: fn(&str) -> bool) -> bool {
    texts(value).into_iter().any(test)
}

fn texts(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(items) => items.iter().flat_map(texts).collect(),
        Value::Object(items) => items.values().flat_map(texts).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_the_earlier_release_lacks_is_found() {
        let client = |settings| json!({ "clientConfiguration": settings });
        let entry = |prefix: &str| client(json!({"topics": [{"pattern": "#", prefix: "$aws/"}]}));
        for (kind, configuration, is_new) in [
            ("HTTP", json!({"topicFilters": ["a", "$aws/#"]}), true),
            ("HTTP", json!({"condition": "username == 'a'"}), true),
            ("HTTP", json!({"fields": {"*": "payloadJson"}}), true),
            ("HTTP", json!({"condition": "payload.level > 1"}), false),
            ("HTTP", json!({"fields": {"username": "payload.username"}}), false),
            ("HTTP", client(json!({"headers": {"user": "${username}"}})), true),
            ("MQTT", client(json!({"verifyHostName": true})), true),
            ("MQTT", client(json!({"topicName": "$aws/${topic}"})), false),
            ("MQTT", client(json!({"stateTopic": "$SYS/broker/connection/a/state"})), false),
            ("MQTT", client(json!({"receiveTopicFilters": ["$share/g/$aws/#"]})), true),
            ("KAFKA_SOURCE", json!({}), true),
            ("MQTT", entry("localPrefix"), true),
            ("MQTT", entry("remotePrefix"), false),
            ("REPUBLISH", client(json!({"topicName": "$aws/${topic}"})), true),
            ("REPUBLISH", client(json!({"topicName": "${topic}/copy"})), false),
        ] {
            assert_eq!(new_feature(kind, &configuration).is_some(), is_new, "{configuration}");
        }
    }
}
