//! Reads the configuration and the stored data of other MQTT brokers, for `sluice import`.
//!
//! Each reader returns a broker-independent [`Import`]. This crate writes nothing, and does not use
//! the storage of Sluice.
//!
//! An import never lets a client connect, or use a topic, if the other broker did not. If Sluice cannot
//! express what grants access, the reader leaves it out. If it cannot express a denial, the reader
//! widens it (`widening`), turns off the listener or provider that needs it, or else adds it to
//! [`Import::lifted_denials`].

mod cipher_suites;
pub mod emqx;
pub mod live;
pub mod mosquitto;
mod own_limits;
pub mod tbmq;
mod widening;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use sluice_mqtt::mount::Mount;
use sluice_mqtt::{ClientId, PacketId, QoS, SubscriptionOptions, TopicFilter};
use sluice_security::{Block, CredentialDraft, ImportedCredential};

/// The data and settings read from another broker.
#[derive(Default)]
pub struct Import {
    /// Basic credentials, which identify a client by its user name, its client ID or both.
    pub credentials: Vec<ImportedCredential>,
    /// Credentials for certificates and for SCRAM. The SCRAM credentials contain derived keys.
    pub other_credentials: Vec<CredentialDraft>,
    /// Clients that may not connect.
    pub blocks: Vec<Block>,
    pub sessions: Vec<ImportedSession>,
    pub retained: Vec<Arc<ImportedMessage>>,
    pub bridges: Vec<ImportedBridge>,
    pub integrations: Vec<ImportedIntegration>,
    /// Lists of message rules, as in the REST API.
    pub rules: Vec<(sluice_rules::Kind, Vec<serde_json::Value>)>,
    /// Keys of Sluice's configuration file, with their literal values: nothing is escaped.
    pub settings: Vec<(String, String)>,
    /// What works with the other broker, but will not with Sluice. Each entry names the cause, the
    /// clients that it affects, and the remedy.
    pub stops: Vec<String>,
    /// The denials that this import would lift, each with a remedy. If there are any, nothing may be
    /// stored.
    pub lifted_denials: Vec<String>,
    /// Notes on features that Sluice lacks or handles differently.
    pub notes: Vec<String>,
    /// Differences that arise from options that the other broker's configuration leaves out.
    pub defaults: Vec<String>,
}

impl Import {
    /// Reports the message instead if no client could publish it in Sluice.
    fn add_retained(&mut self, message: ImportedMessage) {
        match sluice_mqtt::disallowed::check_message(&message.topic, &message.properties) {
            Ok(()) => self.retained.push(Arc::new(message)),
            Err(reason) => self.stops.push(format!(
                "the retained message of {:?} is not imported, and its publisher will be refused: \
                 {reason}",
                message.topic
            )),
        }
    }

    fn remove_repeated_lines(&mut self) {
        let mut seen = HashSet::new();
        self.notes.retain(|note| seen.insert(note.clone()));
        self.stops.retain(|stop| seen.insert(stop.clone()));
        self.lifted_denials.retain(|denial| seen.insert(denial.clone()));
    }
}

/// The systems without support in Sluice that a configuration uses.
struct Lacking {
    mongodb: bool,
    rabbitmq: bool,
    pre_shared_keys: bool,
}

impl Lacking {
    /// The first entry of the report, because it can rule out the move.
    fn summary(&self) -> Option<String> {
        let all = [
            (self.mongodb, "MongoDB"),
            (self.rabbitmq, "RabbitMQ"),
            (self.pre_shared_keys, "pre-shared keys"),
        ];
        let used =
            Vec::from_iter(all.into_iter().filter_map(|(is_used, name)| is_used.then_some(name)));
        (!used.is_empty()).then(|| {
            format!(
                "Sluice does not support {}, so the clients and rules that need this cannot move",
                used.join(" or ")
            )
        })
    }
}

/// A connection to a third broker, which becomes an MQTT integration.
pub struct ImportedBridge {
    pub name: String,
    /// As in the REST API. It contains the secrets.
    pub configuration: serde_json::Value,
    /// The messages that the third broker has not acknowledged.
    pub queue: Vec<ImportedQueuedMessage>,
    /// QoS 2 messages from the third broker that it has not released with PUBREL.
    pub unreleased: Vec<(PacketId, Arc<ImportedMessage>)>,
}

/// An integration without a backlog. The fields are those of the REST API.
pub struct ImportedIntegration {
    pub name: String,
    pub r#type: &'static str,
    pub configuration: serde_json::Value,
}

/// A message that the other broker has stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedMessage {
    pub publisher: ClientId,
    pub topic: String,
    pub payload: Bytes,
    pub qos: QoS,
    pub retain: bool,
    /// In seconds since the epoch.
    pub expires_at_s: Option<u64>,
    /// The MQTT 5 properties, encoded as in [`sluice_mqtt::codec::Publish::properties`].
    pub properties: Vec<u8>,
}

/// A persistent session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedSession {
    pub client_id: ClientId,
    /// The user or certificate that may resume the session. If it is `None`, any client may.
    pub owner: Option<String>,
    /// The client type is APPLICATION instead of DEVICE.
    pub is_application: bool,
    /// The Session Expiry Interval, or `None` if the session never expires.
    pub expiry_s: Option<u32>,
    /// When the client disconnected, in seconds since the epoch, if this is known.
    pub offline_since_s: Option<u64>,
    pub subscriptions: Vec<(TopicFilter, SubscriptionOptions)>,
    /// Messages of QoS 1 and 2 for the client, in order. In-flight messages come first.
    pub queue: Vec<ImportedQueuedMessage>,
    /// QoS 2 messages from the client that it has not released with PUBREL.
    pub unreleased: Vec<(PacketId, Arc<ImportedMessage>)>,
}

/// A message in the queue of one session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedQueuedMessage {
    pub message: Arc<ImportedMessage>,
    pub qos: QoS,
    pub retain: bool,
    pub subscription_id: Option<u32>,
    /// `None` if the message has not been sent yet.
    pub in_flight: Option<ImportedInFlight>,
}

/// The state of a message that the client may have received already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImportedInFlight {
    pub packet_id: PacketId,
    /// The client has sent PUBREC.
    pub has_pubrec: bool,
}

/// Why the data of another broker cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("cannot read {}: {error}{}", path.display(), sudo_hint(error))]
    Read { path: PathBuf, error: std::io::Error },
    #[error("{}:{line}: {problem}", path.display())]
    Line { path: PathBuf, line: usize, problem: String },
    #[error("{}: {problem}", path.display())]
    File { path: PathBuf, problem: String },
    /// A problem with the REST API of the other broker.
    #[error("nothing was imported: {0}")]
    Api(String),
    #[error(
        "nothing was imported, because the old broker's sessions include no subscription of a \
         bridge with the client ID {0:?}; let the bridge connect first, and then make Mosquitto \
         save its database, or give EMQX's --url (docs/migration-live.md)"
    )]
    NoBridge(String),
}

/// Whether a prefix without placeholders has the same effect in Sluice.
fn is_usable_mount_point(prefix: &str) -> bool {
    !prefix.contains("${") && Mount::prefix(prefix).is_ok()
}

fn sudo_hint(error: &std::io::Error) -> &'static str {
    let is_denied = error.kind() == std::io::ErrorKind::PermissionDenied;
    if is_denied { "; run the command with sudo" } else { "" }
}

fn read_text(path: &Path) -> Result<String, ImportError> {
    let text = sluice_user_files::read_text(path);
    text.map_err(|error| ImportError::Read { path: path.into(), error })
}
