//! Translates the settings that apply to the clients of all listeners.

use std::ops::RangeInclusive;

use serde_json::Value;

use super::values::{fields, millis, number, text};
use crate::Import;
use crate::own_limits::{QUEUED_MESSAGES, QUEUED_SECONDS, SESSION_SECONDS, nearest};

/// Settings under `mqtt` whose defaults keep clients working. See also the module `defaults`.
const IMPORTED_DEFAULTS: [(&str, &str); 4] = [
    ("idle_timeout", "15s"),
    ("max_inflight", "32"),
    ("max_session_expiry_interval", "infinity"),
    ("message_expiry_interval", "infinity"),
];

pub(super) fn translate(config: &Value, import: &mut Import) {
    let ignores_denials = config["authorization"]["deny_action"] != "disconnect";
    // Here, EMQX's defaults differ from those of Sluice.
    let defaults = [
        ("security.mqtt.ignore-denied-publish", if ignores_denials { "true" } else { "false" }),
        ("security.mqtt.ignore-denied-will", "true"),
        ("mqtt.keep-alive.max-keep-alive", "0"),
    ];
    import.settings.extend(defaults.map(|(key, value)| (key.into(), value.into())));
    if !ignores_denials {
        import.notes.push(
            "authorization.deny_action: Sluice disconnects only MQTT 3.x clients that publish to a \
             denied topic at QoS 1 or 2; after other denials, clients stay connected"
                .into(),
        );
    }
    let defaults = IMPORTED_DEFAULTS.map(|(key, value)| (key, Value::from(value)));
    let defaults = defaults.iter().filter(|(key, _)| config["mqtt"][key].is_null());
    let exported = fields(&config["broker"]).chain(fields(&config["mqtt"]));
    let exported = exported.map(|(key, value)| (key.as_str(), value));
    let mut untranslated = Vec::new();
    for (key, value) in exported.chain(defaults.map(|(key, value)| (*key, value))) {
        match equivalent(key, value, import) {
            Some((setting, Some(value))) => {
                import.settings.push((format!("mqtt.{setting}"), value))
            }
            Some((_, None)) => untranslated.push(key),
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

/// Returns Sluice's key under `mqtt`, and the value if Sluice has one with about the same meaning.
fn equivalent(
    key: &str,
    value: &Value,
    import: &mut Import,
) -> Option<(&'static str, Option<String>)> {
    let is_infinite = value == "infinity";
    let mut within = |number: Option<u64>, range: RangeInclusive<u64>, unit| {
        let number = number.or(is_infinite.then_some(u64::MAX))?;
        Some(nearest(&format!("mqtt.{key}"), number, range, unit, import).to_string())
    };
    let (count, seconds) = (number(value), millis(value).map(|millis| millis.div_ceil(1000)));
    Some(match key {
        "idle_timeout" => ("connect.timeout-ms", within(millis(value), 100..=600_000, "ms")),
        "max_inflight" => {
            ("flow-control.mqtt3x-receive-max", within(count, 1..=65_535, "messages"))
        }
        "max_mqueue_len" => {
            let count = count.map(|count| if count == 0 { u64::MAX } else { count });
            let limit = within(count, QUEUED_MESSAGES, "messages");
            ("persistent-session.device.persisted-messages.limit", limit)
        }
        "max_session_expiry_interval" => {
            let limit = match is_infinite {
                true => Some("0".into()),
                false => within(seconds, SESSION_SECONDS, "seconds"),
            };
            ("client-session-expiry.max-expiry-interval", limit)
        }
        "max_subscriptions" => {
            let count = count.or(is_infinite.then_some(0));
            ("subscription.max-per-client", within(count, 0..=u32::MAX.into(), "subscriptions"))
        }
        "max_topic_alias" => ("topic.alias-max", within(count, 0..=65_535, "aliases")),
        "max_topic_levels" => ("topic.max-segments-count", within(count, 1..=65_535, "levels")),
        "message_expiry_interval" => {
            let seconds = seconds.or(is_infinite.then_some(*QUEUED_SECONDS.end()));
            let ttl = within(seconds, QUEUED_SECONDS, "seconds");
            ("persistent-session.device.persisted-messages.ttl", ttl)
        }
        "response_information" => ("response-info", Some(text(value).into())),
        "session_expiry_interval" => {
            ("client-session-expiry.ttl", within(seconds, SESSION_SECONDS, "seconds"))
        }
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
