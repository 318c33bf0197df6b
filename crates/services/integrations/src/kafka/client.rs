//! The settings and the connection errors that producers and consumers have in common.

use parking_lot::Mutex;
use rdkafka::config::ClientConfig;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};

use crate::config_reader::ConfigReader;
use crate::credentials::{CA, CREDENTIALS, Credentials};
use crate::{FieldError, TargetRestrictions};

pub(super) const SERVERS: &str = "clientConfiguration.bootstrapServers";
pub(super) const OTHER_PROPERTIES: &str = "clientConfiguration.otherProperties";

/// The cause of a connection failure. The error of a failed request only says that there is no
/// connection.
#[derive(Default)]
pub(super) struct ConnectError(Mutex<Option<FieldError>>);

impl ConnectError {
    pub(super) fn record(&self, error: &KafkaError, reason: &str) {
        tracing::debug!(%error, reason, "Kafka client error");
        let error_in = |field: &str| FieldError { field: field.into(), reason: reason.into() };
        let mut cause = self.0.lock();
        match error.rdkafka_error_code() {
            Some(RDKafkaErrorCode::Authentication) => *cause = Some(error_in(CREDENTIALS)),
            Some(RDKafkaErrorCode::SSL) => *cause = Some(error_in(CA)),
            // This error always follows other errors, and does not name a cause.
            Some(RDKafkaErrorCode::AllBrokersDown) => {}
            Some(_) | None => *cause = cause.take().or_else(|| Some(error_in(SERVERS))),
        }
    }

    pub(super) fn get(&self) -> Option<FieldError> {
        self.0.lock().clone()
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}

/// Reads the addresses and the credentials.
pub(super) fn read(
    settings: &mut ConfigReader<'_>,
    restrictions: &TargetRestrictions,
) -> ClientConfig {
    if restrictions.only_public_addresses {
        // librdkafka connects to any address that a Kafka broker advertises, public or not.
        settings.error("type", "KAFKA is disabled, because only public addresses are allowed");
    }
    let mut config = ClientConfig::new();
    config
        .set("bootstrap.servers", settings.required_text(SERVERS, "kafka-1:9092,kafka-2:9092"))
        .set("client.id", settings.text("clientConfiguration.clientIdPrefix").unwrap_or("sluice"))
        .set("topic.metadata.refresh.interval.ms", "60000")
        .set("socket.keepalive.enable", "true");
    configure_security(settings, &mut config);
    config
}

/// Reports the properties that librdkafka refuses.
pub(super) fn validate(settings: &mut ConfigReader<'_>, config: &ClientConfig) {
    match config.create_native_config() {
        _ if !cfg!(feature = "kafka-tls") && needs_openssl(config) => settings.error(
            "clientConfiguration",
            "these TLS or SASL settings need OpenSSL, which this program was built without: \
             build it with `cargo build --release --features kafka-tls`, or use the Docker \
             image",
        ),
        Ok(_) => {}
        // Do not show the whole error: it ends with the value, which may be a password.
        Err(KafkaError::ClientConfig(_, reason, name, _)) => {
            settings.error(OTHER_PROPERTIES, format!("{name}: {reason}"));
        }
        Err(error) => settings.error(OTHER_PROPERTIES, error.to_string()),
    }
}

pub(super) fn check_topic(name: &str) -> Result<(), String> {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if matches!(name, "" | "." | "..") || name.len() > 249 || !name.chars().all(is_legal) {
        let expected = "1 to 249 letters, digits, dots, hyphens or underscores";
        return Err(format!("invalid Kafka topic: expected {expected}"));
    }
    Ok(())
}

/// Whether a property makes librdkafka read a file, load a library or run a command. The Kerberos
/// properties become part of a shell command.
fn reads_files_or_runs_code(name: &str) -> bool {
    let prefixes = ["plugin.", "sasl.kerberos.", "ssl.engine.", "ssl.providers"];
    let last_part = name.rsplit('.').next();
    prefixes.iter().any(|prefix| name.starts_with(prefix))
        || matches!(last_part, Some("file" | "location" | "path"))
}

pub(super) fn set_other_properties(settings: &mut ConfigReader<'_>, config: &mut ClientConfig) {
    for (name, value) in settings.pairs(OTHER_PROPERTIES) {
        let field = format!("{OTHER_PROPERTIES}.{name}");
        // A refused property must not reach `config`: merely validating it would load plugins.
        if reads_files_or_runs_code(name) {
            settings.error(&field, "properties that read files or run code are not allowed");
        } else if name == "delivery.report.only.error" && is_true(value) {
            settings.error(&field, "must be false, because Sluice waits for every delivery report");
        } else {
            // Use one name for each property, because `config` applies aliases in random order.
            let name = match name.strip_prefix("topic.").unwrap_or(name) {
                "acks" | "request.required.acks" => "acks",
                _ if name == "queue.buffering.max.ms" => "linger.ms",
                _ => name,
            };
            config.set(name, value);
        }
    }
    if let Some((name, value)) = sluice_outbound::kafka_trust_default(|name| config.get(name)) {
        config.set(name, value);
    }
}

/// Whether librdkafka reads this value as true.
pub(super) fn is_true(value: &str) -> bool {
    matches!(value.to_ascii_lowercase().as_str(), "true" | "t" | "1")
}

fn needs_openssl(config: &ClientConfig) -> bool {
    let value = |name| config.get(name).unwrap_or_default().to_ascii_uppercase();
    let mechanisms = [value("sasl.mechanism"), value("sasl.mechanisms")];
    value("security.protocol").ends_with("SSL")
        || mechanisms.iter().any(|name| name.starts_with("SCRAM-") || name == "OAUTHBEARER")
}

fn configure_security(settings: &mut ConfigReader<'_>, config: &mut ClientConfig) {
    let credentials = Credentials::read(settings);
    let has_ssl = settings.flag(crate::credentials::SSL, false);
    let mechanism = settings.choice(
        "clientConfiguration.saslMechanism",
        &["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"].map(|name| (name, name)),
    );
    let protocol = match (credentials.is_basic(), has_ssl) {
        (false, false) => "plaintext",
        (false, true) => "ssl",
        (true, false) => "sasl_plaintext",
        (true, true) => "sasl_ssl",
    };
    config.set("security.protocol", protocol);
    if credentials.is_basic() {
        config
            .set("sasl.mechanism", mechanism)
            .set("sasl.username", &credentials.username)
            .set("sasl.password", &credentials.password);
    }
    if !has_ssl {
        return;
    }
    for (name, field) in [
        ("ssl.ca.pem", "clientConfiguration.credentials.caCert"),
        ("ssl.certificate.pem", "clientConfiguration.credentials.cert"),
        ("ssl.key.pem", "clientConfiguration.credentials.privateKey"),
    ] {
        if let Some(pem) = settings.text(field) {
            config.set(name, pem);
        }
    }
}
