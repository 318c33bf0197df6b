//! Translates the listeners. One that would lose a restriction is imported, but turned off.

use std::net::SocketAddr;

use serde_json::Value;

use super::built_in;
use super::names::NameOverrides;
use super::values::{entries, fields, is_enabled, is_set, local_file, number, text};
use crate::own_limits::{CONNECTIONS, PACKET_BYTES, nearest};
use crate::{Import, cipher_suites, is_usable_mount_point};

/// Each with the port of EMQX's default listener.
const TRANSPORTS: [(&str, u16); 4] = [("tcp", 1883), ("ssl", 8883), ("ws", 8083), ("wss", 8084)];
/// The listeners that Sluice opens by default.
const OWN_LISTENERS: [(&str, u16); 2] = [("tcp", 1883), ("ws", 8084)];
const CONSOLE_PORT: u16 = 8083;
const DASHBOARD_PORT: &str = "18083";
const DASHBOARD_ORIGINS: &str = "http://localhost:18083,http://127.0.0.1:18083";
/// The headers that Sluice reads. The first is EMQX's default.
const ADDRESS_HEADERS: [&str; 2] = ["x-forwarded-for", "x-real-ip"];
const MAX_NAME_BYTES: usize = 56;

pub(super) struct Listener<'a> {
    /// The key in EMQX.
    pub(super) location: String,
    /// The name in Sluice.
    name: String,
    transport: &'static str,
    /// `None`: it is neither a port, nor an IP address with a port.
    bind: Option<SocketAddr>,
    default_port: u16,
    /// Null for a default listener that the export does not contain.
    config: &'a Value,
    root: &'a Value,
}

pub(super) fn translate<'a>(root: &'a Value, import: &mut Import) -> Vec<Listener<'a>> {
    let listeners = all_of(root);
    let exported = listeners.iter().filter(|one| one.config.is_object() && is_enabled(one.config));
    let bound: Vec<SocketAddr> = exported.filter_map(|one| one.bind).collect();
    let is_taken = |port| bound.iter().any(|bind| bind.port() == port);
    let is_taken_for_ipv4 = |port| bound.iter().any(|bind| bind.is_ipv4() && bind.port() == port);
    let mut missing = Vec::new();
    for listener in &listeners {
        listener.add_mqtt_settings(import);
        if !listener.config.is_null() {
            listener.add_to(import);
            if listener.bind.is_some_and(|bind| bind.is_ipv6() && is_taken_for_ipv4(bind.port())) {
                listener.set("ipv6_only", true, import);
            }
            continue;
        }
        let is_displaced = |(name, port)| name == listener.name && is_taken(port);
        if OWN_LISTENERS.into_iter().any(is_displaced) {
            listener.set("enabled", false, import);
        }
        if listener.transport != "tcp" && !is_taken(listener.port()) {
            missing.push(format!("{} on {}", listener.transport, listener.port()));
        }
    }
    if !missing.is_empty() {
        import.notes.push(format!(
            "default listeners that the export does not contain: {}; if clients use them, they \
             cannot connect until you configure these ports (docs/listeners.md)",
            missing.join(", ")
        ));
    }
    if is_taken(CONSOLE_PORT) {
        import.settings.push(("server.port".into(), DASHBOARD_PORT.into()));
        import.notes.push(format!(
            "a listener has port {CONSOLE_PORT}, so the web console moves to {DASHBOARD_PORT}"
        ));
    }
    listeners
}

fn all_of(root: &Value) -> Vec<Listener<'_>> {
    let mut listeners: Vec<Listener<'_>> = Vec::new();
    for (transport, default_port) in TRANSPORTS {
        let section = &root["listeners"][transport];
        let others = fields(section).map(|(name, _)| name.as_str());
        let others = others.filter(|name| *name != "default" && is_enabled(&section[*name]));
        for old_name in ["default"].into_iter().chain(others) {
            let mut name = transport.to_owned();
            if old_name != "default" {
                let plain = old_name.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
                name = format!("{transport}-{}", plain.to_lowercase());
                name.truncate(MAX_NAME_BYTES);
            }
            while listeners.iter().any(|other| other.name == name) {
                name.push('_');
            }
            let config = &section[old_name];
            let bind = socket_address(text(&config["bind"]), default_port);
            let location = format!("listeners.{transport}.{old_name}");
            listeners.push(Listener {
                location,
                name,
                transport,
                bind,
                default_port,
                config,
                root,
            });
        }
    }
    listeners
}

fn socket_address(bind: &str, default_port: u16) -> Option<SocketAddr> {
    let (host, port) = bind.rsplit_once(':').unwrap_or(("", bind));
    let host = if host.is_empty() { "0.0.0.0" } else { host.trim_matches(['[', ']']) };
    let port = if bind.is_empty() { default_port } else { port.parse().ok()? };
    Some(SocketAddr::new(host.parse().ok()?, port))
}

