//! Translates the settings of Mosquitto to those of Sluice.

use super::access::{Access, is_access_line, report_plugins};
use super::bridges::is_bridge_key;
use super::config::{ConfigLine, MosquittoConfig};
use super::listener::MosquittoListener;
use super::{listeners, options};
use crate::Import;

/// Settings that other functions look up, because they affect several of Sluice's, or the import.
const READ_ELSEWHERE: [&str; 10] = [
    "clientid_prefixes",
    "max_packet_size",
    "max_queued_messages",
    "max_topic_alias",
    "message_size_limit",
    "per_listener_settings",
    "persistence",
    "persistence_file",
    "persistence_location",
    "persistent_client_expiration",
];

/// The range of a listener's `max_payload_size`, which limits whole packets.
const PACKET_BYTES: (u64, u64) = (128, 268_435_460);
/// Room for the topic and the properties beside a payload of `message_size_limit`.
const HEADER_BYTES: u64 = 1024;
/// The default of both brokers.
const TOPIC_ALIASES: u16 = 10;
/// The highest value of `mqtt.persistent-session.device.persisted-messages.limit`.
const MAX_QUEUE_LIMIT: usize = 100_000_000;
/// Mosquitto's defaults for `max_queued_messages` and `max_inflight_messages`.
const DEFAULT_QUEUED: usize = 1000;
const DEFAULT_IN_FLIGHT: usize = 20;

/// Adds the translated settings to `import`, and a note for the user about each Mosquitto setting
/// that has no counterpart. Returns all listeners, including those that are not imported.
pub(super) fn translate(config: &MosquittoConfig, import: &mut Import) -> Vec<MosquittoListener> {
    report_plugins(config, import);
    let mut listeners = read_listeners(config, import);
    // Even without topic rules, Mosquitto acknowledges and discards messages to `$SYS`.
    import.settings.push(("security.mqtt.ignore-denied-publish".into(), "true".into()));
    set_expiry(config, import);
    set_topic_aliases(config, import);
    let max_packet = max_packet(config, import);
    listeners::translate(&mut listeners, max_packet.as_deref(), import);
    listeners
}

/// Returns the listeners with their settings, and adds all other settings to `import`.
fn read_listeners(config: &MosquittoConfig, import: &mut Import) -> Vec<MosquittoListener> {
    let is_local_only = config.is_local_only();
    let mut listeners =
        vec![MosquittoListener::default_on(if is_local_only { "localhost" } else { "" })];
    for setting in &config.settings {
        match setting.key.as_str() {
            "listener" => listeners.push(MosquittoListener::new(setting)),
            key if is_access_line(setting)
                || is_bridge_key(key)
                || READ_ELSEWHERE.contains(&key) => {}
            "port" | "bind_address" => set_on_listener(&mut listeners[0], setting, import),
            _ => match translate_global(setting) {
                Some(translated) => import.settings.push(translated),
                None => set_on_listener(&mut listeners[setting.listener], setting, import),
            },
        }
    }
    for (number, listener) in listeners.iter_mut().enumerate() {
        listener.access = Access::of_listener(config, number);
    }
    if is_local_only && listeners[0].has_settings() {
        import.notes.push(format!(
            "there is no `listener`, so Sluice listens only on localhost; for remote clients, \
             change listener.{}.bind_address",
            listeners[0].kind()
        ));
    } else if !is_local_only && !config.configures_default_listener() {
        let default_listener = listeners.remove(0);
        if default_listener.has_settings() {
            let note = "port 1883: not imported; Mosquitto may listen on it, because some listener \
                        settings precede the first `listener` line; if clients use it, add \
                        `port 1883`";
            import.stops.push(note.into());
        }
    }
    listeners
}

/// Translates a setting that does not belong to a listener.
fn translate_global(setting: &ConfigLine) -> Option<(String, String)> {
    const IN_FLIGHT: &str = "mqtt.flow-control.mqtt3x-receive-max";
    let (key, value) = match (setting.key.as_str(), setting.value.as_str()) {
        // 0 means unlimited, so use the highest Receive Maximum.
        ("max_inflight_messages", "0") => (IN_FLIGHT, "65535"),
        ("max_inflight_messages", value) => (IN_FLIGHT, value),
        ("global_max_connections", "-1") => ("listener.max_connections", "0"),
        ("global_max_connections", value) => ("listener.max_connections", value),
        ("global_max_clients", "-1") => ("mqtt.sessions-limit", "0"),
        ("global_max_clients", value) => ("mqtt.sessions-limit", value),
        ("max_keepalive", value) => ("mqtt.keep-alive.max-keep-alive", value),
        ("sys_interval", value) => {
            let is_too_long = value.parse().is_ok_and(|seconds: u64| seconds > 3600);
            ("mqtt.sys-topics.interval-seconds", if is_too_long { "3600" } else { value })
        }
        _ => return None,
    };
    Some((key.to_owned(), value.to_owned()))
}

