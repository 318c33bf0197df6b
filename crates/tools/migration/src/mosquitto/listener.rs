//! One listener of Mosquitto, and its settings in Sluice.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};
use std::path::absolute;

use super::access::Access;
use super::config::ConfigLine;
use super::limits::count;
use super::tls::{enabled_suites, unusable_identity};
use crate::own_limits::{CONNECTIONS, nearest};
use crate::{Import, is_usable_mount_point};

const DEFAULT_PORT: &str = "1883";

const PROXY: &str = "proxy_enabled";
const LOOPBACK_INTERFACES: [&str; 2] = ["lo", "lo0"];

/// Keys in the section of a TLS listener in Sluice's configuration.
const CERT_FILE: &str = "config.credentials.pem.cert_file";
const CA_FILE: &str = "config.credentials.pem.ca_file";

#[derive(Clone, Debug)]
enum Address {
    /// The host is empty for all addresses of the machine.
    Tcp {
        port: String,
        host: String,
    },
    Unix(String),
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
#[derive(Clone, Debug)]
pub(super) struct MosquittoListener {
    /// Identifies the listener in the notes of the import report, usually by its file and line.
    pub(super) location: String,
    pub(super) access: Access,
    /// The name in Sluice's configuration. It is empty if the listener is not imported.
    pub(super) name: String,
    address: Address,
    /// The names of the enabled options for TLS, such as `require_certificate`.
    flags: BTreeSet<String>,
    uses_websockets: bool,
    /// The value of `bind_interface`.
    interface: Option<String>,
    origins: Vec<String>,
    /// The values of `ciphers` and `ciphers_tls1.3`.
    ciphers: [String; 2],
    mount_point: Option<String>,
    uses_pre_shared_keys: bool,
    /// `ipv4`, `ipv6`, or empty for both.
    socket_domain: String,
    /// Why one of its settings keeps the listener from being imported.
    obstacle: Option<&'static str>,
    /// The translated settings. Their keys are relative to the listener's section in Sluice's
    /// configuration.
    settings: Vec<(&'static str, String)>,
}

impl MosquittoListener {
    fn at(location: String, address: Address) -> Self {
        Self {
            location,
            access: Access::default(),
            name: String::new(),
            address,
            flags: BTreeSet::new(),
            uses_websockets: false,
            interface: None,
            origins: Vec::new(),
            ciphers: Default::default(),
            mount_point: None,
            uses_pre_shared_keys: false,
            socket_domain: String::new(),
            obstacle: None,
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
        let address = match port.as_str() {
            // Sluice may run in another working directory.
            "0" => Address::Unix(absolute(&host).map_or(host, |path| path.display().to_string())),
            _ => Address::Tcp { port, host },
        };
        Self::at(format!("{} {value}", setting.location()), address)
    }

    /// Applies a setting to this listener. Returns `false` if Sluice has nothing like it.
    pub(super) fn set(&mut self, setting: &ConfigLine, import: &mut Import) -> bool {
        let value = setting.value.clone();
        match (setting.key.as_str(), &mut self.address) {
            ("port", Address::Tcp { port, .. }) => *port = value,
            ("bind_address", Address::Tcp { host, .. }) => *host = value,
            ("bind_interface", _) => self.interface = Some(value),
            ("protocol", _) if value == "http_api" => {
                self.obstacle = Some("it serves Mosquitto's HTTP API, not MQTT")
            }
            ("protocol", _) => self.uses_websockets = value == "websockets",
            ("socket_domain", _) => self.socket_domain = value,
            ("websockets_origin", _) => self.origins.push(value),
            ("ciphers", _) => self.ciphers[0] = value,
            ("ciphers_tls1.3", _) => self.ciphers[1] = value,
            ("max_connections", _) if count(&value) == 0 => {}
            ("max_connections", _) => {
                let location = setting.location();
                let max = nearest(&location, count(&value), CONNECTIONS, "connections", import);
                self.settings.push(("max_connections", max.to_string()));
            }
            ("psk_hint", _) => self.uses_pre_shared_keys = true,
            ("mount_point", _) => self.mount_point = Some(value),
            ("tls_keyform", _) if value == "engine" => {
                self.obstacle = Some("Sluice reads keys only from files (tls_keyform)");
            }
            (
                "proxy_protocol_v2_require_tls"
                | "require_certificate"
                | "use_identity_as_username"
                | "use_subject_as_username",
                _,
            ) => {
                if value == "true" {
                    self.flags.insert(setting.key.clone());
                } else {
                    self.flags.remove(&setting.key);
                }
            }
            (key, _) => return self.translate(key, value),
        }
        true
    }

    fn translate(&mut self, key: &str, value: String) -> bool {
        let translated = match key {
            "use_username_as_clientid" => ("use_username_as_client_id", value),
            "enable_proxy_protocol" => (PROXY, "true".into()),
            "certfile" => (CERT_FILE, value),
            "keyfile" => ("config.credentials.pem.key_file", value),
            "capath" if self.has(CA_FILE) => return true,
            "cafile" | "capath" => (CA_FILE, value),
            "crlfile" => ("config.credentials.pem.crl_file", value),
            "tls_version" if value == "tlsv1.3" => ("config.protocol", "TLSv1.3".into()),
            _ => return false,
        };
        self.settings.push(translated);
        true
    }

    /// Reports how the imported listener differs.
    pub(super) fn report(&self, import: &mut Import) {
        let location = &self.location;
        if let Some(name) =
            self.interface.as_deref().filter(|name| !LOOPBACK_INTERFACES.contains(name))
        {
            import.stops.push(format!(
                "{location}: Sluice has no bind_interface, so remote clients cannot connect until \
                 you change the listener's bind_address to the address of {name}"
            ));
        }
        if self.has(PROXY) {
            import.notes.push(format!(
                "{location}: unless the proxy runs on this machine, add its address to \
                 listener.proxy_trusted_networks"
            ));
        }
        if !self.origins.is_empty() {
            let note = "clients that send no origin, unlike browsers, may connect";
            import.notes.push(format!("{location}: {note}"));
        }
    }

    /// The rules of Mosquitto's own ACL file cannot be applied to the users of a database.
    pub(super) fn uses_database(&self) -> bool {
        self.login() == Login::Password
            && self.access.acl_file.is_none()
            && self.access.go_auth_logins().is_some_and(|plugin| plugin.database().is_some())
    }

    pub(super) fn uses_http_login(&self) -> bool {
        self.may_use_service()
            && self.access.go_auth_logins().is_some_and(|it| it.asks_service("user"))
    }

    pub(super) fn uses_topic_service(&self) -> bool {
        self.may_use_service()
            && self.access.go_auth.as_ref().is_some_and(|it| it.asks_service("acl"))
    }

    /// go-auth's service would expect a certificate's name as the user, and a mount point in topics.
    fn may_use_service(&self) -> bool {
        self.login() == Login::Password
            && self.access.acl_file.is_none()
            && !self.access.has_unknown_plugin
            && self.mount_point.is_none()
    }

    /// The prefix that topics have when Mosquitto checks them against rules.
    pub(super) fn prefix_in_rules(&self) -> &str {
        self.mount_point.as_deref().filter(|_| self.access.has_rules()).unwrap_or_default()
    }

    pub(super) fn port(&self) -> Option<u16> {
        match &self.address {
            Address::Tcp { port, .. } => port.parse().ok(),
            Address::Unix(_) => None,
        }
    }

    pub(super) fn is_loopback(&self) -> bool {
        let Address::Tcp { host, .. } = &self.address else { return false };
        host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
    }

    /// For `localhost`, Mosquitto listens on the loopback addresses of both IP versions.
    pub(super) fn ipv6_twin(&self) -> Option<Self> {
        let Address::Tcp { port, host } = &self.address else { return None };
        let is_needed = host == "localhost"
            && self.socket_domain.is_empty()
            && self.interface.is_none()
            && self.unsupported_reason().is_none();
        let address = Address::Tcp { port: port.clone(), host: Ipv6Addr::LOCALHOST.to_string() };
        (is_needed && can_bind(Ipv6Addr::LOCALHOST)).then(|| Self { address, ..self.clone() })
    }

    pub(super) fn is_imported(&self) -> bool {
        !self.name.is_empty()
    }

    /// Returns a setting in this listener's section of Sluice's configuration.
    pub(super) fn setting(&self, key: &str, value: &str) -> (String, String) {
        (format!("listener.{}.{key}", self.name), value.to_owned())
    }

    fn has(&self, key: &str) -> bool {
        self.settings.iter().any(|(name, _)| *name == key)
    }

    fn uses_tls(&self) -> bool {
        self.has(CERT_FILE)
    }

    pub(super) fn has_default_ciphers(&self) -> bool {
        self.uses_tls() && self.ciphers[0].is_empty()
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

    /// The provider that authenticates its clients, and the setting that enables this provider.
    /// `None`: everybody may connect, and use all topics.
    pub(super) fn provider(&self) -> Option<(&'static str, &'static str)> {
        match self.login() {
            Login::Password
                if self.access.accepts_any_username() && self.access.acl_file.is_none() =>
            {
                None
            }
            Login::Password => Some(("basic", "security.mqtt.basic.enabled")),
            Login::CommonName | Login::Subject => Some(("x509", "security.mqtt.ssl.enabled")),
        }
    }

    /// The type of the corresponding listener in Sluice.
    pub(super) fn kind(&self) -> &'static str {
        match (&self.address, self.uses_websockets, self.uses_tls()) {
            (Address::Unix(_), _, _) => "unix",
            (Address::Tcp { .. }, false, false) => "tcp",
            (Address::Tcp { .. }, false, true) => "ssl",
            (Address::Tcp { .. }, true, false) => "ws",
            (Address::Tcp { .. }, true, true) => "wss",
        }
    }

    /// Returns why Sluice cannot serve the listener, or would give its clients more access.
    pub(super) fn unsupported_reason(&self) -> Option<String> {
        // The reasons that no other setting can remove come first.
        let reason = if self.uses_pre_shared_keys && !self.uses_tls() {
            "Sluice does not support pre-shared keys"
        } else if let Some(obstacle) = self.obstacle {
            obstacle
        } else if !self.mount_point.as_deref().is_none_or(is_usable_mount_point) {
            "its mount_point is not an ordinary topic"
        } else if self.prefix_in_rules().ends_with(|last: char| last != '/') {
            "its topic rules contain its mount_point, which does not end with a slash"
        } else if self.mount_point.is_some() && self.uses_database() {
            "the rules in the database contain its mount_point, which Sluice's rules do not see"
        } else if self.has(PROXY) && !self.uses_tls() && !self.flags.is_empty() {
            "Sluice does not check TLS or certificates in a PROXY header"
        } else if self.login() != Login::Password && !self.requires_certificate() {
            "it takes user names from certificates, but does not require certificates"
        } else if self.kind() == "unix" && (self.uses_tls() || self.uses_websockets) {
            "Sluice has neither TLS nor WebSocket on a UNIX socket"
        } else {
            let (_, file) = self.settings.iter().rfind(|(key, _)| *key == CERT_FILE)?;
            return unusable_identity(file);
        };
        Some(reason.into())
    }

    fn bind_address(&self, host: &str) -> String {
        let host = if self.interface.is_some() { "localhost" } else { host };
        let address = match (host, self.socket_domain.as_str()) {
            ("", "ipv6") => "::",
            ("", "") if can_bind(Ipv6Addr::UNSPECIFIED) => "::",
            ("", _) => "0.0.0.0",
            ("localhost", "ipv6") => "::1",
            ("localhost", _) => "127.0.0.1",
            _ => host,
        };
        // A name that cannot be resolved is reported when the settings are checked.
        let resolved = (address, 0).to_socket_addrs().into_iter().flatten();
        let preferred = resolved.min_by_key(SocketAddr::is_ipv6);
        preferred.map_or_else(|| address.to_owned(), |found| found.ip().to_string())
    }

    /// Returns all of Sluice's settings for this listener, with keys relative to its section.
    pub(super) fn translated(&self) -> Vec<(&'static str, String)> {
        let mut settings = vec![("enabled", "true".to_owned())];
        match &self.address {
            Address::Unix(path) => settings.push(("path", path.clone())),
            Address::Tcp { port, host } => {
                settings.push(("bind_address", self.bind_address(host)));
                if host == "::" || self.socket_domain == "ipv6" {
                    settings.push(("ipv6_only", "true".into()));
                }
                settings.push(("bind_port", port.clone()));
                if self.uses_websockets {
                    settings.push(("any_path", "true".into()));
                    let origins = Some(self.origins.join(",")).filter(|list| !list.is_empty());
                    settings.extend(origins.map(|list| ("allowed_origins", list)));
                }
            }
        }
        if self.requires_certificate() {
            settings.push(("config.client_auth", "required".into()));
        }
        let suites = enabled_suites(&self.ciphers).filter(|_| self.uses_tls());
        settings.extend(suites.map(|list| ("config.enabled_cipher_suites", list)));
        settings.extend(self.mount_point.clone().map(|prefix| ("mount_point", prefix)));
        // Only TLS listeners have the section `config`.
        let exists = |key: &str| self.uses_tls() || !key.starts_with("config.");
        settings.extend(self.settings.iter().filter(|(key, _)| exists(key)).cloned());
        settings
    }
}

fn can_bind(address: Ipv6Addr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}
