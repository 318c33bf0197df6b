//! Translates the settings that apply to the clients of all listeners.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::values::{fields, millis, number, text};
use crate::Import;

const MAX_SECONDS: u64 = u32::MAX as u64 - 1;

pub(super) fn translate(config: &Value, import: &mut Import) {
    let ignores_denials = config["authorization"]["deny_action"] != "disconnect";
    // Here, EMQX's defaults differ from those of Sluice.
    let defaults = [
        ("security.mqtt.ignore-denied-publish", if ignores_denials { "true" } else { "false" }),
        ("security.mqtt.ignore-denied-will", "true"),
        ("mqtt.keep-alive.max-keep-alive", "0"),
        ("mqtt.client-session-expiry.max-expiry-interval", "0"),
    ];
    import.settings.extend(defaults.map(|(key, value)| (key.into(), value.into())));
    if !ignores_denials {
        import.notes.push(
            "authorization.deny_action: Sluice disconnects only MQTT 3.x clients that publish to a \
             denied topic at QoS 1 or 2; after other denials, clients stay connected"
                .into(),
        );
    }
    let mut untranslated = Vec::new();
    for (key, value) in fields(&config["broker"]).chain(fields(&config["mqtt"])) {
        match equivalent(key, value) {
            Some((setting, Some(value))) => {
                import.settings.push((format!("mqtt.{setting}"), value))
            }
            Some((_, None)) => untranslated.push(key.as_str()),
            None => {}
        }
    }
    if !untranslated.is_empty() {
        import.notes.push(format!(
            "settings under mqtt with a value that Sluice lacks, so that its default applies: {}",
            untranslated.join(", ")
        ));
    }
}

/// Returns Sluice's key under `mqtt`, and the value if Sluice has one with the same meaning.
fn equivalent(key: &str, value: &Value) -> Option<(&'static str, Option<String>)> {
    let within = |number: Option<u64>, range: RangeInclusive<u64>| {
        number.filter(|number| range.contains(number)).map(|number| number.to_string())
    };
    let unlimited = (value == "infinity").then(|| "0".to_owned());
    let seconds = within(millis(value).map(|millis| millis / 1000), 1..=MAX_SECONDS);
    let count = |max| within(number(value), 1..=max);
    Some(match key {
        "idle_timeout" => ("connect.timeout-ms", within(millis(value), 100..=600_000)),
        "max_inflight" => ("flow-control.mqtt3x-receive-max", count(65_535)),
        "max_mqueue_len" => {
            ("persistent-session.device.persisted-messages.limit", count(100_000_000))
        }
        "max_session_expiry_interval" => {
            ("client-session-expiry.max-expiry-interval", seconds.or(unlimited))
        }
        "max_subscriptions" => {
            ("subscription.max-per-client", count(u32::MAX.into()).or(unlimited))
        }
        "max_topic_levels" => ("topic.max-segments-count", count(65_535)),
        "message_expiry_interval" => ("persistent-session.device.persisted-messages.ttl", seconds),
        "response_information" => ("response-info", Some(text(value).into())),
        "session_expiry_interval" => ("client-session-expiry.ttl", seconds),
        "shared_subscription" => {
            ("shared-subscriptions.enabled", Some((value != "false").to_string()))
        }
        "shared_subscription_strategy" => {
            let strategy = match text(value) {
                "round_robin" | "round_robin_per_group" => Some("ROUND_ROBIN"),
                "sticky" => Some("STICKY"),
                "hash_clientid" => Some("HASH_CLIENT"),
                "hash_topic" => Some("HASH_TOPIC"),
                _ => None,
            };
            ("shared-subscriptions.processing-type", strategy.map(str::to_owned))
        }
        _ => return None,
    })
}
