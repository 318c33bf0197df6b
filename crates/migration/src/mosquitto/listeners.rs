//! Translates the listeners of Mosquitto. Sluice has one listener for each transport.

use super::config::Setting;
use crate::Import;

const DEFAULT_PORT: &str = "1883";

/// Sluice accepts plain MQTT and WebSocket clients unless these listeners are disabled.
const ENABLED_BY_DEFAULT: [&str; 2] = ["tcp", "ws"];

#[derive(Debug)]
enum Address {
    /// The host is empty for all addresses of the machine.
    Tcp {
        port: String,
        host: String,
    },
    Unix(String),
}

/// A Mosquitto listener, with those of its settings that Sluice supports.
#[derive(Debug)]
pub(super) struct Listener {
    /// Where it is defined.
    location: String,
    address: Address,
    websockets: bool,
    /// Used only if `per_listener_settings` is enabled.
    pub(super) allows_anonymous: bool,
    /// Keys below the section of the listener, with their values.
    settings: Vec<(&'static str, String)>,
}

impl Listener {
    fn at(location: String, address: Address) -> Self {
        Self { location, address, websockets: false, allows_anonymous: false, settings: Vec::new() }
    }

    /// The loopback listener that Mosquitto opens if none is configured.
    pub(super) fn local() -> Self {
        let address = Address::Tcp { port: DEFAULT_PORT.into(), host: "127.0.0.1".into() };
        Self::at(String::new(), address)
    }

    /// The listener to which the settings before the first `listener` belong.
    pub(super) fn default_of(setting: &Setting) -> Self {
        let address = Address::Tcp { port: DEFAULT_PORT.into(), host: String::new() };
        Self::at(setting.location(), address)
    }

    /// Reads `listener PORT [HOST]` or `listener 0 PATH`.
    pub(super) fn new(setting: &Setting) -> Self {
        let value = setting.value.as_str();
        let (port, host) = value.split_once(char::is_whitespace).unwrap_or((value, ""));
        let (port, host) = (port.to_owned(), host.trim().to_owned());
        let address = if port == "0" { Address::Unix(host) } else { Address::Tcp { port, host } };
        Self::at(format!("{} {value}", setting.location()), address)
    }

    /// Returns `false` if the setting has no counterpart.
    pub(super) fn set(&mut self, setting: &Setting) -> bool {
        let value = setting.value.clone();
        let translated = match (setting.key.as_str(), &mut self.address) {
            ("port", Address::Tcp { port, .. }) => {
                *port = value;
                return true;
            }
            ("bind_address", Address::Tcp { host, .. }) => {
                *host = value;
                return true;
            }
            ("protocol", _) => {
                self.websockets = value == "websockets";
                return true;
            }
            ("max_connections", _) if value == "-1" => return true,
            ("max_connections", _) => ("max_connections", value),
            ("certfile", _) => ("config.credentials.pem.cert_file", value),
            ("keyfile", _) => ("config.credentials.pem.key_file", value),
            ("cafile", _) => ("config.credentials.pem.ca_file", value),
            ("crlfile", _) => ("config.credentials.pem.crl_file", value),
            ("tls_version", _) if value == "tlsv1.3" => ("config.protocol", "TLSv1.3".into()),
            ("tls_version", _) => return true,
            ("require_certificate", _) if value == "true" => {
                ("config.client_auth", "required".into())
            }
            ("require_certificate", _) => return true,
            _ => return false,
        };
        self.settings.push(translated);
        true
    }

    /// The section of Sluice's configuration file.
    fn section(&self) -> &'static str {
        let has_certificate = self.settings.iter().any(|(key, _)| key.ends_with("cert_file"));
        match (&self.address, self.websockets, has_certificate) {
            (Address::Unix(_), _, _) => "unix",
            (Address::Tcp { .. }, false, false) => "tcp",
            (Address::Tcp { .. }, false, true) => "ssl",
            (Address::Tcp { .. }, true, false) => "ws",
            (Address::Tcp { .. }, true, true) => "wss",
        }
    }

    fn into_settings(self) -> Vec<(&'static str, String)> {
        let mut settings = match self.address {
            Address::Unix(path) => vec![("path", path)],
            Address::Tcp { port, host } if host.is_empty() => vec![("bind_port", port)],
            Address::Tcp { port, host } => {
                vec![("bind_address", host.replace("localhost", "127.0.0.1")), ("bind_port", port)]
            }
        };
        settings.extend(self.settings);
        settings
    }
}

/// Returns the listeners that can be imported, and adds notes for the others.
pub(super) fn first_of_each_kind(all: Vec<Listener>, notes: &mut Vec<String>) -> Vec<Listener> {
    let mut imported: Vec<Listener> = Vec::new();
    for listener in all {
        let section = listener.section();
        if imported.iter().any(|earlier| earlier.section() == section) {
            notes.push(format!(
                "{}: Sluice has one listener of this kind (listener.{section})",
                listener.location
            ));
        } else {
            imported.push(listener);
        }
    }
    imported
}

/// Returns whether every listener allows anonymous clients. `security.allow-anonymous` applies to
/// all listeners, so it is enabled only then. Otherwise, adds a note for each listener whose
/// anonymous clients will be refused.
pub(super) fn all_allow_anonymous(listeners: &[Listener], notes: &mut Vec<String>) -> bool {
    if listeners.iter().all(|listener| listener.allows_anonymous) {
        return true;
    }
    for listener in listeners.iter().filter(|listener| listener.allows_anonymous) {
        notes.push(format!(
            "{}: the settings above refuse its anonymous clients, because \
             security.allow-anonymous applies to all listeners; create credentials for them",
            listener.location
        ));
    }
    false
}

/// Adds the settings of the listeners to `import`. `max_packet`: the largest packet, if it is
/// configured.
pub(super) fn translate(listeners: Vec<Listener>, max_packet: Option<&str>, import: &mut Import) {
    let mut sections: Vec<&str> = Vec::new();
    for listener in listeners {
        let section = listener.section();
        sections.push(section);
        let mut add = |key: &str, value: String| {
            import.settings.push((format!("listener.{section}.{key}"), value));
        };
        add("enabled", "true".into());
        listener.into_settings().into_iter().for_each(|(key, value)| add(key, value));
        if let Some(bytes) = max_packet {
            let key = if section == "unix" { "max_payload_size" } else { "netty.max_payload_size" };
            add(key, bytes.into());
        }
    }
    for section in ENABLED_BY_DEFAULT {
        if !sections.contains(&section) {
            import.settings.push((format!("listener.{section}.enabled"), "false".into()));
        }
    }
}
