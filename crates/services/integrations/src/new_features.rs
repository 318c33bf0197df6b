//! Finds the settings that earlier releases do not support. During an upgrade, any node may have
//! to run an integration.

use serde_json::Value;
use sluice_mqtt::{TopicFilter, has_reserved_prefix};

use crate::config_reader::ConfigReader;
use crate::expression::{DECODED_VARIABLES, Expression, FieldPath};
use crate::format::SELECTION;
use crate::mqtt::OTHER_ADDRESSES;
use crate::reshape::{KEYS, RECEIVE_SELECTION, TOPIC, receive_setting};
use crate::template::Template;

/// The limit of release bfd615f7 for the entries of `topics`.
const MAX_TOPICS: usize = 100;
const NEW_VARIABLES: [&str; 5] =
    ["username", "tenant", "ownClientId", "payloadJson", "payloadError"];

/// Whether any expression needs [`Message::decoded`](crate::Message::decoded), or a decoder.
pub fn reads_decoded(configuration: &Value) -> bool {
    expressions(configuration).any(|expression| {
        !expression.decoded_paths().is_empty()
            || DECODED_VARIABLES.iter().any(|name| expression.uses_variable(name))
    })
}

/// What the expressions read of a decoded payload.
pub fn field_paths(configuration: &Value) -> Vec<FieldPath> {
    expressions(configuration).flat_map(|it| it.field_paths()).collect()
}

/// What the expressions read of the results of `decode`. Each path begins with the message type.
pub fn decoded_paths(configuration: &Value) -> Vec<FieldPath> {
    expressions(configuration).flat_map(|it| it.decoded_paths().to_vec()).collect()
}

fn expressions(configuration: &Value) -> impl Iterator<Item = Expression> {
    let parse = |text: &str| Expression::parse_without(text, &[]);
    let in_template =
        move |text: &str| Expression::parse_header(text).map_or_else(|| parse(text), Ok);
    let mut settings = ConfigReader::new(configuration, &[]);
    let plain =
        SELECTION.into_iter().chain(RECEIVE_SELECTION).filter_map(move |it| settings.value(it));
    let templates = texts(configuration).into_iter();
    let templates = templates.flat_map(move |text| Template::parse_with(text, in_template));
    plain.flat_map(texts).flat_map(parse).chain(templates.flat_map(Template::into_expressions))
}

/// Returns the path of a setting that release 0.2.0 does not support, in a valid configuration.
pub fn new_since_0_2(kind: &str, configuration: &Value) -> Option<&'static str> {
    let mut settings = ConfigReader::new(configuration, &[]);
    let found = match kind {
        "MQTT" => receive_setting(&mut settings).or_else(|| settings.first_set([OTHER_ADDRESSES])),
        "KAFKA_SOURCE" => {
            let is_old =
                |name: &str| matches!(name, "key" | "topic") || name.starts_with("header.");
            let mut placeholders = settings.text(TOPIC)?.split("${").skip(1);
            let has_old_topic = placeholders.all(|it| it.split('}').next().is_some_and(is_old));
            let others = [KEYS.body, KEYS.retained, KEYS.user_properties, KEYS.allowed_topics];
            settings
                .first_set(SELECTION.into_iter().chain(others))
                .or((!has_old_topic).then_some(TOPIC))
        }
        _ => None,
    };
    found.or_else(|| (!decoded_paths(configuration).is_empty()).then_some("configuration"))
}

fn expression_uses(text: &str, variables: &[&str]) -> bool {
    Expression::parse(text).is_ok_and(|it| variables.iter().any(|name| it.uses_variable(name)))
}

fn template_uses(text: &str, variables: &[&str]) -> bool {
    Template::parse(text).is_ok_and(|it| variables.iter().any(|name| it.uses_variable(name)))
}

/// Returns the path of a setting that release bfd615f7 does not support, in a valid configuration.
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
    fn only_what_release_0_2_lacks_is_found() {
        let client = |settings| json!({ "clientConfiguration": settings });
        for (kind, configuration, is_new) in [
            ("HTTP", json!({"condition": "decode(payload.a, 'A').b"}), true),
            ("HTTP", client(json!({"body": "decode(${payload.a}, 'A')"})), false),
            ("MQTT", client(json!({"otherAddresses": ["b"]})), true),
            ("MQTT", client(json!({"receiveQos": 0})), true),
            ("MQTT", client(json!({"receiveTopicName": "a/${payload.a}"})), false),
            ("KAFKA_SOURCE", client(json!({"topicName": "${key}/${header.a-b}", "qos": 2})), false),
            ("KAFKA_SOURCE", client(json!({"topicName": "${payload.a}"})), true),
            ("KAFKA_SOURCE", client(json!({"topicName": "a", "retained": true})), true),
        ] {
            assert_eq!(new_since_0_2(kind, &configuration).is_some(), is_new, "{configuration}");
        }
    }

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
