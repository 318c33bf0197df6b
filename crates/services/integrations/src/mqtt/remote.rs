//! The other broker, and how the bridge connects to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use serde_json::Value;
use sluice_mqtt::codec::{Connect, ConnectProperties};
use sluice_mqtt::{ProtocolVersion, QoS, ReasonCode};
use sluice_outbound::{Endpoint, OutboundTlsConfig, Verification};
use tokio::time::timeout;

use super::error::BridgeError;
use super::reader::{MAX_PACKET_BYTES, Reader};
use super::service::{AWS_CLIENT_ID_BYTES, Service};
use crate::config_reader::ConfigReader;
use crate::credentials::{self, Credentials};
use crate::{ExclusiveResource, TargetRestrictions};

pub(super) const CLIENT_ID: &str = "clientConfiguration.clientId";
pub(super) const HOST: &str = "clientConfiguration.host";
pub(super) const VERSION: &str = "clientConfiguration.mqttVersion";
pub(super) const SINGLE_CONNECTION: &str = "clientConfiguration.singleConnection";
const OTHER_ADDRESSES: &str = "clientConfiguration.otherAddresses";
const VERIFY_NAME: &str = "clientConfiguration.verifyHostName";
const ALPN: &str = "clientConfiguration.alpn";

const MAX_OTHER_ADDRESSES: usize = 15;
/// On a connection of its own, the receiver adds this suffix to the bridge's client ID.
const RECEIVER_SUFFIX: &str = "-receiver";
/// How long the other broker is asked to keep messages while Sluice is down, by default.
const SESSION_EXPIRY_S: u64 = 7 * 24 * 3600;
/// The maximum number of unacknowledged messages from the other broker.
const RECEIVE_MAXIMUM: u16 = 1000;

pub(super) struct RemoteBroker {
    endpoints: Vec<Endpoint>,
    /// The index of the endpoint to try first. All connections use it, so that they meet one broker.
    current: AtomicUsize,
    service: Service,
    /// The CONNECT for a clean session under the bridge's client ID.
    connect: Connect,
    connect_timeout: Duration,
    max_qos: QoS,
    shares_connection: bool,
    receiver_suffix: &'static str,
    clean_session: bool,
    session_expiry_s: u32,
    try_private: bool,
}

impl RemoteBroker {
    pub(super) fn read(
        settings: &mut ConfigReader<'_>,
        restrictions: &TargetRestrictions,
        receives: bool,
    ) -> Option<Self> {
        let host = settings.required_text(HOST, "broker.example.com").to_owned();
        let service = Service::read(settings, &host);
        let has_tls = settings.flag(credentials::SSL, false);
        let port = read_port(settings, has_tls);
        let credentials = Credentials::read(settings);
        let client_id = settings.required_text(CLIENT_ID, "plant-1-bridge");
        if service == Service::AwsIotCore && client_id.len() > AWS_CLIENT_ID_BYTES {
            settings.error(CLIENT_ID, "AWS IoT Core accepts only client IDs of up to 128 bytes");
        }
        let (version, is_single) = read_protocol(settings, service);
        let keep_alive_s = settings.number("clientConfiguration.keepAliveSec", 60, 0..=65_535);
        let timeout_s = settings.number("clientConfiguration.connectTimeoutSec", 10, 1..=600);
        let highest_qos = if service.is_strict() { 1 } else { 2 };
        let usual_qos = if service == Service::Other { 2 } else { 1 };
        let max_qos = settings.number("clientConfiguration.maxQos", usual_qos, 0..=highest_qos);
        // Accepted for TBMQ compatibility, but ignored: Sluice uses its own retry delays.
        settings.value("clientConfiguration.reconnectPeriodSec");
        let only_public_addresses = restrictions.only_public_addresses;
        let mut endpoint = Endpoint { host, port, tls: None, only_public_addresses };
        read_tls(settings, &credentials.tls, &mut endpoint);
        let others = read_other_addresses(settings, port).into_iter();
        let others =
            others.map(|(host, port)| Endpoint { host: host.into(), port, ..endpoint.clone() });
        let endpoints = std::iter::once(endpoint.clone()).chain(others).collect();
        let expiry_s = settings.number(
            "clientConfiguration.sessionExpirySec",
            SESSION_EXPIRY_S,
            1..=u32::MAX.into(),
        );
        // Event Grid allows one session for each login, and counts stored ones. The bridge sends on
        // its receiver's, because an existing session with that ID would block any other.
        let has_one_session =
            service == Service::AzureEventGrid && settings.value(SINGLE_CONNECTION).is_none();
        let connect = Connect {
            version,
            is_bridge: false,
            clean_start: true,
            keep_alive_s: keep_alive_s as u16,
            client_id: client_id.to_owned(),
            will: None,
            username: credentials.is_basic().then(|| credentials.username.clone()),
            password: credentials.is_basic().then(|| credentials.password.into_bytes()),
            properties: ConnectProperties::default(),
        };
        Some(Self {
            endpoints,
            current: AtomicUsize::new(0),
            service,
            connect,
            connect_timeout: Duration::from_secs(timeout_s),
            max_qos: QoS::from_bits(max_qos as u8)?,
            shares_connection: receives && (is_single || has_one_session),
            receiver_suffix: if is_single { "" } else { RECEIVER_SUFFIX },
            session_expiry_s: expiry_s as u32,
            clean_session: settings.flag("clientConfiguration.cleanSession", false),
            try_private: settings.flag("clientConfiguration.tryPrivate", !service.is_strict()),
        })
    }

