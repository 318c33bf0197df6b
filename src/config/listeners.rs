//! Reads the `listener` section. It has one built-in listener of each kind, and a file can add more.

use std::net::SocketAddr;
use std::path::PathBuf;

use sluice_limits::{KB, RateWindows};
use sluice_listener::{
    ANY_ORIGIN, ClientAuth, ConnectionRateConfig, ListenerConfig, Networks, Secret,
    TcpListenerConfig, TlsConfig, TlsConfigError, TlsIdentity, TlsVersion, UnixListenerConfig,
    WsConfig,
};
use sluice_settings::{Reader, items};
use sluice_telemetry::{ListenerId, ListenerKind};

/// The largest possible MQTT packet, with its fixed header.
const MAX_PACKET_BYTES: usize = 268_435_460;
const CONNECTIONS_MAX: usize = 10_000_000;

/// All listeners, even disabled ones, starting with `listener.tcp`.
pub(super) fn ids(r: &mut Reader<'_>) -> Vec<ListenerId> {
    let named = r.keys().filter_map(|key| {
        let (name, "type") = key.strip_prefix("listener.")?.split_once('.')? else { return None };
        let text = r.text(key)?;
        let mut kinds = ListenerKind::ALL.into_iter();
        Some(ListenerId::new(name, kinds.find(|kind| kind.text().eq_ignore_ascii_case(text))?))
    });
    ListenerKind::ALL.into_iter().map(ListenerId::from).chain(named).collect()
}

pub(super) fn read(r: &mut Reader<'_>) -> ListenerConfig {
    let default_proxy = r.flag("listener.proxy_enabled");
    let (mut tcp, mut unix) = (Vec::new(), Vec::new());
    for id in ids(r) {
        if id.kind() == ListenerKind::Unix {
            unix.extend(unix_listener(r, &id, default_proxy));
        } else {
            tcp.extend(tcp_listener(r, &id, default_proxy));
        }
    }
    // Older configurations contain this setting. Sluice validates its value, but does not use it.
    r.flag("listener.io_uring");
    let mut buffer_bytes = |key| r.limit(key, "KB", 1_048_576).map(|kb: usize| kb * KB);
    ListenerConfig {
        tcp,
        unix,
        so_receive_buffer_bytes: buffer_bytes("listener.so_receive_buffer"),
        so_send_buffer_bytes: buffer_bytes("listener.so_send_buffer"),
        max_connections: r.limit("listener.max_connections", "connections", CONNECTIONS_MAX),
        max_connections_per_address: r.limit(
            "listener.max_connections_per_address",
            "connections",
            CONNECTIONS_MAX,
        ),
        connection_rate: connection_rate(r),
        max_handshakes: r.number("listener.max_handshakes", "connections", 1..=1_000_000),
        connect_timeout: r.millis("mqtt.connect.timeout-ms", 100..=600_000),
        trusted: r.read("listener.proxy_trusted_networks", "networks", Networks::parse),
        reload_period: r.millis("listener.certificates_reload_period_ms", 50..=86_400_000),
    }
}

fn connection_rate(r: &mut Reader<'_>) -> ConnectionRateConfig {
    let mut windows = |key| {
        let format = "connections:seconds,connections:seconds,… or empty";
        r.read(key, format, |text| match text {
            "" => Some(None),
            text => RateWindows::parse_counts(text).map(Some),
        })
    };
    let node = windows("listener.connection-rate.config");
    let per_address = windows("listener.connection-rate.per-ip-config");
    if r.flag("listener.connection-rate.enabled") {
        ConnectionRateConfig { node, source: per_address }
    } else {
        ConnectionRateConfig::default()
    }
}

/// `None` if the listener is disabled. Its settings are checked even then.
fn tcp_listener(
    r: &mut Reader<'_>,
    id: &ListenerId,
    default_proxy: bool,
) -> Option<TcpListenerConfig> {
    let key = |setting: &str| id.key(setting);
    let is_enabled = is_enabled(r, id, "bind_port");
    // This setting exists for compatibility with TBMQ, another MQTT broker. Sluice validates its
    // value, but does not use it.
    r.seconds(&key("netty.shutdown_timeout"), 0..=600);
    let config = TcpListenerConfig {
        id: id.clone(),
        bind: r.socket(&key("bind_address"), &key("bind_port")),
        ipv6_only: r.flag(&key("ipv6_only")),
        max_packet_bytes: r.number(&key("netty.max_payload_size"), "bytes", 128..=MAX_PACKET_BYTES),
        max_connections: r.limit(&key("max_connections"), "connections", CONNECTIONS_MAX),
        so_keep_alive: r.flag(&key("netty.so_keep_alive")),
        proxy: proxy_enabled(r, &key("proxy_enabled"), default_proxy),
        tls: matches!(id.kind(), ListenerKind::Ssl | ListenerKind::Wss)
            .then(|| mqtt_tls(r, &key("config"), is_enabled)),
        ws: matches!(id.kind(), ListenerKind::Ws | ListenerKind::Wss)
            .then(|| websocket(r, &key, is_enabled)),
    };
    is_enabled.then_some(config)
}

