//! Reports the retained messages that the other broker replaces after a connect.
//!
//! Its value is normally newer, but the bridge cannot recognize every return to an older state
//! (docs/decisions/056).

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use sluice_telemetry::clock;

use super::notices::{Notices, Subject};
use crate::{Inbox, ReceivedMessage};

/// Further topics of one connection are not reported.
const MAX_TOPICS: usize = 20;

pub(super) struct Replacements<'a> {
    client_id: &'a str,
    notices: &'a Notices,
    connected_ms: u64,
    has_ended: AtomicBool,
    topics: Mutex<Vec<String>>,
}

impl<'a> Replacements<'a> {
    pub(super) fn new(client_id: &'a str, notices: &'a Notices) -> Self {
        Self {
            client_id,
            notices,
            connected_ms: clock::wall_ms(),
            has_ended: AtomicBool::new(false),
            topics: Mutex::default(),
        }
    }

    /// Call this after the replay, because all later messages are new.
    pub(super) fn end(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    /// Call this before a retained message goes to the inbox.
    pub(super) fn check(&self, inbox: &dyn Inbox, new: &ReceivedMessage) {
        let mut topics = self.topics.lock();
        if new.payload.is_empty() || topics.len() == MAX_TOPICS || topics.contains(&new.topic) {
            return;
        }
        let Some(old) = inbox.retained(&new.topic).map(|it| it.message) else { return };
        if old.received_ms > self.connected_ms || old.payload == new.payload {
            return;
        }
        topics.push(new.topic.clone());
        let text = "after a connect, the other broker replaced retained messages with its own \
                    values, which may be older if it had crashed";
        tracing::info!(client_id = self.client_id, topic = new.topic.as_str(), "{text}");
        let more = if topics.len() == MAX_TOPICS { " and possibly more" } else { "" };
        self.notices.set(Subject::ReplacedRetained, Some(format!("{text}: {:?}{more}", *topics)));
    }
}
