//! Translates the settings of Mosquitto to those of Sluice.

use std::path::PathBuf;

use super::config::{Config, Setting};
use super::listeners::{self, Access, Listener};
use crate::Import;

/// Settings that need no counterpart: Sluice logs to standard output, persists every change
/// immediately, and leaves process management to systemd.
const NOT_NEEDED: [&str; 20] = [
    "allow_zero_length_clientid",
    "autosave_interval",
    "autosave_on_changes",
    "connection_messages",
    "log_dest",
    "log_facility",
    "log_timestamp",
    "log_timestamp_format",
    "log_type",
    "memory_limit",
    "per_listener_settings",
    "persistence",
    "persistence_file",
    "persistence_location",
    "pid_file",
    "queue_qos0_messages",
    "set_tcp_nodelay",
    "socket_domain",
    "upgrade_outgoing_qos",
    "user",
];

/// The settings of a bridge, except those with one of [`BRIDGE_PREFIXES`]. A bridge's section has
/// no end marker, so any other setting after `connection` is a global or listener setting.
const BRIDGE_KEYS: [&str; 17] = [
    "address",
    "addresses",
    "cleansession",
    "clientid",
    "idle_timeout",
    "keepalive_interval",
    "notification_topic",
    "notifications",
    "notifications_local_only",
    "password",
    "restart_timeout",
    "round_robin",
    "start_type",
    "threshold",
    "topic",
    "try_private",
    "username",
];
const BRIDGE_PREFIXES: [&str; 3] = ["bridge_", "local_", "remote_"];

/// The highest value of `mqtt.persistent-session.device.persisted-messages.limit`.
const LONGEST_QUEUE: usize = 100_000_000;
/// Mosquitto's defaults for `max_queued_messages` and `max_inflight_messages`.
const DEFAULT_QUEUED: usize = 1000;
const DEFAULT_IN_FLIGHT: usize = 20;

/// Adds the settings of Sluice to `import`, and notes for those that have no counterpart. Returns
/// all listeners, including those that are not imported.
pub(super) fn translate(config: &Config, import: &mut Import) -> Vec<Listener> {
    let per_listener = config.last("per_listener_settings") == Some("true");
    let mut listeners: Vec<Listener> = Vec::new();
    // With `per_listener_settings`, this starts again at each `listener`.
    let mut access = Access::default();
    for setting in &config.settings {
        match setting.key.as_str() {
            "connection" => {
                import.notes.push(format!(
                    "{} {}: bridges are not imported; create an MQTT integration instead \
                     (docs/integration-targets.md)",
                    setting.location(),
                    setting.value
                ));
            }
            "listener" => {
                if per_listener {
                    set_access_of_last(&mut listeners, std::mem::take(&mut access));
                }
                listeners.push(Listener::new(setting));
            }
            key if is_bridge_key(key) || NOT_NEEDED.contains(&key) => {}
            "allow_anonymous" => access.allows_anonymous = setting.value == "true",
            "password_file" => access.password_file = Some(PathBuf::from(&setting.value)),
            "acl_file" => access.acl_file = Some(PathBuf::from(&setting.value)),
            // See `max_packet`, `set_expiry` and `set_queue_limit`.
            "max_packet_size"
            | "message_size_limit"
            | "persistent_client_expiration"
            | "max_queued_messages" => {}
            _ => match translate_global(setting) {
                Some(translated) => import.settings.push(translated),
                None => set_on_listener(&mut listeners, setting, &mut import.notes),
            },
        }
    }
    if listeners.is_empty() {
        listeners.push(Listener::local());
        access.allows_anonymous |= config.last("allow_anonymous").is_none();
    }
    if per_listener {
        set_access_of_last(&mut listeners, access);
    } else {
        listeners.iter_mut().for_each(|listener| listener.access = access.clone());
    }
    set_expiry(config, import);
    listeners::translate(&mut listeners, max_packet(config), import);
    listeners
}

