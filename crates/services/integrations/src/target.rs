//! The trait that each kind of integration implements, and the types in its methods.

use std::convert::Infallible;
use std::path::PathBuf;

use serde_json::Value;
use tokio::sync::mpsc;

use super::inbox::LocalPublisher;
use super::outcome::{BoxFuture, FieldError, Outcome, TemporaryError};
use super::{Feed, Inbox, Lag, Message, Positions, ReceivedMessage, Starts};

/// Returns whether the caller wants to stop sending.
pub type IsStopped<'a> = &'a (dyn Fn() -> bool + Sync);

/// A system to which an integration sends messages.
pub trait Target: Send + Sync {
    /// Sends the messages in order, and returns one outcome for each of them. The caller can drop
    /// the future at any time; it is then unknown which messages have arrived.
    fn deliver<'a>(
        &'a self,
        messages: &'a [Message],
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>> {
        self.deliver_until(messages, &|| false)
    }

    /// Like [`Target::deliver`], for messages from the queue. Starts no further request once
    /// `is_stopped` returns `true`, and then returns an error that contains the outcomes so far.
    fn deliver_until<'a>(
        &'a self,
        messages: &'a [Message],
        is_stopped: IsStopped<'a>,
    ) -> BoxFuture<'a, Result<Vec<Outcome>, TemporaryError>>;

    /// Must be called before the first message is sent.
    fn set_local_publisher(&self, _publisher: LocalPublisher) {}

    /// Cleans up after a crash. Called when the integration starts to send messages.
    fn recover(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Connects and authenticates, without sending a message.
    fn check(&self) -> BoxFuture<'_, Result<(), Vec<FieldError>>>;

    /// Like [`Target::check`], but also returns a warning if the result is inconclusive.
    fn check_with_warning(&self) -> BoxFuture<'_, Result<Option<String>, Vec<FieldError>>> {
        Box::pin(async { self.check().await.map(|()| None) })
    }

    /// Returns a future that stores received messages in the inbox until the connection fails, and
    /// then resolves to the error. The future also unsubscribes from `removed_filters`, which an
    /// administrator has removed from the integration's settings.
    ///
    /// Returns `None` if there is nothing to receive and nothing to unsubscribe from.
    fn receive<'a>(
        &'a self,
        _inbox: &'a dyn Inbox,
        _removed_filters: &'a [String],
    ) -> Option<BoxFuture<'a, String>> {
        None
    }

    /// Converts and publishes a message that was passed to [`Inbox::reject`].
    fn receive_again(&self, _message: ReceivedMessage) -> BoxFuture<'_, Result<Outcome, String>> {
        Box::pin(async { Ok(Outcome::Rejected("this integration receives nothing".into())) })
    }

    /// Finds where the topics of a source end now. If its system does not answer soon, the result
    /// has only the time.
    fn find_starts(&self) -> BoxFuture<'_, Starts> {
        Box::pin(async { Starts::new() })
    }

    /// Must be called before a source is read. A topic without a start begins at `created_ms`.
    fn set_starts(&self, _starts: &Starts, _created_ms: u64) {}

    /// Starts to read the records of a source, in batches of this size.
    fn feed(&self, _max_records: usize, _max_bytes: usize) -> Option<Feed> {
        None
    }

    /// Reports again and again how many records of a source are not committed, or why that is unknown.
    fn watch_lag(&self) -> Option<mpsc::Receiver<Result<Lag, String>>> {
        None
    }

    /// Makes the next feed repeat the records since this time. No feed may be open.
    fn rewind_feed(&self, _since_ms: u64) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async { Ok(()) })
    }

    /// Like [`Self::rewind_feed`], to the positions of an earlier [`Lag`]. Call [`Self::set_starts`]
    /// again afterwards.
    fn rewind_feed_to(&self, _positions: Positions) -> BoxFuture<'_, Result<(), Vec<FieldError>>> {
        Box::pin(async { Ok(()) })
    }

    /// Does the work that needs no message, for as long as the integration runs.
    fn maintain<'a>(&'a self, _inbox: &'a dyn Inbox) -> BoxFuture<'a, Infallible> {
        Box::pin(std::future::pending())
    }

    /// What the operator should know about the target, although no message is held up.
    fn notices(&self) -> Vec<String> {
        Vec::new()
    }

    /// Describes what [`Target::deliver`] would send for this message, without the credentials and
    /// the values of secret headers.
    fn preview(&self, message: &Message) -> Value;
}

/// Restrictions from the broker's configuration. They apply to all integrations, no matter who
/// creates the integration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TargetRestrictions {
    /// The folder in which `FILE` targets create their own folders. `None` disables these targets.
    pub files_dir: Option<PathBuf>,
    /// Refuses addresses of this machine and of private networks.
    pub only_public_addresses: bool,
    /// A source may read neither these topics, nor those that add a dot and a suffix to them.
    pub own_kafka_topics: Vec<String>,
}

/// Something that only one integration can use: a folder, a client ID on another broker, or a
/// consumer group.
#[derive(Debug, PartialEq, Eq)]
pub struct ExclusiveResource {
    /// The setting that names the resource.
    pub field: &'static str,
    pub(crate) name: String,
}
