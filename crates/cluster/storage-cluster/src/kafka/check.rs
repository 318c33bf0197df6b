//! Checks the settings of all Kafka clients before any of them connects.
//!
//! The errors of librdkafka quote the value of an invalid setting, which may be a password. This
//! check reports such errors without the value, so that the real clients never encounter them.

use std::collections::BTreeSet;

use rdkafka::config::{ClientConfig, RDKafkaLogLevel};
use rdkafka::consumer::BaseConsumer;
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::producer::BaseProducer;
use rdkafka::types::RDKafkaConfRes;
use sluice_storage::Table;

use super::settings::KafkaSettings;

const TRUST_STORE_ADVICE: &str = "export a Java trust store with `keytool -list -rfc`, and name \
                                  the PEM file in ssl.ca.location";

impl KafkaSettings {
    /// Creates each kind of client, without a broker to connect to. This reads the certificates
    /// that the settings name, so it blocks.
    pub fn check(&self) -> Result<(), String> {
        let producers =
            [self.admin(), self.log_producer(), self.state_producer(), self.application_producer()];
        for config in producers {
            check_client(config, |config| config.create::<BaseProducer>().map(drop))?;
        }
        let topics = &self.config.topics;
        let tables = Table::ALL.into_iter().map(|table| self.table_topic(table));
        let mut checked = BTreeSet::new();
        for topic in tables.chain([&topics.log, &topics.state, &topics.application]) {
            if checked.insert(&topic.consumer) {
                let config = self.consumer(topic);
                check_client(config, |config| config.create::<BaseConsumer>().map(drop))?;
            }
        }
        Ok(())
    }
}

fn check_client(
    mut config: ClientConfig,
    create: fn(&ClientConfig) -> KafkaResult<()>,
) -> Result<(), String> {
    config.remove("bootstrap.servers").remove("group.id");
    // librdkafka would warn that there is no broker.
    config.set("log_level", "0").set_log_level(RDKafkaLogLevel::Emerg);
    create(&config).map_err(|error| {
        let problem = match error {
            KafkaError::ClientConfig(code, reason, name, _) => {
                invalid_setting(code, &reason, &name)
            }
            KafkaError::ClientCreation(reason) if reason.starts_with("ssl.ca.location") => {
                format!("{}; {TRUST_STORE_ADVICE}", without_values(reason, &config))
            }
            other => without_values(other.to_string(), &config),
        };
        format!("invalid Kafka client settings: {problem}")
    })
}

fn invalid_setting(code: RDKafkaConfRes, reason: &str, name: &str) -> String {
    // After a mistake with the separators, the name can be, or end with, a part of a password.
    let name = name.split(|c: char| !c.is_ascii_alphanumeric() && !"._-".contains(c)).next();
    let name = name.filter(|name| name.contains('.')).unwrap_or("a setting");
    if name.starts_with("ssl.truststore.") {
        format!("{name} is not supported; {TRUST_STORE_ADVICE}")
    } else if code == RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN {
        format!("{name} is unknown")
    } else if reason.contains("at build time") || reason.contains("in this build") {
        format!("{name} needs a library that this build lacks; for TLS, use the feature kafka-tls")
    } else {
        format!("{name} has an invalid value")
    }
}

/// Hides the values that contain further settings, because a semicolon is missing.
fn without_values(text: String, config: &ClientConfig) -> String {
    let values = config.config_map().into_values().filter(|value| value.contains([':', '=']));
    values.fold(text, |text, value| text.replace(value, "(secret)"))
}
