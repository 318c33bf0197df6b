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

/// The highest value of `mqtt.persistent-session.device.persisted-messages.limit`.
const LONGEST_QUEUE: &str = "100000000";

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
    let mut is_bridge = false;
    for setting in &config.settings {
        match setting.key.as_str() {
            "connection" => {
                is_bridge = true;
                import.notes.push(format!(
                    "{} {}: to send messages to this broker, create an integration of type \
                     MQTT; to receive messages from it, set receiveTopicFilters in that integration",
                    setting.location(),
                    setting.value
                ));
            }
            "listener" => {
                is_bridge = false;
                listeners.push(Listener::new(setting));
            }
            _ if is_bridge => {}
            key if NOT_NEEDED.contains(&key) => {}
            "allow_anonymous" => access.allows_anonymous |= setting.value == "true",
            "password_file" => set_file(&mut access.password_file, setting, &mut import.notes),
            "acl_file" => set_file(&mut access.acl_file, setting, &mut import.notes),
            // See `max_packet` and `set_expiry`.
            "max_packet_size" | "message_size_limit" | "persistent_client_expiration" => {}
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
    set_expiry(config, import);
    listeners::translate(listeners, max_packet(config), import);
    access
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
    const QUEUE_LIMIT: &str = "mqtt.persistent-session.device.persisted-messages.limit";
    const IN_FLIGHT: &str = "mqtt.flow-control.mqtt3x-receive-max";
    let (key, value) = match (setting.key.as_str(), setting.value.as_str()) {
        ("max_queued_messages", "0") => (QUEUE_LIMIT, LONGEST_QUEUE),
        ("max_queued_messages", value) => (QUEUE_LIMIT, value),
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
    fn durations_are_translated() {
        assert_eq!(
            ["2h", "14d", "1w", "1m", "1y"].map(seconds),
            [7200, 1_209_600, 604_800, 2_592_000, 31_536_000]
        );
        let (settings, ..) = translated("persistent_client_expiration 2h");
        assert!(settings.contains(&"mqtt.client-session-expiry.ttl=7200".to_owned()));
    }
}