impl<'a> Listener<'a> {
    /// Its name in a precondition, such as `tcp:default`.
    pub(super) fn id(&self) -> String {
        self.location.trim_start_matches("listeners.").replacen('.', ":", 1)
    }

    /// If there are any, they replace the global ones.
    pub(super) fn own_authenticators(&self) -> Vec<&'a Value> {
        let all = entries(&self.config["authentication"]).iter();
        all.filter(|own| is_enabled(own) && is_enabled(self.config)).collect()
    }

    pub(super) fn set(&self, key: &str, value: impl ToString, import: &mut Import) {
        import.settings.push((format!("listener.{}.{key}", self.name), value.to_string()));
    }

    /// Whether clients find it on the same port as in EMQX.
    pub(super) fn is_imported(&self) -> bool {
        is_enabled(self.config) && (!self.config.is_null() || self.transport == "tcp")
    }

    pub(super) fn skips_authentication(&self) -> bool {
        self.config["enable_authn"] == "false"
    }

    /// Even without any authenticator, EMQX then refuses clients that have no user name.
    pub(super) fn requires_username(&self) -> bool {
        self.config["enable_authn"] == "quick_deny_anonymous"
    }

    /// The settings that restrict its clients, and that Sluice cannot apply.
    pub(super) fn restrictions(&self) -> Vec<String> {
        let (config, tls) = (self.config, &self.config["ssl_options"]);
        let restrictions = [
            ("access_rules", entries(&config["access_rules"]).iter().any(|it| it != "allow all")),
            ("bind", self.bind.is_none()),
            ("mountpoint", !self.mount_point().is_none_or(|prefix| self.can_mount(prefix))),
            ("ssl_options.enable_crl_check", is_set(&tls["enable_crl_check"])),
            ("ssl_options.verify_peer_ext_key_usage", is_set(&tls["verify_peer_ext_key_usage"])),
        ];
        let set = restrictions.into_iter().filter(|(_, is_set)| *is_set);
        let own = set.map(|(key, _)| format!("{}.{key}", self.location));
        own.chain(self.binds_users_to_certificates()).filter(|_| is_enabled(config)).collect()
    }

    /// The settings with which a built-in user needs its own certificate besides its password. Where
    /// a certificate is optional, EMQX too lets a client without one choose its name.
    fn binds_users_to_certificates(&self) -> Vec<String> {
        let tls = &self.config["ssl_options"];
        let needs_certificate = is_set(&self.config["proxy_protocol"])
            || (tls["verify"] == "verify_peer" && tls["fail_if_no_peer_cert"] == "true");
        let users = built_in::authenticator(self.root).filter(|_| needs_certificate);
        users.map(|it| NameOverrides::read(self.root).of_users(it)).unwrap_or_default()
    }

    pub(super) fn mount_point(&self) -> Option<&str> {
        self.config["mountpoint"].as_str().filter(|prefix| !prefix.is_empty())
    }

    fn can_mount(&self, prefix: &str) -> bool {
        let forgeable = NameOverrides::read(self.root).replaced();
        is_usable_mount_point(&prefix.replace("${username}/", "x/").replace("${clientid}/", "x/"))
            && !forgeable.iter().any(|name| prefix.contains(&name.to_lowercase()))
            && !is_set(&self.root["authorization"]["include_mountpoint"])
    }

    fn add_mount_point(&self, import: &mut Import) {
        let Some(prefix) = self.mount_point().filter(|it| self.can_mount(it)) else { return };
        self.set("mount_point", prefix, import);
        let location = &self.location;
        if prefix.contains("${") {
            import.stops.push(format!(
                "{location}.mountpoint: clients cannot connect if a name in {prefix} is missing, \
                 or contains /, + or #"
            ));
        }
        if entries(&self.root["rewrite"]).iter().any(|rule| rule["action"] != "subscribe") {
            import.stops.push(format!(
                "{location}.mountpoint: rewrite rules now see the topics that its clients publish \
                 without {prefix}, and cannot lead out of it; adapt the rules"
            ));
        }
    }

    fn port(&self) -> u16 {
        self.bind.map_or(self.default_port, |bind| bind.port())
    }

    fn add_mqtt_settings(&self, import: &mut Import) {
        let zone = &self.root["zones"][self.config["zone"].as_str().unwrap_or("default")];
        let size =
            [zone, self.root].into_iter().find_map(|it| number(&it["mqtt"]["max_packet_size"]));
        if let Some(bytes) = size {
            let bytes = nearest("mqtt.max_packet_size", bytes, PACKET_BYTES, "bytes", import);
            self.set("netty.max_payload_size", bytes, import);
        }
        if NameOverrides::read(self.root).client_id_is_username {
            self.set("use_username_as_client_id", true, import);
        }
    }

    fn add_to(&self, import: &mut Import) {
        if !is_enabled(self.config) {
            return self.set("enabled", false, import);
        }
        let location = &self.location;
        let option = format!("{location}.max_connections");
        let max_connections = number(&self.config["max_connections"])
            .map(|max| nearest(&option, max, CONNECTIONS, "connections", import));
        let settings = [
            ("type", (self.name != self.transport).then(|| self.transport.to_owned())),
            ("bind_address", self.bind.map(|bind| bind.ip().to_string())),
            ("bind_port", Some(self.port().to_string())),
            ("max_connections", max_connections.map(|max| max.to_string())),
            ("proxy_enabled", is_set(&self.config["proxy_protocol"]).then(|| "true".into())),
        ];
        for (key, value) in settings.into_iter().filter_map(|(key, value)| Some((key, value?))) {
            self.set(key, value, import);
        }
        self.add_mount_point(import);
        let restrictions = self.restrictions();
        let mut obstacles: Vec<String> =
            restrictions.iter().map(|key| format!("Sluice cannot apply {key}")).collect();
        if matches!(self.transport, "ws" | "wss") {
            self.add_websocket(import);
        }
        if matches!(self.transport, "ssl" | "wss") {
            obstacles.extend(self.add_tls(import));
        }
        // The built-in TLS listeners are off by default, unless the operator has prepared them.
        let is_off_anyway = restrictions.is_empty() && self.name == self.transport;
        if obstacles.is_empty() || !is_off_anyway {
            self.set("enabled", obstacles.is_empty(), import);
        }
        if !obstacles.is_empty() {
            import.stops.push(format!(
                "{location}: its clients cannot connect until you set listener.{}.enabled: {} \
                 (docs/migration-emqx.md)",
                self.name,
                obstacles.join("; ")
            ));
        }
    }

    fn add_websocket(&self, import: &mut Import) {
        let options = &self.config["websocket"];
        if !matches!(text(&options["mqtt_path"]), "" | "/mqtt") {
            self.set("any_path", true, import);
        }
        if is_set(&options["check_origin_enable"]) {
            let origins =
                options["check_origins"].as_str().unwrap_or(DASHBOARD_ORIGINS).replace(' ', "");
            self.set("allowed_origins", origins, import);
        }
        let header = options["proxy_address_header"].as_str().unwrap_or(ADDRESS_HEADERS[0]);
        if ADDRESS_HEADERS.contains(&header.to_lowercase().as_str()) {
            self.set("forwarded_enabled", true, import);
        } else if !header.is_empty() {
            import.stops.push(format!(
                "{}.websocket.proxy_address_header: clients have the proxy's address until it \
                 sends X-Forwarded-For, and you set forwarded_enabled",
                self.location
            ));
        }
    }

    fn add_cipher_suites(&self, import: &mut Import) {
        let list = entries(&self.config["ssl_options"]["ciphers"]).iter();
        let names = list.flat_map(|it| text(it).split([',', ' '])).filter(|it| !it.is_empty());
        let (known, missing): (Vec<_>, Vec<_>) =
            names.partition(|name| cipher_suites::is_supported(name));
        if !known.is_empty() {
            self.set("config.enabled_cipher_suites", cipher_suites::setting(&known), import);
        }
        if !missing.is_empty() {
            import.stops.push(format!(
                "{}.ssl_options.ciphers: clients that offer only CBC, CCM, PSK, DHE or static RSA \
                 suites cannot connect",
                self.location
            ));
        }
    }

    /// Returns what the operator has to do for each missing file.
    fn add_tls(&self, import: &mut Import) -> Vec<String> {
        let options = &self.config["ssl_options"];
        let mut files = vec![("certfile", "cert_file"), ("keyfile", "key_file")];
        if options["verify"] == "verify_peer" {
            let is_required = options["fail_if_no_peer_cert"] == "true";
            let mode = if is_required { "required" } else { "requested" };
            self.set("config.client_auth", mode, import);
        }
        // Both brokers also take the intermediate certificates of their own chain from this file.
        if options["verify"] == "verify_peer" || local_file(&options["cacertfile"]).is_ok() {
            files.push(("cacertfile", "ca_file"));
        }
        let versions = entries(&options["versions"]);
        if versions == ["tlsv1.3"] {
            self.set("config.protocol", "TLSv1.3", import);
        } else if versions.iter().any(|version| version == "tlsv1" || version == "tlsv1.1") {
            import.stops.push(format!(
                "{}.ssl_options.versions: clients without TLS 1.2 or 1.3 cannot connect",
                self.location
            ));
        }
        self.add_cipher_suites(import);
        let mut missing = Vec::new();
        match text(&options["password"]) {
            "" => {}
            file if file.starts_with("file://") => missing.push(
                "look up the password in its file, and set config.credentials.pem.key_password"
                    .into(),
            ),
            password => self.set("config.credentials.pem.key_password", password, import),
        }
        for (option, key) in files {
            let key = format!("config.credentials.pem.{key}");
            match local_file(&options[option]) {
                Ok(path) => self.set(&key, path, import),
                Err(remedy) => missing.push(format!("for {option}, {remedy}, and set {key}")),
            }
        }
        missing
    }
}
