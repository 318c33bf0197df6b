//! Translates the listeners of Mosquitto. Sluice has one listener for each transport.

use std::collections::BTreeSet;
use std::path::PathBuf;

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

/// Who can connect to a listener, and what they may do.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Access {
    pub(super) allows_anonymous: bool,
    pub(super) password_file: Option<PathBuf>,
    pub(super) acl_file: Option<PathBuf>,
}

/// Where the user name of a client comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Login {
    /// From the CONNECT packet.
    Password,
    /// From the common name of its certificate (`use_identity_as_username`).
    CommonName,
    /// From the whole subject of its certificate (`use_subject_as_username`).
    Subject,
}

/// A Mosquitto listener, with those of its settings that Sluice supports.
#[derive(Debug)]
pub(super) struct Listener {
    /// Where it is defined.
    pub(super) location: String,
    pub(super) access: Access,
    pub(super) is_imported: bool,
    address: Address,
    /// The names of its boolean settings that are `true`.
    flags: BTreeSet<String>,
    uses_websockets: bool,
    uses_pre_shared_keys: bool,
    /// Keys below the section of the listener, with their values.
    settings: Vec<(&'static str, String)>,
}

impl Listener {
    fn at(location: String, address: Address) -> Self {
        Self {
            location,
            access: Access::default(),
            is_imported: false,
            address,
            flags: BTreeSet::new(),
            uses_websockets: false,
            uses_pre_shared_keys: false,
            settings: Vec::new(),
        }
    }

    /// The loopback listener that Mosquitto opens if none is configured.
    pub(super) fn local() -> Self {
        let address = Address::Tcp { port: DEFAULT_PORT.into(), host: "127.0.0.1".into() };
        Self::at("default listener".into(), address)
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
                self.uses_websockets = value == "websockets";
                return true;
            }
            ("psk_hint", _) => {
                self.uses_pre_shared_keys = true;
                return false;
            }
            ("require_certificate" | "use_identity_as_username" | "use_subject_as_username", _) => {
                if value == "true" {
                    self.flags.insert(setting.key.clone());
                } else {
                    self.flags.remove(&setting.key);
                }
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
            _ => return false,
        };
        self.settings.push(translated);
        true
    }

    pub(super) fn port(&self) -> Option<u16> {
        match &self.address {
            Address::Tcp { port, .. } => port.parse().ok(),
            Address::Unix(_) => None,
        }
    }

    fn uses_tls(&self) -> bool {
        self.settings.iter().any(|(key, _)| key.ends_with("cert_file"))
    }

    /// Mosquitto ignores these flags on a listener without TLS.
    fn has_tls_flag(&self, name: &str) -> bool {
        self.uses_tls() && self.flags.contains(name)
    }

    pub(super) fn requires_certificate(&self) -> bool {
        self.has_tls_flag("require_certificate")
    }

    pub(super) fn login(&self) -> Login {
        if self.has_tls_flag("use_identity_as_username") {
            Login::CommonName
        } else if self.has_tls_flag("use_subject_as_username") {
            Login::Subject
        } else {
            Login::Password
        }
    }

    /// The section of Sluice's configuration file.
    pub(super) fn section(&self) -> &'static str {
        match (&self.address, self.uses_websockets, self.uses_tls()) {
            (Address::Unix(_), _, _) => "unix",
            (Address::Tcp { .. }, false, false) => "tcp",
            (Address::Tcp { .. }, false, true) => "ssl",
            (Address::Tcp { .. }, true, false) => "ws",
            (Address::Tcp { .. }, true, true) => "wss",
        }
    }

    /// Returns why the listener would accept more clients in Sluice than it did in Mosquitto.
    fn unsupported_reason(&self) -> Option<&'static str> {
        if self.uses_pre_shared_keys && !self.uses_tls() {
            Some("Sluice does not support pre-shared keys")
        } else if self.login() != Login::Password && !self.requires_certificate() {
            Some("it takes user names from certificates, but does not require certificates")
        } else {
            None
        }
    }

    /// Returns the keys below its section, with their values.
    fn translated(&self) -> Vec<(&'static str, String)> {
        let mut settings = vec![("enabled", "true".to_owned())];
        match &self.address {
            Address::Unix(path) => settings.push(("path", path.clone())),
            Address::Tcp { port, host } => {
                if !host.is_empty() {
                    settings.push(("bind_address", host.replace("localhost", "127.0.0.1")));
                }
                settings.push(("bind_port", port.clone()));
            }
        }
        if self.requires_certificate() {
            settings.push(("config.client_auth", "required".into()));
        }
        // Only TLS listeners have the section `config`.
        let exists = |key: &str| self.uses_tls() || !key.starts_with("config.");
        settings.extend(self.settings.iter().filter(|(key, _)| exists(key)).cloned());
        settings
    }
}

/// Imports the first listener of each kind, and adds notes for the others. `max_packet` is the size
/// limit for packets, if one is configured.
pub(super) fn translate(listeners: &mut [Listener], max_packet: Option<&str>, import: &mut Import) {
    let mut sections: Vec<&str> = Vec::new();
    for listener in listeners {
        let section = listener.section();
        let duplicate =
            || format!("Sluice has only one listener of this kind (listener.{section})");
        let reason = listener.unsupported_reason().map(str::to_owned);
        if let Some(reason) = reason.or_else(|| sections.contains(&section).then(duplicate)) {
            import.notes.push(format!("{}: not imported, because {reason}", listener.location));
            continue;
        }
        if listener.requires_certificate() {
            import.notes.push(format!(
                "{}: Sluice refuses client certificates of X.509 version 1; check yours with \
                 `openssl x509 -noout -text -in FILE | grep Version`",
                listener.location
            ));
        }
        listener.is_imported = true;
        sections.push(section);
        let mut settings = listener.translated();
        if let Some(bytes) = max_packet {
            let key = if section == "unix" { "max_payload_size" } else { "netty.max_payload_size" };
            settings.push((key, bytes.into()));
        }
        let in_section = |(key, value)| (format!("listener.{section}.{key}"), value);
        import.settings.extend(settings.into_iter().map(in_section));
    }
    for section in ENABLED_BY_DEFAULT {
        if !sections.contains(&section) {
            import.settings.push((format!("listener.{section}.enabled"), "false".into()));
        }
    }
}
