//! Applies the retained log to this node's table.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sluice_cluster_control::{Control, RetainedRows};
use sluice_cluster_services::{Bounds, LogId, Read, SavedRow};
use sluice_routing::duplicate_replaces;
use sluice_storage::{
    LogOffset, MessageKind, MessageRef, Position, Row, StorageError, Table, TableObserver,
    retained_row,
};

use super::log::RetainedLog;
use crate::codec;
use crate::publish::Checks;
use crate::record::{Content, Entry, Messages};
use crate::resume::resume;
use crate::sources::HighestSources;

/// Saved together with the table.
#[derive(Default, Serialize, Deserialize)]
struct ReaderState {
    control: LogOffset,
    forwards: HighestSources,
}

/// The position of each value in the table is the log's control position at its record. Exactly the
/// subscriptions up to that position have received the value live.
pub(crate) struct RetainedReader {
    control: Control,
    log: Arc<RetainedLog>,
    checks: Arc<Checks>,
    position: LogOffset,
    state: ReaderState,
    /// The changes since the last read, for the node that saves the tables.
    changes: Vec<SavedRow>,
}

impl RetainedReader {
    /// Loads the saved table.
    pub(crate) fn new(
        control: &Control,
        log: &Arc<RetainedLog>,
        checks: &Arc<Checks>,
    ) -> Result<Self, StorageError> {
        let RetainedRows { position, rows, state } = control.retained().take_saved();
        let state: ReaderState = match state.is_empty() {
            true => ReaderState::default(),
            false => codec::decode(&state, "retained state")?,
        };
        for saved in rows {
            log.table().apply(Position { partition: 0, offset: saved.position }, &saved.row);
        }
        log.set_applied(position, state.control);
        let (control, log, checks) = (control.clone(), Arc::clone(log), Arc::clone(checks));
        Ok(Self { control, log, checks, position, state, changes: Vec::new() })
    }

    /// Reads until the log no longer contains the next record.
    pub(crate) async fn run(mut self, bounds: Bounds) -> Result<(), StorageError> {
        let mut reader = resume(&self.control, LogId::RETAINED, self.position, bounds);
        while let Read::Records(records) = reader.next().await? {
            for record in records {
                self.position = record.position;
                self.apply(Entry::decode(&record.value)?);
            }
            let (rows, state) = (std::mem::take(&mut self.changes), codec::encode(&self.state));
            self.control.retained().add(RetainedRows { position: self.position, rows, state });
            self.log.set_applied(self.position, self.state.control);
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    fn apply(&mut self, entry: Entry) {
        self.state.control = self.state.control.max(entry.control);
        match entry.content {
            Content::Forward { source, messages } => {
                if !self.state.forwards.advance(source) {
                    return;
                }
                self.log.set_last_forward(self.position);
                self.retain(&messages);
                if let Some(ticket) = entry.ticket.filter(|it| it.node.run() == self.control.run())
                {
                    self.checks.forward_read(ticket.number);
                }
            }
            Content::Rows(rows) => {
                for (key, value) in rows {
                    let (key, value) = (key.into(), value.map(Into::into));
                    self.set(Row { table: Table::Retained, key, value });
                }
            }
            Content::Expire { now_ms, topics } => {
                for topic in topics {
                    if self.expires_at_ms(&topic).is_some_and(|expiry| expiry <= now_ms) {
                        self.set(Row { table: Table::Retained, key: topic.into(), value: None });
                    }
                }
            }
            Content::Marker
            | Content::Replay { .. }
            | Content::Publish { .. }
            | Content::Routed(_) => {}
        }
    }

    fn retain(&mut self, messages: &Messages) {
        for &index in &messages.retained {
            let message = MessageRef::new(Arc::clone(&messages.batch), index as usize);
            let is_duplicate = messages.is_skipped(message.index());
            if self.replaces_current(&message, is_duplicate) {
                // Nobody gets a duplicate live, so it must count as preceding every subscription.
                let position = if is_duplicate { LogOffset::ZERO } else { self.state.control };
                self.set_at(position, retained_row(&message));
            } else {
                self.log.table().release(&message.view());
            }
        }
    }

    /// A QoS 0 message can arrive after its connection's Will, or after a message of the client's
    /// next connection. If a QoS 2 duplicate finds no value, its first copy has been deleted.
    fn replaces_current(&self, message: &MessageRef, is_duplicate: bool) -> bool {
        let Some(current) = self.log.table().get_including_expired(message.view().topic) else {
            return !is_duplicate;
        };
        let (new, old) = (message.batch().publisher(), current.batch().publisher());
        if is_duplicate {
            return duplicate_replaces(&current, &new.client_id, &message.view());
        }
        let is_own_will = new == old && current.view().kind == MessageKind::Will;
        // The epochs of restored values come from another log, and can be arbitrarily high.
        let is_newer = new.is_before(old) && old.epoch.claim_offset() <= self.state.control;
        message.view().qos.is_acknowledged() || !(is_own_will || is_newer)
    }

    fn expires_at_ms(&self, topic: &[u8]) -> Option<u64> {
        self.log.table().get_including_expired(std::str::from_utf8(topic).ok()?)?.expires_at_ms()
    }

    fn set(&mut self, row: Row) {
        self.set_at(self.state.control, row);
    }

    fn set_at(&mut self, position: LogOffset, row: Row) {
        self.log.table().apply(Position { partition: 0, offset: position }, &row);
        self.changes.push(SavedRow { position, row });
    }
}
