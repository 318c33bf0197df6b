//! The client properties that the direct sender serves. librdkafka has validated their values.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::TopicName;
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::Compression;
use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rustls::sign::SingleCertAndKey;
use sluice_cluster_services::Topic;
use sluice_outbound::{OutboundTlsConfig, Pem};

use crate::kafka::settings::{KafkaSettings, log_client_id};

/// docs/cluster.md has the same list.
const SERVED: &[&str] = &[
    "batch.size",
    "client.id",
    "compression.codec",
    "compression.type",
    "linger.ms",
    "metadata.max.age.ms",
    "request.timeout.ms",
    "sasl.mechanism",
    "sasl.mechanisms",
    "sasl.password",
    "sasl.username",
    "security.protocol",
    "socket.timeout.ms",
    "ssl.ca.location",
    "ssl.ca.pem",
    "ssl.certificate.location",
    "ssl.certificate.pem",
    "ssl.key.location",
    "ssl.key.password",
    "ssl.key.pem",
    "topic.metadata.refresh.interval.ms",
];
/// These are served only with their default value.
const SERVED_DEFAULTS: &[(&str, &str)] = &[
    ("enable.ssl.certificate.verification", "true"),
    ("ssl.endpoint.identification.algorithm", "https"),
];
/// A property concerns security if its name has one of these words. A plugin can encrypt records.
const SECURITY_WORDS: &[&str] = &["https", "plugin", "sasl", "security", "ssl"];
const MECHANISMS: &[&str] = &["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"];
const DEFAULT_PORT: u16 = 9092;
const DEFAULT_LINGER: Duration = Duration::from_millis(10);

/// Why only librdkafka can write to this Kafka. The text contains no secret.
#[derive(Debug)]
pub(in crate::kafka::logs::producer) struct Unsupported(
    pub(in crate::kafka::logs::producer) String,
);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
}

impl Address {
    /// Reads `host:port`. As in librdkafka, the port is optional, and a protocol may come first.
    fn of_server(server: &str) -> Self {
        let server = server.split_once("://").map_or(server, |(_, rest)| rest);
        let (host, port) = (server.rsplit_once(':'))
            .filter(|(host, _)| host.ends_with(']') || !host.contains(':'))
            .and_then(|(host, port)| Some((host, port.parse().ok()?)))
            .unwrap_or((server, DEFAULT_PORT));
        Self::new(host, port)
    }

    pub(super) fn new(host: &str, port: u16) -> Self {
        let host = if host.is_empty() { "localhost" } else { host.trim_matches(['[', ']']) };
        Self { host: host.to_owned(), port }
    }
}

pub(super) struct Login {
    pub(super) mechanism: &'static str,
    pub(super) username: String,
    pub(super) password: String,
}

pub(super) struct Config {
    pub(super) servers: Vec<Address>,
    pub(super) client_id: StrBytes,
    pub(super) topics: Vec<(Topic, TopicName)>,
    pub(super) tls: Option<Arc<rustls::ClientConfig>>,
    pub(super) login: Option<Login>,
    pub(super) compression: Compression,
    pub(super) max_pause: Duration,
    /// How long a leader waits for its replicas.
    pub(super) replica_timeout: Duration,
    pub(super) answer_timeout: Duration,
    /// How often to look up the leaders while all is well.
    pub(super) refresh_interval: Duration,
    /// The operator's tuning properties that have no effect.
    pub(super) ignored: Vec<String>,
    /// For each broker, the connections in a row that had something unsupported. `None` until the
    /// first connection has worked.
    pub(super) unsupported: Mutex<Option<BTreeMap<Address, u32>>>,
}

impl Config {
    /// Reads the certificates, so it blocks.
    pub(super) fn new(settings: &KafkaSettings, topics: &[Topic]) -> Result<Self, Unsupported> {
        let given = settings.log_producer_properties();
        let millis =
            |name| Duration::try_from_secs_f64(given.get(name)?.parse::<f64>().ok()? / 1000.0).ok();
        let intervals = ["topic.metadata.refresh.interval.ms", "metadata.max.age.ms"].map(millis);
        let protocol = given.get("security.protocol").unwrap_or_default().to_ascii_lowercase();
        let servers = settings
            .config
            .servers
            .split([',', ' '])
            .map(str::trim)
            .filter(|server| !server.is_empty());
        let named = |&topic| (topic, TopicName(settings.log_topic(topic).into()));
        Ok(Self {
            ignored: unserved(&given)?,
            unsupported: Mutex::default(),
            servers: servers.map(Address::of_server).collect(),
            client_id: log_client_id(&settings.log_producer(), topics).into(),
            topics: topics.iter().map(named).collect(),
            tls: protocol.ends_with("ssl").then(|| tls(&given)).transpose().map_err(Unsupported)?,
            login: protocol.starts_with("sasl").then(|| login(&given)).transpose()?,
            compression: compression(&given),
            max_pause: millis("linger.ms").unwrap_or(DEFAULT_LINGER),
            replica_timeout: millis("request.timeout.ms").unwrap_or(Duration::from_secs(30)),
            answer_timeout: millis("socket.timeout.ms").unwrap_or(Duration::from_mins(1)),
            refresh_interval: (intervals.into_iter().flatten())
                .filter(|interval| !interval.is_zero())
                .fold(Duration::from_mins(1), Duration::min),
        })
    }

