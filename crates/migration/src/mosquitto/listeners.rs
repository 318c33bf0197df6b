//! Translates the listeners of Mosquitto. Sluice has one listener for each transport.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};

use super::config::ConfigLine;
use crate::Import;

const DEFAULT_PORT: &str = "1883";

/// Sluice accepts plain MQTT and WebSocket clients unless these listeners are disabled.
const ENABLED_BY_DEFAULT: [&str; 2] = ["tcp", "ws"];

/// Settings that restrict clients, and that Sluice lacks. A listener with one of them is skipped.
const RESTRICTIONS: [&str; 6] = [
    "bind_interface",
    "clientid_prefixes",
    "listener_allow_anonymous",
    "mount_point",
    "use_username_as_clientid",
    "websockets_origin",
];

/// Keys in the section of a TLS listener in Sluice's configuration.
const CERT_FILE: &str = "config.credentials.pem.cert_file";
const CA_FILE: &str = "config.credentials.pem.ca_file";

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
    /// A plugin can refuse any client and any topic.
    pub(super) has_plugin: bool,
}

impl Access {
    /// Whether the users of `other` could also connect to this listener in Mosquitto, with at least
    /// the same permissions.
    fn accepts_users_of(&self, other: &Self) -> bool {
        let accepts_all = self.password_file.is_none() && self.allows_anonymous;
        !self.has_plugin
            && (accepts_all || self.password_file == other.password_file)
            && (self.acl_file.is_none() || self.acl_file == other.acl_file)
    }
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

/// A Mosquitto listener, with those of its settings that affect the import.
#[derive(Debug)]
pub(super) struct MosquittoListener {
    /// Identifies the listener in the notes of the import report, usually by its file and line.
    pub(super) location: String,
    pub(super) access: Access,
    pub(super) is_imported: bool,
    address: Address,
    /// The names of the enabled client certificate options, such as `require_certificate`.
    flags: BTreeSet<String>,
    uses_websockets: bool,
    uses_pre_shared_keys: bool,
    /// `ipv4`, `ipv6`, or empty for both.
    socket_domain: String,
    /// Whether this IPv4 listener was merged with an equivalent IPv6 listener on the same port.
    is_dual_stack: bool,
    /// The name of a setting in [`RESTRICTIONS`], if the listener has any.
    restriction: Option<String>,
    /// The translated settings. Their keys are relative to the listener's section in Sluice's
    /// configuration.
    settings: Vec<(&'static str, String)>,
}

impl MosquittoListener {
    fn at(location: String, address: Address) -> Self {
        Self {
            location,
            access: Access::default(),
            is_imported: false,
            address,
            flags: BTreeSet::new(),
            uses_websockets: false,
            uses_pre_shared_keys: false,
            socket_domain: String::new(),
            is_dual_stack: false,
            restriction: None,
            settings: Vec::new(),
        }
    }

    /// Creates Mosquitto's default listener. In each file, the settings before the first `listener`
    /// line apply to it.
    pub(super) fn default_on(host: &str) -> Self {
        let address = Address::Tcp { port: DEFAULT_PORT.into(), host: host.into() };
        Self::at("default listener".into(), address)
    }

    /// Whether it uses WebSocket, or has a translated setting such as `certfile`.
    pub(super) fn has_settings(&self) -> bool {
        self.uses_websockets || !self.settings.is_empty()
    }

    /// Reads `listener PORT [HOST]` or `listener 0 PATH`.
    pub(super) fn new(setting: &ConfigLine) -> Self {
        let value = setting.value.as_str();
        let (port, host) = value.split_once(char::is_whitespace).unwrap_or((value, ""));
        let host = host.split_whitespace().next().filter(|word| !word.starts_with('#'));
        let port = port.to_owned();
        let host = host.unwrap_or_default().to_owned();
        let address =
            if port == "0" { Address::Unix(absolute(host)) } else { Address::Tcp { port, host } };
        Self::at(format!("{} {value}", setting.location()), address)
    }

