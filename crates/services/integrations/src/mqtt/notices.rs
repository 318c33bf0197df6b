//! What an operator should know about a bridge, although no message is held up.

use std::collections::BTreeMap;

use parking_lot::Mutex;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Connection,
    SessionExpiry,
    BridgeProtocol,
    /// Retained messages on topics that the bridge only sends.
    SentRetained,
    /// Retained messages on topics that the bridge receives.
    ReceivedRetained,
    ReplacedRetained,
    /// The last received message that could not be converted.
    Conversion,
}

/// Holds at most one notice about each subject.
#[derive(Default)]
pub(super) struct Notices(Mutex<BTreeMap<Subject, Option<String>>>);

impl Notices {
    pub(super) fn set(&self, subject: Subject, notice: Option<String>) {
        self.0.lock().insert(subject, notice);
    }

    pub(super) fn all(&self) -> Vec<String> {
        self.0.lock().values().flatten().cloned().collect()
    }
}