    pub(super) fn topic_named(&self, name: &TopicName) -> Option<Topic> {
        self.topics.iter().find(|(_, own)| own == name).map(|(topic, _)| *topic)
    }
}

/// Returns the properties that are not served, unless one of them concerns security.
fn unserved(given: &ClientConfig) -> Result<Vec<String>, Unsupported> {
    let mut ignored = Vec::new();
    for (name, value) in given.config_map() {
        if SERVED.contains(&name) || SERVED_DEFAULTS.contains(&(name, &value.to_lowercase())) {
            continue;
        }
        if name.split('.').any(|word| SECURITY_WORDS.contains(&word)) {
            return Err(Unsupported(format!("{name} is set")));
        }
        ignored.push(name.to_owned());
    }
    Ok(ignored)
}

fn tls(given: &ClientConfig) -> Result<Arc<rustls::ClientConfig>, String> {
    let pem = |name| {
        let file = given.get(&format!("ssl.{name}.location")).filter(|path| *path != "probe");
        match (file, given.get(&format!("ssl.{name}.pem"))) {
            (Some(_), Some(_)) => Err(format!("ssl.{name}.location and ssl.{name}.pem are set")),
            (Some(path), None) => Ok(Some(Pem::File(path.into()))),
            (None, text) => Ok(text.map(|text| Pem::Text(text.into()))),
        }
    };
    let trust = OutboundTlsConfig { ca: pem("ca")?, client_certificate: None };
    let mut config = trust.load().map_err(|error| format!("ssl.ca: {error}"))?;
    if let (Some(chain), Some(key)) = (pem("certificate")?, pem("key")?) {
        let identity = (key.private_key(given.get("ssl.key.password")))
            .and_then(|key| sluice_tls::certified_key(chain.certificates()?, key))
            .map_err(|error| format!("ssl.certificate and ssl.key: {error}"))?;
        Arc::make_mut(&mut config).client_auth_cert_resolver =
            Arc::new(SingleCertAndKey::from(identity));
    }
    Ok(config)
}

fn login(given: &ClientConfig) -> Result<Login, Unsupported> {
    let wanted = given.get("sasl.mechanism").or(given.get("sasl.mechanisms"));
    let mechanism = MECHANISMS.iter().find(|name| Some(**name) == wanted);
    let text = |name| {
        let value = given.get(name).filter(|value| !value.is_empty());
        value.map(str::to_owned).ok_or_else(|| Unsupported(format!("{name} is empty")))
    };
    Ok(Login {
        mechanism: mechanism
            .ok_or_else(|| Unsupported("sasl.mechanism is neither PLAIN nor SCRAM".into()))?,
        username: text("sasl.username")?,
        password: text("sasl.password")?,
    })
}

fn compression(given: &ClientConfig) -> Compression {
    let codec = given.get("compression.type").or(given.get("compression.codec"));
    match codec.unwrap_or_default().to_ascii_lowercase().as_str() {
        "gzip" => Compression::Gzip,
        "snappy" => Compression::Snappy,
        "lz4" => Compression::Lz4,
        "zstd" => Compression::Zstd,
        _ => Compression::None,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::KafkaConfig;

    pub(crate) fn config(properties: &[(&str, &str)]) -> Result<Config, Unsupported> {
        let common = properties.iter().map(|&(name, value)| (name.into(), value.into())).collect();
        let settings = KafkaSettings::new(KafkaConfig { common, ..KafkaConfig::default() });
        Config::new(&settings, &[Topic::Control])
    }

    #[test]
    fn an_unserved_security_property_is_named_and_never_ignored() {
        for (name, value) in [
            ("ssl.crl.location", "secret"),
            ("ssl.keystore.password", "secret"),
            ("ssl.endpoint.identification.algorithm", "none"),
            ("enable.ssl.certificate.verification", "false"),
            ("enable.sasl.oauthbearer.unsecure.jwt", "true"),
            ("sasl.mechanism", "GSSAPI"),
        ] {
            let properties = [("security.protocol", "SASL_PLAINTEXT"), (name, value)];
            let Unsupported(reason) = config(&properties).err().expect(name);
            assert!(reason.contains(name) && !reason.contains("secret"), "{reason}");
        }
    }

    #[test]
    fn tuning_properties_are_served_or_listed() {
        let config = config(&[
            ("queue.buffering.max.ms", "0.5"),
            ("compression.codec", "LZ4"),
            ("topic.metadata.refresh.interval.ms", "-1"),
            ("metadata.max.age.ms", "900"),
            ("ssl.endpoint.identification.algorithm", "HTTPS"),
            ("batch.num.messages", "5"),
        ])
        .unwrap();
        assert_eq!(config.max_pause, Duration::from_micros(500));
        assert_eq!(config.compression, Compression::Lz4);
        assert_eq!(config.refresh_interval, Duration::from_millis(900));
        assert_eq!(config.ignored, ["batch.num.messages"]);
        assert_eq!(config.client_id.as_str(), "sluice-dispatcher-control");
    }

    #[test]
    fn servers_can_be_written_as_for_librdkafka() {
        for (server, host, port) in [
            ("kafka:1", "kafka", 1),
            ("kafka.", "kafka.", 9092),
            ("SASL_SSL://kafka:2", "kafka", 2),
            ("[::1]:3", "::1", 3),
            ("[::1]", "::1", 9092),
            ("fe80::1", "fe80::1", 9092),
        ] {
            assert_eq!(Address::of_server(server), Address { host: host.into(), port });
        }
    }
}
