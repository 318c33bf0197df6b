//! How the journal notes a cancelled delayed message.
//!
//! Like a refused PUBLISH, the message never reaches the log, so the note is a [`Refusal`]. A prefix
//! of its topic tells the cause.

use sluice_telemetry::DropReason;

use super::journal::Journal;
use super::page::Refusal;

/// No PUBLISH is refused for this reason, so a client cannot forge a note with its topic.
const REASON: DropReason = DropReason::QueueEmptied;

/// Why a delayed message was not published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cancellation {
    ByAdministrator,
    CredentialDeleted,
    Blocked,
    TopicDenied,
}

impl Cancellation {
    /// If the refusal stands for a cancelled message, returns the cause and the message's topic.
    pub fn of(refusal: &Refusal) -> Option<(Self, &str)> {
        [Self::ByAdministrator, Self::CredentialDeleted, Self::Blocked, Self::TopicDenied]
            .into_iter()
            .find_map(|cause| Some((cause, refusal.topic.strip_prefix(cause.prefix())?)))
            .filter(|_| refusal.reason == REASON)
    }

    pub fn note(self, journal: &Journal, client_id: &str, topic: &str) {
        journal.note_refusal(client_id, &[self.prefix(), topic].concat(), REASON);
    }

    /// Completes the sentence "The message was cancelled because …".
    pub fn text(self) -> &'static str {
        match self {
            Self::ByAdministrator => "an administrator asked for it",
            Self::CredentialDeleted => "its sender's credential was deleted",
            Self::Blocked => "its sender was blocked",
            Self::TopicDenied => "its sender may no longer publish to the topic",
        }
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::ByAdministrator => "$cancelled/administrator/",
            Self::CredentialDeleted => "$cancelled/deleted/",
            Self::Blocked => "$cancelled/blocked/",
            Self::TopicDenied => "$cancelled/denied/",
        }
    }
}