fn is_bridge_key(key: &str) -> bool {
    BRIDGE_KEYS.contains(&key) || BRIDGE_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

fn set_access_of_last(listeners: &mut [Listener], access: Access) {
    if let Some(listener) = listeners.last_mut() {
        listener.access = access;
    }
}

/// Translates a setting that does not belong to a listener.
fn translate_global(setting: &Setting) -> Option<(String, String)> {
    const IN_FLIGHT: &str = "mqtt.flow-control.mqtt3x-receive-max";
    let (key, value) = match (setting.key.as_str(), setting.value.as_str()) {
        ("max_inflight_messages", "0") => (IN_FLIGHT, "65535"),
        ("max_inflight_messages", value) => (IN_FLIGHT, value),
        ("max_keepalive", value) => ("mqtt.keep-alive.max-keep-alive", value),
        ("sys_interval", value) => ("mqtt.sys-topics.interval-seconds", value),
        _ => return None,
    };
    Some((key.to_owned(), value.to_owned()))
}

/// A setting before the first `listener` belongs to the default listener.
fn set_on_listener(listeners: &mut Vec<Listener>, setting: &Setting, notes: &mut Vec<String>) {
    let is_known = match listeners.last_mut() {
        Some(listener) => listener.set(setting),
        None => {
            let mut listener = Listener::default_of(setting);
            let is_known = listener.set(setting);
            if is_known {
                listeners.push(listener);
            }
            is_known
        }
    };
    if !is_known {
        notes.push(format!("{}: Sluice has no such setting", setting.location()));
    }
}

/// Returns Mosquitto's packet or payload size limit. Sluice applies it to the whole packet.
fn max_packet(config: &Config) -> Option<&str> {
    let limit = config.last("max_packet_size").or_else(|| config.last("message_size_limit"));
    limit.filter(|bytes| *bytes != "0")
}

/// Without `persistent_client_expiration`, Mosquitto keeps sessions forever.
fn set_expiry(config: &Config, import: &mut Import) {
    let seconds = config.last("persistent_client_expiration").map_or(0, seconds).to_string();
    for key in ["max-expiry-interval", "ttl"] {
        import.settings.push((format!("mqtt.client-session-expiry.{key}"), seconds.clone()));
    }
}

/// Sets a queue limit that is large enough for every queue in `import`. Sluice's limit includes the
/// messages in flight, whereas Mosquitto's does not.
pub(super) fn set_queue_limit(config: &Config, import: &mut Import) {
    let number = |key| config.last(key).and_then(|value| value.parse::<usize>().ok());
    let longest = import.sessions.iter().map(|session| session.queue.len()).max().unwrap_or(0);
    let in_flight = match number("max_inflight_messages") {
        Some(0) => usize::from(u16::MAX),
        configured => configured.unwrap_or(DEFAULT_IN_FLIGHT),
    };
    let queued = match number("max_queued_messages") {
        Some(0) => LONGEST_QUEUE,
        Some(queued) => queued,
        // Sluice's default is higher than Mosquitto's, so no setting is needed.
        None if longest <= DEFAULT_QUEUED + DEFAULT_IN_FLIGHT => return,
        None => DEFAULT_QUEUED,
    };
    let limit = queued.saturating_add(in_flight).max(longest).min(LONGEST_QUEUE);
    let key = "mqtt.persistent-session.device.persisted-messages.limit";
    import.settings.push((key.into(), limit.to_string()));
}

/// Parses a duration such as `14d`. Like Mosquitto, ignores an unknown unit.
fn seconds(text: &str) -> u64 {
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
    digits.parse().unwrap_or(0_u64).saturating_mul(unit).min(u64::from(u32::MAX) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the settings as `key=value`, the notes, and the access of the first listener.
    fn translated(lines: &str) -> (Vec<String>, Vec<String>, Access) {
        let folder = std::env::temp_dir();
        let settings = lines.lines().enumerate().map(|(line, text)| {
            let (key, value) = text.split_once(' ').unwrap_or((text, ""));
            Setting { path: folder.clone(), line, key: key.into(), value: value.into() }
        });
        let config = Config { settings: settings.collect() };
        let mut import = Import::default();
        let access = translate(&config, &mut import).swap_remove(0).access;
        let pairs = import.settings.iter().map(|(key, value)| format!("{key}={value}"));
        (pairs.collect(), import.notes, access)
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
        ] {
            assert!(settings.iter().any(|one| one == expected), "{expected}: {settings:?}");
        }
        assert!(notes.len() == 2 && notes[1].contains("listener 1885"), "{notes:?}");
        assert!(!access.allows_anonymous);
    }

    #[test]
    fn without_a_listener_only_local_clients_can_connect() {
        let (settings, notes, access) = translated("persistence true");
        assert!(settings.contains(&"listener.tcp.bind_address=127.0.0.1".to_owned()));
        assert!(settings.contains(&"listener.ws.enabled=false".to_owned()));
        assert!(access.allows_anonymous && notes.is_empty());
    }

    #[test]
    fn bridges_and_plugins_are_reported() {
        let (settings, notes, _) =
            translated("plugin /x.so\nconnection north\naddress a:1\ntopic # out\nlistener 1883");
        assert!(settings.contains(&"listener.tcp.bind_port=1883".to_owned()));
        assert!(notes[0].ends_with("plugin: Sluice has no such setting"), "{notes:?}");
        assert!(notes[1].contains("connection north"), "{notes:?}");
        assert_eq!(notes.len(), 2);
    }

    #[test]
    fn settings_after_a_bridge_are_read() {
        let (settings, notes, access) = translated(
            "listener 1883\nconnection north\naddress a:1\nremote_password x\nbridge_cafile /c\n\
             acl_file /acl\npassword_file /passwd\nallow_anonymous true\nmax_connections 5",
        );
        let (acl_file, password_file) = (Some("/acl".into()), Some("/passwd".into()));
        assert_eq!(access, Access { allows_anonymous: true, password_file, acl_file });
        assert!(settings.contains(&"listener.tcp.max_connections=5".to_owned()));
        assert_eq!(notes.len(), 1, "{notes:?}");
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

    /// Without TLS, the listener would be open to everybody.
    #[test]
    fn a_listener_with_pre_shared_keys_is_not_imported() {
        let (settings, notes, _) = translated("listener 8883\npsk_hint h\nlistener 1884");
        assert!(settings.contains(&"listener.tcp.bind_port=1884".to_owned()), "{settings:?}");
        assert!(notes[1].contains("pre-shared keys"), "{notes:?}");
    }

    #[test]
    fn durations_are_translated() {
        assert_eq!(
            ["2h", "14d", "1w", "1m", "1y"].map(seconds),
            [7200, 1_209_600, 604_800, 2_592_000, 31_536_000]
        );
        let (settings, ..) = translated("persistent_client_expiration 2h");
        assert!(settings.contains(&"mqtt.client-session-expiry.ttl=7200".to_owned()));
    }
}