    /// Applies a setting to this listener. Returns `false` if the caller should report that Sluice
    /// has no such setting. Returns `true` for [`RESTRICTIONS`], because [`select`] reports those.
    pub(super) fn set(&mut self, setting: &ConfigLine) -> bool {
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
            ("socket_domain", _) => {
                self.socket_domain = value;
                return true;
            }
            ("use_username_as_clientid", _) if value == "false" => return true,
            (key, _) if RESTRICTIONS.contains(&key) => {
                self.restriction = Some(setting.key.clone());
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
            // -1 means unlimited.
            ("max_connections", _) if value == "-1" => return true,
            ("max_connections", _) => ("max_connections", value),
            ("certfile", _) => (CERT_FILE, absolute(value)),
            ("keyfile", _) => ("config.credentials.pem.key_file", absolute(value)),
            ("cafile", _) => (CA_FILE, absolute(value)),
            ("crlfile", _) => ("config.credentials.pem.crl_file", absolute(value)),
            ("tls_version", _) if value == "tlsv1.3" => ("config.protocol", "TLSv1.3".into()),
            // The value is a minimum. By default, Sluice accepts TLS 1.2 and 1.3.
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

    fn is_loopback(&self) -> bool {
        let Address::Tcp { host, .. } = &self.address else { return false };
        host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }

    /// Whether it listens on all addresses of one IP version: either its host is `any_address`, or
    /// it has no host and is restricted to `socket_domain` (`ipv4` or `ipv6`).
    fn listens_on_all(&self, socket_domain: &str, any_address: &str) -> bool {
        matches!(&self.address, Address::Tcp { host, .. }
            if host == any_address || (host.is_empty() && self.socket_domain == socket_domain))
    }

    /// Whether both listeners have the same port, and treat their clients alike.
    fn is_equivalent(&self, other: &Self) -> bool {
        let mut keys = self.settings.iter().chain(&other.settings).map(|(key, _)| key);
        self.port() == other.port()
            && self.section() == other.section()
            && self.access == other.access
            && self.flags == other.flags
            && self.uses_pre_shared_keys == other.uses_pre_shared_keys
            && self.restriction == other.restriction
            && keys.all(|key| self.setting(key) == other.setting(key))
    }

    fn setting(&self, key: &str) -> Option<&str> {
        self.settings.iter().rev().find(|(name, _)| *name == key).map(|(_, value)| value.as_str())
    }

    fn uses_tls(&self) -> bool {
        self.setting(CERT_FILE).is_some()
    }

    /// Whether the option `name` is in effect. Mosquitto ignores client certificate options on a
    /// listener without TLS.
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

    /// The name of the corresponding listener in Sluice's configuration: `listener.<section>`.
    pub(super) fn section(&self) -> &'static str {
        match (&self.address, self.uses_websockets, self.uses_tls()) {
            (Address::Unix(_), _, _) => "unix",
            (Address::Tcp { .. }, false, false) => "tcp",
            (Address::Tcp { .. }, false, true) => "ssl",
            (Address::Tcp { .. }, true, false) => "ws",
            (Address::Tcp { .. }, true, true) => "wss",
        }
    }

    /// Returns why the listener would give clients more access in Sluice than it did in Mosquitto,
    /// or `None` if it would not.
    fn unsupported_reason(&self) -> Option<String> {
        if let Some(key) = &self.restriction {
            Some(format!(
                "Sluice has no {key} setting, so the listener's clients would have more access"
            ))
        } else if self.uses_pre_shared_keys && !self.uses_tls() {
            Some("Sluice does not support pre-shared keys".into())
        } else if self.login() != Login::Password && !self.requires_certificate() {
            Some("it takes user names from certificates, but does not require certificates".into())
        } else if self.listens_on_all("ipv6", "::") {
            Some("it accepts only IPv6, and Sluice would also accept IPv4".into())
        } else {
            None
        }
    }

    /// Mosquitto completes its certificate chain from `cafile`. Sluice sends only `cert_file`. So
    /// if `cert_file` contains a single certificate, this method replaces it with `fullchain.pem`
    /// from the same folder. If that file is missing or has another certificate, it adds a note.
    fn complete_chain(&mut self, notes: &mut Vec<String>) {
        let (Some(file), Some(_)) = (self.setting(CERT_FILE), self.setting(CA_FILE)) else {
            return;
        };
        let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
        let certificate = read(file.as_ref());
        if certificate.matches("BEGIN CERTIFICATE").count() != 1 {
            return;
        }
        let chain = Path::new(file).with_file_name("fullchain.pem");
        if read(&chain).starts_with(certificate.trim_end()) {
            self.settings.retain(|(key, _)| *key != CERT_FILE);
            self.settings.push((CERT_FILE, chain.display().to_string()));
        } else {
            notes.push(format!(
                "{}: Sluice does not send the certificates in cafile to clients; if an \
                 intermediate CA has signed {file}, append the CA's certificate to that file",
                self.location
            ));
        }
    }

    /// Returns all of Sluice's settings for this listener, with keys relative to its section.
    fn translated(&self) -> Vec<(&'static str, String)> {
        let mut settings = vec![("enabled", "true".to_owned())];
        match &self.address {
            Address::Unix(path) => settings.push(("path", path.clone())),
            Address::Tcp { port, host } => {
                let address = match host.as_str() {
                    _ if self.is_dual_stack => "::",
                    "" if self.socket_domain != "ipv4" && has_ipv6() => "::",
                    "" => "0.0.0.0",
                    "localhost" => "127.0.0.1",
                    host => host,
                };
                settings.push(("bind_address", address.into()));
                settings.push(("bind_port", port.clone()));
                if self.uses_websockets {
                    settings.push(("any_path", "true".into()));
                }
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

fn has_ipv6() -> bool {
    UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).is_ok()
}

/// Makes a path absolute, because Sluice may run in another working directory.
fn absolute(path: String) -> String {
    std::path::absolute(&path).map_or(path, |path| path.display().to_string())
}

/// Returns the listener whose password file and ACL file are imported for password logins. It must
/// be imported, use [`Login::Password`], and have no plugin. The first such listener with both
/// files is preferred, then the first with a password file, then the first with an ACL file.
pub(super) fn source_of_users(listeners: &[MosquittoListener]) -> Option<&MosquittoListener> {
    listeners
        .iter()
        .filter(|listener| {
            listener.is_imported
                && listener.login() == Login::Password
                && !listener.access.has_plugin
        })
        .filter(|listener| {
            listener.access.password_file.is_some() || listener.access.acl_file.is_some()
        })
        .min_by_key(|listener| {
            (listener.access.password_file.is_none(), listener.access.acl_file.is_none())
        })
}

/// Replaces equivalent listeners for IPv4 and IPv6 by one. In Sluice, `::` accepts both.
fn merge_ip_versions(listeners: &mut Vec<MosquittoListener>) {
    let mut merged = Vec::new();
    for (ipv6_index, ipv6) in listeners.iter().enumerate() {
        let is_counterpart = |listener: &MosquittoListener| {
            listener.listens_on_all("ipv4", "0.0.0.0") && listener.is_equivalent(ipv6)
        };
        if ipv6.listens_on_all("ipv6", "::")
            && let Some(ipv4_index) = listeners.iter().position(is_counterpart)
        {
            merged.push((ipv4_index, ipv6_index));
        }
    }
    for (ipv4_index, _) in &merged {
        listeners[*ipv4_index].is_dual_stack = true;
    }
    // Start at the end, so that the remaining indexes stay valid.
    for (_, ipv6_index) in merged.iter().rev() {
        listeners.remove(*ipv6_index);
    }
}

/// Sets `is_imported` on at most one listener of each kind, and adds notes for the others.
fn select(listeners: &mut [MosquittoListener], notes: &mut Vec<String>) {
    let mut skip = |listener: &MosquittoListener, reason: &str| {
        notes.push(format!("{}: not imported, because {reason}", listener.location));
    };
    // Prefer listeners for remote clients, because local clients can usually reach them too.
    listeners.sort_by_key(MosquittoListener::is_loopback);
    let mut sections = BTreeSet::new();
    for listener in listeners.iter_mut() {
        let section = listener.section();
        if let Some(reason) = listener.unsupported_reason() {
            skip(listener, &reason);
        } else if sections.insert(section) {
            listener.is_imported = true;
        } else {
            let reason = format!("Sluice has only one listener of this kind (listener.{section})");
            skip(listener, &reason);
        }
    }
    // In Sluice, the imported users can connect to every listener. So skip each listener that may
    // have refused them, or given them fewer permissions, in Mosquitto.
    let Some(users) = source_of_users(listeners).map(|listener| listener.access.clone()) else {
        return;
    };
    for listener in listeners.iter_mut().filter(|listener| listener.is_imported) {
        let has_own_users = listener.login() == Login::Password || listener.access.has_plugin;
        if has_own_users && !listener.access.accepts_users_of(&users) {
            listener.is_imported = false;
            skip(
                listener,
                "its users or ACL rules differ from the imported ones, which apply to all listeners",
            );
        }
    }
}

/// Adds the settings for the listeners that can be imported, and disables Sluice's other listeners.
/// `max_packet` is the size limit for packets, if one is configured.
pub(super) fn translate(
    listeners: &mut Vec<MosquittoListener>,
    max_packet: Option<&str>,
    import: &mut Import,
) {
    merge_ip_versions(listeners);
    select(listeners, &mut import.notes);
    let mut to_disable: BTreeSet<_> =
        listeners.iter().map(MosquittoListener::section).chain(ENABLED_BY_DEFAULT).collect();
    for listener in listeners.iter_mut().filter(|listener| listener.is_imported) {
        if listener.requires_certificate() {
            import.notes.push(format!(
                "{}: Sluice refuses X.509 version 1 client certificates; check yours with \
                 `openssl x509 -noout -text -in FILE | grep Version`",
                listener.location
            ));
        }
        listener.complete_chain(&mut import.notes);
        let section = listener.section();
        to_disable.remove(section);
        let mut settings = listener.translated();
        if let Some(bytes) = max_packet {
            let key = if section == "unix" { "max_payload_size" } else { "netty.max_payload_size" };
            settings.push((key, bytes.into()));
        }
        let in_section = |(key, value)| (format!("listener.{section}.{key}"), value);
        import.settings.extend(settings.into_iter().map(in_section));
    }
    let disable = |section| (format!("listener.{section}.enabled"), "false".to_owned());
    import.settings.extend(to_disable.into_iter().map(disable));
}
