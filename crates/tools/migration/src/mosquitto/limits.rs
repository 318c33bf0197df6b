//! Translates Mosquitto's limits, or their defaults, to values that Sluice takes.

use std::ops::RangeInclusive;

use super::config::MosquittoConfig;
use crate::Import;
use crate::own_limits::{
    CONNECTIONS, PACKET_BYTES, QUEUED_MESSAGES, QUEUED_SECONDS, SESSION_SECONDS, nearest,
};

/// The options that this module reads, besides those in [`COPIED`].
const KEYS: [&str; 7] = [
    "max_inflight_messages",
    "max_packet_size",
    "max_queued_messages",
    "max_topic_alias",
    "max_topic_alias_broker",
    "message_size_limit",
    "persistent_client_expiration",
];
/// An option, Sluice's setting, its range, and the unit. In both brokers, 0 turns it off.
const COPIED: [(&str, &str, RangeInclusive<u64>, &str); 4] = [
    ("global_max_clients", "mqtt.sessions-limit", 0..=u32::MAX as u64, "sessions"),
    ("global_max_connections", "listener.max_connections", CONNECTIONS, "connections"),
    ("max_keepalive", KEEP_ALIVE, 0..=65_535, "seconds"),
    ("sys_interval", "mqtt.sys-topics.interval-seconds", 0..=3600, "seconds"),
];
const KEEP_ALIVE: &str = "mqtt.keep-alive.max-keep-alive";

/// Room for the topic and the properties beside a payload of `message_size_limit`.
const HEADER_BYTES: u64 = 1024;
/// The default of both brokers.
const TOPIC_ALIASES: u64 = 10;
/// Mosquitto's defaults for `max_queued_messages` and `max_inflight_messages`.
const DEFAULT_QUEUED: u64 = 1000;
const DEFAULT_IN_FLIGHT: u64 = 20;

pub(super) fn is_limit(key: &str) -> bool {
    KEYS.contains(&key) || COPIED.iter().any(|(option, ..)| *option == key)
}

/// Reads a number like Mosquitto, for which a negative limit is none, as 0 is.
pub(super) fn count(text: &str) -> u64 {
    let digits = text.trim_start_matches('+').split(|c: char| !c.is_ascii_digit()).next();
    digits.filter(|digits| !digits.is_empty()).map_or(0, |it| it.parse().unwrap_or(u64::MAX))
}

fn set(key: &str, value: u64, import: &mut Import) {
    import.settings.push((key.into(), value.to_string()));
}

pub(super) fn translate(config: &MosquittoConfig, import: &mut Import) {
    for (option, key, range, unit) in COPIED {
        // The other defaults are the same in both brokers.
        let default = (key == KEEP_ALIVE).then_some(0);
        let Some(value) = config.last(option).map(count).or(default) else { continue };
        set(key, nearest(option, value, range, unit, import), import);
    }
    if config.last("max_keepalive").map_or(0, count) > 0 {
        let note = "max_keepalive: MQTT 3.x clients with a longer keep-alive, or none, may connect";
        import.notes.push(note.into());
    }
    set("mqtt.flow-control.mqtt3x-receive-max", in_flight(config), import);
    set_expiry(config, import);
    set_topic_aliases(config, import);
}

fn in_flight(config: &MosquittoConfig) -> u64 {
    let configured = config.last("max_inflight_messages").map_or(DEFAULT_IN_FLIGHT, count);
    if (1..65_535).contains(&configured) { configured } else { 65_535 }
}

/// Returns the lower of Mosquitto's packet and payload size limits, in which 0 means unlimited.
pub(super) fn max_packet(config: &MosquittoConfig, import: &mut Import) -> Option<String> {
    const OPTIONS: [&str; 2] = ["max_packet_size", "message_size_limit"];
    let [packet, payload] = OPTIONS.map(|key| config.last(key).map(count).filter(|it| *it > 0));
    let for_payload = payload.map(|it| it.saturating_add(HEADER_BYTES).min(*PACKET_BYTES.end()));
    let Some(bytes) = packet.into_iter().chain(for_payload).min() else {
        let note = "clients cannot send packets above 10 MiB, unless you raise max_payload_size";
        match OPTIONS.into_iter().find(|key| config.last(key).is_some()) {
            Some(key) => import.stops.push(format!("{key}: {note}")),
            None => import.defaults.push(format!("{}: {note}", OPTIONS.join(", "))),
        }
        return None;
    };
    if for_payload == Some(bytes) {
        import.notes.push(format!(
            "message_size_limit: Sluice disconnects clients that send a packet above {bytes} bytes, \
             instead of discarding the message"
        ));
    }
    Some(nearest("max_packet_size", bytes, PACKET_BYTES, "bytes", import).to_string())
}

