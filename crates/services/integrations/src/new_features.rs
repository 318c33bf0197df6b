//! Finds the settings that release bfd615f7 does not support. During an upgrade, any node may have
//! to run an integration.

use serde_json::Value;
use sluice_mqtt::{TopicFilter, has_reserved_prefix};

use crate::expression::Expression;
use crate::template::Template;

/// That release's limit for the entries of `topics`.
const MAX_TOPICS: usize = 100;

/// Returns the path of such a setting, if a valid configuration has one.
pub fn new_feature(kind: &str, configuration: &Value) -> Option<String> {
    let uses_username =
        |text: &str| Expression::parse(text).is_ok_and(|it| it.uses_variable("username"));
    let common = configuration.as_object()?.iter().find(|(name, value)| match name.as_str() {
        "topicFilters" => any_text(value, is_dollar_topic),
        "condition" | "fields" => any_text(value, uses_username),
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
    let uses_username =
        |text: &str| Template::parse(text).is_ok_and(|it| it.uses_variable("username"));
    is_unknown || any_text(value, uses_username)
}

/// Whether a topic, a filter or a template begins with a level such as `$aws`.
fn is_dollar_topic(text: &str) -> bool {
    let filter = TopicFilter::new(text).ok();
    let text = filter.as_ref().map_or(text, TopicFilter::plain);
    text.starts_with('$') && !text.starts_with("${") && !has_reserved_prefix(text)
}

fn any_text(value: &Value, test: fn(&str) -> bool) -> bool {
    match value {
        Value::String(text) => test(text),
        Value::Array(items) => items.iter().any(|item| any_text(item, test)),
        Value::Object(items) => items.values().any(|item| any_text(item, test)),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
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
            ("HTTP", json!({"fields": {"username": "payload.username"}}), false),
            ("HTTP", client(json!({"headers": {"user": "${username}"}})), true),
            ("MQTT", client(json!({"verifyHostName": true})), true),
            ("MQTT", client(json!({"topicName": "$aws/${topic}"})), false),
            ("MQTT", client(json!({"stateTopic": "$SYS/broker/connection/a/state"})), false),
            ("MQTT", client(json!({"receiveTopicFilters": ["$share/g/$aws/#"]})), true),
            ("MQTT", entry("localPrefix"), true),
            ("MQTT", entry("remotePrefix"), false),
            ("REPUBLISH", client(json!({"topicName": "$aws/${topic}"})), true),
            ("REPUBLISH", client(json!({"topicName": "${topic}/copy"})), false),
        ] {
            assert_eq!(new_feature(kind, &configuration).is_some(), is_new, "{configuration}");
        }
    }
}
