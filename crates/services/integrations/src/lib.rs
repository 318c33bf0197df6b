//! Sends messages to other systems, and receives messages from other MQTT brokers and from Kafka.
//!
//! [`Target::deliver`] makes one attempt to send messages, and reports which of them have arrived.
//! The caller stores the messages until they have arrived, and sends them again after a
//! [`TemporaryError`]. It sets rejected messages aside for the operator, as *dead letters*.
//!
//! # Tasks
//!
//! | name | number | job |
//! |---|---|---|
//! | file age timer | 1 per file that an integration writes | closes the file when it reaches its maximum age |
//! | kafka-source (thread) | 2 per Kafka source, and 1 per test or rewind | reads and commits records; measures the lag |
//! | MQTT bridge reader | 1 per connection on which a bridge only sends | reads acknowledgements, and sends PINGREQs |
//! | PostgreSQL connection | 1 per connection to a PostgreSQL target | reads from and writes to the connection |

mod arithmetic;
mod batch;
mod condition;
mod config_reader;
mod credentials;
mod crossed_values;
mod decoded_fields;
mod expression;
mod feed;
mod file;
mod format;
mod functions;
mod http;
mod inbox;
mod json;
#[cfg(feature = "kafka")]
mod kafka;
mod message;
mod mqtt;
mod old_values;
mod outcome;
mod output;
#[cfg(feature = "postgresql")]
mod postgresql;
mod republish;
mod reshape;
mod target;
mod template;
#[cfg(test)]
mod test_process;
mod time;

use std::sync::Arc;

use serde_json::Value;

use config_reader::ConfigReader;
use file::FileTarget;
use http::HttpTarget;
use mqtt::MqttTarget;
use republish::RepublishTarget;

pub use condition::Condition;
pub use credentials::{
    hide_private_settings, hide_secrets, keep_secrets, secrets, unreplaced_secrets,
};
pub use crossed_values::CrossedValues;
pub use decoded_fields::{decoded_paths, field_paths, reads_decoded};
pub use expression::FieldPath;
pub use feed::{Feed, FeedBatch, Lag, Positions, Start, Starts, dead_letter_content, is_source};
pub use http::without_response_body;
pub use inbox::{Inbox, LocalPublisher, Published, RetainedMessage, StoreFuture, TopicPages};
pub use json::parse as parse_json;
pub use message::{Decoder, JsonNames, Message, MessageId, ReceivedMessage};
pub use mqtt::{bridged_filters, receive_filters};
pub use old_values::OldValues;
pub use outcome::{BoxFuture, FieldError, Outcome, TRIGGER_FAILED, TemporaryError};
pub use target::{ExclusiveResource, IsStopped, Target, TargetRestrictions};

/// The caller of [`open`] reads these settings itself, so they are not reported as unknown.
const CALLER_SETTINGS: [&str; 5] =
    ["topicFilters", "lifecycleEventTypes", "batch", "parallelRequests", "retention"];

/// Checks the settings without accessing the network, and creates the target. `kind` is one of
/// [`kinds`]. This function must be called in a Tokio runtime. It may block while it reads the
/// system's CA certificates.
pub fn open(
    kind: &str,
    configuration: &Value,
    restrictions: &TargetRestrictions,
) -> Result<Arc<dyn Target>, Vec<FieldError>> {
    open_with(kind, ConfigReader::new(configuration, &CALLER_SETTINGS), restrictions)
}

/// Like [`open`], but for settings that were loaded from storage. Skips the checks that earlier
/// builds did not have, so that an upgrade does not stop a working integration.
pub fn open_stored(
    kind: &str,
    configuration: &Value,
    restrictions: &TargetRestrictions,
) -> Result<Arc<dyn Target>, Vec<FieldError>> {
    let mut settings = ConfigReader::new(configuration, &CALLER_SETTINGS);
    settings.is_stored = true;
    open_with(kind, settings, restrictions)
}

