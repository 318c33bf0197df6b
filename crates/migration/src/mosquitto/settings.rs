//! Translates the settings of Mosquitto to those of Sluice.

use std::path::PathBuf;

use super::config::{Config, Setting};
use super::listeners::{self, Listener};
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

/// Who can connect, and what they may do.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Access {
    pub(super) allows_anonymous: bool,
    pub(super) password_file: Option<PathBuf>,
    pub(super) acl_file: Option<PathBuf>,
}

/// Adds the settings of Sluice to `import`, and notes for those that have no counterpart.
pub(super) fn translate(config: &Config, import: &mut Import) -> Access {
    let mut access = Access::default();
    let mut listeners: Vec<Listener> = Vec::new();
    // The last `allow_anonymous` since the current listener began.
    let mut allows_anonymous = false;
    for setting in &config.settings {
        match setting.key.as_str() {
            "connection" => {
                import.notes.push(format!(
                    "{} {}: to send messages to this broker, create an integration of type \
                     MQTT; to receive messages from it, set receiveTopicFilters in that integration",
                    setting.location(),
                    setting.value
                ));
            }
            "listener" => {
                set_anonymous_on_last_listener(
                    &mut listeners,
                    std::mem::take(&mut allows_anonymous),
                );
                listeners.push(Listener::new(setting));
            }
            key if is_bridge_key(key) || NOT_NEEDED.contains(&key) => {}
            "allow_anonymous" => allows_anonymous = setting.value == "true",
            "password_file" => set_file(&mut access.password_file, setting, &mut import.notes),
            "acl_file" => set_file(&mut access.acl_file, setting, &mut import.notes),
            "use_identity_as_username" | "use_subject_as_username" => {
                note_certificate_users(setting, &mut import.notes);
            }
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
    set_anonymous_on_last_listener(&mut listeners, allows_anonymous);
    let mut listeners = listeners::first_of_each_kind(listeners, &mut import.notes);
    let last_value = config.last("allow_anonymous");
    access.allows_anonymous = if listeners.is_empty() {
        listeners.push(Listener::local());
        last_value.is_none_or(|value| value == "true")
    } else if config.last("per_listener_settings") == Some("true") {
        listeners::all_allow_anonymous(&listeners, &mut import.notes)
    } else {
        last_value == Some("true")
    };
    set_expiry(config, import);
    listeners::translate(listeners, max_packet(config), import);
    access
}

fn is_bridge_key(key: &str) -> bool {
    BRIDGE_KEYS.contains(&key) || BRIDGE_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

fn set_anonymous_on_last_listener(listeners: &mut [Listener], allows_anonymous: bool) {
    if let Some(listener) = listeners.last_mut() {
        listener.allows_anonymous = allows_anonymous;
    }
}

fn note_certificate_users(setting: &Setting, notes: &mut Vec<String>) {
    if setting.value == "true" {
        notes.push(format!(
            "{}: users who log in with a certificate are not imported, and the rules in acl_file \
             do not apply to them; create X.509 credentials with their topic rules, and set \
             security.mqtt.ssl.enabled",
            setting.location()
        ));
    }
}

fn set_file(file: &mut Option<PathBuf>, setting: &Setting, notes: &mut Vec<String>) {
    let path = PathBuf::from(&setting.value);
    match file {
        None => *file = Some(path),
        Some(known) if *known == path => {}
        Some(known) => notes.push(format!(
            "{} {}: users and rules apply to all listeners in Sluice; only {} was read",
            setting.location(),
            setting.value,
            known.display()
        )),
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
        notes.push(format!("{}: no counterpart", setting.location()));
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

    /// Returns the settings as `key=value`, and the notes.
    fn translated(lines: &str) -> (Vec<String>, Vec<String>, Access) {
        let folder = std::env::temp_dir();
        let settings = lines.lines().enumerate().map(|(line, text)| {
            let (key, value) = text.split_once(' ').unwrap_or((text, ""));
            Setting { path: folder.clone(), line, key: key.into(), value: value.into() }
        });
        let config = Config { settings: settings.collect() };
        let mut import = Import::default();
        let access = translate(&config, &mut import);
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
        assert!(notes.len() == 1 && notes[0].contains("listener 1885"), "{notes:?}");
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
        assert!(notes[0].ends_with("plugin: no counterpart"), "{notes:?}");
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

    #[test]
    fn an_anonymous_listener_does_not_open_the_others() {
        let local = "listener 1884 localhost\nallow_anonymous true";
        let websocket = "listener 9001\nprotocol websockets";
        for (lines, expected, has_note) in [
            (format!("{local}\n{websocket}"), false, true),
            (format!("{websocket}\n{local}"), false, true),
            (format!("{local}\n{websocket}\nallow_anonymous true"), true, false),
            (format!("allow_anonymous true\nport 1883\n{websocket}"), false, true),
            // Only the first listener of a kind is imported.
            (format!("listener 1883\n{local}"), false, false),
            (format!("{local}\nlistener 1883"), true, false),
        ] {
            let (_, notes, access) = translated(&format!("per_listener_settings true\n{lines}"));
            assert_eq!(access.allows_anonymous, expected, "{lines}");
            assert_eq!(notes.concat().contains("anonymous clients"), has_note, "{lines}");
        }
    }

    #[test]
    fn users_with_certificates_are_reported() {
        let (_, notes, _) = translated("listener 8883\nuse_identity_as_username true");
        assert!(notes[0].contains("the rules in acl_file do not apply"), "{notes:?}");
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
