//! The way of retained messages from the retained log to their table topic.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use sluice_cluster_services::SavedRow;
use sluice_storage::LogOffset;

/// Rows of the retained table, up to a record of the retained log.
#[derive(Clone, Debug, Default)]
pub struct RetainedRows {
    /// Zero before the first record.
    pub position: LogOffset,
    pub rows: Vec<SavedRow>,
    /// The small state that the log's reader has there. Empty in a new cluster.
    pub state: Bytes,
}

pub struct RetainedTopic {
    loaded: Mutex<RetainedRows>,
    unsaved: Mutex<Changes>,
}

struct Changes {
    position: LogOffset,
    state: Bytes,
    /// Only the newest row of each topic, with its position in the retained log.
    rows: BTreeMap<Bytes, (LogOffset, SavedRow)>,
}

impl RetainedTopic {
    pub(crate) fn new(loaded: RetainedRows) -> Self {
        let (position, state) = (loaded.position, loaded.state.clone());
        let unsaved = Mutex::new(Changes { position, state, rows: BTreeMap::new() });
        Self { loaded: Mutex::new(loaded), unsaved }
    }

    /// The contents of the table topic at startup. Call this once.
    pub fn take_saved(&self) -> RetainedRows {
        std::mem::take(&mut self.loaded.lock())
    }

    /// Adds the changes since the last call. Every node must add all changes.
    pub fn add(&self, RetainedRows { position, rows, state }: RetainedRows) {
        let mut unsaved = self.unsaved.lock();
        (unsaved.position, unsaved.state) = (position, state);
        unsaved.rows.extend(rows.into_iter().map(|new| (new.row.key.clone(), (position, new))));
    }

    /// What the table topic lacks if it is at `saved`. `None` if this node has not read further.
    pub(crate) fn changes_after(&self, saved: LogOffset) -> Option<RetainedRows> {
        let Changes { position, state, rows } = &*self.unsaved.lock();
        let rows = rows.values().filter(|(at, _)| *at > saved).map(|(_, row)| row.clone());
        let (position, state) = (*position, state.clone());
        (position > saved).then(|| RetainedRows { position, rows: rows.collect(), state })
    }

    pub(crate) fn forget_up_to(&self, saved: LogOffset) {
        self.unsaved.lock().rows.retain(|_, (position, _)| *position > saved);
    }
}
