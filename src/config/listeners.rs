//! Reads the `listener` section. Its `tcp`, `ssl`, `ws` and `wss` subsections use the same setting
//! names.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use sluice_limits::{KB, RateWindows};
use sluice_listener::{
    ClientAuth, ConnectionRateConfig, ListenerConfig, Networks, Secret, TcpListenerConfig,
    TlsConfig, TlsConfigError, TlsIdentity, TlsVersion, UnixListenerConfig, WsConfig,
    tls_config_errors,
};
use sluice_settings::{Reader, items};

/// The largest possible MQTT packet, with its fixed header.
const MAX_PACKET_BYTES: usize = 268_435_460;
const CONNECTIONS_MAX: usize = 10_000_000;

pub(super) fn read(r: &mut Reader<'_>) -> ListenerConfig {
    let default_proxy = r.flag("listener.proxy_enabled");
    let [tcp, ssl, ws, wss] =
        ["tcp", "ssl", "ws", "wss"].map(|name| listener(r, name, default_proxy));
    // Older configurations contain this setting. Sluice validates its value, but does not use it.
    r.flag("listener.io_uring");
    let mut buffer_bytes = |key| r.limit(key, "KB", 1_048_576).map(|kb: usize| kb * KB);
    ListenerConfig {
        tcp,
        ssl,
        ws,
        wss,
        so_receive_buffer_bytes: buffer_bytes("listener.so_receive_buffer"),
        so_send_buffer_bytes: buffer_bytes("listener.so_send_buffer"),
        unix: unix(r, default_proxy),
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
fn listener(r: &mut Reader<'_>, name: &str, default_proxy: bool) -> Option<TcpListenerConfig> {
    let key = |setting: &str| format!("listener.{name}.{setting}");
    let is_enabled = r.flag(&key("enabled"));
    // This setting exists for compatibility with TBMQ, another MQTT broker. Sluice validates its
    // value, but does not use it.
    r.seconds(&key("netty.shutdown_timeout"), 0..=600);
    let config = TcpListenerConfig {
        bind: r.socket(&key("bind_address"), &key("bind_port")),
        max_packet_bytes: r.number(&key("netty.max_payload_size"), "bytes", 128..=MAX_PACKET_BYTES),
        max_connections: r.limit(&key("max_connections"), "connections", CONNECTIONS_MAX),
        so_keep_alive: r.flag(&key("netty.so_keep_alive")),
        proxy: proxy_enabled(r, &key("proxy_enabled"), default_proxy),
        tls: matches!(name, "ssl" | "wss").then(|| mqtt_tls(r, &key("config"), is_enabled)),
        ws: matches!(name, "ws" | "wss").then(|| websocket(r, &key, is_enabled)),
    };
    is_enabled.then_some(config)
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
    let errors = tls_config_errors(tls).into_iter();
    r.errors.extend(
        errors.map(|TlsConfigError { setting, text }| format!("{section}.{setting}: {text}")),
    );
}

fn websocket(r: &mut Reader<'_>, key: &dyn Fn(&str) -> String, is_enabled: bool) -> WsConfig {
    let sub_protocols = r.names(&key("netty.sub_protocols"), &["mqtt", "mqttv3.1"]);
    if is_enabled && sub_protocols.is_empty() {
        r.report_error(&[&key("netty.sub_protocols")], "expected mqtt, mqttv3.1 or both");
    }
    let allowed_origins =
        r.read(&key("allowed_origins"), "https://name, https://name:port, …", |text| {
            items(text).map(|origin| is_origin(origin).then(|| origin.to_owned())).collect()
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

fn unix(r: &mut Reader<'_>, default_proxy: bool) -> Option<UnixListenerConfig> {
    let key = |setting: &str| format!("listener.unix.{setting}");
    let config = UnixListenerConfig {
        path: r.file(&key("path")),
        mode: r.read(&key("mode"), "permission bits, 000 to 777", |text| {
            u32::from_str_radix(text, 8).ok().filter(|mode| *mode <= 0o777)
        }),
        max_packet_bytes: r.number(&key("max_payload_size"), "bytes", 128..=MAX_PACKET_BYTES),
        max_connections: r.limit(&key("max_connections"), "connections", CONNECTIONS_MAX),
        proxy: proxy_enabled(r, &key("proxy_enabled"), default_proxy),
    };
    r.flag(&key("enabled")).then_some(config)
}

/// Reports ports that are used twice, and a broker without any listener.
pub(super) fn check(r: &mut Reader<'_>, config: &ListenerConfig, http: SocketAddr) {
    let listeners =
        [("tcp", &config.tcp), ("ssl", &config.ssl), ("ws", &config.ws), ("wss", &config.wss)];
    if config.unix.is_none() && listeners.iter().all(|(_, listener)| listener.is_none()) {
        let keys = listeners.map(|(name, _)| format!("listener.{name}.enabled"));
        let keys = keys.each_ref().map(String::as_str);
        return r.report_error(&keys, "at least one listener must be enabled");
    }
    let mut used = vec![("server.port".to_owned(), http)];
    for (name, listener) in listeners {
        let Some(TcpListenerConfig { bind, .. }) = listener else { continue };
        let key = format!("listener.{name}.bind_port");
        if let Some((other, _)) = used.iter().find(|(_, other)| addresses_conflict(*other, *bind)) {
            r.report_error(&[&key, other], "the ports must be different");
        }
        used.push((key, *bind));
    }
}

fn addresses_conflict(a: SocketAddr, b: SocketAddr) -> bool {
    let (a_ip, b_ip) = (a.ip().to_canonical(), b.ip().to_canonical());
    a.port() == b.port()
        && a.port() != 0
        && (accepts_connections_to(a_ip, b_ip) || accepts_connections_to(b_ip, a_ip))
}

/// Whether a socket that is bound to `bound` accepts connections to `other`. `::` covers the
/// addresses of both IP versions, but `0.0.0.0` only those of IPv4.
fn accepts_connections_to(bound: IpAddr, other: IpAddr) -> bool {
    bound == other || (bound.is_unspecified() && (bound.is_ipv6() || other.is_ipv4()))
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
            let [a, b] = [a, b].map(|text| text.parse::<SocketAddr>().unwrap());
            assert_eq!(
                [addresses_conflict(a, b), addresses_conflict(b, a)],
                [conflict; 2],
                "{a} and {b}"
            );
        }
    }
}