/// Also checks that an added listener has its own `address` setting.
fn is_enabled(r: &mut Reader<'_>, id: &ListenerId, address: &str) -> bool {
    let is_enabled = r.flag(&id.key("enabled"));
    let is_built_in = id.name() == id.kind().text();
    if is_enabled && !is_built_in && !r.is_set(&id.key(address)) {
        r.errors.push(format!("{}: this setting is required", id.key(address)));
        return false;
    }
    is_enabled
}

/// Whether a listener expects the PROXY protocol. If its setting is empty, `default` applies.
fn proxy_enabled(r: &mut Reader<'_>, key: &str, default: bool) -> bool {
    r.choice(key, &[("true", true), ("false", false), ("", default)])
}

fn mqtt_tls(r: &mut Reader<'_>, section: &str, is_enabled: bool) -> TlsConfig {
    let key = |setting: &str| format!("{section}.{setting}");
    let mut tls = tls(r, section);
    tls.cipher_suites = r.read(&key("enabled_cipher_suites"), "names", |text| {
        Some(items(text).map(str::to_owned).collect())
    });
    tls.client_auth = r.choice(
        &key("client_auth"),
        &[
            ("off", ClientAuth::Off),
            ("requested", ClientAuth::Requested),
            ("required", ClientAuth::Required),
        ],
    );
    let key_password = tls.identities[0].key_password.clone();
    tls.identities.extend(r.read(
        &key("credentials.pem.more_certs"),
        "cert:key,cert:key,…",
        |text| {
            let identity = |item: &str| {
                let (cert, key) = item.split_once(':')?;
                let cert_file = cert.trim().into();
                let key_file = key.trim().into();
                Some(TlsIdentity { cert_file, key_file, key_password: key_password.clone() })
            };
            items(text).map(identity).collect::<Option<Vec<TlsIdentity>>>()
        },
    ));
    tls.ca_file = r.text(&key("credentials.pem.ca_file")).map(PathBuf::from);
    tls.crl_file = r.text(&key("credentials.pem.crl_file")).map(PathBuf::from);
    if is_enabled {
        check_tls(r, section, &tls);
    }
    tls
}

/// HTTPS for the admin server.
pub(super) fn https(r: &mut Reader<'_>) -> Option<TlsConfig> {
    let tls = tls(r, "server.ssl");
    let is_enabled = r.flag("server.ssl.enabled");
    if is_enabled {
        check_tls(r, "server.ssl", &tls);
    }
    is_enabled.then_some(tls)
}

/// The settings that all TLS servers have.
fn tls(r: &mut Reader<'_>, section: &str) -> TlsConfig {
    let key = |setting: &str| format!("{section}.{setting}");
    // Rejects TBMQ's KEYSTORE format. `docs/security.md` describes how to convert it to PEM.
    r.choice(&key("credentials.type"), &[("PEM", ())]);
    let versions = [("TLSv1.2", TlsVersion::V12), ("TLSv1.3", TlsVersion::V13)];
    let key_password = r.text(&key("credentials.pem.key_password"));
    let identity = TlsIdentity {
        cert_file: r.file(&key("credentials.pem.cert_file")),
        key_file: r.file(&key("credentials.pem.key_file")),
        key_password: key_password.map(|text| Secret(text.to_owned())),
    };
    TlsConfig {
        min_version: r.choice(&key("protocol"), &versions),
        cipher_suites: Vec::new(),
        identities: vec![identity],
        client_auth: ClientAuth::Off,
        ca_file: None,
        crl_file: None,
    }
}

/// Reports certificates, keys and cipher suites that cannot be used.
fn check_tls(r: &mut Reader<'_>, section: &str, tls: &TlsConfig) {
    let describe = |TlsConfigError { setting, text }| format!("{section}.{setting}: {text}");
    match sluice_listener::check_tls(tls) {
        Ok(warnings) => r.warnings.extend(warnings.into_iter().map(describe)),
        Err(errors) => r.errors.extend(errors.into_iter().map(describe)),
    }
}

