//! Translates the settings of Mosquitto to those of Sluice.

use super::access::{Access, is_access_line, report_plugins};
use super::bridges::is_bridge_key;
use super::config::{ConfigLine, MosquittoConfig};
use super::listener::MosquittoListener;
use super::{limits, listeners, options};
use crate::Import;

/// Settings that other functions look up, because they affect several of Sluice's, or the import.
const READ_ELSEWHERE: [&str; 5] = [
    "clientid_prefixes",
    "per_listener_settings",
    "persistence",
    "persistence_file",
    "persistence_location",
];

/// Adds the translated settings to `import`, and a note for the user about each Mosquitto setting
/// that has no counterpart. Returns all listeners, including those that are not imported.
pub(super) fn translate(config: &MosquittoConfig, import: &mut Import) -> Vec<MosquittoListener> {
    report_plugins(config, import);
    let mut listeners = read_listeners(config, import);
    // Even without topic rules, Mosquitto acknowledges and discards messages to `$SYS`.
    import.settings.push(("security.mqtt.ignore-denied-publish".into(), "true".into()));
    limits::translate(config, import);
    let max_packet = limits::max_packet(config, import);
    listeners::translate(&mut listeners, max_packet.as_deref(), import);
    options::report_defaults(config, &listeners, import);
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
                || limits::is_limit(key)
                || READ_ELSEWHERE.contains(&key) => {}
            "port" | "bind_address" => set_on_listener(&mut listeners[0], setting, import),
            _ => set_on_listener(&mut listeners[setting.listener], setting, import),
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

fn set_on_listener(listener: &mut MosquittoListener, setting: &ConfigLine, import: &mut Import) {
    if !listener.set(setting, import) {
        options::report(setting, import);
    }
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
}