    pub(super) fn service(&self) -> Service {
        self.service
    }

    pub(super) fn client_id(&self) -> &str {
        &self.connect.client_id
    }

    pub(super) fn version(&self) -> ProtocolVersion {
        self.connect.version
    }

    pub(super) fn max_qos(&self) -> QoS {
        self.max_qos
    }

    pub(super) fn session_expiry_s(&self) -> u32 {
        self.session_expiry_s
    }

    /// Whether the bridge receives on the connection on which it sends.
    pub(super) fn shares_connection(&self) -> bool {
        self.shares_connection
    }

    /// The CONNECT for a clean session, with a suffix on the client ID.
    pub(super) fn clean_connect(&self, suffix: &str) -> Connect {
        Connect { client_id: format!("{}{suffix}", self.client_id()), ..self.connect.clone() }
    }

    pub(super) fn sending_connect(&self) -> Connect {
        if self.shares_connection { self.receiving_connect() } else { self.connect.clone() }
    }

    pub(super) fn receiving_connect(&self) -> Connect {
        Connect {
            is_bridge: self.try_private && !self.version().is_v5(),
            clean_start: self.clean_session,
            properties: ConnectProperties {
                session_expiry_s: (!self.clean_session).then_some(self.session_expiry_s),
                receive_maximum: Some(RECEIVE_MAXIMUM),
                maximum_packet_size: Some(MAX_PACKET_BYTES),
                ..ConnectProperties::default()
            },
            ..self.clean_connect(self.receiver_suffix)
        }
    }

    /// Tries each address once. If all fail, a broker's answer is the most helpful error.
    pub(super) async fn connect(&self, connect: &Connect) -> Result<Reader, BridgeError> {
        let (first, count) = (self.current.load(Ordering::Relaxed), self.endpoints.len());
        let mut errors = Vec::new();
        for address in (first..count).chain(0..first) {
            // This comes first, because the caller may give up during the attempt.
            self.current.store(address, Ordering::Relaxed);
            match self.connect_to(&self.endpoints[address], connect).await {
                Ok(mut reader) => {
                    reader.address = address;
                    return Ok(reader);
                }
                Err(error) => errors.push(error),
            }
        }
        self.current.store(first, Ordering::Relaxed);
        let is_silent = |error: &_| matches!(error, BridgeError::Connect(_) | BridgeError::Timeout);
        Err(errors.into_iter().min_by_key(is_silent).expect("there is an endpoint"))
    }

    /// Falls back to standard MQTT if the broker does not know the level of bridges.
    async fn connect_to(
        &self,
        endpoint: &Endpoint,
        connect: &Connect,
    ) -> Result<Reader, BridgeError> {
        match self.connect_once(endpoint, connect).await {
            Err(
                BridgeError::Refused { reason: ReasonCode::UnsupportedProtocolVersion, .. }
                | BridgeError::ClosedAmbiguously(_)
                | BridgeError::Io(_)
                | BridgeError::Invalid(_),
            ) if connect.is_bridge => {
                self.connect_once(endpoint, &Connect { is_bridge: false, ..connect.clone() }).await
            }
            Err(error) if connect.version.is_v5() && error.is_plain_close() => {
                Err(BridgeError::ClosedAtVersion5(Box::new(error)))
            }
            result => result,
        }
    }

    async fn connect_once(
        &self,
        endpoint: &Endpoint,
        connect: &Connect,
    ) -> Result<Reader, BridgeError> {
        let opened = async {
            let stream = endpoint.connect().await.map_err(Arc::new);
            Reader::open(stream.map_err(BridgeError::Connect)?, connect).await
        };
        timeout(self.connect_timeout, opened).await.unwrap_or(Err(BridgeError::Timeout))
    }

    /// Ends the receiver's session, for a bridge that no longer receives messages. If this fails,
    /// the session stays until it expires.
    pub(super) async fn end_receiving_session(&self) {
        if let Ok(reader) = self.connect(&self.clean_connect(RECEIVER_SUFFIX)).await {
            reader.connection().disconnect().await;
        }
    }