fn set_on_listener(listener: &mut MosquittoListener, setting: &ConfigLine, import: &mut Import) {
    if !listener.set(setting) {
        options::report(setting, import);
    }
}

/// Returns the lower of Mosquitto's packet and payload size limits, in which 0 means unlimited.
fn max_packet(config: &MosquittoConfig, import: &mut Import) -> Option<String> {
    let limit = |key| config.last(key)?.parse::<u64>().ok().filter(|bytes| *bytes > 0);
    let for_payload = limit("message_size_limit").map(|bytes| bytes.saturating_add(HEADER_BYTES));
    let Some(bytes) = limit("max_packet_size").into_iter().chain(for_payload).min() else {
        let note = "clients cannot send packets above 10 MiB, unless you raise max_payload_size";
        let key = ["max_packet_size", "message_size_limit"]
            .into_iter()
            .find(|key| config.last(key).is_some());
        import.stops.extend(key.map(|key| format!("{key}: {note}")));
        return None;
    };
    if for_payload == Some(bytes) {
        import.notes.push(format!(
            "message_size_limit: Sluice disconnects clients that send a packet above {bytes} bytes, \
             instead of discarding the message"
        ));
    }
    Some(bytes.clamp(PACKET_BYTES.0, PACKET_BYTES.1).to_string())
}

/// Sluice has one limit for all listeners, so it takes the highest.
fn set_topic_aliases(config: &MosquittoConfig, import: &mut Import) {
    let lines = config.settings.iter().filter(|line| line.key == "max_topic_alias");
    let highest = lines.filter_map(|line| line.value.parse::<u16>().ok()).max();
    let raised = highest.filter(|count| *count > TOPIC_ALIASES);
    import.settings.extend(raised.map(|count| ("mqtt.topic.alias-max".into(), count.to_string())));
}

/// Translates `persistent_client_expiration`. Without it, Mosquitto keeps sessions forever, which
/// Sluice does if `max-expiry-interval` and `ttl` are both 0.
fn set_expiry(config: &MosquittoConfig, import: &mut Import) {
    let seconds = config.last("persistent_client_expiration").map_or(0, parse_seconds).to_string();
    for key in ["max-expiry-interval", "ttl"] {
        import.settings.push((format!("mqtt.client-session-expiry.{key}"), seconds.clone()));
    }
}

/// Sets a queue limit that is large enough for every queue in `import`. A Mosquitto session can
/// hold `max_queued_messages` plus `max_inflight_messages`, so the limit is at least their sum.
/// Keeps Sluice's default if `max_queued_messages` is not set and all queues are short.
pub(super) fn set_queue_limit(config: &MosquittoConfig, import: &mut Import) {
    let number = |key| config.last(key).and_then(|value| value.parse::<usize>().ok());
    let longest = import.sessions.iter().map(|session| session.queue.len()).max().unwrap_or(0);
    // In both settings, 0 means unlimited.
    let in_flight = match number("max_inflight_messages") {
        Some(0) => usize::from(u16::MAX),
        configured => configured.unwrap_or(DEFAULT_IN_FLIGHT),
    };
    let queued = match number("max_queued_messages") {
        Some(0) => MAX_QUEUE_LIMIT,
        Some(queued) => queued,
        // Sluice's default is higher than Mosquitto's, so no setting is needed.
        None if longest <= DEFAULT_QUEUED + DEFAULT_IN_FLIGHT => return,
        None => DEFAULT_QUEUED,
    };
    let limit = queued.saturating_add(in_flight).max(longest).min(MAX_QUEUE_LIMIT);
    let key = "mqtt.persistent-session.device.persisted-messages.limit";
    import.settings.push((key.into(), limit.to_string()));
}

