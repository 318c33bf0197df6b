//! The results of the work of an integration.

use std::pin::Pin;
use std::time::Duration;

use serde::Serialize;

/// In an error, the words of a database function follow this. They can quote a payload.
pub const TRIGGER_FAILED: &str = "a trigger or function of the database has failed";

pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// What happened to a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Delivered,
    /// The integration's settings exclude this message. An MQTT bridge also skips expired messages,
    /// and messages that have already crossed it and would otherwise loop.
    Skipped,
    /// A bridge was disconnected after the message was published, and is set not to keep it.
    Outdated,
    /// The target will never accept this message. The string gives the reason.
    Rejected(String),
}

/// Some messages were not delivered, or it is unknown whether they were. Sending them again later
/// may succeed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TemporaryError {
    pub message: String,
    /// The retry delay that the target requested.
    pub retry_after: Option<Duration>,
    /// The outcome of each message, or `None` if it must be sent again.
    pub outcomes: Vec<Option<Outcome>>,
    /// The index of a message that may have caused the error. The caller should not make other
    /// clients' messages wait for it.
    pub suspect: Option<usize>,
    /// Nothing has failed: the unsent messages wait for a rate limit. The caller should offer them
    /// again soon, followed by newer ones, which may pass them.
    pub is_deferral: bool,
}

impl TemporaryError {
    pub(crate) fn suspecting_first_unsent(self) -> Self {
        Self { suspect: self.outcomes.iter().position(Option::is_none), ..self }
    }
}

/// An invalid setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FieldError {
    /// A path in the configuration, such as `clientConfiguration.restEndpointUrl`.
    pub field: String,
    pub reason: String,
}