fn websocket(r: &mut Reader<'_>, key: &dyn Fn(&str) -> String, is_enabled: bool) -> WsConfig {
    let sub_protocols = r.names(&key("netty.sub_protocols"), &["mqtt", "mqttv3.1"]);
    if is_enabled && sub_protocols.is_empty() {
        r.report_error(&[&key("netty.sub_protocols")], "expected mqtt, mqttv3.1 or both");
    }
    let allowed_origins =
        r.read(&key("allowed_origins"), "https://name, https://name:port, … or *", |text| {
            let is_valid = |origin| origin == ANY_ORIGIN || is_origin(origin);
            items(text).map(|origin| is_valid(origin).then(|| origin.to_owned())).collect()
        });
    WsConfig {
        sub_protocols: sub_protocols.into_iter().map(str::to_owned).collect(),
        forwarded: r.flag(&key("forwarded_enabled")),
        allowed_origins,
        any_path: r.flag(&key("any_path")),
    }
}

/// Whether a browser can send this as `Origin`: a scheme, a host and optionally a port, no path.
fn is_origin(text: &str) -> bool {
    let Some((scheme, authority)) = text.split_once("://") else { return false };
    let is_name = |part: &str| !part.is_empty() && !part.contains(['/', '*', ' ']);
    is_name(scheme) && is_name(authority)
}

fn unix_listener(
    r: &mut Reader<'_>,
    id: &ListenerId,
    default_proxy: bool,
) -> Option<UnixListenerConfig> {
    let key = |setting: &str| id.key(setting);
    let config = UnixListenerConfig {
        id: id.clone(),
        path: r.file(&key("path")),
        mode: r.read(&key("mode"), "permission bits, 000 to 777", |text| {
            u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777)
        }),
        max_packet_bytes: r.number(&key("max_payload_size"), "bytes", 128..=MAX_PACKET_BYTES),
        max_connections: r.limit(&key("max_connections"), "connections", CONNECTIONS_MAX),
        proxy: proxy_enabled(r, &key("proxy_enabled"), default_proxy),
    };
    is_enabled(r, id, "path").then_some(config)
}

/// Reports ports and paths that are used twice, and a broker without any listener.
pub(super) fn check(r: &mut Reader<'_>, config: &ListenerConfig, http: SocketAddr) {
    if config.ids().next().is_none() {
        let keys = ["tcp", "ssl", "ws", "wss"].map(|name| format!("listener.{name}.enabled"));
        let keys = keys.each_ref().map(String::as_str);
        return r.report_error(&keys, "at least one listener must be enabled");
    }
    let mut used = vec![("server.port".to_owned(), Port { address: http, ipv6_only: false })];
    for tcp in &config.tcp {
        let key = tcp.id.key("bind_port");
        let port = Port { address: tcp.bind, ipv6_only: tcp.ipv6_only };
        if let Some((other, _)) = used.iter().find(|(_, other)| other.conflicts_with(port)) {
            r.report_error(&[&key, other], "the ports must be different");
        }
        used.push((key, port));
    }
    for (index, unix) in config.unix.iter().enumerate() {
        if let Some(other) = config.unix[..index].iter().find(|other| other.path == unix.path) {
            let [key, other] = [unix, other].map(|listener| listener.id.key("path"));
            r.report_error(&[&key, &other], "the paths must be different");
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct Port {
    address: SocketAddr,
    ipv6_only: bool,
}

impl Port {
    fn conflicts_with(self, other: Self) -> bool {
        let port = self.address.port();
        port != 0 && port == other.address.port() && (self.covers(other) || other.covers(self))
    }

    /// Whether it accepts connections to the IP address of `other`. `::` normally covers the
    /// addresses of both IP versions, but `0.0.0.0` only those of IPv4.
    fn covers(self, other: Self) -> bool {
        let [own, other] = [self, other].map(|port| port.address.ip().to_canonical());
        let has_version = own.is_ipv4() == other.is_ipv4() || (own.is_ipv6() && !self.ipv6_only);
        own == other || (own.is_unspecified() && has_version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_conflict_only_if_their_addresses_overlap() {
        for (a, b, conflict) in [
            ("0.0.0.0:1883", "[::1]:1883", false),
            ("127.0.0.1:1883", "[::1]:1883", false),
            ("0.0.0.0:1883", "127.0.0.1:1883", true),
            ("0.0.0.0:1883", "[::ffff:127.0.0.1]:1883", true),
            ("[::]:1883", "0.0.0.0:1883", true),
            ("[::]:1883", "127.0.0.1:1883", true),
            ("[::]:1883", "[::1]:1883", true),
        ] {
            let [a, b] =
                [a, b].map(|text| Port { address: text.parse().unwrap(), ipv6_only: false });
            assert_eq!(
                [a.conflicts_with(b), b.conflicts_with(a)],
                [conflict; 2],
                "{a:?} and {b:?}"
            );
        }
    }
}