/// Parses a duration such as `14d`. The unit `m` means months. A number with an unknown unit, or
/// without one, is read as seconds.
fn parse_seconds(text: &str) -> u64 {
    const HOUR: u64 = 3600;
    const DAY: u64 = 24 * HOUR;
    let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
    let unit = match &text[digits.len()..] {
        "h" => HOUR,
        "d" => DAY,
        "w" => 7 * DAY,
        "m" => 30 * DAY,
        "y" => 365 * DAY,
        _ => 1,
    };
    // In MQTT, an expiry interval of `u32::MAX` would mean that the session never expires.
    digits.parse().unwrap_or(0_u64).saturating_mul(unit).min(u64::from(u32::MAX) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the settings as `key=value`, the notes, and the access of the first listener.
    fn translated(lines: &str) -> (Vec<String>, Vec<String>, Access) {
        let config = MosquittoConfig::from_text(lines);
        let mut import = Import::default();
        let access = translate(&config, &mut import).swap_remove(0).access;
        let pairs = import.settings.iter().map(|(key, value)| format!("{key}={value}"));
        (pairs.collect(), [import.stops, import.notes].concat(), access)
    }

    #[test]
    fn listeners_are_translated() {
        let (settings, notes, access) = translated(
            "port 1884\nmax_connections 5\nlistener 8883\ncertfile /c\nkeyfile /k\ncafile /ca\n\
             require_certificate true\ntls_version tlsv1.3\nlistener 9001 localhost\n\
             protocol websockets\nlistener 1885\nmax_packet_size 1000",
        );
        for expected in [
            "listener.tcp.bind_port=1884",
            "listener.tcp.max_connections=5",
            "listener.tcp.netty.max_payload_size=1000",
            "listener.ssl.enabled=true",
            "listener.ssl.bind_port=8883",
            "listener.ssl.config.client_auth=required",
            "listener.ssl.config.protocol=TLSv1.3",
            "listener.ssl.config.credentials.pem.ca_file=/ca",
            "listener.ws.bind_address=127.0.0.1",
            "listener.tcp-1885.type=tcp",
            "listener.tcp-1885.bind_port=1885",
        ] {
            assert!(settings.iter().any(|setting| setting == expected), "{expected}: {settings:?}");
        }
        assert!(notes.is_empty(), "{notes:?}");
        assert!(!access.allows_anonymous);
    }

    #[test]
    fn the_lower_size_limit_applies() {
        let (settings, ..) = translated("max_packet_size 2000\nmessage_size_limit 200");
        assert!(settings.contains(&"listener.tcp.netty.max_payload_size=1224".to_owned()));
    }

    #[test]
    fn a_behaviour_that_sluice_lacks_gets_a_note() {
        let (_, notes, _) =
            translated("listener 1883\nqueue_qos0_messages false\nupgrade_outgoing_qos true");
        assert!(notes.len() == 1 && notes[0].contains("upgrade_outgoing_qos"), "{notes:?}");
    }

    #[test]
    fn without_a_listener_only_local_clients_can_connect() {
        let (settings, notes, access) = translated("persistence true");
        assert!(settings.contains(&"listener.tcp.bind_address=127.0.0.1".to_owned()));
        assert!(settings.contains(&"listener.ws.enabled=false".to_owned()));
        assert!(access.allows_anonymous && notes.is_empty());
    }

    #[test]
    fn the_note_about_remote_clients_names_the_imported_listener() {
        for (lines, section) in [
            ("max_connections 5", "tcp"),
            ("certfile /c", "ssl"),
            ("protocol websockets", "ws"),
            ("protocol websockets\ncertfile /c", "wss"),
        ] {
            let (settings, notes, _) = translated(lines);
            let key = format!("listener.{section}.bind_address");
            assert!(settings.contains(&format!("{key}=127.0.0.1")), "{settings:?}");
            assert!(notes.len() == 1 && notes[0].ends_with(&key), "{notes:?}");
        }
    }

    #[test]
    fn plugins_are_reported() {
        let (settings, notes, _) =
            translated("plugin /x.so\nconnection north\naddress a:1\ntopic # out\nlistener 1883");
        assert!(settings.contains(&"listener.tcp.bind_port=1883".to_owned()));
        assert!(notes[0].contains("plugin: Sluice cannot run plugins"), "{notes:?}");
        assert_eq!(notes.len(), 1);
    }

    #[test]
    fn settings_after_a_bridge_are_read() {
        let (settings, notes, access) = translated(
            "listener 1883\nconnection north\naddress a:1\nremote_password x\nbridge_cafile /c\n\
             acl_file /acl\npassword_file /passwd\nallow_anonymous true\nmax_connections 5",
        );
        let (acl_file, password_file) = (Some("/acl".into()), Some("/passwd".into()));
        let expected =
            Access { allows_anonymous: true, password_file, acl_file, ..Access::default() };
        assert_eq!(access, expected);
        assert!(settings.contains(&"listener.tcp.max_connections=5".to_owned()));
        assert!(notes.is_empty(), "{notes:?}");
    }

    #[test]
    fn the_last_value_of_allow_anonymous_wins() {
        for (lines, expected) in [
            ("allow_anonymous true\nallow_anonymous false", false),
            ("listener 1883\nallow_anonymous true\nallow_anonymous false", false),
            ("allow_anonymous false\nallow_anonymous true\nlistener 1883", true),
        ] {
            assert_eq!(translated(lines).2.allows_anonymous, expected, "{lines}");
        }
    }

    /// Sluice does not support pre-shared keys, so it would serve this port without TLS.
    #[test]
    fn a_listener_with_pre_shared_keys_is_not_imported() {
        let (settings, notes, _) = translated("listener 8883\npsk_hint h\nlistener 1884");
        assert!(settings.contains(&"listener.tcp.bind_port=1884".to_owned()), "{settings:?}");
        assert!(notes[0].contains("pre-shared keys"), "{notes:?}");
    }

    #[test]
    fn durations_are_translated() {
        assert_eq!(
            ["2h", "14d", "1w", "1m", "1y"].map(parse_seconds),
            [7200, 1_209_600, 604_800, 2_592_000, 31_536_000]
        );
        let (settings, ..) = translated("persistent_client_expiration 2h");
        assert!(settings.contains(&"mqtt.client-session-expiry.ttl=7200".to_owned()));
    }
}