fn open_with(
    kind: &str,
    mut settings: ConfigReader<'_>,
    restrictions: &TargetRestrictions,
) -> Result<Arc<dyn Target>, Vec<FieldError>> {
    let target: Option<Arc<dyn Target>> = match kind {
        "HTTP" => HttpTarget::open(&mut settings, restrictions).map(|target| Arc::new(target) as _),
        "FILE" => FileTarget::open(&mut settings, restrictions).map(|target| Arc::new(target) as _),
        "MQTT" => MqttTarget::open(&mut settings, restrictions).map(|target| Arc::new(target) as _),
        "REPUBLISH" => Some(Arc::new(RepublishTarget::open(&mut settings))),
        #[cfg(feature = "kafka")]
        "KAFKA" => kafka::KafkaTarget::open(&mut settings, restrictions)
            .map(|target| Arc::new(target) as _),
        #[cfg(feature = "kafka")]
        "KAFKA_SOURCE" => Some(Arc::new(kafka::KafkaSource::open(&mut settings, restrictions))),
        #[cfg(feature = "postgresql")]
        "POSTGRESQL" => postgresql::PostgresqlTarget::open(&mut settings, restrictions)
            .map(|target| Arc::new(target) as _),
        _ => return Err(vec![FieldError { field: "type".into(), reason: unavailable(kind) }]),
    };
    settings.finish()?;
    // A target that cannot be opened reports an error to `settings`, so `target` is `Some` here.
    target.ok_or_else(Vec::new)
}

/// Explains why this build has no target of this type.
fn unavailable(kind: &str) -> String {
    // The command keeps the features that the build has already.
    let features = match kind {
        "KAFKA" | "KAFKA_SOURCE" if cfg!(feature = "postgresql") => "cluster,postgresql",
        "KAFKA" | "KAFKA_SOURCE" => "cluster",
        "POSTGRESQL" if cfg!(feature = "kafka-tls") => "postgresql,kafka-tls",
        "POSTGRESQL" if cfg!(feature = "kafka") => "postgresql,cluster",
        "POSTGRESQL" => "postgresql",
        _ => return format!("unknown type {kind:?}, expected one of: {}", kinds().join(", ")),
    };
    format!(
        "this program was built without the {kind} integration: build it with \
         `cargo build --release --features {features}`, or use the Docker image"
    )
}

/// Whether two integrations, each given by its type and its configuration, would feed each other.
pub fn form_loop(pair: [(&str, &Value); 2]) -> bool {
    match pair {
        #[cfg(feature = "kafka")]
        [("KAFKA_SOURCE", source), ("KAFKA", target)]
        | [("KAFKA", target), ("KAFKA_SOURCE", source)] => kafka::forms_loop(source, target),
        _ => false,
    }
}

/// Gives a new Kafka target the partitioner of Java clients, and keeps it through later changes.
/// Older targets keep librdkafka's default, or their keys would move to other partitions.
pub fn pin_partitioner(configuration: &mut Value, previous: Option<&Value>) {
    const JAVA: &str = "murmur2_random";
    let has_java =
        |old: &Value| old["clientConfiguration"]["otherProperties"]["partitioner"] == JAVA;
    if previous.is_none_or(has_java)
        && let Some(client @ Value::Object(_)) = configuration.get_mut("clientConfiguration")
        && let properties @ (Value::Null | Value::Object(_)) = &mut client["otherProperties"]
        && ["partitioner", "topic.partitioner"].iter().all(|name| properties.get(name).is_none())
    {
        properties["partitioner"] = JAVA.into();
    }
}

impl ExclusiveResource {
    /// The resources that a target with these settings needs.
    pub fn of(kind: &str, configuration: &Value) -> Vec<Self> {
        let mut settings = ConfigReader::new(configuration, &[]);
        match kind {
            "FILE" => {
                let folder = settings.text(file::FOLDER);
                Vec::from_iter(folder.map(|name| Self { field: file::FOLDER, name: name.into() }))
            }
            "MQTT" => {
                mqtt::remote_sessions(&mut settings, !receive_filters(configuration).is_empty())
            }
            "KAFKA_SOURCE" => {
                let field = "clientConfiguration.groupId";
                let servers = settings.text("clientConfiguration.bootstrapServers").unwrap_or("");
                let name = settings.text(field).map(|group| format!("{servers} {group}"));
                Vec::from_iter(name.map(|name| Self { field, name }))
            }
            _ => Vec::new(),
        }
    }
}

/// The types of targets that this build supports.
pub fn kinds() -> &'static [&'static str] {
    &[
        "HTTP",
        "FILE",
        "MQTT",
        #[cfg(feature = "kafka")]
        "KAFKA",
        #[cfg(feature = "kafka")]
        "KAFKA_SOURCE",
        #[cfg(feature = "postgresql")]
        "POSTGRESQL",
        "REPUBLISH",
    ]
}

#[test]
fn a_missing_feature_is_named_with_the_command_that_adds_it() {
    assert!(unavailable("KAFKA").contains("`cargo build --release --features cluster"));
    assert!(unavailable("POSTGRESQL").contains("`cargo build --release --features postgresql"));
    assert!(unavailable("FTP").starts_with("unknown type"));
}
