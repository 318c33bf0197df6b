//! The connects and disconnects of a client that integrations have yet to learn of. They are part
//! of the session's row, so that no crash can separate them from the claim (docs/decisions/039).

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::json;
use sluice_mqtt::{ClientId, EventType, ReasonCode};
use sluice_storage::{Batch, Epoch};

use super::event::{EventBatch, Subject, reason_name};

/// A session with this many due events accepts no connection until they are stored.
const MAX_DUE_EVENTS: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    Connected { clean_start: bool, keep_alive_s: u16, protocol_level: u8, expiry_s: u32 },
    Disconnected { reason_code: u8, detail: String },
}

/// Empty, and as small as a pointer, unless an integration asks for these events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Report(Option<Box<Contents>>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Contents {
    /// The open connection, if its end must be reported.
    watched: Option<Subject>,
    /// In order, with their times.
    due: Vec<(Subject, u64, Change)>,
}

impl Report {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn is_watching(&self) -> bool {
        self.0.as_ref().is_some_and(|contents| contents.watched.is_some())
    }

    fn due(&self) -> &[(Subject, u64, Change)] {
        self.0.as_ref().map_or(&[], |contents| &contents.due)
    }

    pub(crate) fn has_due_events(&self) -> bool {
        !self.due().is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.due().len() >= MAX_DUE_EVENTS
    }

    pub(crate) fn add(&mut self, subject: Subject, at_ms: u64, change: Change) {
        self.0.get_or_insert_default().due.push((subject, at_ms, change));
    }

    /// Makes [`Self::close`] report the end of this connection, unless it is watched already.
    pub(crate) fn watch(&mut self, subject: Subject) {
        self.0.get_or_insert_default().watched.get_or_insert(subject);
    }

    /// Makes the end of the watched connection due. Only the first call counts.
    pub(crate) fn close(&mut self, at_ms: u64, reason: ReasonCode, detail: &str) {
        if let Some(subject) = self.0.as_mut().and_then(|contents| contents.watched.take()) {
            let change = Change::Disconnected { reason_code: reason.byte(), detail: detail.into() };
            self.add(subject, at_ms, change);
        }
    }

    /// Adds the report of a claim that has taken effect with this epoch.
    pub(super) fn followed_by(mut self, claim: Self, epoch: Epoch, at_ms: u64) -> Self {
        self.close(at_ms, ReasonCode::SessionTakenOver, "session taken over by another connection");
        let Some(claim) = claim.0 else { return self };
        for (subject, _, change) in claim.due {
            self.add(Subject { epoch, ..subject }, at_ms, change);
        }
        if let Some(subject) = claim.watched {
            self.watch(Subject { epoch, ..subject });
        }
        self
    }

    /// Call this when the due events are certain to be routed.
    pub(crate) fn clear_due_events(&mut self) {
        self.0.take_if(|contents| {
            contents.due = Vec::new();
            contents.watched.is_none()
        });
    }

    /// Returns the due events, if there are any.
    pub(crate) fn batch(&self, client_id: &ClientId, now_ms: u64) -> Option<Arc<Batch>> {
        let mut batch = self.has_due_events().then(|| EventBatch::new(client_id, now_ms))?;
        for (subject, at_ms, change) in self.due() {
            match change {
                Change::Connected { clean_start, keep_alive_s, protocol_level, expiry_s } => {
                    let fields = json!({
                        "cleanStart": clean_start,
                        "keepAlive": keep_alive_s,
                        "protocolVersion": protocol_level,
                        "sessionExpiryInterval": expiry_s,
                    });
                    batch.push(EventType::Connected, subject, *at_ms, fields);
                }
                Change::Disconnected { reason_code, detail } => {
                    let reason = ReasonCode::from_byte(*reason_code).map(reason_name);
                    let fields = json!({ "disconnectReason": reason, "detail": detail });
                    batch.push(EventType::Disconnected, subject, *at_ms, fields);
                }
            }
        }
        Some(batch.finish())
    }
}