    /// Describes the failure of a PUBLISH or SUBSCRIBE with this QoS. MQTT 3.x has no way to refuse
    /// a packet, so a broker ignores it or closes the connection.
    pub(super) fn explain(&self, error: &BridgeError, qos: QoS) -> String {
        let is_silent = error.is_unexplained_close() || matches!(error, BridgeError::Timeout);
        if is_silent && !self.version().is_v5() && qos.min(self.max_qos) == QoS::ExactlyOnce {
            format!("{error}; if it does not support QoS 2, set maxQos to 1")
        } else {
            error.to_string()
        }
    }
}

fn read_tls(settings: &mut ConfigReader<'_>, tls: &OutboundTlsConfig, endpoint: &mut Endpoint) {
    let (verifies_name, alpn) = (settings.flag(VERIFY_NAME, true), settings.text(ALPN));
    if settings.value(credentials::SSL).is_none_or(|has_tls| *has_tls != true) {
        return;
    }
    if !verifies_name && tls.ca.is_none() {
        let reason = "false needs credentials.caCert, because a public CA certifies anybody";
        return settings.error(VERIFY_NAME, reason);
    }
    if alpn.is_some_and(|name| name.len() > usize::from(u8::MAX)) {
        return settings.error(ALPN, "expected a protocol name of up to 255 bytes");
    }
    let loaded = tls.load_with(if verifies_name { Verification::Full } else { Verification::Ca });
    endpoint.tls = credentials::value_or_report(settings, HOST, loaded);
    if let Some((config, name)) = endpoint.tls.as_mut().zip(alpn) {
        Arc::make_mut(config).alpn_protocols = vec![name.into()];
    }
}

fn read_port(settings: &mut ConfigReader<'_>, has_tls: bool) -> u16 {
    let default = if has_tls { 8883 } else { 1883 };
    settings.number("clientConfiguration.port", default, 1..=65_535) as u16
}

fn read_other_addresses<'a>(settings: &mut ConfigReader<'a>, port: u16) -> Vec<(&'a str, u16)> {
    let Some(list) = settings.value(OTHER_ADDRESSES) else { return Vec::new() };
    let address = |entry: &'a Value| {
        let text = entry.as_str()?;
        let (host, port) = match text.rsplit_once(':').filter(|_| !text.ends_with(']')) {
            Some((host, port)) => (host, port.parse().ok().filter(|port| *port > 0)?),
            None => (text, port),
        };
        let is_plain = !host.is_empty() && !host.contains([':', '/', ' ', ',']);
        let ipv6 = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
        Some((ipv6.or(is_plain.then_some(host))?, port))
    };
    let list = list.as_array().filter(|list| list.len() <= MAX_OTHER_ADDRESSES);
    let addresses = list.and_then(|list| list.iter().map(address).collect()).ok_or_else(|| {
        format!("expected a list of up to {MAX_OTHER_ADDRESSES} entries HOST or HOST:PORT")
    });
    settings.value_or_report(OTHER_ADDRESSES, addresses)
}

/// Returns the MQTT version, and whether the bridge uses a single connection. With MQTT 3.x, only
/// that lets the other broker keep the bridge's own messages from coming back.
fn read_protocol(settings: &mut ConfigReader<'_>, service: Service) -> (ProtocolVersion, bool) {
    let is_azure = service == Service::AzureIotHub;
    let level = settings.number(VERSION, if is_azure { 4 } else { 5 }, 3..=5);
    let version = ProtocolVersion::from_level(level as u8).unwrap_or(ProtocolVersion::V5);
    (version, settings.flag(SINGLE_CONNECTION, is_azure || !version.is_v5()))
}

/// Identifies the sessions of a bridge on the other broker.
pub(crate) fn remote_sessions(
    settings: &mut ConfigReader<'_>,
    receives: bool,
) -> Vec<ExclusiveResource> {
    let (Some(host), Some(client_id)) = (settings.text(HOST), settings.text(CLIENT_ID)) else {
        return Vec::new();
    };
    let has_tls = settings.flag(credentials::SSL, false);
    let port = read_port(settings, has_tls);
    let addresses = read_other_addresses(settings, port).into_iter().chain([(host, port)]);
    let name =
        |(host, port): (&str, u16)| format!("{}:{port}/{client_id}", host.to_ascii_lowercase());
    let mut names = Vec::from_iter(addresses.map(name));
    // Sharing a receiver's session loses messages, and one broker can have many addresses. So the
    // client ID of a receiver must be unique regardless of the address.
    if receives {
        names.push(format!("{client_id}{RECEIVER_SUFFIX}"));
    }
    if client_id.ends_with(RECEIVER_SUFFIX) {
        names.push(client_id.to_owned());
    }
    names.into_iter().map(|name| ExclusiveResource { field: CLIENT_ID, name }).collect()
}