/// Sluice has one limit for all listeners, so it takes the highest.
fn set_topic_aliases(config: &MosquittoConfig, import: &mut Import) {
    let of_listeners = |key| {
        let lines = config.settings.iter().filter(|line| line.key == "listener" || line.key == key);
        lines.map(|line| config.on_listener(line, key).map_or(TOPIC_ALIASES, count)).collect()
    };
    let [inbound, outbound]: [Vec<u64>; 2] =
        ["max_topic_alias", "max_topic_alias_broker"].map(of_listeners);
    let highest = inbound.iter().copied().max().unwrap_or(TOPIC_ALIASES).min(65_535);
    if highest != TOPIC_ALIASES {
        set("mqtt.topic.alias-max", highest, import);
    }
    if inbound.iter().any(|own| *own < highest) {
        import.notes.push(format!("max_topic_alias: all listeners allow {highest} aliases"));
    }
    if outbound.contains(&0) {
        set("mqtt.topic.min-length-for-alias-replacement", 65_535, import);
    } else if config.last("max_topic_alias_broker").is_some()
        && outbound.iter().any(|own| *own != highest)
    {
        import.notes.push(format!("max_topic_alias_broker: Sluice uses up to {highest} aliases"));
    }
}

/// Mosquitto keeps queued messages forever, and sessions too, unless `persistent_client_expiration`
/// is set. For sessions, Sluice does so if `max-expiry-interval` and `ttl` are both 0.
fn set_expiry(config: &MosquittoConfig, import: &mut Import) {
    const OPTION: &str = "persistent_client_expiration";
    let seconds = config.last(OPTION).map(parse_seconds).filter(|seconds| *seconds > 0);
    let seconds = seconds.map_or(0, |it| nearest(OPTION, it, SESSION_SECONDS, "seconds", import));
    for key in ["max-expiry-interval", "ttl"] {
        set(&format!("mqtt.client-session-expiry.{key}"), seconds, import);
    }
    set("mqtt.persistent-session.device.persisted-messages.ttl", *QUEUED_SECONDS.end(), import);
}

/// Sets a queue limit that is large enough for every queue in `import`. A Mosquitto session can
/// hold `max_queued_messages` plus `max_inflight_messages`, so the limit is at least their sum.
/// Keeps Sluice's default if `max_queued_messages` is not set and all queues are short.
pub(super) fn set_queue_limit(config: &MosquittoConfig, import: &mut Import) {
    const OPTION: &str = "max_queued_messages";
    const WHEN_FULL: &str = "a full queue drops its oldest messages instead of the newest";
    let lengths = import.sessions.iter().map(|session| session.queue.len() as u64);
    let longest = lengths.max().unwrap_or(0);
    let queued = match config.last(OPTION).map(count) {
        Some(0) => u64::MAX,
        Some(queued) => queued,
        None if longest <= DEFAULT_QUEUED + DEFAULT_IN_FLIGHT => {
            let note = format!("{OPTION}: 10,000 instead of 1000, and {WHEN_FULL}");
            return import.defaults.push(note);
        }
        None => DEFAULT_QUEUED,
    };
    let wanted = queued.saturating_add(in_flight(config)).max(longest);
    let limit = nearest(OPTION, wanted, QUEUED_MESSAGES, "messages", import);
    set("mqtt.persistent-session.device.persisted-messages.limit", limit, import);
    import.notes.push(format!("{OPTION}: {WHEN_FULL}"));
}

/// Parses a duration such as `14d`. The unit `m` means months. A number with an unknown unit, or
/// without one, is read as seconds.
fn parse_seconds(text: &str) -> u64 {
    const HOUR: u64 = 3600;
    const DAY: u64 = 24 * HOUR;
    let unit = match text.chars().last() {
        Some('h') => HOUR,
        Some('d') => DAY,
        Some('w') => 7 * DAY,
        Some('m') => 30 * DAY,
        Some('y') => 365 * DAY,
        _ => 1,
    };
    count(text).saturating_mul(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_translated() {
        assert_eq!(
            ["9s", "2h", "14d", "1w", "1m", "1y"].map(parse_seconds),
            [9, 7200, 1_209_600, 604_800, 2_592_000, 31_536_000]
        );
        let mut import = Import::default();
        translate(&MosquittoConfig::from_text("persistent_client_expiration 2h"), &mut import);
        let expected = ("mqtt.client-session-expiry.ttl".to_owned(), "7200".to_owned());
        assert!(import.settings.contains(&expected));
    }
}
